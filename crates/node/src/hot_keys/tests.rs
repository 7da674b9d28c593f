//! Tests of key tracking, from frames and their answers to summaries.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_core::{AlgorithmDef, Answer, CommandResult, Cost, Decision, Fingerprint, PolicyDef, Receipt, TableSecret};
use quorate_proto::convert::{FrameHead, FramePacker, LimitRef, unpack_commands};

use super::*;
use crate::random::{Random as _, SeededRandom};

const SECRET: TableSecret = TableSecret([3; 16]);
const SECOND: i64 = 1_000_000;
const MINUTE: Micros = Micros(60 * SECOND);

fn policy_defs(version: u64, policies: u32, untracked: &[u32]) -> PolicyDefs {
    let policy = |id| {
        let mut policy = PolicyDef::new(format!("p{id}"), AlgorithmDef::FixedWindow { limit: 1, window: MINUTE });
        policy.track_keys = !untracked.contains(&id);
        policy.with_id(PolicyId(id))
    };
    PolicyDefs::new(PolicyVersion(version), (1..=policies).map(policy))
}

fn tracker(policies: u32) -> Arc<HotKeys> {
    let hot_keys = Arc::<HotKeys>::default();
    hot_keys.follow_policies(PolicyVersion(1), || policy_defs(1, policies, &[]));
    hot_keys
}

fn answer(policy: u32, ordinal: u16, allowed: bool) -> LimitAnswer {
    LimitAnswer { policy: PolicyId(policy), ordinal, allowed, cost: Cost::ONE, ..LimitAnswer::default() }
}

/// Counts one check at `us`, without a frame.
fn see(hot_keys: &HotKeys, us: i64, policy: u32, key: &[u8], allowed: bool) {
    let (hash, answer) = (SECRET.hash(PolicyId(policy), key), answer(policy, 0, allowed));
    hot_keys.count(Monotonic(us), |counter| {
        counter.add(&Sighting { hash, key: Some(key), answer: &answer, stamp: Stamp(us) })
    });
}

fn collect(hot_keys: &Arc<HotKeys>, packer: FramePacker) -> Option<Box<FrameKeys>> {
    let frame = packer.pack(&FrameHead::default());
    let mut collector = KeyCollector::new(&frame);
    let hash = |policy, key: &[u8]| {
        collector.push(SECRET.hash(policy, key), key);
        Ok::<_, ()>(Fingerprint::default())
    };
    unpack_commands(&frame, hash).unwrap();
    collector.finish(&frame, &quorate_core::PolicyDefs::default(), hot_keys, Monotonic(0))
}

fn decided(place: u32, limits: &[LimitAnswer]) -> CommandResult {
    let answer = Answer::Decision(Decision { limits: limits.iter().cloned().collect(), ..Decision::default() });
    CommandResult { place, receipt: Receipt::default(), answer }
}

fn limit(policy: u32, key: &[u8]) -> LimitRef<'_> {
    LimitRef { policy: PolicyId(policy), key, cost: Cost::ONE }
}

/// Returns each listed key's policy, text, checks and denials, in that order.
fn listed(summary: &Summary) -> Vec<(u32, String, u64, u64)> {
    let keys = summary.keys.iter().map(|((policy, _), key)| {
        (policy.0, String::from_utf8_lossy(&key.key).into_owned(), key.counts.checks, key.counts.denials)
    });
    let mut keys: Vec<_> = keys.collect();
    keys.sort();
    keys
}

#[test]
fn answers_are_matched_to_the_keys_of_checks_and_reservations() {
    let (hot_keys, mut packer) = (tracker(2), FramePacker::default());
    packer.adjust(0, PolicyId(1), b"adjusted", 1);
    packer.reserve(1, &[limit(1, b"reserved")], MINUTE, None);
    packer.check(4, &[limit(1, b"twice"), limit(1, b"twice"), limit(2, b"denied")], false, None);
    packer.check(2, &[limit(1, b"peeked")], true, None);
    packer.check(3, &[limit(2, b"own")], false, None);
    packer.supply([Some(5)].into_iter().map(|limit| quorate_core::LimitOptions { limit, ..Default::default() }));
    let mut answers = [0, 1, 2].map(|place| decided(place, &[answer(1, 0, true)])).to_vec();
    answers.extend([decided(3, &[answer(2, 0, true)]), decided(4, &[answer(1, 0, true), answer(2, 1, false)])]);
    collect(&hot_keys, packer).unwrap().count(&answers);

    let summary = hot_keys.summary(Monotonic(0), MINUTE, None);
    let expected = [(1, "reserved", 1, 0), (1, "twice", 1, 0), (2, "denied", 1, 1), (2, "own", 1, 0)];
    assert_eq!(
        listed(&summary),
        expected.map(|(policy, key, checks, denials)| (policy, key.to_owned(), checks, denials))
    );
    assert!(summary.keys.values().all(|key| key.error == Counts::default()), "few keys are counted exactly");
    assert_eq!(Summary::from_wire(&summary.to_wire()), summary);
}

