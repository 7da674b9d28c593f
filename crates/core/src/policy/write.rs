//! Writing of TOML policy files.

use super::{PolicyDef, Portion, SettingValue};
use crate::text::escape;

/// Formats policies as a file that [`parse_file`](super::file::parse_file) reads back to the same policies, except for
/// their IDs. Settings at their default are omitted.
///
/// ```
/// use quorate_core::{AlgorithmDef, Micros, PolicyDef, policy};
/// let policies = [PolicyDef::new("p", AlgorithmDef::FixedWindow { limit: 5, window: Micros(60_000_000) })];
/// let text = policy::file::write(&policies);
/// assert_eq!(text, "[[policy]]\nname = \"p\"\nalgorithm = \"fixed_window\"\nlimit = 5\nwindow = \"1m\"\n");
/// assert_eq!(policy::file::parse_file(&text, "p.toml").unwrap().defs, policies);
/// ```
pub fn write(policies: &[PolicyDef]) -> String {
    policies.iter().map(table).collect::<Vec<_>>().join("\n")
}

fn table(policy: &PolicyDef) -> String {
    let quoted = |text: &str| format!("\"{}\"", escape::line(&text.replace('\\', "\\\\").replace('"', "\\\"")));
    let lines = policy.written(|_| true).map(|(row, value)| match value {
        SettingValue::Count(_)
        | SettingValue::Portion(Portion::Units(_))
        | SettingValue::Share(_)
        | SettingValue::Flag(_) => format!("{} = {value}\n", row.name),
        _ => format!("{} = {}\n", row.name, quoted(&value.to_string())),
    });
    format!("[[policy]]\nname = {}\n{}", quoted(&policy.name), lines.collect::<String>())
}
