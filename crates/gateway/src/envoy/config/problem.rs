//! Mistakes in the configuration files, each with its file and line.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use quorate_core::text::escape;

use crate::envoy::caps;
use crate::values::InvalidSetting;

/// A mistake in a configuration file, or a warning about one. It displays as `file:line: message`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Problem {
    pub(super) place: Place,
    pub(super) message: String,
}

/// A position in the configuration. Line 0 stands for the whole file.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    pub(super) file: Arc<str>,
    pub(super) line: usize,
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&escape::line(&self.file))?;
        if self.line > 0 { write!(f, ":{}", self.line) } else { Ok(()) }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.place, escape::line(&self.message))
    }
}

/// Distinct problems, ordered by file and line.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Problems {
    pub(super) listed: BTreeSet<Problem>,
    omitted: usize,
}

impl Problems {
    pub(super) fn add(&mut self, place: Place, message: impl Into<String>) {
        let problem = Problem { place, message: message.into() };
        if self.listed.len() < caps::REPORTED_PROBLEMS {
            self.listed.insert(problem);
        } else if !self.listed.contains(&problem) {
            self.omitted += 1;
        }
    }
}

/// The mistakes that keep a set of configuration files from loading. It displays one per line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigError(pub(super) Problems);

impl ConfigError {
    /// Returns the error for a whole file or directory.
    pub(in crate::envoy) fn of_path(path: &std::path::Path, message: impl Into<String>) -> Self {
        let mut problems = Problems::default();
        problems.add(Place { file: path.to_string_lossy().into(), line: 0 }, message);
        ConfigError(problems)
    }

    /// Returns the error for settings. Each variable takes the place of a file.
    pub(in crate::envoy) fn of_settings(mistakes: Vec<InvalidSetting>) -> Self {
        let mut problems = Problems::default();
        for InvalidSetting { variable, problem } in mistakes {
            problems.add(Place { file: variable.into(), line: 0 }, problem);
        }
        ConfigError(problems)
    }

    /// Returns the mistakes, ordered by file and line.
    pub fn problems(&self) -> impl Iterator<Item = &Problem> {
        self.0.listed.iter()
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, problem) in self.problems().enumerate() {
            write!(f, "{}{problem}", if at == 0 { "" } else { "\n" })?;
        }
        if self.0.omitted > 0 { write!(f, "\nand {} more", self.0.omitted) } else { Ok(()) }
    }
}

impl std::error::Error for ConfigError {}

/// Returns `text` in quotes, shortened if it is long.
pub(super) fn quoted(text: &str) -> String {
    match text.char_indices().nth(caps::QUOTED_CHARS) {
        Some((end, _)) => format!("{:?}…", &text[..end]),
        None => format!("{text:?}"),
    }
}
