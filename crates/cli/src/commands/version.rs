//! `quorate version`: prints the version of the CLI.

use serde::Serialize;

use crate::exit::{Code, Outcome};
use crate::global::Global;
use crate::output::{View, show};

#[derive(Serialize)]
struct VersionView {
    version: &'static str,
}

impl View for VersionView {
    fn table(&self) -> String {
        format!("quorate {}\n", self.version)
    }
}

/// Prints the version.
///
/// # Errors
/// Fails if standard output cannot be written.
pub(crate) fn run(global: &Global) -> Outcome {
    show(global.output, &VersionView { version: env!("CARGO_PKG_VERSION") })?;
    Ok(Code::Ok)
}
