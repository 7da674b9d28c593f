//! Tests of what a shard's leader counts, and of how the metrics are rendered.

use std::sync::Arc;
use std::time::Duration;

use quorate_core::{
    AlgorithmDef, Answer, Check, CommandList, CommandResult, Cost, Decision, Fingerprint, FrameId, Index, Limit,
    LimitAnswer, Micros, Mode, PolicyChange, PolicyDef, PolicyDefs, PolicyId, PolicyVersion, Receipt, Sequence,
    SessionId, Shard, ShardCommand, ShardEntry, ShardId, ShardStep, ShardVersion, Stamp, Term, caps,
};
use quorate_proto::v1::{self, ErrorCode};

use super::counters::OUTCOMES;
use super::*;
use crate::clock::{Clock as _, ManualClock, Wall};
use crate::disk::Space;

/// A shard, and the metrics that its leader records.
struct LeaderShard {
    shard: Shard,
    tally: ShardMetrics,
    index: u64,
}

impl LeaderShard {
    /// Creates a shard whose policies each allow one check per key and minute.
    fn with(names: &[(&str, Mode)]) -> LeaderShard {
        let shard = Shard::new(ShardId(1), quorate_core::HashRange::WHOLE);
        let mut leader = LeaderShard { shard, tally: ShardMetrics::default(), index: 0 };
        let install = ShardCommand::ChangePolicies(PolicyChange::new(&PolicyDefs::default(), &set(names)));
        leader.apply(None, vec![install, ShardCommand::OpenSession]);
        leader
    }

    fn apply(&mut self, frame: Option<FrameId>, commands: Vec<ShardCommand>) {
        self.index += 1;
        let group = CommandList::new(frame, (0..).zip(commands).collect());
        let batch = ShardEntry::batch(ShardVersion::FIRST, Stamp(1), [group]);
        let applied = self.shard.apply_log_entry(Term(1), Index(self.index), &batch, true).unwrap();
        self.tally.count_steps(Index(self.index), batch.steps(), &applied, self.shard.policy_defs());
    }

    /// Renders the metrics of a member that leads this shard.
    fn text(self) -> String {
        render(self.tally, self.shard.policy_defs().clone())
    }
}

fn set(names: &[(&str, Mode)]) -> PolicyDefs {
    let policy = |(id, (name, mode)): (u32, &(&str, Mode))| {
        let algorithm = AlgorithmDef::FixedWindow { limit: 1, window: Micros(60_000_000) };
        let mut policy = PolicyDef::new(*name, algorithm).with_id(PolicyId(id));
        policy.mode = *mode;
        policy
    };
    PolicyDefs::new(PolicyVersion(7), (1..).zip(names).map(policy))
}

fn check(policies: &[u32], peek: bool) -> ShardCommand {
    let key = Fingerprint { ring: 1, table: 1 };
    let limits = policies.iter().map(|policy| Limit { policy: PolicyId(*policy), key, cost: Cost::ONE }).collect();
    ShardCommand::Check(Check { limits, peek, ..Check::default() })
}

/// Renders a member's metrics from the given counters and policies, and a fixed sample status.
fn render(tally: ShardMetrics, policies: PolicyDefs) -> String {
    let shard = v1::ReplicaStatus {
        shard: 3,
        leader: 2,
        keys: 40,
        keys_percent: 10,
        sliding_logs_percent: 90,
        idempotency_percent: 25,
        evicted: 5,
        overrides: 8,
        sessions: 6,
        log_bytes: 7_000,
        ..v1::ReplicaStatus::default()
    };
    let control = v1::ReplicaStatus { leader: 1, ..v1::ReplicaStatus::default() };
    let status = v1::NodeStatus {
        id: 2,
        log_bytes: 16 << 20,
        clock_offset_us: -250_000,
        cluster_version: 2,
        splits: 9,
        members: 5,
        splitting: true,
        replicas: vec![control, shard],
        warnings: vec!["its disk is slow".to_owned()],
        ..v1::NodeStatus::default()
    };
    render_with_status(status, tally, policies)
}

