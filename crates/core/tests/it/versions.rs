//! Shard versions: the first keeps the bytes of release 0.1.0, and later ones refuse whatever they do not know.

use quorate_core::*;
use quorate_law::log_generator::{LogGenerator, escrow_log, snapshot};

use crate::fixture::{self, Fixture};

/// A snapshot's blocks, each a section number and a payload.
type Blocks = Vec<(u32, Vec<u8>)>;

fn v3() -> ShardVersion {
    ShardVersion::for_cluster(3)
}

fn encoded(entry: &ShardEntry) -> Vec<u8> {
    let mut bytes = Vec::new();
    entry.encode(&mut bytes);
    bytes
}

/// Returns a shard of `version` that has applied a random log.
fn shard(version: ShardVersion) -> Shard {
    let (mut generator, mut shard) = (LogGenerator::new(7, 12), Shard::new(ShardId(1), HashRange::WHOLE));
    shard.apply_log_entry(Term(1), Index(0), &ShardEntry::Upgrade(version), false).unwrap();
    for _ in 0..40 {
        let (term, index, entry) = generator.next_batch(version);
        assert_eq!(ShardEntry::decode(&encoded(&entry)).as_ref(), Ok(&entry));
        let applied = shard.apply_log_entry(term, index, &entry, true).unwrap();
        generator.learn(&entry, &applied);
    }
    shard
}

/// Returns a shard with options, a forfeit, and an open escrow.
fn shard_with_escrow() -> Shard {
    let mut shard = escrow_log(7, 60).1;
    let stamp = shard.stamp().saturating_add(caps::ESCROW_HORIZON);
    for entry in [ShardEntry::OpenEscrow { stamp }, ShardEntry::Forfeit { stamp }, ShardEntry::OpenEscrow { stamp }] {
        shard.apply_log_entry(Term(1), Index(999), &entry, false).unwrap();
    }
    shard
}

/// Returns an entry that starts with `header`, and has the stamp 5 and one command.
fn entry(header: &[u8], kind: u8, body: &[u8]) -> Vec<u8> {
    [header, &[10, 1, 0, 1, 0, kind, body.len() as u8], body].concat()
}

/// Returns the body of an `Install` command with one policy, whose record ends with `more`.
fn install(algorithm: u8, mode: u8, more: &[u8]) -> Vec<u8> {
    let policy = [&[1, 1, b'p', algorithm, 5, 0xd0, 0x0f, mode, 0, 0, 0, 0], more].concat();
    [&[1, 1, policy.len() as u8], policy.as_slice()].concat()
}

/// Returns the body of a check of one limit.
fn check(flags: u8) -> Vec<u8> {
    [&[flags, 1][..], &[7; 16], &[1]].concat()
}

/// Rewrites a snapshot after `change` has edited its blocks.
fn edited(snapshot: &[u8], change: impl FnOnce(&mut Blocks)) -> Vec<u8> {
    let (mut blocks, mut rest) = (Vec::new(), &snapshot[8..]);
    while !rest.is_empty() {
        let word = |at: usize| u32::from_le_bytes(rest[at..at + 4].try_into().unwrap());
        let end = 16 + word(0) as usize;
        blocks.push((word(4), rest[16..end].to_vec()));
        rest = &rest[end..];
    }
    change(&mut blocks);
    let mut bytes = snapshot[..8].to_vec();
    for (number, (section, payload)) in (0..).zip(blocks) {
        let header = [payload.len() as u32, section, number].map(u32::to_le_bytes).concat();
        let crc = crc32fast::hash(&[header.as_slice(), &payload].concat());
        bytes.extend([header.as_slice(), &crc.to_le_bytes(), &payload].concat());
    }
    bytes
}

fn restore(mut bytes: &[u8]) -> Result<Shard, SnapshotError> {
    Shard::restore(&mut bytes)
}

/// Returns an entry of each kind that version 3 has, with its encoding.
pub(crate) fn fixed_encodings() -> [(ShardEntry, Vec<u8>); 8] {
    let step = |stamp, early| ShardStep::new(Stamp(stamp), CommandList::new(None, Vec::new()), early);
    let steps = vec![step(5, true), step(6, false)];
    let tick = |version| ShardEntry::batch(version, Stamp(5), [CommandList::of([ShardCommand::Tick])]);
    let adjust = ShardCommand::Adjust { policy: PolicyId(1), key: Fingerprint::default(), units: -3, window: None };
    [
        (tick(ShardVersion::FIRST), entry(&[1], 0, &[])),
        (tick(v3()), entry(&[3, 0], 0, &[])),
        (ShardEntry::Upgrade(v3()), vec![3, 1]),
        (ShardEntry::OpenEscrow { stamp: Stamp(5) }, vec![3, 3, 10]),
        (ShardEntry::escrowed(2, steps), vec![3, 4, 2, 2, 10, 1, 0, 0, 2, 0, 0, 0]),
        (ShardEntry::CloseEscrow { sequence: 2 }, vec![3, 5, 2]),
        (ShardEntry::Forfeit { stamp: Stamp(5) }, vec![3, 6, 10]),
        (
            ShardEntry::batch(v3(), Stamp(5), [CommandList::new(None, vec![(4, adjust)])]),
            [&[3, 7, 1, 10, 2, 0, 0, 1, 4, 2, 18, 1][..], &[0; 16], &[5]].concat(),
        ),
    ]
}

