//! Helpers for human-readable text: error reporting for configuration files, and escaping of untrusted strings.

pub mod diagnostics;
pub mod escape;