#[test]
fn zipf_load_on_a_million_keys_gives_the_true_top_ten() {
    const CHECKS: i64 = 400_000;
    let mut sum = 0.0;
    let cumulative: Vec<f64> = (1..=1_000_000)
        .map(|rank| {
            sum += 1.0 / f64::from(rank);
            sum
        })
        .collect();
    let (hot_keys, random, mut truth) = (tracker(1), SeededRandom::new(7), vec![0_u64; cumulative.len()]);
    // 25,000 checks per second, of which the sketch sees less than a third.
    for nth in 0..CHECKS {
        let point = (random.next_u64() >> 11) as f64 / (1_u64 << 53) as f64 * sum;
        let rank = cumulative.partition_point(|bound| *bound < point) as u32;
        truth[rank as usize] += 1;
        see(&hot_keys, nth * 40, 1, &rank.to_le_bytes(), true);
    }
    let summary = hot_keys.summary(Monotonic(CHECKS * 40), MINUTE, None);
    assert_eq!(summary.policies[&PolicyId(1)].total.checks, CHECKS as u64);
    let rank_of = |key: &[u8]| u32::from_le_bytes(key.try_into().unwrap()) as usize;
    let mut found: Vec<_> = summary.keys.values().collect();
    found.sort_by_key(|key| std::cmp::Reverse(key.counts.checks));
    let mut true_top: Vec<usize> = (0..1_000).collect();
    true_top.sort_by_key(|rank| std::cmp::Reverse(truth[*rank]));
    assert_eq!(found[..10].iter().map(|key| rank_of(&key.key)).collect::<Vec<_>>(), true_top[..10]);
    for (nth, key) in found.iter().enumerate() {
        let (real, counted) = (truth[rank_of(&key.key)], key.counts.checks);
        assert!(counted <= real, "{key:?} has only {real} checks");
        assert!(nth >= 50 || real <= counted + key.error.checks, "{key:?} has {real} checks");
        assert!(nth >= 10 || key.error.checks * 20 <= real, "{key:?} is not within 5%");
    }
}

#[test]
fn rare_denials_and_quiet_policies_are_exact_under_heavy_load() {
    let hot_keys = tracker(2);
    for nth in 0..30_000_u32 {
        see(&hot_keys, 0, 1, &nth.to_le_bytes(), true);
        if nth % 10_000 == 9_999 {
            see(&hot_keys, 0, 1, b"denied", false);
            see(&hot_keys, 0, 2, b"quiet", true);
        }
    }
    let summary = hot_keys.summary(Monotonic(0), MINUTE, None);
    let find = |text: &[u8]| summary.keys.values().find(|key| &*key.key == text).unwrap();
    assert_eq!((find(b"denied").counts.denials, find(b"denied").error.denials), (3, 0));
    assert_eq!((find(b"quiet").counts.checks, find(b"quiet").error.checks), (3, 0));
    assert_eq!(listed(&hot_keys.summary(Monotonic(0), MINUTE, Some(PolicyId(2)))), [(2, "quiet".to_owned(), 3, 0)]);
}

