//! A service behind `RateLimitLayer` during cluster outages: callers get exactly what each policy's `on_unavailable`
//! specifies, and the cluster decides again after it recovers.
//!
//! `just outage` measures latencies in the same scenario.

#![allow(clippy::unwrap_used, reason = "a test")]

use std::collections::BTreeMap;
use std::time::Duration;

use http::StatusCode;
use quorate_client::layer::Decided;
use quorate_client::{DecidedBy, Receipt};
use quorate_law::{Limiter, Rule};
use quorate_tests::harness::health::agree;
use quorate_tests::harness::operator::FEW_SHARDS;
use quorate_tests::load::ledger::Ledger;
use quorate_tests::load::outage::{Counts, Outage, POLICIES, Run, RunConfig};
use quorate_tests::load::service::{Answer, CheckResult, Pace, key_name};

/// The deadline is longer than the client's default, to allow for debug builds on a busy machine.
const CONFIG: RunConfig = RunConfig {
    shards: Some(FEW_SHARDS),
    pace: Pace { rate: 250, keys: 6 },
    deadline: Duration::from_millis(250),
    times: 10,
};

/// The local share of the `local` policy: a tenth of its capacity of 25 (rounded down) and of its 5 units per second.
const SHARE: Rule = Rule::TokenBucket { capacity: 2, units: 5, period: 10_000_000 };

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn callers_get_each_policys_fallback_during_outages() {
    let mut run = Run::of(CONFIG).await;
    assert!(!run.answers.is_empty());
    run.answers.iter().for_each(assert_matches_policy);
    let passed = run.answers.iter().filter(|answer| answer.status == StatusCode::OK).count();
    assert_eq!(run.served, passed as u64, "only granted requests may reach the service");
    assert_eq!(Counts::counted(), Counts::of(&run.answers), "the client's metrics must match the responses");
    for (phase, outage) in Outage::ALL.iter().enumerate().map(|(nth, outage)| (2 * nth + 1, outage)) {
        assert_eq!(run.phases[phase].outage, Some(*outage));
        for (policy, name) in POLICIES.iter().enumerate() {
            let without = run.of_phase(phase).any(|answer| answer.policy == policy && answer.is_without_cluster());
            let again = run.of_phase(phase + 1).any(|answer| answer.policy == policy && answer.is_from_cluster());
            assert!(without && again, "{name} while {}", outage.name());
        }
    }
    let grants = assert_cluster_within_limits(&run);
    assert_local_share_exact(&run);
    assert_within_limits_by_wall_clock(&run);

    // Every grant must be in every node's log, although the nodes were killed and paused.
    agree(&run.admin).await;
    for node in 0..run.cluster.len() {
        assert!(run.cluster.stop(node), "the node did not shut down cleanly");
        grants.assert_in_log(&run.cluster.data_directory(node));
    }
}

/// Asserts that one response is consistent with its policy's `on_unavailable` mode.
fn assert_matches_policy(answer: &Answer) {
    let policy = POLICIES[answer.policy];
    let decided = match &answer.said {
        CheckResult::Decided(decided) => decided,
        CheckResult::Nothing(kind) => {
            assert_eq!(policy, "fail_closed", "only fail_closed may end without a decision: {answer:?}");
            assert!(kind.is_unavailable(), "{answer:?}");
            assert!(answer.status == StatusCode::SERVICE_UNAVAILABLE && answer.has_retry_after, "{answer:?}");
            return;
        }
        CheckResult::Unmarked => panic!("the response carries neither a decision nor an error: {answer:?}"),
    };
    let by = match policy {
        "fail_open" => DecidedBy::FailOpen,
        "local" => DecidedBy::Local,
        _ => DecidedBy::Cluster,
    };
    let is_without = decided.decided_by != DecidedBy::Cluster;
    assert!(decided.decided_by == DecidedBy::Cluster || decided.decided_by == by, "{answer:?}");
    assert_eq!(decided.degraded, is_without, "{answer:?}");
    assert_eq!(decided.cause().is_some_and(|cause| cause.kind().is_unavailable()), is_without, "{answer:?}");
    assert!(!(is_without && decided.remembered), "only the cluster's denials may be cached: {answer:?}");
    let status = if decided.allowed { StatusCode::OK } else { StatusCode::TOO_MANY_REQUESTS };
    assert_eq!(answer.status, status, "{answer:?}");
    assert_eq!(answer.has_retry_after, !decided.allowed, "{answer:?}");
    assert_eq!(answer.has_limit_headers, decided.decided_by != DecidedBy::FailOpen, "{answer:?}");
    match decided.decided_by {
        DecidedBy::FailOpen => {
            assert!(decided.allowed && decided.receipt == Receipt::default(), "{answer:?}");
            assert_eq!((decided.limit, decided.remaining), (u64::MAX, u64::MAX), "{answer:?}");
        }
        DecidedBy::Local => assert_eq!((decided.receipt.shard.0, decided.limit), (u32::MAX, 2), "{answer:?}"),
        _ => assert_eq!(decided.limit, if policy == "local" { 25 } else { 20 }, "{answer:?}"),
    }
}

