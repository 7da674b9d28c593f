//! Fixtures of one shard's log, with the snapshot and the digest that it leads to. They pin the encodings, and the
//! effect of each entry.

use std::collections::BTreeSet;
use std::fs::{self, File};

use flate2::write::GzEncoder;
use quorate_core::*;
use quorate_law::log_generator::{escrow_log, fingerprint};

use crate::formats::{unpacked, written};

const ESCROW_FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../fixtures/escrow.tar.gz");
const IDEMPOTENCY_FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../fixtures/idempotency.tar.gz");
const ESCROW_ENTRIES: u64 = 200;

fn encoded(entry: &LogEntry) -> Vec<u8> {
    let mut bytes = Vec::new();
    entry.encode(&mut bytes);
    bytes
}

fn replayed(log: &[LogEntry]) -> Shard {
    let mut shard = Shard::new(ShardId(1), HashRange::WHOLE);
    for (index, entry) in (1..).map(Index).zip(log) {
        shard.apply_entry(Term(1), index, entry, false).expect("the entry is valid");
    }
    shard
}

/// Asserts that this build reproduces the fixture's bytes. Returns its log, and the shard in its snapshot.
fn verified(fixture: &str) -> (Vec<LogEntry>, Shard) {
    let directory = unpacked(fixture.as_ref());
    let read = |name: &str| fs::read(directory.path().join(name)).expect("the fixture has the file");
    let entry = |index| {
        let stored = read(&format!("log/{index}"));
        let entry = LogEntry::decode(&stored).expect("an entry");
        assert!(encoded(&entry) == stored, "entry {index}");
        entry
    };
    let entries = fs::read_dir(directory.path().join("log")).expect("the fixture has a log").count();
    let log: Vec<LogEntry> = (1..=entries).map(entry).collect();
    assert!(written(&replayed(&log)) == read("snapshot"), "the snapshot differs");
    let restored = Shard::restore(&mut read("snapshot").as_slice()).expect("the snapshot is valid");
    assert_eq!(restored.digest().to_string().into_bytes(), read("digest"));
    (log, restored)
}

fn write(fixture: &str, log: &[LogEntry]) {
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
    assert!(restored.escrow().is_some() && restored.catalog().has_options());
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
    let first = replayed(before).apply_entry(Term(1), Index(index), last, true);
    assert_eq!(restored.apply_entry(Term(2), Index(index + 1), last, true), first);
    assert_eq!((restored.idempotency_usage().keys, restored.idempotency_usage().handles), (5, 2));
}

#[test]
#[ignore = "writes tests/fixtures/idempotency.tar.gz"]
fn write_idempotency_fixture() {
    let (policy, at, ttl) = (PolicyId(1), Stamp(1_000_000), Micros(60_000_000));
    let (key, until) = (fingerprint(policy, 1), at.saturating_add(ttl));
    let window = Policy { id: policy, ..Policy::new("window", Algorithm::FixedWindow { limit: 3, window: ttl }) };
    let mut options = PolicyOptions::default();
    options.caller_limit = true;
    let catalog =
        PolicyCatalog::new(PolicySet { version: PolicyVersion(1), policies: vec![window] }, [(policy, options)]);
    let check = Check { limits: [Limit { policy, key, cost: Cost::ONE }].into_iter().collect(), ..Check::default() };
    let charges = || [Charge { policy, key, cost: Cost::ONE, mark: None }].into_iter().collect();
    let (receipt, actual) = (|place| Position { index: Index(3), place }, [Cost::ZERO].into_iter().collect());
    let token = |number: u8, retention| IdempotencyKey::new([number * 31; 16], [number; 16], retention);
    let settle = Command::Settle { receipt: receipt(1), at, ttl, charges: charges(), actual };
    let refund = Command::Refund { receipt: receipt(0), at, charges: charges() };
    let denied = Operation::Check { check: check.clone(), limits: vec![Some(1)], ttl: None };
    let operations = [
        token(1, Retention::Key).wrap(Item::Command(&Command::Check(check.clone()))),
        token(2, Retention::KeyUntil(until)).wrap(Item::Command(&Command::Reserve { check, ttl })),
        token(3, Retention::Key).wrap(Item::Operation(&denied)),
        token(4, Retention::Key).wrap(Item::Operation(&Operation::Adjust { policy, key, units: 5 })),
        token(5, Retention::Handle(until)).wrap(Item::Command(&refund)),
        token(6, Retention::Handle(until)).wrap(Item::Command(&settle)),
        Some(token(7, Retention::Key).claim()),
    ];
    let group = CommandGroup { frame: None, commands: Vec::new() };
    let step = Step::new(at, group, false).with_operations((0..).zip(operations.into_iter().flatten()).collect());
    let policies = LogEntry::Policies { stamp: at, change: PolicyChange::Install(catalog) };
    write(
        IDEMPOTENCY_FIXTURE,
        &[LogEntry::Upgrade(ShardVersion::NEWEST), policies, LogEntry::Steps { steps: vec![step] }],
    );
}