fn render_with_status(status: v1::NodeStatus, tally: ShardMetrics, policies: PolicyDefs) -> String {
    let log_syncs = DurationHistogram::default();
    log_syncs.add(Duration::from_millis(3));
    let member = MemberReading {
        status,
        policies,
        space: Some(Space { free: 1_000, total: 3_000 }),
        tally: Arc::new(tally),
        log_syncs,
    };
    let refusals = Refusals::default();
    refusals.add(&v1::Error { code: ErrorCode::TableFull.into(), ..v1::Error::default() }, 1);
    refusals.add(&v1::Error { code: ErrorCode::Overloaded.into(), ..v1::Error::default() }, 500);
    refusals.add(&v1::Error { code: ErrorCode::Overloaded.into(), ..v1::Error::default() }, 12);
    text(Wall(1_500_000), Some(&Reading { refusals: refusals.counts(), member: Some(member) }))
}

fn assert_has_lines(text: &str, lines: &[&str]) {
    for line in lines {
        assert!(text.lines().any(|actual| actual == *line), "{line} is missing in\n{text}");
    }
}

#[test]
fn steps_are_counted_unless_they_were_answered_early() {
    let mut leader = LeaderShard::with(&[("early", Mode::Enforce), ("waited", Mode::Enforce)]);
    let group = |policy| CommandList::of([check(&[policy], false)]);
    let steps = vec![ShardStep::new(Stamp(2), group(1), true), ShardStep::new(Stamp(2), group(2), false)];
    let mut apply = |index, entry| leader.shard.apply_log_entry(Term(1), Index(index), &entry, true).unwrap();
    apply(2, ShardEntry::Upgrade(ShardVersion::V3));
    apply(3, ShardEntry::OpenEscrow { stamp: Stamp(1) });
    let applied = apply(4, ShardEntry::escrowed(1, steps.clone()));
    leader.tally.count_steps(Index(4), &steps, &applied, leader.shard.policy_defs());
    assert_eq!(leader.tally.verdicts(), [(PolicyId(2), [1, 0, 0])]);
}

#[test]
fn operations_are_counted_by_kind_and_only_checks_as_decisions() {
    let mut leader = LeaderShard::with(&[("api", Mode::Enforce)]);
    let adjust = |policy, units| ShardCommand::Adjust {
        policy: PolicyId(policy),
        key: Fingerprint::default(),
        units,
        window: None,
    };
    let plain = check(&[1], false);
    let ShardCommand::Check(check) = plain.clone() else { unreachable!() };
    let lease = ShardCommand::lease(check, Micros(1_000_000));
    let block = ShardCommand::block(PolicyId(1), Fingerprint::default(), Micros(1_000_000));
    let commands = CommandList::of([adjust(1, -1), plain, adjust(1, 1), adjust(1, 1), adjust(9, 1), lease, block]);
    let entry = ShardEntry::batch(ShardVersion::NEWEST, Stamp(2), [commands]);
    leader.shard.apply_log_entry(Term(1), Index(2), &ShardEntry::Upgrade(ShardVersion::NEWEST), true).unwrap();
    let applied = leader.shard.apply_log_entry(Term(1), Index(3), &entry, true).unwrap();
    leader.tally.count_steps(Index(3), entry.steps(), &applied, leader.shard.policy_defs());
    let expected = [
        "quorate_decisions_total{policy=\"api\",outcome=\"allowed\"} 1",
        "quorate_lease_slices_total{outcome=\"granted\"} 0",
        "quorate_lease_slices_total{outcome=\"denied\"} 1",
        "quorate_key_changes_total{kind=\"charge\"} 2",
        "quorate_key_changes_total{kind=\"give_back\"} 1",
        "quorate_key_changes_total{kind=\"override_set\"} 0",
    ];
    assert_has_lines(&leader.text(), &expected);
}

#[test]
fn only_a_node_with_certificates_exports_security_metrics() {
    let tls =
        crate::tls::TlsReading { certificate_expiry: 90, ca_expiry: 99, tls_connections: 4, ..Default::default() };
    let security =
        SecurityReading { tls: Some(tls), access: AccessCounts { anonymous: 2, forbidden: 3, ..Default::default() } };
    let expected = [
        "quorate_tls_certificate_expiry_timestamp_seconds 90",
        "quorate_tls_ca_expiry_timestamp_seconds 99",
        "quorate_tls_reload_failed 0",
        "quorate_connections{transport=\"tls\"} 4",
        "quorate_insecure_calls_total{reason=\"anonymous\"} 2",
        "quorate_refused_calls_total{reason=\"forbidden\"} 3",
    ];
    let process = ProcessReading::now(crate::memory::available_bytes());
    let page = render::page(Wall(0), None, &security, &Default::default(), Default::default(), process, &[]);
    assert_has_lines(&page, &expected);
    assert!(!text(Wall(0), None).contains("tls"));
}

