//! Fixtures of one shard's log, with the snapshot and the digest that it leads to. They pin the encodings, and the
//! effect of each entry.

use std::collections::BTreeSet;
use std::fs::{self, File};

use flate2::write::GzEncoder;
use quorate_core::*;
use quorate_core::{RecordClass, Resize};
use quorate_law::log_generator::{escrow_log, fingerprint, replacement};
use quorate_law::subject;

use crate::formats::{unpacked, written};

const ESCROW_FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../fixtures/escrow.tar.gz");
const IDEMPOTENCY_FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../fixtures/idempotency.tar.gz");
const SHARES_FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../fixtures/shares.tar.gz");
const SPLITS_FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../fixtures/splits.tar.gz");
const PLANS_FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../fixtures/plans.tar.gz");
const SUPPLIED_FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../fixtures/supplied.tar.gz");
const KEY_FORFEITS_FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../fixtures/key-forfeits.tar.gz");
const REQUESTS_FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../fixtures/requests.tar.gz");
const SUBSCRIPTIONS_FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../fixtures/subscriptions.tar.gz");
const FLOORS_FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../fixtures/floors.tar.gz");
const REMOVALS_FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../fixtures/removals.tar.gz");
const LAG_FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../fixtures/lag.tar.gz");
const ENDED_FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../fixtures/ended.tar.gz");
const CREDITS_FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../fixtures/credits.tar.gz");
const LOTS_FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../fixtures/lots.tar.gz");
const ROLLBACKS_FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../fixtures/rollbacks.tar.gz");
const HOLDERS_FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../fixtures/holders.tar.gz");
const LOWERED_FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../fixtures/lowered.tar.gz");
const ANCHORS_FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../fixtures/anchors.tar.gz");
const PERIODS_FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../fixtures/periods.tar.gz");
const ESCROW_ENTRIES: u64 = 200;
const DAY_US: i64 = 86_400_000_000;

fn encoded(entry: &ShardEntry) -> Vec<u8> {
    let mut bytes = Vec::new();
    entry.encode(&mut bytes);
    bytes
}

fn replayed(log: &[ShardEntry]) -> Shard {
    let mut shard = Shard::new(ShardId(1), HashRange::WHOLE);
    for (index, entry) in (1..).map(Index).zip(log) {
        shard.apply_log_entry(Term(1), index, entry, false).expect("the entry is valid");
    }
    shard
}

/// Asserts that this build reproduces the fixture's bytes. Returns its log, and the shard in its snapshot.
fn verified(fixture: &str) -> (Vec<ShardEntry>, Shard) {
    let directory = unpacked(fixture.as_ref());
    let read = |name: &str| fs::read(directory.path().join(name)).expect("the fixture has the file");
    let entry = |index| {
        let stored = read(&format!("log/{index}"));
        let entry = ShardEntry::decode(&stored).expect("an entry");
        assert!(encoded(&entry) == stored, "entry {index}");
        entry
    };
    let entries = fs::read_dir(directory.path().join("log")).expect("the fixture has a log").count();
    let log: Vec<ShardEntry> = (1..=entries).map(entry).collect();
    assert!(written(&replayed(&log)) == read("snapshot"), "the snapshot differs");
    let restored = Shard::restore(&mut read("snapshot").as_slice()).expect("the snapshot is valid");
    assert_eq!(restored.digest().to_string().into_bytes(), read("digest"));
    (log, restored)
}

fn write(fixture: &str, log: &[ShardEntry]) {
    let entries = (1..).zip(log).map(|(index, entry)| (format!("log/{index}"), encoded(entry)));
    let shard = replayed(log);
    let state = [("snapshot".to_owned(), written(&shard)), ("digest".to_owned(), shard.digest().to_string().into())];
    let file = File::create_new(fixture).expect("the fixture does not exist yet");
    let mut archive = tar::Builder::new(GzEncoder::new(file, flate2::Compression::best()));
    for (name, bytes) in entries.chain(state) {
        let mut header = tar::Header::new_gnu();
        header.set_size(bytes.len() as u64);
        header.set_mode(0o644);
        archive.append_data(&mut header, name, bytes.as_slice()).expect("the fixture can be written");
    }
    archive.into_inner().and_then(GzEncoder::finish).expect("the fixture can be written");
}

#[test]
fn escrow_entries_replay_to_the_snapshot_in_their_fixture() {
    let (log, restored) = verified(ESCROW_FIXTURE);
    let kinds: BTreeSet<u8> = log.iter().map(|entry| encoded(entry)[1]).collect();
    assert_eq!(kinds, (0..=6).collect(), "the log has every kind of entry");
    assert!(restored.escrow().is_some() && restored.policy_defs().has_options());
}

#[test]
#[ignore = "writes tests/fixtures/escrow.tar.gz"]
fn write_escrow_fixture() {
    let mut logs = (1..).map(|seed| escrow_log(seed, ESCROW_ENTRIES));
    let (log, _) = logs.find(|(_, shard)| shard.escrow().is_some() && shard.keys() > 10).expect("a log qualifies");
    write(ESCROW_FIXTURE, &log);
}

#[test]
fn snapshot_in_the_idempotency_fixture_answers_repeats_as_its_log_did() {
    let (log, mut restored) = verified(IDEMPOTENCY_FIXTURE);
    let (last, before) = log.split_last().expect("the log has entries");
    let index = log.len() as u64;
    let first = replayed(before).apply_log_entry(Term(1), Index(index), last, true);
    assert_eq!(restored.apply_log_entry(Term(2), Index(index + 1), last, true), first);
    assert_eq!((restored.inspect().idempotency_usage().keys, restored.inspect().idempotency_usage().handles), (5, 2));
}

