//! The YAML configuration of envoyproxy/ratelimit: from files, through a YAML tree, to a tree of rules.

mod address;
mod budget;
mod fields;
mod files;
mod load;
mod lookahead;
mod problem;
mod scalar;
#[cfg(test)]
mod tests;
mod tree;
mod yaml;

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

pub(super) use files::{Source, read};
pub(super) use load::load;
pub use problem::{ConfigError, Problem};
pub(super) use tree::{Config, Level, Limit, Rule};

use super::Settings;
use super::stats::Stats;
use crate::policy_use::PolicyUse;

/// The mistake of a directory that would switch all limits off.
pub(super) const NO_FILES: &str = "the directory has no configuration files";

/// The file and line of the first use of each kind of each policy.
type PolicyPlaces = BTreeMap<(String, PolicyUse), (String, usize)>;

/// The description of a valid set of files. It displays as one line, without the warnings.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Summary {
    /// The kind of the sources: "file", or "resource" with xDS.
    source_kind: &'static str,
    sources: usize,
    domains: usize,
    rules: usize,
    pub(crate) policy_places: PolicyPlaces,
    /// The places that are accepted but probably not meant, such as a word that has no effect where it stands.
    pub warnings: Vec<Problem>,
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counted = |count, noun| format!("{count} {noun}{}", if count == 1 { "" } else { "s" });
        let (domains, rules) = (counted(self.domains, "domain"), counted(self.rules, "rule"));
        write!(f, "{domains} with {rules} in {}", counted(self.sources, self.source_kind))
    }
}

/// Validates the files and directories at `paths` as one configuration, without a cluster. If `paths` is empty, it
/// validates the configured [directory](Settings::directory).
///
/// # Errors
/// Returns every mistake with its file and line. Each directory must hold at least one file.
pub fn validate(settings: &Settings, paths: &[PathBuf]) -> Result<Summary, ConfigError> {
    let configured = [settings.directory()];
    let paths = if paths.is_empty() { &configured } else { paths };
    let sources = read(paths, settings.runtime_ignoredotfiles)?;
    if let Some(empty) = paths.iter().find(|path| !sources.iter().any(|source| source.path.starts_with(path))) {
        return Err(ConfigError::of_path(empty, NO_FILES));
    }
    load(&sources, settings, &Stats::default()).map(|(_, summary)| summary)
}
