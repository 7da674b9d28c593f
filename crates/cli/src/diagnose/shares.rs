//! Problems and advice about policies and principals that reach their share of a shard's memory.
//!
//! A refusal is a problem, because calls fail. Eviction and uncounted charges are advice, because the policy asked for
//! them. Each node reports on its own replicas, so the entries about one owner are merged first.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use quorate_client::admin::{MemoryBudget, MemoryOwner, MemoryPressure, PressureState};

use super::capacity::{BYTES_BUDGET, cap, is_at_cap, remedy};
use super::wording::{evictions, shard_names};
use crate::caps::LISTED_ITEMS;
use crate::human::{bytes, count, duration};
use crate::views::cluster::StatusView;
use crate::views::health::{Problem, ShareView};

/// Returns a problem for each of the largest owners that were recently refused memory.
pub(super) fn problems(status: &StatusView) -> Vec<Problem> {
    let (refused, _) = merged(status);
    refused.iter().take(LISTED_ITEMS).map(|entry| describe(status, entry)).collect()
}

/// Returns advice about the other owners that are at or near their share, and says so if some owners are not listed.
pub(super) fn advice(status: &StatusView) -> Vec<Problem> {
    let (refused, others) = merged(status);
    let is_incomplete = refused.len().max(others.len()) > LISTED_ITEMS
        || status.nodes.iter().any(|node| node.memory_pressure_unlisted > 0);
    let unlisted = is_incomplete.then(|| {
        Problem::new(
            "memory_unlisted",
            "more policies or principals are at or near their share of memory than are listed",
            "start with the listed ones, which hold the most; the metric `quorate_memory_share_ratio` shows the others",
        )
    });
    others.iter().take(LISTED_ITEMS).map(|entry| describe(status, entry)).chain(unlisted).collect()
}

/// Returns one entry for each owner and budget, with its most urgent state: those that were refused, and the others.
/// Both lists start with the most urgent entry.
fn merged(status: &StatusView) -> (Vec<MemoryPressure>, Vec<MemoryPressure>) {
    let mut owners: BTreeMap<_, MemoryPressure> = BTreeMap::new();
    for entry in status.nodes.iter().flat_map(|node| &node.memory_pressure) {
        let known = owners.entry((entry.budget, &entry.owner)).or_insert_with(|| entry.clone());
        if entry.state > known.state {
            known.clone_from(entry);
        } else if entry.state == known.state {
            known.shards.extend(&entry.shards);
            known.refused_ago = known.refused_ago.min(entry.refused_ago);
            if percent(entry) > percent(known) {
                (known.held, known.most) = (entry.held, entry.most);
            }
        }
        known.shards.sort_unstable();
        known.shards.dedup();
    }
    let mut all = Vec::from_iter(owners.into_values());
    all.sort_by_key(|entry| Reverse((entry.state, entry.held)));
    all.into_iter().partition(|entry| entry.state == PressureState::Refused)
}

fn percent(entry: &MemoryPressure) -> u64 {
    entry.held.saturating_mul(100).checked_div(entry.most).map_or(100, |percent| percent.min(100))
}