#[test]
#[ignore = "writes tests/fixtures/idempotency.tar.gz"]
fn write_idempotency_fixture() {
    let (policy, at, ttl) = (PolicyId(1), Stamp(1_000_000), Micros(60_000_000));
    let (key, until) = (fingerprint(policy, 1), at.saturating_add(ttl));
    let mut window = PolicyDef::new("window", AlgorithmDef::FixedWindow { limit: 3, window: ttl }).with_id(policy);
    window.caller_limit = true;
    let change = replacement(&PolicyDefs::new(PolicyVersion(1), [window]));
    let check = Check { limits: [Limit { policy, key, cost: Cost::ONE }].into_iter().collect(), ..Check::default() };
    let charges = || [Charge { policy, key, cost: Cost::ONE, mark: None }].into_iter().collect();
    let (receipt, actual) = (|place| Position { index: Index(3), place }, [Cost::ZERO].into_iter().collect());
    let token = |number: u8, retention| IdempotencyKey::new([number * 31; 16], [number; 16], retention);
    let settle = ShardCommand::Settle { receipt: receipt(1), at, ttl, charges: charges(), actual };
    let refund = ShardCommand::Refund { receipt: receipt(0), at, charges: charges() };
    let denied = ShardCommand::from_check(
        check.clone(),
        quorate_core::CheckKind::Check,
        &[quorate_core::LimitOptions { limit: Some(1), ..Default::default() }],
    );
    let commands = [
        ShardCommand::Check(check.clone()).once(token(1, Retention::Key)),
        ShardCommand::reserve(check, ttl).once(token(2, Retention::KeyUntil(until))),
        denied.once(token(3, Retention::Key)),
        ShardCommand::Adjust { policy, key, units: 5, window: None }.once(token(4, Retention::Key)),
        refund.once(token(5, Retention::Handle(until))),
        settle.once(token(6, Retention::Handle(until))),
        Some(ShardCommand::claim(token(7, Retention::Key))),
    ];
    let batch = ShardEntry::batch(ShardVersion::V3, at, [CommandList::of(commands.into_iter().flatten())]);
    write(
        IDEMPOTENCY_FIXTURE,
        &[ShardEntry::Upgrade(ShardVersion::V3), ShardEntry::Policies { stamp: at, change }, batch],
    );
}

#[test]
fn snapshot_in_the_shares_fixture_has_its_owners_forfeits_and_reserved_records() {
    let (_, mut restored) = verified(SHARES_FIXTURE);
    let held = |share: MemoryShare| (share.budget, share.owner, share.held);
    let (policy, principal) = (Owner::Policy(PolicyId(1)), Owner::Principal("token:shop".into()));
    let shares: Vec<_> = restored.inspect().memory_shares().into_iter().map(held).collect();
    let expected = [
        (Budget::Keys, policy.clone(), 8),
        (Budget::LogBytes, policy, 483),
        (Budget::IdempotencyKeys, principal.clone(), 181),
        (Budget::Handles, principal, 2 * 192),
    ];
    assert_eq!(shares, expected);

    let stamp = restored.stamp();
    restored.apply_log_entry(Term(2), Index(99), &ShardEntry::Forfeit { stamp }, false).expect("the entry is valid");
    let remaining = |(policy, key)| {
        let policy = PolicyId(policy);
        restored
            .inspect()
            .key_status(stamp, policy, fingerprint(policy, key))
            .expect("the policy is installed")
            .remaining
    };
    // An override, a refunded charge, and unused keys under the policy that has forfeited and the one that just has.
    assert_eq!([(1, 0), (1, 1), (1, 99), (2, 99)].map(remaining), [900, 89, 90, 90]);
}

#[test]
#[ignore = "writes tests/fixtures/shares.tar.gz"]
fn write_shares_fixture() {
    let (policy, stamp, ttl) = (PolicyId(1), Stamp(1_000_000), Micros(60_000_000));
    let window = |id: PolicyId| {
        let mut window =
            PolicyDef::new(id.to_string(), AlgorithmDef::FixedWindow { limit: 100, window: ttl }).with_id(id);
        window.escrow = Some(Portion::Ppm(100_000));
        window
    };
    let change = replacement(&PolicyDefs::new(PolicyVersion(1), [policy, PolicyId(2)].map(window)));
    let check = |key| {
        let limit = Limit { policy, key: fingerprint(policy, key), cost: Cost::ONE };
        ShardCommand::Check(Check { limits: [limit].into(), ..Check::default() })
    };
    let owned = |number: u8, retention, command: &ShardCommand, edit: &dyn Fn(&mut RecordOptions)| {
        let mut options = RecordOptions::new("token:shop");
        edit(&mut options);
        let key = IdempotencyKey::new([number * 31; 16], [number; 16], retention);
        command.clone().once(key).expect("the command can be wrapped").with_record_options(options)
    };
    let mut value = Override::new("big");
    value.limit = Some(1_000);
    let grant = Receipt { shard: ShardId(1), term: Term(1), index: Index(3), place: 2, stamp };
    let charges = [Charge { policy, key: fingerprint(policy, 1), cost: Cost::ONE, mark: None }].into();
    let refund = ShardCommand::Refund { receipt: grant.position(), at: stamp, charges };
    let keyed = [
        ShardCommand::SetOverride { policy, key: fingerprint(policy, 0), value: value.into(), top_up: false },
        owned(1, Retention::Key, &check(1), &|options| options.reserve = Some(ttl)),
        owned(2, Retention::Key, &check(1), &|options| (options.reserve, options.transient) = (Some(ttl), true)),
        owned(3, Retention::Handle(stamp.saturating_add(ttl)), &refund, &|options| options.follow(&grant)),
    ];
    // The bound leaves the policy a share of 8 keys, which these checks exceed.
    let commands =
        [ShardCommand::Bounds(Bounds { keys: 9, ..Bounds::default() })].into_iter().chain((2..12).map(check));
    let commands = CommandList::of(keyed.into_iter().chain(commands));
    let log = [
        ShardEntry::Upgrade(ShardVersion::V4),
        ShardEntry::Policies { stamp, change },
        ShardEntry::batch(ShardVersion::V4, stamp, [commands]),
        ShardEntry::OpenEscrowFor { stamp, policies: vec![policy] },
        ShardEntry::Forfeit { stamp },
        ShardEntry::OpenEscrowFor { stamp, policies: vec![PolicyId(2)] },
    ];
    write(SHARES_FIXTURE, &log);
}

