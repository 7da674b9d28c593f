//! Renders the rules as a page. A test of the repository keeps its table current in `docs/policies.md`.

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

/// Returns the page.
#[doc(hidden)]
pub fn combinations_page() -> String {
    let (mut errors, mut warnings) = (String::new(), String::new());
    for (_, rule) in RULES {
        match rule {
            Rule::Excludes(_) => {}
            Rule::Error(_, text) => errors += &format!("- {text}\n"),
            Rule::Warning(_, text) => warnings += &format!("- {text}\n"),
        }
    }
    format!(
        "# Combining settings\n\n<!-- Generated from crates/core/src/policy/compatibility.rs. -->\n\n\
         These [settings of a policy](policies.md) work only with some algorithms.\n\n\
         | setting | `{}` | excludes |\n|---|{}---|\n{}\n## Further errors\n\n{errors}\n## Warnings\n\n\
         `quorate policy apply` accepts these combinations with a warning.\n\n{warnings}",
        ALGORITHMS.join("` | `"),
        "---|".repeat(ALGORITHMS.len()),
        RESTRICTED.iter().map(matrix_row).collect::<String>(),
    )
}