#[test]
fn entries_have_fixed_encodings() {
    for (entry, bytes) in fixed_encodings() {
        assert_eq!((encoded(&entry), ShardEntry::decode(&bytes).as_ref()), (bytes.clone(), Ok(&entry)));
    }
}

#[test]
fn version_3_entry_refuses_what_it_does_not_know() {
    let refund = |flag: u8| [&[1, 0, 2, 1, 1][..], &[7; 16], &[1, flag, 0]].concat();
    for (kind, body) in [(1, check(4)), (2, refund(1)), (6, install(0, 0, &[]))] {
        assert!(ShardEntry::decode(&entry(&[3, 0], kind, &body)).is_ok(), "kind {kind}");
    }
    let command = |kind, body: &[u8]| entry(&[3, 0], kind, body);
    let unknown = [
        (vec![ShardVersion::NEWEST.get() as u8 + 1, 1], "has version"),
        (vec![3, 8], "entry kind 8"),
        (vec![3, 7, 1, 0, 2, 0, 0, 1, 0, 99, 3, 0, 0, 0], "an operation's kind"),
        (vec![3, 2, 0, 2], "the kind of a policy change"),
        (vec![3, 2, 0, 1, 0, 1, 0, 0, 1, 1, 4, 128, 128, 128, 1], "a policy's options"),
        (vec![3, 2, 0, 1, 0, 1, 0, 0, 1, 1, 3, 1, 2, 0], "the kind of a portion"),
        (vec![3, 2, 0, 1, 0, 1, 0, 0, 1, 1, 2, 0, 0], "a trailing field"),
        (vec![3, 4, 1, 1, 0, 4, 0, 0], "a step's flags"),
        (vec![3, 6, 0, 0], "a trailing field"),
        (vec![3, 1, 0], "a trailing field"),
        ([command(0, &[]), vec![0]].concat(), "a trailing field"),
        (command(99, &[]), "command kind 99"),
        (command(0, &[0]), "a trailing field"),
        (command(1, &[check(4), vec![0]].concat()), "a trailing field"),
        (command(1, &check(4 | 0x80)), "a check's flags"),
        (command(2, &refund(2)), "a charge's flags"),
        (command(6, &install(99, 0, &[])), "policy kind 99"),
        (command(6, &install(0, 99, &[])), "a policy's mode"),
        (command(6, &install(0, 0, &[0])), "a trailing field"),
    ];
    for (bytes, what) in unknown {
        let problem = ShardEntry::decode(&bytes).unwrap_err().to_string();
        assert!(problem.contains(what) && problem.contains("; run a newer quorated"), "{what}: {problem}");
    }
}

#[test]
fn first_version_skips_unknown_flags_and_fields_as_the_release_does() {
    let decoded = |kind, body: &[u8]| ShardEntry::decode(&entry(&[1], kind, body)).unwrap();
    assert_eq!(decoded(1, &[check(4 | 0x80), vec![0]].concat()), decoded(1, &check(4)));
    assert_eq!(decoded(6, &install(0, 0, &[0])), decoded(6, &install(0, 0, &[])));
}

#[test]
fn batch_is_valid_up_to_the_version_of_its_shard() {
    let mut shard = Shard::new(ShardId(1), HashRange::WHOLE);
    let mut apply = |entry: ShardEntry| {
        shard.apply_log_entry(Term(1), Index(1), &entry, true).map(|_| (shard.version(), shard.stamp().0))
    };
    let batch = |version, stamp| ShardEntry::batch(version, Stamp(stamp), Vec::new());
    assert_eq!(apply(batch(v3(), 9)), Err(EntryError::BeforeUpgrade { batch: v3(), shard: ShardVersion::FIRST }));
    assert_eq!(apply(ShardEntry::Upgrade(v3())), Ok((v3(), 0)));
    assert_eq!(apply(batch(ShardVersion::FIRST, 1)), Ok((v3(), 1)));
    assert_eq!(apply(ShardEntry::Upgrade(v3())), Ok((v3(), 1)));
    assert_eq!(apply(batch(v3(), 2)), Ok((v3(), 2)));
}

#[test]
fn snapshot_and_digest_record_the_version() {
    let (old, new) = (shard(ShardVersion::FIRST), shard(v3()));
    assert_ne!(old.digest(), new.digest());
    for (shard, start) in [(old, b"QSNP\x02\0\0\0"), (new, b"QSNP\x03\0\0\0")] {
        let bytes = snapshot(&shard);
        let restored = restore(&bytes).unwrap();
        assert_eq!((&bytes[..8], restored.version(), restored.digest()), (&start[..], shard.version(), shard.digest()));
    }
}

