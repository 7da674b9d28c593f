//! One workload for every pair of algorithms, with its keys on one shard and on three.
//!
//! Its calls run one after another, so no call meets another's units in flight.

use std::time::Duration;

use futures::future::{join, join_all};
use quorate_client::Client;
use tokio::time::sleep;

use super::{Answer, Coordinator, Service, with_cluster};

/// Each algorithm's name, its fields for the limit `N`, and the options that it takes. None recovers a unit during a test.
const ALGORITHMS: [(&str, &str, &str); 7] = [
    ("window", "algorithm = 'fixed_window', limit = N, window = '366d'", "escrow lease block_for"),
    ("first-use", "algorithm = 'fixed_window', limit = N, window = '1d', align = 'first_use'", "block_for"),
    ("log", "algorithm = 'sliding_log', limit = N, window = '1d'", "escrow block_for"),
    ("counter", "algorithm = 'sliding_counter', limit = N, window = '366d'", "escrow lease block_for"),
    ("bucket", "algorithm = 'token_bucket', capacity = N, refill = '1/h'", "escrow lease block_for"),
    ("queue", "algorithm = 'leaky_bucket', queue = N, rate = '1/h'", ""),
    ("permits", "algorithm = 'concurrency', limit = N, ttl = '1h'", ""),
];
const LIMITS: [(&str, u64); 2] = [("user", 4), ("shared", 10)];
/// The user and the cost of each call. Each limit denies some alone, both deny some, and some grants follow denials.
const CALLS: [(u32, u64); 12] =
    [(0, 3), (0, 3), (0, 1), (0, 2), (0, 3), (1, 3), (1, 3), (2, 2), (3, 4), (0, 4), (3, 1), (4, 3)];

/// All that the callers of one run can observe.
#[derive(Debug, PartialEq)]
struct Observed {
    /// For each call and limit, whether it was allowed and charged.
    verdicts: Vec<Vec<(bool, bool)>>,
    /// For each key with a grant, the units that remain, and for a bucket the time from that grant until it has recovered.
    allowances: Vec<(u64, Option<i64>)>,
}

/// Makes the [`CALLS`], and returns their answers too. With a `scale` above 1, each unit becomes that many calls of one unit,
/// which makes the keys hot.
async fn run(
    service: &Service,
    by: Coordinator,
    pair: [&str; 2],
    scale: usize,
    is_spread: bool,
) -> (Observed, Vec<Answer>) {
    let name = format!("{by:?}/{pair:?}/{is_spread}");
    let policies = [format!("user-{}", pair[0]), format!("shared-{}", pair[1])];
    let shared = service.key_on(1, &name);
    let (mut verdicts, mut all, mut first_grants) = (Vec::new(), Vec::new(), Vec::new());
    let scaled = |(user, cost)| if scale == 1 { vec![(user, cost)] } else { vec![(user, 1); scale * cost as usize] };
    for (number, (user, cost)) in CALLS.into_iter().flat_map(scaled).enumerate() {
        let user = service.key_on(if is_spread { 2 + user % 2 } else { 1 }, &format!("{name}/{user}"));
        let limits = [(&*policies[0], &*user), (&*policies[1], &*shared)];
        let answers = service.check(by, limits, cost, format!("{name}/{number}")).await.unwrap();
        for (at, answer) in answers.iter().enumerate().filter(|(_, answer)| answer.charged) {
            if first_grants.iter().all(|(_, key, _)| key != limits[at].1) {
                first_grants.push((at, limits[at].1.to_owned(), answer.stamp_us));
            }
        }
        verdicts.push(answers.iter().map(|answer| (answer.allowed, answer.charged)).collect());
        all.extend(answers);
    }
    // Leases return their unused units meanwhile.
    sleep(Duration::from_secs(3)).await;
    let mut allowances = Vec::new();
    for (at, key, first_us) in first_grants {
        let peeked = service.client.peek(&policies[at], &key).await.unwrap();
        let recovery_us = peeked.receipt.stamp.0 + peeked.reset_after.as_micros() as i64 - first_us;
        allowances.push((peeked.remaining, ["bucket", "queue"].contains(&pair[at]).then_some(recovery_us)));
    }
    (Observed { verdicts, allowances }, all)
}

/// Compares both placements for every pair in which an algorithm takes `option`, with `scale` times the limits and the calls.
/// Returns the answers of each run on several shards.
fn compare(option: Option<(&str, &str)>, scale: u64, coordinators: &'static [Coordinator]) -> Vec<Vec<Answer>> {
    let takes_option = |options: &str| option.is_none_or(|(name, _)| options.contains(name));
    let (mut policies, mut pairs) = (String::new(), Vec::new());
    for (name, fields, options) in ALGORITHMS {
        let option = option.filter(|_| takes_option(options)).map(|(name, value)| format!(", {name} = '{value}'"));
        for (role, limit) in LIMITS {
            let fields = fields.replace('N', &(limit * scale).to_string());
            policies += &format!("{{ name = '{role}-{name}', {fields}{} }},", option.as_deref().unwrap_or_default());
        }
        let others = ALGORITHMS.iter().filter(|other| takes_option(options) || takes_option(other.2));
        pairs.extend(others.map(|other| [name, other.0]));
    }
    let mut answers = Vec::new();
    // A cached denial would repeat the verdicts of an earlier call, and reach no coordinator.
    let builder = Client::builder().remember_denials(Duration::ZERO);
    with_cluster(1, &format!("policy = [{policies}]"), builder, |world, service| {
        answers = world.finish(async move {
            let service = &service;
            let mut comparisons = Vec::new();
            for &by in coordinators {
                for &pair in &pairs {
                    comparisons.push(async move {
                        let [together, spread] =
                            [false, true].map(|is_spread| run(service, by, pair, scale as usize, is_spread));
                        let ((together, _), (spread, answers)) = join(together, spread).await;
                        assert_eq!(spread, together, "{by:?}, {pair:?}");
                        for verdict in
                            [[(true, true); 2], [(false, false), (true, false)], [(true, false), (false, false)]]
                        {
                            assert!(
                                spread.verdicts.contains(&verdict.into()),
                                "{by:?}, {pair:?}: no call got {verdict:?}"
                            );
                        }
                        answers
                    });
                }
            }
            join_all(comparisons).await
        });
    });
    answers
}

const ALL: &[Coordinator] = &[Coordinator::Client, Coordinator::Node, Coordinator::NodeWithRequestId];

#[test]
fn placement_changes_no_outcome() {
    assert_eq!(compare(None, 1, ALL).len(), 3 * 7 * 7);
}

#[test]
fn placement_changes_no_outcome_under_lockouts() {
    let runs = compare(Some(("block_for", "10m")), 1, ALL);
    assert!(!runs[0][4].allowed, "the third call fits its limit, so only a block denies it");
}

#[test]
fn placement_changes_no_outcome_under_escrow() {
    let runs = compare(Some(("escrow", "50%")), 1, &[Coordinator::Client, Coordinator::NodeWithRequestId]);
    assert!(runs.iter().flatten().any(|answer| answer.is_early));
}

#[test]
fn placement_changes_no_outcome_under_leases() {
    let runs = compare(Some(("lease", "25%")), 6, &[Coordinator::Client]);
    // The grants of one slice share its receipt.
    let is_leased = |calls: &[Answer]| calls[0].charged && calls[2].charged && calls[0].stamp_us == calls[2].stamp_us;
    assert!(runs.iter().any(|answers| answers.windows(3).any(is_leased)));
}
