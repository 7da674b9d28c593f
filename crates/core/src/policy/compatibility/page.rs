//! Renders the table for `docs/policies.md`. A test of the repository keeps that page current.

use super::{ALGORITHMS, RESTRICTED, RULES, Rule, Setting};

fn matrix_row(setting: &Setting) -> String {
    let cells = ALGORITHMS.map(|algorithm| if setting.algorithms.contains(&algorithm) { "yes" } else { "" });
    let excluded = RULES.iter().filter_map(|(one, rule)| match rule {
        Rule::Excludes(other) if one.label == setting.label => Some(format!("`{}`", other.label)),
        Rule::Excludes(other) if other.label == setting.label => Some(format!("`{}`", one.label)),
        _ => None,
    });
    format!("| `{}` | {} | {} |\n", setting.label, cells.join(" | "), excluded.collect::<Vec<_>>().join(", "))
}

/// Returns the table in Markdown. Not part of the stable API.
#[doc(hidden)]
pub fn combinations_page() -> String {
    format!(
        "| setting | `{}` | excludes |\n|---|{}---|\n{}",
        ALGORITHMS.join("` | `"),
        "---|".repeat(ALGORITHMS.len()),
        RESTRICTED.iter().map(matrix_row).collect::<String>(),
    )
}