/// The first hash that the split in the fixture gives away.
const SPLIT_AT: u64 = 1 << 63;

/// Returns a key on the parent's side of that split if `number` is even, and otherwise one on the child's.
fn key_beside_split(number: u64) -> Fingerprint {
    Fingerprint { ring: (number % 2) * SPLIT_AT + number, table: number }
}

#[test]
fn snapshot_in_the_splits_fixture_has_its_range_its_history_and_its_layout() {
    let (log, restored) = verified(SPLITS_FIXTURE);
    assert_eq!((restored.arc().end_inclusive, restored.range_at(Index(4))), (SPLIT_AT - 1, HashRange::WHOLE));
    let claim = Receipt { shard: ShardId(1), term: Term(1), index: Index(3), place: 0, stamp: restored.stamp() };
    assert_eq!(restored.stored_answers().record_layout([7; 16], &claim), Some(5));
    let child = replayed(&log).take_child().expect("the log ends with a split");
    let remaining = |shard: &Shard| {
        [0, 1].map(|key| {
            shard.inspect().key_status(shard.stamp(), PolicyId(1), key_beside_split(key)).map(|it| it.remaining)
        })
    };
    assert_eq!([&restored, &child].map(remaining), [[Some(99), None], [None, Some(99)]]);
}

#[test]
#[ignore = "writes tests/fixtures/splits.tar.gz"]
fn write_splits_fixture() {
    let (policy, stamp, window) = (PolicyId(1), Stamp(1_000_000), Micros(60_000_000));
    let window = PolicyDef::new("window", AlgorithmDef::FixedWindow { limit: 100, window }).with_id(policy);
    let check = |key| {
        let limit = Limit { policy, key: key_beside_split(key), cost: Cost::ONE };
        ShardCommand::Check(Check { limits: [limit].into(), ..Check::default() })
    };
    let mut options = RecordOptions::new("token:shop");
    (options.home, options.layout) = (Some(9), 5);
    let claim = ShardCommand::claim(IdempotencyKey::new([7; 16], [8; 16], Retention::Key)).with_record_options(options);
    let log = [
        ShardEntry::Upgrade(ShardVersion::V4),
        ShardEntry::Policies { stamp, change: replacement(&PolicyDefs::new(PolicyVersion(1), [window])) },
        ShardEntry::batch(ShardVersion::V4, stamp, [CommandList::of([claim].into_iter().chain((0..200).map(check)))]),
        ShardEntry::Split { stamp, child: ShardId(2), at: SPLIT_AT },
    ];
    write(SPLITS_FIXTURE, &log);
}

#[test]
fn snapshot_in_the_plans_fixture_has_assignments_and_totals() {
    let (_, restored) = verified(PLANS_FIXTURE);
    assert_eq!(Vec::from_iter(restored.billing().plan_sizes()), [("max", 1), ("pro", 1)]);
    let mut rows = restored.billing().recorded_usage(restored.stamp(), PolicyId(1), Cursor::default(), 10).items;
    rows.sort_by_key(|row| (row.key.clone(), row.end));
    let rows = Vec::from_iter(rows.iter().map(|row| (row.end.0 / DAY_US, row.used, row.limit)));
    assert_eq!(rows, [(45, 70, Some(100)), (134, 30, Some(100)), (90, 100, None), (94, 8, Some(10))]);
}

#[test]
#[ignore = "writes tests/fixtures/plans.tar.gz"]
fn write_plans_fixture() {
    let text = "policy = [
            { name = 'q', algorithm = 'fixed_window', limit = 10, calendar = 'quarter', record_usage = true },
            { name = 'd', algorithm = 'fixed_window', limit = 9, calendar = 'year', anchor = 1970-06-01, escrow = '10%' },
        ]
        plan = [{ name = 'pro', limits.q = { limit = 100 }, limits.d = { limit = 50 } }, { name = 'max', limits.q = { unlimited = true } }]";
    let policies = |version, text: &str| {
        let defs = policy::file::parse_file(text, "fixture").expect("the file is valid").defs;
        replacement(&PolicyDefs::new(
            PolicyVersion(version),
            (1..).zip(defs).map(|(id, def)| def.with_id(PolicyId(id))),
        ))
    };
    let (policy, day) = (PolicyId(1), |day| Stamp(day * DAY_US));
    let batch =
        |at, commands: Vec<ShardCommand>| ShardEntry::batch(ShardVersion::V4, day(at), [CommandList::of(commands)]);
    let add = |key, units| {
        let text = subject::key_text(key);
        ShardCommand::Adjust { policy, key: subject::fingerprint(0, key), units, window: None }
            .named(|_, _| Some(text.as_bytes()))
    };
    let anchor = |date: &str| Some(date.parse().expect("the date is valid"));
    let assign = |key, plan, anchor| {
        subject::assign(key, Some(Assignment::new(subject::key_text(key), plan).with_anchor(anchor)), true)
    };
    let mut value = Override::new(subject::key_text(2));
    value.anchor = anchor("1970-01-05");
    let anchored =
        ShardCommand::SetOverride { policy, key: subject::fingerprint(0, 2), value: value.into(), top_up: false };
    let log = [
        ShardEntry::Upgrade(ShardVersion::V4),
        ShardEntry::Policies { stamp: day(0), change: policies(1, text) },
        batch(1, vec![assign(0, "pro", anchor("1970-02-15T00:00:00Z")), assign(1, "max", None), anchored]),
        batch(2, vec![add(0, 70), add(1, 50), add(2, 2)]),
        ShardEntry::OpenEscrow { stamp: day(3) },
        ShardEntry::Forfeit { stamp: day(3) },
        ShardEntry::Policies { stamp: day(4), change: policies(2, &text.replace("limit = 50", "window = '90d'")) },
        batch(50, vec![add(0, 30), add(1, 50), add(2, 8)]),
    ];
    write(PLANS_FIXTURE, &log);
}