#[test]
fn windows_cover_their_time_and_end_after_an_hour() {
    let (hot_keys, end) = (tracker(1), 7_200 * SECOND);
    (1..=7_200).for_each(|second| see(&hot_keys, second * SECOND, 1, b"steady", true));
    for (seconds, slack) in [(10, 10), (60, 10), (900, 60), (3_600, 60)] {
        let summary = hot_keys.summary(Monotonic(end), Micros(seconds * SECOND), None);
        let covered = summary.window.0 / SECOND;
        assert!((seconds..=seconds + slack).contains(&covered), "{covered} s for a window of {seconds} s");
        assert_eq!(listed(&summary), [(1, "steady".to_owned(), covered as u64 + 1, 0)]);
    }
    assert!(locked(&hot_keys.state).history.since(Monotonic(0)).len() <= 61 + 13);
    let later = Monotonic(end + caps::HOT_KEY_MAX_WINDOW.0 + caps::HOT_KEY_SLICE.0);
    assert_eq!(listed(&hot_keys.summary(later, caps::HOT_KEY_MAX_WINDOW, None)), []);
    assert!(locked(&hot_keys.state).history.since(Monotonic(0)).is_empty());
}

#[test]
fn memory_is_bounded_for_many_policies_and_long_keys() {
    let hot_keys = tracker(200);
    let long = |nth: u32| [&nth.to_le_bytes()[..], &[0; 1_020]].concat();
    (0..30_000).for_each(|nth| see(&hot_keys, 0, 1 + nth % 200, &long(nth), nth % 3 == 0));
    (0..50).for_each(|_| see(&hot_keys, 0, 200, b"hot", true));
    let held = hot_keys.summary(Monotonic(0), MINUTE, None).keys.len();
    assert!(held <= 2 * (caps::HOT_KEY_POLICIES + 1) * caps::HOT_KEYS_PER_SKETCH, "{held} keys are held");

    let past = hot_keys.summary(Monotonic(caps::HOT_KEY_SLICE.0), MINUTE, None);
    assert!(past.keys.values().map(|key| key.key.len()).sum::<usize>() <= caps::HOT_KEY_SLICE_BYTES);
    assert!(past.keys.values().any(|key| &*key.key == b"hot"), "the most active key must survive");
    assert_eq!(past.policies.values().map(|policy| policy.total.checks).sum::<u64>(), 30_050);
    assert!(past.policies.values().all(|policy| policy.unlisted.checks >= 1), "dropped keys must be admitted");
}

#[test]
fn waiting_frames_keep_long_keys_only_within_the_budget() {
    let (hot_keys, key) = (tracker(1), [b'k'; 1_024]);
    let frame = || {
        let mut packer = FramePacker::default();
        (0..1_024).for_each(|place| packer.check(place, &[limit(1, &key)], false, None));
        collect(&hot_keys, packer).unwrap()
    };
    let waiting: Vec<_> = (0..20).map(|_| frame()).collect();
    assert!((1..=caps::HOT_KEY_PENDING_BYTES).contains(&hot_keys.pending_bytes.load(Ordering::Relaxed)));
    waiting[19].count(&[decided(0, &[answer(1, 0, true)])]);
    let summary = hot_keys.summary(Monotonic(0), MINUTE, None);
    assert_eq!((listed(&summary), summary.policies[&PolicyId(1)].unlisted.checks), (vec![], 1));
    drop(waiting);
    assert_eq!(hot_keys.pending_bytes.load(Ordering::Relaxed), 0);
}

#[test]
fn latest_denials_of_a_key_are_remembered() {
    let hot_keys = tracker(2);
    (1..=7).for_each(|us| see(&hot_keys, us, 2, b"alice", false));
    see(&hot_keys, 8, 1, b"alice", true);
    let denials = |key: &'static [u8]| hot_keys.denials(|policy| SECRET.hash(policy, key));
    let [alice] = denials(b"alice").try_into().unwrap();
    let stamps: Vec<i64> = alice.recent.iter().map(|denial| denial.stamp_us).collect();
    assert_eq!((alice.policy, alice.count, stamps), (2, 7, vec![7, 6, 5, 4, 3]));
    for nth in 0..20_000_u32 {
        see(&hot_keys, 10 + i64::from(nth), 1, &nth.to_le_bytes(), false);
    }
    see(&hot_keys, 30_000, 1, b"bob", false);
    assert_eq!((denials(b"alice").len(), denials(b"bob").len()), (0, 1), "newer keys replace older ones");
}