#[test]
fn version_3_snapshot_refuses_what_it_does_not_know() {
    let bytes = snapshot(&shard(v3()));
    let refused = |change: &dyn Fn(&mut Blocks), what: &str| {
        let problem = restore(&edited(&bytes, change)).unwrap_err().to_string();
        assert!(problem.contains(what), "{what}: {problem}");
    };
    refused(&|blocks| blocks.insert(2, (99, vec![0])), "kind 99 is not supported by this build");
    refused(&|blocks| blocks.retain(|(section, _)| *section != 7), "the shard's version is missing");
    let version_section = |blocks: &[(u32, Vec<u8>)]| blocks.len() - 2;
    refused(&|blocks| blocks.insert(version_section(blocks), (7, vec![99])), "run a newer quorated");
    for grown in [1, 2, 7, u32::MAX] {
        let grow = |blocks: &mut Blocks| blocks.iter_mut().find(|one| one.0 == grown).unwrap().1.push(0);
        refused(&grow, "run a newer quorated");
    }
    let old = snapshot(&shard(ShardVersion::FIRST));
    assert!(restore(&edited(&old, |blocks| blocks.insert(2, (99, vec![0])))).is_ok());
}

#[test]
fn snapshot_labeled_for_a_backup_is_the_released_format_plus_one_section() {
    let shard = shard(v3());
    let mut labeled = snapshot(&shard);
    label_snapshot_for_backup(&mut labeled);
    assert_eq!(restore(&labeled).unwrap().digest(), shard.digest());
    let without_version = edited(&labeled, |blocks| blocks.retain(|(section, _)| *section != 7));
    assert_eq!(without_version, snapshot(&self::shard(ShardVersion::FIRST)));
}

#[test]
fn escrow_sections_are_read_strictly_under_either_label() {
    let shard = shard_with_escrow();
    let (plain, mut labeled) = (snapshot(&shard), snapshot(&shard));
    label_snapshot_for_backup(&mut labeled);
    assert_eq!(&plain[..8], b"QSNP\x03\0\0\0", "0.1.0 refuses this format");
    for bytes in [&plain, &labeled] {
        assert_eq!(restore(bytes).unwrap().digest(), shard.digest());
        for grown in [8, 9, 10] {
            let grow = |blocks: &mut Blocks| blocks.iter_mut().find(|one| one.0 == grown).unwrap().1.push(0);
            restore(&edited(bytes, grow)).unwrap_err();
        }
        restore(&edited(bytes, |blocks| blocks.retain(|(section, _)| *section != 7))).unwrap_err();
    }
    // Release 0.1.0 verifies a backup from the sections that it knows.
    let known = edited(&labeled, |blocks| blocks.retain(|(section, _)| !(7..=10).contains(section)));
    assert_eq!(restore(&known).unwrap().keys(), shard.keys());
}

#[test]
fn backup_keeps_idempotency_records_in_a_section_that_the_release_skips() {
    for (version, number, flags_at) in [(ShardVersion::V4, 13, 32), (ShardVersion::V5, 29, 22)] {
        let mut fixture = Fixture::at(version, &[fixture::WINDOW]);
        fixture.operate(crate::idempotency::keyed_check(1, 1));
        let mut labeled = snapshot(&fixture.shard);
        label_snapshot_for_backup(&mut labeled);
        assert_eq!(restore(&labeled).unwrap().digest(), fixture.shard.digest());
        let without = restore(&edited(&labeled, |blocks| blocks.retain(|(section, _)| *section != number))).unwrap();
        assert_ne!(without.digest(), fixture.shard.digest());
        let set_flags = |records: &mut Vec<u8>| records[flags_at] = 2;
        let changes = [&set_flags as &dyn Fn(&mut Vec<u8>), &|records| records.push(0), &|records| {
            records.extend_from_within(..)
        }];
        for change in changes {
            let edit = |blocks: &mut Blocks| change(&mut blocks.iter_mut().find(|one| one.0 == number).unwrap().1);
            restore(&edited(&labeled, edit)).unwrap_err();
        }
    }
}

#[test]
fn release_can_verify_a_backup_with_calendars_permits_and_overrides() {
    for policy in [fixture::DAILY, fixture::PERMITS] {
        let mut fixture = Fixture::new(policy);
        fixture.take(1, 1);
        fixture.operate(fixture::set_override(2, "limit = 5", None));
        fixture.install(fixture::WINDOW);
        fixture.take(3, 1);
        let mut labeled = snapshot(&fixture.shard);
        label_snapshot_for_backup(&mut labeled);
        assert_eq!(restore(&labeled).unwrap().digest(), fixture.shard.digest());
        let known = edited(&labeled, |blocks| blocks.retain(|(section, _)| !(7..=12).contains(section)));
        assert_eq!((restore(&known).unwrap().keys(), fixture.shard.keys()), (1, 3));
        for grown in [11, 12] {
            let grow = |blocks: &mut Blocks| blocks.iter_mut().find(|one| one.0 == grown).unwrap().1.push(0);
            restore(&edited(&labeled, grow)).unwrap_err();
        }
    }
}