#[test]
fn stored_first_use_windows_and_forfeited_fractions_are_reproduced() {
    let (_, restored) = verified(SUPPLIED_FIXTURE);
    let status = |policy: usize, key| {
        let status =
            restored.inspect().key_status(Stamp(5), PolicyId(policy as u32 + 1), subject::fingerprint(policy, key));
        status.map(|status| (status.remaining, status.reset_after.0))
    };
    let rest_of_day = DAY_US - 5;
    let expected = [(8, 1_000_000), (6, 1_000_000), (89, rest_of_day), (90, rest_of_day)].map(Some);
    assert_eq!([status(0, 0), status(0, 1), status(1, 0), status(1, 1)], expected);
}

#[test]
#[ignore = "writes tests/fixtures/supplied.tar.gz"]
fn write_supplied_fixture() {
    let text = "policy = [
        { name = 'f', algorithm = 'fixed_window', limit = 9, window = '1d', align = 'first_use', caller_window = true },
        { name = 'e', algorithm = 'fixed_window', limit = 100, window = '1d', caller_limit = true, escrow = '10%' },
    ]";
    let defs = policy::file::parse_file(text, "fixture").expect("the file is valid").defs;
    let defs = PolicyDefs::new(PolicyVersion(1), (1..).zip(defs).map(|(id, def)| def.with_id(PolicyId(id))));
    let (stamp, window) = (Stamp(5), Some(Micros(1_000_000)));
    let supplied = |policy: usize, limit, window| {
        let (id, key) = (PolicyId(policy as u32 + 1), subject::fingerprint(policy, 0));
        let check = Check { limits: [Limit { policy: id, key, cost: Cost::ONE }].into(), ..Check::default() };
        ShardCommand::from_check(check, CheckKind::Check, &[LimitOptions { limit, window, ..Default::default() }])
    };
    let adjust = ShardCommand::Adjust { policy: PolicyId(1), key: subject::fingerprint(0, 1), units: 3, window };
    let early = ShardStep::new(stamp, CommandList::of([supplied(1, Some(50), None)]), true);
    let log = [
        ShardEntry::Upgrade(ShardVersion::V4),
        ShardEntry::Policies { stamp, change: replacement(&defs) },
        ShardEntry::batch(ShardVersion::V4, stamp, [CommandList::of([supplied(0, None, window), adjust])]),
        ShardEntry::OpenEscrow { stamp },
        ShardEntry::escrowed(1, vec![early]),
        ShardEntry::Forfeit { stamp },
    ];
    write(SUPPLIED_FIXTURE, &log);
}

#[test]
fn fractions_in_the_key_forfeits_fixture_outlast_the_policys_window() {
    let (_, restored) = verified(KEY_FORFEITS_FIXTURE);
    let status = |key| {
        restored.inspect().key_status(Stamp(DAY_US), PolicyId(1), subject::fingerprint(0, key)).expect("a status")
    };
    assert_eq!([0, 1, 2].map(|key| status(key).remaining), [90, 90, 100]);
}

#[test]
#[ignore = "writes tests/fixtures/key-forfeits.tar.gz"]
fn write_key_forfeits_fixture() {
    let (stamp, version) = (Stamp(5), ShardVersion::V5);
    let install = |number, window: &str| {
        let text = format!(
            "[[policy]]\nname = 'e'\nalgorithm = 'fixed_window'\nlimit = 100\nwindow = '1d'\ncaller_limit = true\n\
             escrow = '10%'\n[[plan]]\nname = 'weekly'\nlimits.e.window = '7d'\n\
             [[plan]]\nname = 'edited'\nlimits.e.window = '{window}'"
        );
        let def = policy::file::parse_file(&text, "fixture").expect("the file is valid").defs.remove(0);
        let defs = PolicyDefs::new(PolicyVersion(number), [def.with_id(PolicyId(1))]);
        ShardEntry::Policies { stamp, change: replacement(&defs) }
    };
    let assign = |key, plan| {
        let command = subject::assign(key, Some(Assignment::new(subject::key_text(key), plan)), false);
        ShardEntry::batch(version, stamp, [CommandList::of([command])])
    };
    let log = [
        ShardEntry::Upgrade(version),
        install(1, "1d"),
        assign(0, "edited"),
        ShardEntry::OpenEscrow { stamp },
        ShardEntry::Forfeit { stamp },
        assign(1, "weekly"),
        install(2, "2d"),
    ];
    write(KEY_FORFEITS_FIXTURE, &log);
}

#[test]
fn snapshot_in_the_requests_fixture_has_its_bounds_and_records_of_both_forms() {
    let (_, restored) = verified(REQUESTS_FIXTURE);
    assert_eq!(Budget::ALL.map(|budget| restored.inspect().budget(budget).bound), [10, 20_000, 30_000, 40_000]);
    let usage = restored.inspect().idempotency_usage();
    assert_eq!((usage.keys, usage.handle_bytes), (4, 192 + 2 * 72));
}