#[test]
fn escrow_counters_have_a_series_for_every_reason() {
    let tally = ShardMetrics::default();
    tally.escrow.count_early_grants(7);
    tally.escrow.count_waits(Wait::Key(quorate_core::WaitReason::EscrowUsed), 2);
    tally.escrow.count_forfeit();
    let lines = [
        "quorate_escrow_early_grants_total 7",
        "quorate_escrow_waits_total{reason=\"escrow_used\"} 2",
        "quorate_escrow_waits_total{reason=\"horizon\"} 0",
        "quorate_escrow_forfeits_total 1",
    ];
    assert_has_lines(&render(tally, PolicyDefs::default()), &lines);
}

#[test]
fn resent_frames_are_counted_once() {
    let mut leader = LeaderShard::with(&[("per-user", Mode::Enforce), ("on-trial", Mode::Shadow)]);
    let frame = FrameId { session: SessionId(1), sequence: Sequence(1), lowest_unanswered: Sequence(1) };
    let commands = vec![check(&[1, 2], false), check(&[1], false), check(&[2], false), check(&[1], true)];
    for _ in 0..3 {
        leader.apply(Some(frame), commands.clone());
    }
    leader.apply(None, vec![check(&[1], false)]);
    assert_has_lines(
        &leader.text(),
        &[
            "quorate_decisions_total{policy=\"per-user\",outcome=\"allowed\"} 1",
            "quorate_decisions_total{policy=\"per-user\",outcome=\"denied\"} 3",
            "quorate_decisions_total{policy=\"per-user\",outcome=\"shadow_denied\"} 0",
            "quorate_decisions_total{policy=\"on-trial\",outcome=\"allowed\"} 1",
            "quorate_decisions_total{policy=\"on-trial\",outcome=\"denied\"} 0",
            "quorate_decisions_total{policy=\"on-trial\",outcome=\"shadow_denied\"} 1",
        ],
    );
}

#[test]
fn only_denied_peeks_are_counted() {
    let mut leader = LeaderShard::with(&[("per-user", Mode::Enforce)]);
    for peek in [true, false, true] {
        leader.apply(None, vec![check(&[1], peek)]);
    }
    assert_has_lines(
        &leader.text(),
        &[
            "quorate_decisions_total{policy=\"per-user\",outcome=\"allowed\"} 1",
            "quorate_decisions_total{policy=\"per-user\",outcome=\"denied\"} 1",
        ],
    );
}