fn describe(status: &StatusView, entry: &MemoryPressure) -> Problem {
    let shards: Vec<u32> = entry.shards.iter().map(|shard| shard.0).collect();
    let (policy, principal) = match &entry.owner {
        MemoryOwner::Policy(name) => (Some(name.clone()), None),
        MemoryOwner::Principal(name) => (None, Some(name.clone())),
        _ => (None, None),
    };
    let (owner, suspect) = match (&policy, principal.as_deref()) {
        (Some(name), _) => (format!("policy {name}"), "a flood of new keys (`quorate policy ls` shows who holds them)"),
        (_, None | Some("")) => ("an unknown principal".to_owned(), "a flood of calls"),
        (_, Some(name)) => (format!("principal {name}"), "a flood of calls"),
    };
    let (resource, amount): (_, fn(u64) -> String) = match entry.budget {
        MemoryBudget::Keys => ("memory for keys", count),
        MemoryBudget::Bytes => (BYTES_BUDGET, bytes),
        MemoryBudget::IdempotencyKeys => ("memory for idempotency keys", bytes),
        MemoryBudget::Handles => ("memory for handles", bytes),
        _ => ("memory", count),
    };
    let place = shard_names(&shards).map_or(String::new(), |names| format!(" on {names}"));
    let fullest = if shards.len() > 1 { " on the fullest" } else { "" };
    let holds = format!("it holds {}{fullest}, and may hold {}", amount(entry.held), amount(entry.most));
    let ago = duration(entry.refused_ago.unwrap_or_default().as_secs().max(1).saturating_mul(1_000_000));
    let used_up = format!("{owner} has used its share of the {resource}{place}");
    let (code, problem) = match entry.state {
        PressureState::Refused => {
            ("memory_refused", format!("{owner} was refused {resource}{place}, last {ago} ago; {holds}"))
        }
        PressureState::Evicting => {
            let evicted = evictions(status.shards.iter().filter(|shard| shards.contains(&shard.id)));
            (
                "memory_evicting",
                format!("{used_up}, so it evicts keys, or refuses checks if it cannot; {holds}{evicted}"),
            )
        }
        PressureState::Uncounted => {
            ("memory_uncounted", format!("{used_up}, and is not enforced, so some charges go uncounted; {holds}"))
        }
        _ => (
            "memory_share_nearly_full",
            format!("{owner} has used {} % of its share of the {resource}{place}; {holds}", percent(entry)),
        ),
    };
    let mut affected = status.shards.iter().filter(|shard| shards.contains(&shard.id));
    let cap = cap(status, entry.budget);
    let is_capped = affected.any(|shard| is_at_cap(shard, entry.budget, cap));
    let what_to_do =
        format!("if this is {suspect}, stop the caller; otherwise {}", remedy(entry.budget, cap, is_capped));
    let share = ShareView { policy, principal, budget: entry.budget.as_str(), shards };
    Problem { share: Some(share), ..Problem::new(code, problem, what_to_do) }
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1;
    use quorate_proto::v1::memory_pressure::{Budget, Owner, State};
    use serde_json::json;

    use crate::output::View as _;
    use crate::views::fixtures::{status, view};
    use crate::views::health::HealthView;

    fn keys(policy: &str, state: State, shards: &[u32], held: u64) -> v1::MemoryPressure {
        v1::MemoryPressure {
            budget: Budget::Keys.into(),
            owner: Some(Owner::Policy(policy.into())),
            state: state.into(),
            shards: shards.to_vec(),
            held,
            most: 2_000,
            refused_ago_us: (state != State::NearlyFull).then_some(held * 10_000),
        }
    }

    /// Returns a cluster whose nodes report these entries, each with its summary.
    fn cluster(reports: Vec<Vec<v1::MemoryPressure>>) -> v1::ClusterStatusResponse {
        let mut status = status(3, &[&[1, 2, 3], &[1, 2, 3], &[1, 2, 3]]);
        let summary = v1::NodeProblem::new("memory_pressure", "policy api has used its share", "raise it");
        for (node, entries) in status.nodes.iter_mut().zip(reports) {
            (node.advice, node.advice_details) = (vec![summary.to_string()], vec![summary.clone()]);
            node.memory_pressure = entries;
        }
        status
    }

    fn codes(status: v1::ClusterStatusResponse) -> (bool, Vec<String>) {
        let health = HealthView::from(&view(status));
        (health.healthy, health.problems.into_iter().chain(health.advice).map(|one| one.code).collect())
    }

    #[test]
    fn refusal_is_one_problem_however_many_nodes_report_it() {
        let reports = [(State::NearlyFull, 2, 1_999), (State::Refused, 3, 1_200), (State::Refused, 1, 1_990)];
        let status = view(cluster(reports.map(|(state, shard, held)| vec![keys("api", state, &[shard], held)]).into()));
        assert!(!status.healthy);
        let expected = json!({
            "healthy": false,
            "problems": [{
                "code": "memory_refused", "policy": "api", "budget": "keys", "shards": [1, 3],
                "problem": "policy api was refused memory for keys on shards 1, 3, last 12s ago; it holds 1,990 on the \
                    fullest, and may hold 2,000",
                "what_to_do": "if this is a flood of new keys (`quorate policy ls` shows who holds them), stop the \
                    caller; otherwise raise `memory.state_bytes` on all nodes, or use shorter windows or faster refills \
                    so that keys expire sooner; more than 20,000,000 keys per shard require more shards \
                    (`quorate cluster reshard`)",
            }],
        });
        assert_eq!(serde_json::to_value(HealthView::from(&status)).unwrap(), expected);
    }

    #[test]
    fn shard_at_its_cap_needs_a_split_rather_than_memory() {
        let remedy = |bound| {
            let mut status = cluster(vec![vec![keys("api", State::Refused, &[1], 9)]]);
            status.shards[0].replicas[0].budgets = vec![v1::BudgetStatus { bound, ..Default::default() }];
            HealthView::from(&view(status)).problems.remove(0).what_to_do
        };
        assert!(remedy(19_999_999).contains("otherwise raise `memory.state_bytes`"));
        let text = remedy(20_000_000);
        assert!(text.contains("otherwise add shards") && !text.contains("memory"), "{text}");
    }

    #[test]
    fn refusal_of_bytes_names_recorded_usage() {
        let entry = v1::MemoryPressure { budget: Budget::Bytes.into(), ..keys("billed", State::Refused, &[1], 9) };
        let found = HealthView::from(&view(cluster(vec![vec![entry]]))).problems.remove(0);
        assert!(found.problem.starts_with("policy billed was refused memory for recorded usage, "), "{found:?}");
        assert!(found.what_to_do.contains("fewer or shorter keys with `record_usage`"), "{found:?}");
    }

    #[test]
    fn principal_is_named_with_its_control_characters_escaped() {
        let owner = Some(Owner::Principal("cert:\u{1b}[2J\nx".into()));
        let entry =
            v1::MemoryPressure { budget: Budget::Handles.into(), owner, ..keys("", State::Refused, &[2], 2_048) };
        let table = HealthView::from(&view(cluster(vec![vec![entry]]))).table();
        let expected =
            "principal cert:\\u001b[2J\\nx was refused memory for handles on shard 2, last 20s ago; it holds 2 KiB";
        assert!(table.starts_with(expected), "{table}");
    }

    #[test]
    fn states_that_fail_no_call_are_advice() {
        let states = [("a", State::NearlyFull), ("b", State::Uncounted), ("c", State::Evicting)];
        let mut status = cluster(vec![states.map(|(policy, state)| keys(policy, state, &[1], 1_700)).into()]);
        status.shards.iter_mut().flat_map(|shard| &mut shard.replicas).for_each(|replica| replica.evicted = 7);
        let advice = HealthView::from(&view(status.clone())).advice;
        assert!(advice[0].problem.ends_with("may have had their usage reset: 7"), "{advice:?}");
        assert!(
            advice[2].problem.starts_with("policy a has used 85 % of its share of the memory for keys on shard 1;")
        );
        let expected = ["memory_evicting", "memory_uncounted", "memory_share_nearly_full"];
        assert_eq!(codes(status), (true, expected.map(String::from).into()));
    }

    #[test]
    fn full_shard_has_its_own_advice_only_if_no_policy_is_named() {
        let mut status = cluster(vec![vec![keys("api", State::NearlyFull, &[1, 2], 1_900)]]);
        status.shards.iter_mut().flat_map(|shard| &mut shard.replicas).for_each(|replica| replica.keys_percent = 85);
        let advice = HealthView::from(&view(status)).advice;
        assert!(matches!(&advice[..], [_, shard] if shard.problem == "shard 3: 85 % of the key capacity used"));
    }

    #[test]
    fn omitted_owners_are_mentioned() {
        let node = |node| Vec::from_iter((0..8).map(|at| keys(&format!("p{node}{at}"), State::Refused, &[1], 9)));
        let (_, many) = codes(cluster(vec![node(1), node(2)]));
        assert_eq!((many.len(), &*many[9], &*many[10]), (11, "memory_refused", "memory_unlisted"));
        let mut status = cluster(vec![node(1)]);
        status.nodes[0].memory_pressure_unlisted = 1;
        assert_eq!(codes(status).1[8..], ["memory_unlisted"]);
    }
}
