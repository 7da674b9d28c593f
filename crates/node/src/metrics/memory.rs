//! The metrics of the memory that each policy and principal holds.
//!
//! They have no `shard` label, because policies times shards would be millions of series. Only the principals that are
//! closest to their share have their own series.

use std::cmp::Reverse;

use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::{Registry, Unit};
use quorate_core::PolicyDefs;
use quorate_core::text::escape;
use quorate_proto::v1::MemoryPressure;
use quorate_proto::v1::memory_pressure::{Budget, Owner, State};

use super::render::{Series, gauge};
use crate::caps;
use crate::shares::{Total, Totals};

type Labels = Vec<(&'static str, String)>;

/// The label of the principals that have no series of their own. A real name has a prefix, or is `anonymous`.
const OTHER_PRINCIPALS: &str = "other";
/// The label of records that were stored without their principal.
const UNKNOWN_PRINCIPAL: &str = "unknown";

pub(super) fn register(registry: &mut Registry, in_force: &PolicyDefs, totals: &Totals, pressure: &[MemoryPressure]) {
    let by_policy = |budget| {
        let series = in_force.iter().map(|policy| {
            (vec![("policy", policy.name.clone())], gauge(totals.policy(budget, policy.id).unwrap_or_default().held))
        });
        Series(series.collect())
    };
    registry.register("policy_keys", "Keys of each policy in the shards that this node leads", by_policy(Budget::Keys));
    registry.register_with_unit(
        "policy",
        "Size of each policy's sliding logs, reservations, permits, overrides and blocks in the shards that this node \
         leads",
        Unit::Bytes,
        by_policy(Budget::Bytes),
    );

    let ratio = |total: Total| ConstGauge::new(total.percent as f64 / 100.0);
    let (mut bytes, mut ratios) = (Vec::new(), Vec::new());
    for budget in [Budget::Keys, Budget::Bytes] {
        ratios.extend(in_force.iter().filter_map(|policy| {
            Some((owner_labels(budget, &policy.name, ""), ratio(totals.policy(budget, policy.id)?)))
        }));
    }
    for budget in [Budget::IdempotencyKeys, Budget::Handles] {
        for (principal, total) in principals(totals, budget) {
            ratios.push((owner_labels(budget, "", &principal), ratio(total)));
            bytes.push((vec![("budget", budget_label(budget)), ("principal", principal)], gauge(total.held)));
        }
    }
    registry.register_with_unit(
        "principal",
        "Size of each principal's records of idempotency keys and of handles in the shards that this node leads",
        Unit::Bytes,
        Series(bytes),
    );
    registry.register(
        "memory_share_ratio",
        "Fraction of its share of a memory budget that a policy or principal holds, in this node's fullest replica",
        Series(ratios),
    );

    let refused = pressure.iter().filter(|entry| entry.state() == State::Refused).filter_map(|entry| {
        let labels = match entry.owner.as_ref()? {
            Owner::Policy(name) => owner_labels(entry.budget(), name, ""),
            Owner::Principal(name) => owner_labels(entry.budget(), "", &principal_label(name)),
        };
        Some((labels, gauge(1)))
    });
    registry.register(
        "memory_refused",
        "1 for a policy or principal that was refused memory within the last 5 minutes",
        Series(refused.collect()),
    );
}

/// Returns the labels and totals of the principals that are closest to their share, and one entry for all others.
fn principals(totals: &Totals, budget: Budget) -> Vec<(String, Total)> {
    let mut all: Vec<_> = totals.principals(budget).collect();
    all.sort_by_key(|(_, total)| Reverse((total.percent, total.held)));
    let (named, rest) = all.split_at(all.len().min(caps::METRIC_PRINCIPALS_PER_BUDGET));
    let rest = rest.iter().map(|(_, total)| *total);
    let rest = rest.reduce(|a, b| Total { held: a.held + b.held, percent: a.percent.max(b.percent) });
    let named = named.iter().map(|(name, total)| (principal_label(name), *total));
    named.chain(rest.map(|total| (OTHER_PRINCIPALS.to_owned(), total))).collect()
}

/// Returns the labels of a share. One of `policy` and `principal` is empty, which Prometheus treats as absent.
fn owner_labels(budget: Budget, policy: &str, principal: &str) -> Labels {
    vec![("budget", budget_label(budget)), ("policy", policy.to_owned()), ("principal", principal.to_owned())]
}

fn budget_label(budget: Budget) -> String {
    budget.as_str_name().trim_start_matches("BUDGET_").to_lowercase()
}

/// Escapes a name for display. Backslashes are doubled first, so that two names never get the same label. The encoder
/// adds the escapes of the text format.
fn principal_label(name: &str) -> String {
    if name.is_empty() {
        return UNKNOWN_PRINCIPAL.to_owned();
    }
    escape::line(&name.replace('\\', r"\\")).into_owned()
}

#[cfg(test)]
mod tests {
    use prometheus_client::encoding::text::encode;
    use quorate_core::Owner::{Policy, Principal};
    use quorate_core::PolicyId;

    use super::*;
    use crate::shares::tests::{policies, replica};

    fn samples(totals: &Totals, pressure: &[MemoryPressure]) -> Vec<String> {
        let (mut registry, mut text) = (Registry::default(), String::new());
        register(&mut registry, &policies(2), totals, pressure);
        encode(&mut text, &registry).unwrap();
        text.lines().filter(|line| !line.starts_with('#')).map(str::to_owned).collect()
    }

    #[test]
    fn current_policies_and_principals_have_series_with_escaped_names() {
        let shares = [
            (Budget::Keys, Policy(PolicyId(1)), 850),
            (Budget::Keys, Policy(PolicyId(3)), 1),
            (Budget::IdempotencyKeys, Principal("".into()), 10),
            (Budget::Handles, Principal("cert:\"a\\\n".into()), 500),
        ];
        let entry = |name: &str, state: State| MemoryPressure {
            budget: Budget::Keys.into(),
            owner: Some(Owner::Policy(name.into())),
            state: state.into(),
            ..Default::default()
        };
        let pressure = [entry("p1", State::Refused), entry("p2", State::Evicting)];
        assert_eq!(
            samples(&Totals::of([replica(1, true, &shares)]), &pressure),
            [
                r#"policy_keys{policy="p1"} 850"#,
                r#"policy_keys{policy="p2"} 0"#,
                r#"policy_bytes{policy="p1"} 0"#,
                r#"policy_bytes{policy="p2"} 0"#,
                r#"principal_bytes{budget="idempotency_keys",principal="unknown"} 10"#,
                r#"principal_bytes{budget="handles",principal="cert:\"a\\\\\\n"} 500"#,
                r#"memory_share_ratio{budget="keys",policy="p1",principal=""} 0.85"#,
                r#"memory_share_ratio{budget="idempotency_keys",policy="",principal="unknown"} 0.01"#,
                r#"memory_share_ratio{budget="handles",policy="",principal="cert:\"a\\\\\\n"} 0.5"#,
                r#"memory_refused{budget="keys",policy="p1",principal=""} 1"#,
            ]
        );
    }

    #[test]
    fn small_principals_share_one_series() {
        let shares =
            Vec::from_iter((1..=1_000).map(|at| (Budget::Handles, Principal(format!("token:{at}").into()), at)));
        let mut series = samples(&Totals::of([replica(1, true, &shares)]), &[]);
        series.retain(|line| line.starts_with("principal_bytes"));
        assert_eq!(series.len(), caps::METRIC_PRINCIPALS_PER_BUDGET + 1);
        assert_eq!(series[0], r#"principal_bytes{budget="handles",principal="token:1000"} 1000"#);
        assert_eq!(series[64], format!(r#"principal_bytes{{budget="handles",principal="other"}} {}"#, 936 * 937 / 2));
    }
}