#[test]
fn switching_tracking_off_forgets_the_keys_of_that_policy() {
    let hot_keys = tracker(2);
    let deny_both = |us| (1..=2).for_each(|policy| see(&hot_keys, us, policy, b"alice", false));
    deny_both(0);
    deny_both(caps::HOT_KEY_SLICE.0);
    hot_keys.follow_policies(PolicyVersion(2), || policy_defs(2, 2, &[1]));
    deny_both(caps::HOT_KEY_SLICE.0 + 1);
    let summary = hot_keys.summary(Monotonic(caps::HOT_KEY_SLICE.0 + 1), MINUTE, None);
    assert_eq!(listed(&summary), [(2, "alice".to_owned(), 3, 3)]);
    let denials = hot_keys.denials(|policy| SECRET.hash(policy, b"alice"));
    assert_eq!(denials.iter().map(|key| (key.policy, key.count)).collect::<BTreeMap<_, _>>(), [(2, 3)].into());
}

#[test]
fn precheck_counts_only_if_its_denial_is_the_answer() {
    let (hot_keys, mut packer) = (tracker(1), FramePacker::default());
    for (place, key) in (0..).zip(["denied", "allowed"]) {
        packer.check(place, &[limit(1, key.as_bytes())], true, None);
        packer.mark_precheck();
    }
    packer.check(2, &[limit(1, b"peeked")], true, None);
    let mut answers = [false, true, false].map(|allowed| decided(0, &[answer(1, 0, allowed)]));
    for (place, result) in (0..).zip(&mut answers) {
        let Answer::Decision(decision) = &mut result.answer else { unreachable!() };
        (result.place, decision.allowed) = (place, decision.limits[0].allowed);
    }
    collect(&hot_keys, packer).unwrap().count(&answers);
    assert_eq!(listed(&hot_keys.summary(Monotonic(0), MINUTE, None)), [(1, "denied".to_owned(), 1, 1)]);
}

/// Returns a tracker of `policies` that logs keys.
fn logging_tracker(policies: u32) -> Arc<HotKeys> {
    let hot_keys = tracker(policies);
    hot_keys.log_keys(true);
    hot_keys
}

/// Returns the lines that `act` logs.
fn logged(act: impl FnOnce()) -> Vec<String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    let lines = tracing_subscriber::fmt().without_time().with_ansi(false).with_writer(file.reopen().unwrap());
    // With only one subscriber, tracing would cache that another test's thread has no interest in a statement.
    let _second = tracing::Dispatch::new(tracing_subscriber::registry());
    tracing::subscriber::with_default(lines.finish(), act);
    std::fs::read_to_string(file.path()).unwrap().lines().map(|line| line.trim().to_owned()).collect()
}

#[test]
fn each_run_of_denials_has_one_line_with_its_policy_and_reason() {
    let hot_keys = logging_tracker(2);
    let lines = |us, policy, allowed| logged(|| see(&hot_keys, us, policy, b"a\" key=\"b\n\xff", allowed));
    let expected = "INFO quorate_node::hot_keys: a check was denied (the start of a run of denials) policy=\"p1\" \
        key=\"a\\\" key=\\\"b\\\\n\u{fffd}\" shadow=false cost=1 limit=0 remaining=0 reason=\"cost\"";
    assert_eq!(lines(1, 1, false), [expected]);
    assert_eq!(lines(2, 2, false).len(), 1, "each policy has its own run");
    assert!((1..=10).all(|nth| lines(nth * 50 * SECOND, 1, false).is_empty()), "the run goes on");
    assert!(lines(499 * SECOND, 1, true).is_empty() && lines(501 * SECOND, 1, false).is_empty(), "an earlier grant");
    assert!(lines(502 * SECOND, 1, true).is_empty());
    assert_eq!(lines(503 * SECOND, 1, false).len(), 1, "a grant ends the run");
    assert_eq!(lines(563 * SECOND, 1, false).len(), 1, "so does a pause");
    assert_eq!(hot_keys.omissions(), 0);
}

