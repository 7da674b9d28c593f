//! The plain data of the client: checks, decisions, charges, policies and the topology. Nothing here does I/O.

pub(crate) mod charge;
pub(crate) mod check_spec;
pub(crate) mod decision;
pub(crate) mod late;
pub(crate) mod policies;
pub(crate) mod request;
pub(crate) mod results;
pub(crate) mod topology;
