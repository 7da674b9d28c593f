//! Writing of TOML policy files.

use std::collections::BTreeMap;

use super::def::PLANS;
use super::{Override, PlanLimit, PolicyDef, Portion, SettingValue};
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
    let mut plans: BTreeMap<&str, String> = BTreeMap::new();
    for policy in policies {
        for PlanLimit { plan, numbers } in &policy.plans {
            *plans.entry(plan).or_default() += &plan_limit(&policy.name, numbers);
        }
    }
    let plans = plans.into_iter().map(|(name, limits)| format!("[[plan]]\nname = {}\n{limits}", quoted(name)));
    policies.iter().map(table).chain(plans).collect::<Vec<_>>().join("\n")
}

fn quoted(text: &str) -> String {
    format!("\"{}\"", escape::line(&text.replace('\\', "\\\\").replace('"', "\\\"")))
}

/// Formats the line of a plan's table that has its `numbers` under `policy`.
fn plan_limit(policy: &str, numbers: &Override) -> String {
    let is_bare = policy.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    let field = |(name, value): (&str, String)| match name {
        "window" | "anchor" | "refill" | "rate" => format!(" {name} = {}", quoted(&value)),
        _ => format!(" {name} = {value}"),
    };
    let fields: Vec<String> = numbers.settings().into_iter().map(field).collect();
    format!("limits.{} = {{{} }}\n", if is_bare { policy.to_owned() } else { quoted(policy) }, fields.join(","))
}

fn table(policy: &PolicyDef) -> String {
    let lines = policy.written(|row| row.name != PLANS).map(|(row, value)| match value {
        SettingValue::Count(_)
        | SettingValue::Portion(Portion::Units(_))
        | SettingValue::Share(_)
        | SettingValue::Flag(_) => format!("{} = {value}\n", row.name),
        _ => format!("{} = {}\n", row.name, quoted(&value.to_string())),
    });
    format!("[[policy]]\nname = {}\n{}", quoted(&policy.name), lines.collect::<String>())
}