#[test]
fn member_exports_every_metric_in_both_formats() {
    let text = LeaderShard::with(&[]).text();
    let version = concat!("quorate_build_info{version=\"", env!("CARGO_PKG_VERSION"), "\"} 1");
    assert_has_lines(
        &text,
        &[
            version,
            "# TYPE quorate_process_start_time_seconds gauge",
            "quorate_process_start_time_seconds 1.5",
            "quorate_member 1",
            "quorate_members 5",
            "quorate_refusals_total{reason=\"overloaded\"} 512",
            "quorate_refusals_total{reason=\"table_full\"} 1",
            "quorate_refusals_total{reason=\"not_leader\"} 0",
            "# TYPE quorate_commit_seconds histogram",
            "quorate_commit_seconds_count 0",
            "quorate_log_sync_seconds_bucket{le=\"0.002\"} 0",
            "quorate_log_sync_seconds_bucket{le=\"0.004\"} 1",
            "quorate_log_sync_seconds_count 1",
            "quorate_snapshot_seconds_count 0",
            "quorate_log_bytes 16777216",
            "quorate_disk_free_bytes 1000",
            "quorate_disk_size_bytes 3000",
            "quorate_clock_offset_seconds -0.25",
            "quorate_time_behind_seconds 0.0",
            "quorate_diverged_files 0",
            "quorate_policy_version 7",
            "# TYPE quorate_cluster_version gauge",
            "quorate_cluster_version 2",
            "quorate_splits_total 9",
            "quorate_splitting 1",
            "quorate_warnings 1",
            "quorate_control_is_leader 0",
            "quorate_shard_is_leader{shard=\"3\"} 1",
            "quorate_shard_keys{shard=\"3\"} 40",
            "quorate_shard_full_ratio{shard=\"3\"} 0.9",
            "quorate_shard_idempotency_ratio{shard=\"3\"} 0.25",
            "quorate_shard_evictions_total{shard=\"3\"} 5",
            "quorate_shard_overrides{shard=\"3\"} 8",
            "quorate_shard_sessions{shard=\"3\"} 6",
            "quorate_shard_log_bytes{shard=\"3\"} 7000",
        ],
    );
    assert!(text.ends_with("\n# EOF\n"), "{text}");

    let prometheus = to_prometheus(&text);
    let samples =
        |text: &str| text.lines().filter(|line| !line.starts_with('#')).map(str::to_owned).collect::<Vec<_>>();
    assert_eq!(samples(&prometheus), samples(&text));
    // The rules of `promtool check metrics`: each sample belongs to the family declared above it, which has a help text
    // and a known type, and only counters end in `_total`.
    let (mut help, mut family) = ("", ("", ""));
    for line in prometheus.lines() {
        match line.splitn(4, ' ').collect::<Vec<_>>()[..] {
            ["#", "HELP", name, _] => help = name,
            ["#", "TYPE", name, kind @ ("counter" | "gauge" | "histogram")] => {
                assert_eq!((name, name.ends_with("_total")), (help, kind == "counter"));
                family = (name, kind);
            }
            _ => {
                let suffixes: &[&str] = if family.1 == "histogram" { &["_bucket", "_sum", "_count"] } else { &[""] };
                let name = line.split(['{', ' ']).next().unwrap();
                assert!(name.strip_prefix(family.0).is_some_and(|suffix| suffixes.contains(&suffix)), "{line}");
            }
        }
    }
}