#[test]
#[ignore = "writes tests/fixtures/requests.tar.gz"]
fn write_requests_fixture() {
    let (policy, stamp, ttl) = (PolicyId(1), Stamp(1_000_000), Micros(60_000_000));
    let window = PolicyDef::new("window", AlgorithmDef::FixedWindow { limit: 2, window: ttl }).with_id(policy);
    let change = replacement(&PolicyDefs::new(PolicyVersion(1), [window]));
    let limits = [Limit { policy, key: fingerprint(policy, 1), cost: Cost::ONE }].into();
    let check = ShardCommand::Check(Check { limits, ..Check::default() });
    let key = |number: u8| {
        IdempotencyKey::new(
            [number * 31; 16],
            [number; 16],
            if number == 1 { Retention::Key } else { Retention::key_for(ttl) },
        )
    };
    let once = |number| check.clone().once(key(number)).expect("a check can be wrapped");
    let entry = |command: ShardCommand, edit: fn(&mut RecordOptions)| {
        let mut options = RecordOptions::new("token:shop");
        options.reserve = Some(ttl);
        edit(&mut options);
        ShardEntry::batch(ShardVersion::V4, stamp, [CommandList::of([command.with_record_options(options)])])
    };
    let log = [
        ShardEntry::Upgrade(ShardVersion::V4),
        ShardEntry::Policies { stamp, change },
        entry(once(1), |_| {}),
        ShardEntry::Upgrade(ShardVersion::V5),
        entry(Resize { generation: 0, bounds: [10, 20_000, 30_000, 40_000] }.into(), |_| {}),
        entry(once(1), |_| {}),
        entry(once(2), |options| options.layout = 1),
        entry(once(3), |options| options.skips_denial = true),
        entry(once(4), |_| {}),
        entry(ShardCommand::claim(key(5)), |options| options.provisional = true),
        entry(ShardCommand::claim(key(5)), |options| options.class = RecordClass::Denial),
        ShardEntry::Split { stamp, child: ShardId(2), at: SPLIT_AT },
    ];
    write(REQUESTS_FIXTURE, &log);
}

#[test]
fn snapshot_in_the_subscriptions_fixture_has_its_totals_and_scheduled_changes() {
    const HOUR_US: i64 = DAY_US / 24;
    let (_, restored) = verified(SUBSCRIPTIONS_FIXTURE);
    let mut rows = restored.billing().recorded_usage(Stamp(3 * HOUR_US), PolicyId(1), Cursor::default(), 10).items;
    rows.sort_by_key(|row| (row.key.clone(), row.end));
    let rows = Vec::from_iter(rows.iter().map(|row| (row.end.0 / HOUR_US, row.used, row.is_closing)));
    assert_eq!(rows, [(2, 7, true), (26, 7, false), (24, 14, false)]);
    let old_event = |key| subject::plan_command(PlanChange::unassign(subject::key_text(key)).with_as_of(Stamp(1)));
    let due =
        |key| restored.billing().subscription(Stamp(0), &old_event(key)).scheduled.map(|next| next.at.0 / HOUR_US);
    assert_eq!([0, 3, 4].map(due), [Some(26), None, Some(30)]);
    assert_eq!(
        restored.billing().preview(Stamp(0), &old_event(3)).0.expect_err("it is stale").reason(),
        Some(reasons::Reason::StaleChange)
    );
}

#[test]
#[ignore = "writes tests/fixtures/subscriptions.tar.gz"]
fn write_subscriptions_fixture() {
    write(SUBSCRIPTIONS_FIXTURE, &quorate_law::billing_log().0);
}

#[test]
fn snapshot_in_the_floors_fixture_has_its_fixed_part_its_block_and_its_logs_window() {
    let (_, restored) = verified(FLOORS_FIXTURE);
    let remaining = |seconds: i64, policy: usize, key| {
        let (stamp, id) = (Stamp(seconds * 1_000_000), PolicyId(policy as u32 + 1));
        restored.inspect().key_status(stamp, id, subject::fingerprint(policy, key)).expect("a status").remaining
    };
    // The held part does not refill, the fixed part does, and the log forgets its entry after its own window.
    assert_eq!([remaining(9, 0, 0), remaining(9, 0, 1), remaining(9, 1, 0), remaining(10, 1, 0)], [60, 69, 60, 100]);
    assert_eq!([remaining(19, 0, 2), remaining(20, 0, 2)], [0, 100]);
}

#[test]
#[ignore = "writes tests/fixtures/floors.tar.gz"]
fn write_floors_fixture() {
    let text = "policy = [
        { name = 'b', algorithm = 'token_bucket', capacity = 100, refill = '1/s' },
        { name = 'l', algorithm = 'sliding_log', limit = 100, window = '1d', caller_window = true },
    ]";
    let defs = policy::file::parse_file(text, "fixture").expect("the file is valid").defs;
    let defs = PolicyDefs::new(PolicyVersion(1), (1..).zip(defs).map(|(id, def)| def.with_id(PolicyId(id))));
    let limit = |(policy, key): (usize, _)| Limit {
        policy: PolicyId(policy as u32 + 1),
        key: subject::fingerprint(policy, key),
        cost: Cost::new(40).expect("the cost is valid"),
    };
    let check = Check { limits: [(0, 0), (0, 1), (1, 0)].map(limit).into_iter().collect(), ..Check::default() };
    let options = [
        LimitOptions { floor: Floor::percent(30).max(8.into()), ..LimitOptions::default() },
        LimitOptions { is_fixed: true, ..LimitOptions::default() },
        LimitOptions { is_fixed: true, window: Some(Micros(10_000_000)), ..LimitOptions::default() },
    ];
    let reserve = ShardCommand::from_check(check, CheckKind::Reserve(Micros(60_000_000)), &options);
    let block = ShardCommand::block(PolicyId(1), subject::fingerprint(0, 2), Micros(20_000_000));
    let log = [
        ShardEntry::Upgrade(ShardVersion::V5),
        ShardEntry::Policies { stamp: Stamp(0), change: replacement(&defs) },
        ShardEntry::batch(ShardVersion::V5, Stamp(0), [CommandList::of([reserve, block])]),
    ];
    write(FLOORS_FIXTURE, &log);
}

fn sign_up(key: usize) -> Assign {
    subject::plan_command(PlanChange::assign(Assignment::new(subject::key_text(key), "pro")).with_as_of(Stamp(1)))
}

#[test]
fn removals_in_their_fixture_keep_their_patterns() {
    let (_, restored) = verified(REMOVALS_FIXTURE);
    let is_canceled =
        |key| restored.billing().preview(Stamp(9), &sign_up(key)).0.ok().map(|it| it.after.scheduled.is_some());
    assert_eq!([0, 1, 2, 3].map(is_canceled), [None, Some(false), Some(true), Some(true)]);
}

