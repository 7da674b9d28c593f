//! Where each planted fault is looked for, and who has to find it: the table that people read is the one that is checked.

use std::collections::BTreeMap;
use std::path::Path;

use clap::ValueEnum as _;

use crate::check::CHECKER_NAMES;
use crate::faults::Theme;

/// Where the table stands, from the top of the workspace.
pub const PAGE: &str = "docs/planted.md";

/// What the table says of a fault.
#[derive(Debug, PartialEq, Eq)]
pub struct Row {
    /// Whoever wrote it had not seen the checkers.
    pub is_blind: bool,
    /// What worlds are about in which it matters; none where it matters in most.
    pub theme: Option<Theme>,
    /// The promises that it breaks.
    pub checkers: Vec<String>,
    /// The first seed that found it when the table was written.
    pub seed: u64,
}

impl Row {
    /// Whether one of the fault's own checkers has said that.
    pub fn is_found_by(&self, wrong: &str) -> bool {
        self.checkers.iter().any(|checker| wrong.starts_with(checker))
    }
}

/// The rows, by the names of their faults.
///
/// # Errors
///
/// The page cannot be read, or which of its lines is no row.
pub fn table() -> Result<BTreeMap<String, Row>, String> {
    let page = std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(PAGE));
    rows(&page.map_err(|error| format!("{PAGE} cannot be read: {error}"))?)
}

fn rows(page: &str) -> Result<BTreeMap<String, Row>, String> {
    let lines = (1..).zip(page.lines()).filter(|(_, line)| line.starts_with("| `"));
    lines.map(|(number, line)| row(line).map_err(|problem| format!("{PAGE}:{number}: {problem}"))).collect()
}

fn row(line: &str) -> Result<(String, Row), String> {
    let cells: Vec<&str> = line.split('|').map(str::trim).collect();
    let ["", fault, _, blind, theme, checkers, seed, ""] = cells[..] else {
        return Err("a row has six cells".to_owned());
    };
    let known = (!theme.is_empty()).then(|| Theme::from_str(theme, false)).transpose();
    if let Some(unknown) = checkers.split(", ").find(|checker| !CHECKER_NAMES.contains(checker)) {
        return Err(format!("there is no checker {unknown:?}, only {CHECKER_NAMES:?}"));
    }
    let row = Row {
        is_blind: blind == "yes",
        theme: known.map_err(|_| format!("there is no theme {theme:?}; `--help` lists them"))?,
        checkers: checkers.split(", ").map(str::to_owned).collect(),
        seed: seed.parse().map_err(|_| format!("{seed:?} is no number of seeds"))?,
    };
    Ok((fault.trim_matches('`').to_owned(), row))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn each_checker_is_the_only_one_for_some_fault() {
        let table = table().unwrap();
        let alone = table.values().filter(|row| row.checkers.len() == 1).map(|row| row.checkers[0].as_str());
        assert_eq!(alone.collect::<BTreeSet<_>>(), CHECKER_NAMES.into());
    }

    #[test]
    fn half_of_the_faults_were_planted_blind() {
        let table = table().unwrap();
        assert!(2 * table.values().filter(|row| row.is_blind).count() >= table.len());
    }

    #[test]
    fn a_row_is_read_or_its_line_is_named() {
        let read = rows("text\n| `Slip` | it slips | yes | rot | digests, bounded | 7 |").unwrap();
        let checkers = vec!["digests".to_owned(), "bounded".to_owned()];
        assert_eq!(read["Slip"], Row { is_blind: true, theme: Some(Theme::Rot), checkers, seed: 7 });
        assert!(read["Slip"].is_found_by("bounded: it grew") && !read["Slip"].is_found_by("panic: bounded"));
        assert_eq!(rows("\n| `Slip` | 7 |").unwrap_err(), "docs/planted.md:2: a row has six cells");
        assert!(rows("| `Slip` | | | | | 7 |").unwrap_err().contains("no checker"), "anything would count");
        assert!(rows("| `Slip` | | | rut | digests | 7 |").unwrap_err().contains("no theme \"rut\""));
    }
}