#[test]
fn leader_without_a_quorum_is_not_reported_as_leader() {
    type Nodes<'a> = &'a [u64];
    let (three, others): (Nodes<'_>, Nodes<'_>) = (&[1, 2, 3], &[2, 4, 5]);
    let cases: [(&[Nodes<'_>], Nodes<'_>, u8); 6] = [
        (&[&[2]], &[], 1),
        (&[three], &[], 1),
        (&[three], &[1], 1),
        (&[three], &[1, 3], 0),
        (&[&[1, 2]], &[1], 0),
        // During a membership change, a quorum needs a majority of both voter sets.
        (&[three, others], &[4, 5], 0),
    ];
    for (voters, lagging, leads) in cases {
        let group = |shard| v1::ReplicaStatus {
            shard,
            leader: 2,
            voters: voters.iter().map(|set| v1::VoterSet { nodes: set.to_vec() }).collect(),
            lagging: lagging.to_vec(),
            ..v1::ReplicaStatus::default()
        };
        let status = v1::NodeStatus { id: 2, replicas: vec![group(0), group(3)], ..v1::NodeStatus::default() };
        let text = render_with_status(status, ShardMetrics::default(), PolicyDefs::default());
        let control = format!("quorate_control_is_leader {leads}");
        assert_has_lines(&text, &[&control, &format!("quorate_shard_is_leader{{shard=\"3\"}} {leads}")]);
    }
}

#[test]
fn non_member_exports_no_member_metrics() {
    for node in [None, Some(&Reading { refusals: Refusals::default().counts(), member: None })] {
        let text = text(Wall(0), node);
        assert_has_lines(&text, &["quorate_member 0"]);
        assert!(!text.contains("quorate_log_bytes"), "{text}");
    }
}

#[test]
fn policy_names_are_escaped_in_labels() {
    let tally = ShardMetrics::default();
    let policies = set(&[("a\"} 9\n\\b", Mode::Enforce)]);
    tally.count_verdicts([answer(1)].iter(), &policies);
    assert_has_lines(
        &render(tally, policies),
        &["quorate_decisions_total{policy=\"a\\\"} 9\\n\\\\b\",outcome=\"allowed\"} 1"],
    );
}

#[test]
fn removed_policies_have_no_series_and_their_counters_are_dropped() {
    let tally = ShardMetrics::default();
    let both = set(&[("gone", Mode::Enforce), ("stays", Mode::Enforce)]);
    tally.count_verdicts([answer(1), answer(2)].iter(), &both);
    let remaining = PolicyDefs::new(both.version(), both.as_slice()[1..].to_vec());
    for id in 3..3 * caps::POLICIES as u32 {
        tally.count_verdicts([answer(id)].iter(), &remaining);
    }
    assert!(tally.verdicts().len() <= caps::POLICIES);
    let text = render(tally, remaining);
    assert_has_lines(&text, &["quorate_decisions_total{policy=\"stays\",outcome=\"allowed\"} 1"]);
    assert_eq!(text.matches("quorate_decisions_total{").count(), OUTCOMES.len(), "{text}");
}

#[test]
fn decisions_are_timed_once_in_total_and_once_for_each_policy() {
    let (clock, policies) = (ManualClock::default(), set(&[("a", Mode::Enforce), ("b", Mode::Enforce)]));
    let latency = DecisionLatency::new(Arc::new(clock.clone()));
    let mut both = answer(1);
    if let Answer::Decision(decision) = &mut both.answer {
        decision.limits.push(LimitAnswer { policy: PolicyId(2), ..LimitAnswer::default() });
    }
    let no_decision = CommandResult { answer: Answer::Done, ..answer(1) };
    for (us, answers) in
        [(15, vec![both, answer(1), no_decision]), (21, vec![answer(1)]), (11_000_000, vec![answer(3)])]
    {
        let timer = latency.start(clock.monotonic(), policies.clone());
        clock.advance(Micros(us));
        timer.stop(&answers);
    }
    let counters = activity(&ShardMetrics::default(), &latency, ProcessReading::default());
    assert_eq!(counters.latency_bounds_us[..7], [10, 15, 20, 30, 50, 70, 100]);
    assert_eq!([&counters.policies[0].latency[..], &counters.policies[1].latency], [&[0, 2, 0, 1][..], &[0, 1]]);
    assert_eq!(counters.policies[2].latency.len(), counters.latency_bounds_us.len() + 1);

    let (status, tally, log_syncs) = Default::default();
    let member = Some(MemberReading { status, policies, space: None, tally, log_syncs });
    let (reading, security) = (Reading { refusals: Vec::new(), member }, SecurityReading::default());
    let expected = [
        "quorate_decision_seconds_bucket{le=\"0.00001\"} 0",
        "quorate_decision_seconds_bucket{le=\"0.00002\"} 2",
        "quorate_decision_seconds_bucket{le=\"0.00005\"} 3",
        "quorate_decision_seconds_bucket{le=\"10.0\"} 3",
        "quorate_decision_seconds_bucket{le=\"+Inf\"} 4",
        "quorate_decision_seconds_sum 11.000051",
        "quorate_memory_limit_bytes 77",
    ];
    let text =
        page(Wall(0), Some(&reading), &security, &Default::default(), latency.total(), ProcessReading::now(77), &[]);
    assert_has_lines(&text, &expected);
}

#[test]
fn reports_and_raft_health_have_series() {
    let replica = v1::ReplicaStatus { shard: 3, term: 9, lagging: vec![1], ..v1::ReplicaStatus::default() };
    let false_positives = [("a".to_owned(), 2), ("gone".to_owned(), 1)].into();
    let status = v1::NodeStatus { replicas: vec![replica], false_positives, ..v1::NodeStatus::default() };
    let text = render_with_status(status, ShardMetrics::default(), set(&[("a", Mode::Enforce), ("b", Mode::Enforce)]));
    let expected = [
        "quorate_false_positive_reports_total{policy=\"a\"} 2",
        "quorate_false_positive_reports_total{policy=\"b\"} 0",
        "quorate_shard_term{shard=\"3\"} 9",
        "quorate_shard_lagging_replicas{shard=\"3\"} 1",
    ];
    assert_has_lines(&text, &expected);
    assert!(!text.contains("gone"), "{text}");
}

/// Returns an answer in which the policy with this ID allows the check.
fn answer(policy: u32) -> CommandResult {
    let limit = LimitAnswer { policy: PolicyId(policy), allowed: true, ..LimitAnswer::default() };
    let decision = Decision { allowed: true, limits: [limit].into_iter().collect(), ..Decision::default() };
    CommandResult { place: 0, receipt: Receipt::default(), answer: Answer::Decision(decision) }
}