#[test]
#[ignore = "writes tests/fixtures/removals.tar.gz"]
fn write_removals_fixture() {
    let text = "policy = [{ name = 'shop-api', algorithm = 'fixed_window', limit = 10, calendar = 'day' }]
        plan = [{ name = 'pro', limits.shop-api = {} }]";
    let def = policy::file::parse_file(text, "fixture").expect("the file is valid").defs.remove(0);
    let (stamp, version) = (Stamp(5), ShardVersion::V6);
    let cancel = |key, at: ChangeTime, pattern: &str| {
        let change = PlanChange::unassign(subject::key_text(key)).with_at(at).with_as_of(Stamp(2));
        subject::plan_command(change).with_patterns(&[pattern.to_owned(), "login".to_owned()])
    };
    let commands = [
        cancel(0, ChangeTime::Now, "shop-*"),
        cancel(1, ChangeTime::PeriodEnd, "other-*"),
        cancel(2, ChangeTime::Now, "other-*"),
        cancel(2, ChangeTime::PeriodEnd, "shop-*"),
        sign_up(3),
        cancel(3, ChangeTime::PeriodEnd, "shop-*"),
    ];
    let log = [
        ShardEntry::Upgrade(version),
        ShardEntry::Policies {
            stamp,
            change: replacement(&PolicyDefs::new(PolicyVersion(1), [def.with_id(PolicyId(1))])),
        },
        ShardEntry::batch(version, stamp, [CommandList::of(commands.map(ShardCommand::from))]),
    ];
    write(REMOVALS_FIXTURE, &log);
}

#[test]
fn lag_in_its_fixture_passes_to_a_child() {
    let (_, mut restored) = verified(LAG_FIXTURE);
    let child = restored.split_off(ShardId(2), SPLIT_AT, Index(3)).expect("both halves own hashes");
    assert_eq!([restored.time_lag(), child.time_lag()], [TimeLag::between(Stamp(5), Stamp(DAY_US)); 2]);
}

#[test]
#[ignore = "writes tests/fixtures/lag.tar.gz"]
fn write_lag_fixture() {
    let lag = TimeLag::between(Stamp(5), Stamp(DAY_US));
    write(LAG_FIXTURE, &[ShardEntry::Upgrade(ShardVersion::V6), ShardEntry::Lag(lag)]);
}

/// The receipt of the reservation in [`ENDED_FIXTURE`].
const RESERVED: Receipt = Receipt { shard: ShardId(1), term: Term(1), index: Index(3), place: 0, stamp: Stamp(0) };

#[test]
fn settlement_in_its_fixture_keeps_its_amount_as_long_as_the_request() {
    let follow_up = verified(ENDED_FIXTURE)
        .1
        .stored_answers()
        .follow_up(&RESERVED, [3; 16])
        .expect("the reservation has a follow-up");
    assert_eq!((follow_up.until, follow_up.has_digest, follow_up.charged), (Stamp(DAY_US), Some(true), Some(vec![1])));
}

#[test]
#[ignore = "writes tests/fixtures/ended.tar.gz"]
fn write_ended_fixture() {
    let (version, policy, key) = (ShardVersion::for_cluster(6), PolicyId(1), subject::fingerprint(0, 0));
    let def = PolicyDef::new("w", AlgorithmDef::FixedWindow { limit: 100, window: Micros(DAY_US) }).with_id(policy);
    let (cost, ttl) = (Cost::new(40).expect("the cost is valid"), Micros(60_000_000));
    let entry = |command: ShardCommand, key, reserve| {
        let mut options = RecordOptions::new("token:shop");
        options.reserve = reserve;
        let command = command.once(key).expect("the command can have a record").with_record_options(options);
        ShardEntry::batch(version, Stamp(0), [CommandList::of([command])])
    };
    let check = Check { limits: [Limit { policy, key, cost }].into(), ..Check::default() };
    let reserve = ShardCommand::from_check(check, CheckKind::Reserve(ttl), &[]);
    let settle = ShardCommand::Settle {
        receipt: RESERVED.position(),
        at: RESERVED.stamp,
        ttl,
        charges: [Charge { policy, key, cost, mark: None }].into(),
        actual: [Cost::ONE].into_iter().collect(),
    };
    let log = [
        ShardEntry::Upgrade(version),
        ShardEntry::Policies { stamp: Stamp(0), change: replacement(&PolicyDefs::new(PolicyVersion(1), [def])) },
        entry(reserve, IdempotencyKey::new([1; 16], [2; 16], Retention::key_for(Micros(DAY_US))), Some(ttl)),
        entry(settle, IdempotencyKey::of_follow_up(&RESERVED, [3; 16], Stamp(ttl.0)), None),
    ];
    write(ENDED_FIXTURE, &log);
}

#[test]
fn snapshot_in_the_credits_fixture_has_its_lots_its_debt_and_its_kept_totals() {
    let (_, restored) = verified(CREDITS_FIXTURE);
    let (stamp, policy) = (restored.stamp(), PolicyId(1));
    let credits =
        |key| restored.billing().key_credits(stamp, policy, subject::fingerprint(0, key), "").expect("a balance");
    assert_eq!([0, 1].map(|key| credits(key).balance), [75, -7]);
    let lots = credits(0).lots;
    let lots = Vec::from_iter(lots.iter().map(|lot| (lot.id.as_str(), lot.left, lot.lost)));
    assert_eq!(lots, [("gift", 0, 3), ("order", 75, 0), ("disputed", 0, 50)]);
    let totals =
        restored.billing().key_usage(stamp, policy, subject::fingerprint(0, 0), b"").expect("the policy records usage");
    assert_eq!(Vec::from_iter(totals.iter().map(|total| (total.used, total.from_credits))), [(15, 5); 6]);
    assert_eq!(
        restored.inspect().key_status(stamp, policy, subject::fingerprint(0, 1)).expect("a status").blocked_until,
        None
    );
}