#[test]
fn lockout_is_one_run_until_its_wait_is_over_but_a_shadow_denial_is_another() {
    let hot_keys = logging_tracker(1);
    let lines = |seconds: i64, answer: LimitAnswer| {
        let sighting = Sighting { hash: 7, key: Some(b"alice"), answer: &answer, stamp: Stamp(seconds) };
        logged(|| hot_keys.count(Monotonic(seconds * SECOND), |counter| counter.add(&sighting))).len()
    };
    let denial = |shadow| LimitAnswer { shadow, retry_after: Some(Micros(3_600 * SECOND)), ..answer(1, 0, false) };
    let free = LimitAnswer { cost: Cost::ZERO, ..answer(1, 0, true) };
    assert_eq!([lines(0, denial(true)), lines(1, denial(false)), lines(2, free)], [1, 1, 0]);
    assert_eq!([lines(3_000, denial(false)), lines(7_000, denial(false))], [0, 1]);
}

#[test]
fn longer_wait_starts_a_run_and_a_long_run_is_logged_every_hour() {
    let hot_keys = logging_tracker(1);
    let lines = |seconds: i64, wait_seconds: i64| {
        let answer = LimitAnswer { retry_after: Some(Micros(wait_seconds * SECOND)), ..answer(1, 0, false) };
        let sighting = Sighting { hash: 7, key: Some(b"alice"), answer: &answer, stamp: Stamp(seconds) };
        logged(|| hot_keys.count(Monotonic(seconds * SECOND), |counter| counter.add(&sighting))).concat()
    };
    assert!(lines(0, 5).contains("the start of a run") && lines(1, 9).is_empty());
    assert!(lines(2, 1_000_000).contains("the start of a run") && lines(3_000, 997_002).is_empty());
    assert!(lines(4_000, 996_002).contains("a run of denials goes on") && lines(5_000, 995_002).is_empty());
}

#[test]
fn flood_of_denials_is_bounded_and_counted_and_leaves_lines_for_other_policies() {
    let hot_keys = logging_tracker(3);
    let deny = |us, policy, keys: std::ops::Range<u32>| {
        logged(|| keys.for_each(|key| see(&hot_keys, us, policy, key.to_string().as_bytes(), false)))
    };
    let lines = [(1, 1_500), (2, 1_200), (3, 50)].map(|(policy, keys)| deny(0, policy, 0..keys).len());
    assert_eq!((lines, hot_keys.omissions()), ([1_000, 1_000, 10], 740));
    let reports = logged(|| (0..2).for_each(|_| hot_keys.report_omissions()));
    let counts = Vec::from_iter(reports.iter().map(|line| line.split_once("too frequent to log ").unwrap().1));
    assert_eq!(counts, [r#"policy="p1" omitted=500"#, r#"policy="p2" omitted=200"#, r#"policy="p3" omitted=40"#]);
    assert_eq!((deny(1, 3, 49..50).len(), hot_keys.omissions()), (0, 740), "a run is counted once");
    let late = deny(caps::HOT_KEY_SLICE.0, 3, 49..50);
    assert!(late.len() == 1 && late[0].ends_with(" late=true"), "{late:?}");
}

#[test]
fn one_key_at_its_limit_or_long_keys_cannot_fill_the_log() {
    let hot_keys = logging_tracker(2);
    let lines = logged(|| (0..2_000).for_each(|us| see(&hot_keys, us, 1, b"busy", us % 2 == 0)));
    assert_eq!((lines.len(), hot_keys.omissions()), (5, 995));
    assert_eq!(logged(|| see(&hot_keys, 61 * SECOND, 1, b"busy", false)).len(), 1);
    let long = |nth: u32| format!("{nth:01024}");
    let lines = logged(|| (0..200).for_each(|nth| see(&hot_keys, 61 * SECOND, 2, long(nth).as_bytes(), false)));
    assert_eq!(lines.len(), 125);
}

#[test]
fn log_names_no_key_unless_it_is_asked_to_and_the_policy_tracks_keys() {
    for (logs_keys, untracked) in [(false, &[][..]), (true, &[1])] {
        let hot_keys = Arc::<HotKeys>::default();
        hot_keys.log_keys(logs_keys);
        hot_keys.follow_policies(PolicyVersion(1), || policy_defs(1, 1, untracked));
        let lines = logged(|| [b"ann", b"bob"].iter().for_each(|key| see(&hot_keys, 0, 1, *key, false)));
        assert!(lines.len() == 1 && lines[0].contains("a sample") && !lines[0].contains("ann"), "{lines:?}");
        assert_eq!(hot_keys.omissions(), 0);
    }
}
