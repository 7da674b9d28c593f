//! Helpers for human-readable text: parsers for numbers, durations, rates and keywords, error reporting for
//! configuration files, and escaping of untrusted strings.

#[doc(hidden)]
pub mod bounded_toml;
pub(crate) mod decimal;
pub mod diagnostics;
pub mod escape;
pub mod number;
pub(crate) mod rate;
#[cfg(test)]
mod tests;
pub(crate) mod time;
pub mod word;