#[test]
fn snapshot_in_the_credits_fixture_has_a_synced_change_a_revision_and_tombstones() {
    let (log, mut restored) = verified(CREDITS_FIXTURE);
    let (stamp, policy) = (restored.stamp(), PolicyId(1));
    let next = restored.billing().subscription(stamp, &subject::revision_command(2)).scheduled.expect("a next change");
    assert_eq!((next.at, next.assignment), (Stamp(9 * DAY_US), None));
    assert_eq!(restored.billing().erasure(stamp, &subject::erase_command(4)), Ok(Erased::default()));

    let (read, before) = log.split_last().expect("the log has entries");
    let index = log.len() as u64;
    let read = replayed(before).apply_log_entry(Term(1), Index(index), read, true).expect("the entry is valid");
    let revision = read.groups[0][0].answer.revision().expect("the last entry reads a revision");
    let sync = subject::sync_command(3, PlanSync::new(Some("pro")).with_revision(revision));
    assert_eq!(restored.apply_command(Term(1), Index(index + 1), stamp, &sync.into()).answer, Answer::Undone(1));

    let add =
        ShardCommand::credit(policy, subject::fingerprint(0, 4), CreditChange::add(subject::key_text(4), "erased", 9));
    assert_eq!(
        restored.apply_command(Term(1), Index(index + 2), stamp, &add).answer.credited(),
        Some(Credited::default())
    );
}

#[test]
#[ignore = "writes tests/fixtures/credits.tar.gz"]
fn write_credits_fixture() {
    write(CREDITS_FIXTURE, &quorate_law::credits_log().0);
}

#[test]
fn snapshot_in_the_lots_fixture_has_partial_voids_beside_a_wallet_of_version_6() {
    let (_, restored) = verified(LOTS_FIXTURE);
    let credits =
        |key| restored.billing().key_credits(restored.stamp(), PolicyId(1), subject::fingerprint(0, key), "").unwrap();
    assert_eq!([0, 1].map(|key| credits(key).balance), [36, -7]);
    let lots = credits(0).lots;
    let lots =
        Vec::from_iter(lots.iter().map(|lot| (lot.id.as_str(), lot.lost, lot.void_units, lot.added_at.is_some())));
    let expected = [
        ("gift", 3, None, false),
        ("order", 75, Some(90), false),
        ("disputed", 50, None, false),
        ("pack", 0, None, true),
        ("awaited", 0, Some(3), false),
    ];
    assert_eq!(lots, expected);
}

#[test]
#[ignore = "writes tests/fixtures/lots.tar.gz"]
fn write_lots_fixture() {
    write(LOTS_FIXTURE, &quorate_law::lots_log().0);
}

#[test]
fn rollbacks_in_their_fixture_return_the_refill() {
    let (_, restored) = verified(ROLLBACKS_FIXTURE);
    let status = restored.inspect().key_status(restored.stamp(), PolicyId(1), subject::fingerprint(0, 0));
    assert_eq!(status.expect("the policy exists").remaining, 100 - 50 + 20 - 5);
}

#[test]
#[ignore = "writes tests/fixtures/rollbacks.tar.gz"]
fn write_rollbacks_fixture() {
    let (version, policy, key) = (ShardVersion::V7, PolicyId(1), subject::fingerprint(0, 0));
    let bucket = AlgorithmDef::TokenBucket { capacity: 100, refill: Rate { units: 1, period: Micros(1_000) } };
    let change = replacement(&PolicyDefs::new(PolicyVersion(1), [PolicyDef::new("b", bucket).with_id(policy)]));
    let cost = |units| Cost::new(units).expect("the cost is valid");
    let take = |units| {
        ShardCommand::Check(Check { limits: [Limit { policy, key, cost: cost(units) }].into(), ..Check::default() })
    };
    let roll_back = |place| {
        let charges = [Charge { policy, key, cost: cost(10), mark: None }].into();
        ShardCommand::Refund { receipt: Position { index: Index(3), place }, at: Stamp(1_000), charges }.into_rollback()
    };
    let once = roll_back(2).once(IdempotencyKey::new([1; 16], [2; 16], Retention::Handle(Stamp(DAY_US))));
    let once = once.expect("a rollback can be idempotent");
    let mut log = vec![ShardEntry::Upgrade(version), ShardEntry::Policies { stamp: Stamp(0), change }];
    let mut recent = RecentCharges::default();
    for (stamp, commands) in
        [(1_000, vec![take(50), take(10), take(10)]), (21_000, vec![take(5), roll_back(1), once.clone(), once])]
    {
        let mut entry = ShardEntry::batch(version, Stamp(stamp), [CommandList::of(commands)]);
        recent.complete_rollbacks(&mut entry, Term(1), &replayed(&log));
        recent.record(&entry);
        log.push(entry);
    }
    write(ROLLBACKS_FIXTURE, &log);
}

/// Returns the entry with the `step` of an attempt on the request ID `id`.
fn attempt_entry(id: u8, step: AttemptStep) -> ShardEntry {
    let key = IdempotencyKey::new([id; 16], [2; 16], Retention::key_for(Micros(60_000_000)));
    let limit = Limit { policy: PolicyId(1), key: subject::fingerprint(0, 0), cost: Cost::ONE };
    let check = ShardCommand::Check(Check { limits: [limit].into(), ..Check::default() });
    let command = match step {
        AttemptStep::Hold(_) | AttemptStep::HoldOrMoveOn(_) => check.once(key).expect("a check can have a record"),
        _ => ShardCommand::claim(key),
    };
    let mut options = RecordOptions::new("token:shop");
    options.attempt = Some(step);
    ShardEntry::batch(ShardVersion::V7, Stamp(5), [CommandList::of([command.with_record_options(options)])])
}

