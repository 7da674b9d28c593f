//! The warnings about combinations of settings.

use super::*;
use crate::PlanLimit;
use crate::policy::file::parse_file;

#[test]
fn doubtful_combinations_get_a_warning() {
    const DAILY: &str = "calendar = 'day'";
    for (window, options, plan, expected) in [
        (DAILY, "final_after = '1h'\nrecord_usage = true", Some(DAY), None),
        ("window = '1d'", "final_after = '1h'\nrecord_usage = true", None, None),
        ("window = '1s'", "lease = 10\non_unavailable = 'local'", None, None),
        (DAILY, "on_unavailable = 'fail_open'", Some(DAY), None),
        (DAILY, "final_after = '1h'\nrecord_usage = true\non_unavailable = 'fail_open'", None, Some("never billed")),
        (DAILY, "final_after = '1h'\nrecord_usage = true\non_unavailable = 'local'", None, Some("never billed")),
        (DAILY, "record_usage = true", Some(Micros(DAY.0 / 2)), None),
        (DAILY, "record_usage = true\ncredits = true", None, None),
        (DAILY, "record_usage = true\ncredits = true\nmode = 'shadow'", None, Some("spends no credits")),
        (DAILY, "lease = 10", Some(DAY), Some("get no lease")),
        (DAILY, "on_unavailable = 'local'", Some(DAY), Some("knows no plans")),
    ] {
        let text = format!("[[policy]]\nname = 'p'\nalgorithm = 'fixed_window'\nlimit = 100\n{window}\n{options}");
        let mut policy = parse_file(&text, "file").unwrap().defs.remove(0);
        if plan.is_some() {
            let numbers = crate::Override { window: plan, ..crate::Override::new("") };
            policy.plans.push(PlanLimit { plan: "pro".into(), numbers });
        }
        let warnings = policy.combination_warnings();
        assert_eq!(warnings.len(), usize::from(expected.is_some()), "{text}: {warnings:?}");
        assert!(warnings.iter().zip(expected).all(|(warning, part)| warning.contains(part)), "{text}: {warnings:?}");
    }
}
