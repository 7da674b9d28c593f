//! The API of earlier releases, as a facade that converts its arguments and calls the current one.

#![allow(deprecated, missing_docs)]

pub(crate) mod command;
mod methods;
pub(crate) mod names;
pub(crate) mod policy;