/// Groups the decisions that match `of` by policy and key, each group in log order.
fn by_key(run: &Run, of: impl Fn(&Decided) -> bool) -> BTreeMap<(usize, usize), Vec<&Decided>> {
    let mut all = BTreeMap::<_, Vec<&Decided>>::new();
    for answer in &run.answers {
        if let Some(decided) = answer.decided().filter(|decided| of(decided)) {
            all.entry((answer.policy, answer.key)).or_default().push(decided);
        }
    }
    all.values_mut().for_each(|decided| decided.sort_by_key(|one| (one.receipt.index, one.receipt.place)));
    all
}

/// Asserts that the reference model grants everything that the cluster granted, and returns those grants. The model may
/// see fewer charges than the cluster, because some responses were lost.
fn assert_cluster_within_limits(run: &Run) -> Ledger {
    let mut ledger = Ledger::default();
    for ((policy, key), granted) in by_key(run, |one| one.decided_by == DecidedBy::Cluster && one.allowed) {
        let name = format!("{}/{}", POLICIES[policy], key_name(key));
        let mut model = Limiter::new(Rule::from(&run.policies[policy].algorithm));
        for one in granted {
            let receipt = one.receipt;
            ledger.add((receipt.shard.0, receipt.term.0, receipt.index.0, receipt.place), name.clone());
            model.pass(receipt.stamp.0.into());
            assert!(model.grants(1, None), "{name} was granted beyond its limit at {receipt:?}");
            model.charge(receipt.stamp.0.into(), 0, 1, None);
        }
    }
    ledger
}

/// Asserts that the local fallback decided exactly as the reference model does for a tenth of the limit. All local
/// decisions are known, so denials and `remaining` must match too.
fn assert_local_share_exact(run: &Run) {
    let (mut granted, mut denied) = (0, 0);
    for ((policy, key), decided) in by_key(run, |one| one.decided_by == DecidedBy::Local) {
        let name = format!("{}/{}", POLICIES[policy], key_name(key));
        let mut model = Limiter::new(SHARE);
        for one in decided {
            let stamp = one.receipt.stamp.0.into();
            model.pass(stamp);
            assert_eq!(one.allowed, model.grants(1, None), "{name} on its share at {:?}", one.receipt);
            if one.allowed {
                model.charge(stamp, 0, 1, None);
            }
            *(if one.allowed { &mut granted } else { &mut denied }) += 1;
            assert_eq!(model.remaining(), one.remaining.into(), "{name} on its share at {:?}", one.receipt);
        }
    }
    assert!(granted > 0 && denied > 0, "{granted} granted and {denied} denied on the share");
}

/// Asserts, by the test's own clock, that no `fail_closed` key was granted more than its capacity plus the refill over
/// the run. Allows 1% for clock differences.
fn assert_within_limits_by_wall_clock(run: &Run) {
    let most = 20.0 + 5.0 * run.took.as_secs_f64() * 1.01;
    let passed = run.answers.iter().filter(|answer| answer.policy == 0 && answer.status == StatusCode::OK);
    let mut granted = BTreeMap::<usize, u32>::new();
    passed.for_each(|answer| *granted.entry(answer.key).or_default() += 1);
    for (key, granted) in granted {
        assert!(f64::from(granted) <= most, "{} was granted {granted} times in {:?}", key_name(key), run.took);
    }
}