#[test]
fn snapshot_in_the_holders_fixture_has_its_holders_give_ups_and_superseded_id() {
    let (log, mut restored) = verified(HOLDERS_FIXTURE);
    let refused = |reason| Answer::Refused(Refusal::Invalid(reason));
    let steps = [
        (2, AttemptStep::Hold(1), refused(reasons::GIVEN_UP), false),
        (3, AttemptStep::HoldOrMoveOn(2), refused(reasons::SUPERSEDED), true),
        (1, AttemptStep::GiveUp(1), Answer::Done, false),
        (1, AttemptStep::GiveUp(2), Answer::Done, true),
    ];
    for (index, (id, step, answer, is_abandoned)) in (log.len() as u64 + 1..).zip(steps) {
        let applied = restored.apply_log_entry(Term(1), Index(index), &attempt_entry(id, step), true);
        assert_eq!(applied.expect("the entry is valid").groups[0][0].answer, answer);
        assert_eq!(restored.stored_answers().is_abandoned([id; 16]), is_abandoned, "{step:?}");
    }
}

#[test]
#[ignore = "writes tests/fixtures/holders.tar.gz"]
fn write_holders_fixture() {
    let def = PolicyDef::new("w", AlgorithmDef::FixedWindow { limit: 9, window: Micros(DAY_US) }).with_id(PolicyId(1));
    let change = replacement(&PolicyDefs::new(PolicyVersion(1), [def]));
    let steps = [
        (1, AttemptStep::Hold(1)),
        (1, AttemptStep::HoldOrMoveOn(2)),
        (1, AttemptStep::GiveUp(3)),
        (2, AttemptStep::GiveUp(1)),
        (3, AttemptStep::HoldOrMoveOn(1)),
        (3, AttemptStep::GiveUp(1)),
        (3, AttemptStep::Supersede(Stamp(5))),
    ];
    let mut log = vec![ShardEntry::Upgrade(ShardVersion::V7), ShardEntry::Policies { stamp: Stamp(0), change }];
    log.extend(steps.map(|(id, step)| attempt_entry(id, step)));
    write(HOLDERS_FIXTURE, &log);
}

#[test]
fn snapshot_in_the_lowered_fixture_keeps_a_forgotten_charge_void_after_an_override() {
    let (_, mut restored) = verified(LOWERED_FIXTURE);
    assert_eq!(restored.keys(), 0);
    let (policy, key) = (PolicyId(1), subject::fingerprint(0, 0));
    let mut value = Override::new(subject::key_text(0));
    (value.refill, value.until) = (Some(Rate { units: 1, period: Micros(1_000) }), Some(Stamp(1)));
    let charges = [Charge { policy, key, cost: Cost::new(50).expect("the cost is valid"), mark: None }].into();
    let commands = [
        (0, ShardCommand::SetOverride { policy, key, value: value.into(), top_up: false }),
        (10, ShardCommand::Adjust { policy, key, units: 2, window: None }),
        (10, ShardCommand::Refund { receipt: Position { index: Index(3), place: 0 }, at: Stamp(0), charges }),
    ];
    for (index, (day, command)) in (6..).map(Index).zip(commands) {
        let answer = restored.apply_command(Term(1), index, Stamp(day * DAY_US), &command).answer;
        assert!(!matches!(answer, Answer::Refused(_)), "{answer:?}");
    }
    assert_eq!(restored.inspect().key_status(restored.stamp(), policy, key).expect("the policy exists").remaining, 0);
}

#[test]
#[ignore = "writes tests/fixtures/lowered.tar.gz"]
fn write_lowered_fixture() {
    write(LOWERED_FIXTURE, &quorate_law::lowered_log().0);
}

#[test]
fn snapshot_in_the_anchors_fixture_keeps_the_refund_of_the_key_with_the_anchor_of_its_policy() {
    let (_, mut restored) = verified(ANCHORS_FIXTURE);
    let answers = [(0, 4, 8), (1, 6, 9)].map(|(key, charged, index)| {
        let charge = Charge { policy: PolicyId(1), key: subject::fingerprint(0, key), cost: Cost::ONE, mark: None };
        let receipt = Position { index: Index(charged), place: 0 };
        let refund = ShardCommand::Refund { receipt, at: Stamp(0), charges: [charge].into() };
        restored.apply_command(Term(1), Index(index), Stamp(0), &refund).answer
    });
    assert_eq!(answers, [Answer::Undone(1), Answer::Undone(0)]);
}

#[test]
#[ignore = "writes tests/fixtures/anchors.tar.gz"]
fn write_anchors_fixture() {
    write(ANCHORS_FIXTURE, &quorate_law::anchors_log().0);
}

#[test]
fn snapshot_in_the_periods_fixture_keeps_periods_covering_plans_and_spared_keys() {
    let (_, restored) = verified(PERIODS_FIXTURE);
    let t = Stamp(restored.stamp().0 + 60_000_000);
    let status = |policy: usize, key| {
        let status = restored.inspect().key_status(t, PolicyId(policy as u32 + 1), subject::fingerprint(policy, key));
        status.map(|it| (it.limit, it.used)).expect("the policy exists")
    };
    let expected = [(10, 50), (100, 0), (10, 7), (10, 2), (10, 1)].map(|(limit, used)| (limit, Some(used)));
    assert_eq!([status(0, 0), status(0, 1), status(1, 1), status(2, 0), status(2, 1)], expected);
    let rows =
        restored.billing().key_usage(t, PolicyId(1), subject::fingerprint(0, 0), b"").expect("the policy exists");
    let rows = Vec::from_iter(rows.iter().map(|row| (row.start.0, row.end.0, row.plan.as_deref())));
    assert_eq!(rows, [(DAY_US * 25 / 24, DAY_US * 49 / 24, Some("pro"))]);
}

#[test]
#[ignore = "writes tests/fixtures/periods.tar.gz"]
fn write_periods_fixture() {
    write(PERIODS_FIXTURE, &quorate_law::periods_log().0);
}
