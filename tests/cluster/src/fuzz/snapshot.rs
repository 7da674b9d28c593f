//! Fuzzes shard snapshots. A snapshot that loads must re-encode deterministically, and the restored shard must behave
//! like a copy of itself that is snapshotted and restored after every entry.
//!
//! ```text
//!  0 magic   4 version   8 blocks: length, section, number, crc, payload        the last one holds the digest
//! ```

use quorate_core::{
    AlgorithmDef, Check, CommandList, Cost, DecodeError, FrameId, HashRange, Index, Limit, Micros, PolicyDef,
    PolicyDefs, PolicyId, PolicyVersion, Sequence, SessionId, Shard, ShardCommand, ShardEntry, ShardId, ShardVersion,
    SnapshotError, Term,
};
use quorate_law::log_generator::{escrow_log, fingerprint, install};

use super::model::{KEYS, shard};
use super::{Target, crc, put_u32, u32_at};

pub(super) const TARGET: Target = Target { name: "snapshot", run, seeds, load: Some(load) };

const BLOCKS: usize = 8;
const BLOCK_HEAD: usize = 16;
/// Section number of the last block.
const END: u32 = u32::MAX;

fn run(bytes: &[u8]) {
    let mut bytes = bytes.to_vec();
    let end = fix_checksums(&mut bytes);
    let mut read = restored(&bytes);
    if let (Err(SnapshotError::Digest { is, .. }), Some(end)) = (&read, end) {
        let digest = is.0.to_le_bytes();
        bytes[end..end + digest.len()].copy_from_slice(&digest);
        fix_checksums(&mut bytes);
        read = restored(&bytes);
        assert!(read.is_ok(), "a snapshot with a corrected digest must load");
    }
    let Ok(mut shard) = read else { return };
    let snapshot = written(&shard);
    let mut twin = restored(&snapshot).expect("a fresh snapshot loads");
    assert_eq!(twin.digest(), shard.digest());
    assert_eq!(written(&twin), snapshot, "equal states have equal snapshots");
    let forfeit = shard.escrow().map(|open| ShardEntry::Forfeit { stamp: open.horizon });
    let batches = follow_up_batches(&shard);
    for (index, entry) in (1 << 40..).map(Index).zip(forfeit.into_iter().chain(batches)) {
        let answers = shard.apply_log_entry(Term(9), index, &entry, true).expect("the entry is valid");
        assert_eq!(twin.apply_log_entry(Term(9), index, &entry, true), Ok(answers));
        assert_eq!(twin.digest(), shard.digest());
        match restored(&written(&shard)) {
            Ok(again) => twin = again,
            // The input forged a counter at its maximum of 2^63, and applying an entry pushed it out of bounds.
            Err(SnapshotError::Malformed { source: DecodeError::OutOfBounds("a count"), .. }) => {}
            Err(error) => panic!("after entry {index:?}: {error}"),
        }
    }
}

/// Sets the number and checksum of every block to valid values. Returns the offset of the last block's payload, if it
/// is large enough for a digest.
fn fix_checksums(bytes: &mut [u8]) -> Option<usize> {
    let (mut at, mut number) = (BLOCKS, 0);
    loop {
        let end = at.checked_add(BLOCK_HEAD)?.checked_add(u32_at(bytes, at)? as usize)?;
        if end > bytes.len() {
            return None;
        }
        put_u32(bytes, at + 8, number);
        let sum = crc(&[&bytes[at..at + 12], &bytes[at + BLOCK_HEAD..end]]);
        put_u32(bytes, at + 12, sum);
        if u32_at(bytes, at + 4) == Some(END) {
            return (end - at >= BLOCK_HEAD + 16).then_some(at + BLOCK_HEAD);
        }
        (at, number) = (end, number + 1);
    }
}

/// Returns entries that exercise a restored shard: checks of every generated key, possible retries of earlier frames, a
/// policy change, and a jump of one day that expires all state.
fn follow_up_batches(shard: &Shard) -> Vec<ShardEntry> {
    let policies = shard.policy_defs().iter().map(|policy| policy.id);
    let limits = policies
        .chain([PolicyId(1)])
        .take(12)
        .flat_map(|policy| (1..=KEYS).map(move |key| Limit { policy, key: fingerprint(policy, key), cost: Cost::ONE }));
    let check = |limit| ShardCommand::Check(Check { limits: [limit].into_iter().collect(), ..Check::default() });
    let checks: Vec<(u32, ShardCommand)> = (0..).zip(limits.map(check)).collect();
    let frame = |(session, sequence)| {
        CommandList::new(
            Some(FrameId { session: SessionId(session), sequence: Sequence(sequence), lowest_unanswered: Sequence(1) }),
            checks[..4].to_vec(),
        )
    };
    let again = (1..5).flat_map(|session| (1..6).map(move |sequence| frame((session, sequence))));
    let groups = again.chain([CommandList::new(None, checks.clone())]);
    let stamp = shard.stamp();
    let later = stamp.saturating_add(Micros(86_400_000_000));
    let only = |stamp, command| ShardEntry::batch(ShardVersion::FIRST, stamp, [CommandList::of([command])]);
    let install = only(stamp, install(&next_policies(shard.policy_defs())));
    vec![
        ShardEntry::batch(ShardVersion::FIRST, stamp, groups),
        install,
        only(later, ShardCommand::Tick),
        only(later, ShardCommand::Tick),
    ]
}

/// Returns a policy set that drops the first policy, gives each other policy its predecessor's algorithm, and adds a
/// new one.
fn next_policies(set: &PolicyDefs) -> PolicyDefs {
    let changed = set.as_slice().windows(2).map(|pair| {
        let mut policy = pair[1].clone();
        policy.algorithm = pair[0].algorithm.clone();
        policy
    });
    let id = PolicyId(set.as_slice().last().map_or(1, |last| last.id.0.saturating_add(1)));
    let new = PolicyDef::new("new", AlgorithmDef::FixedWindow { limit: 5, window: Micros(1_000_000) }).with_id(id);
    PolicyDefs::new(PolicyVersion(set.version().0.saturating_add(1)), changed.chain([new]))
}

pub(super) fn written(shard: &Shard) -> Vec<u8> {
    let mut bytes = Vec::new();
    shard.capture().write(&mut bytes).expect("writing to a Vec cannot fail");
    bytes
}

pub(super) fn restored(mut bytes: &[u8]) -> Result<Shard, SnapshotError> {
    Shard::restore(&mut bytes)
}

fn load(bytes: &[u8]) -> Option<String> {
    restored(bytes).ok().map(|shard| shard.digest().to_string())
}

fn seeds() -> Vec<(&'static str, Vec<u8>)> {
    let new = Shard::new(ShardId(1), HashRange::WHOLE);
    let lived = |seed, entries| written(&shard(seed, entries));
    let (mut upgraded, upgrade) = (shard(1, 3), ShardEntry::Upgrade(ShardVersion::for_cluster(3)));
    upgraded.apply_log_entry(Term(1), Index(4), &upgrade, false).expect("an upgrade is always valid");
    let first = [("new", written(&new)), ("young", lived(1, 3)), ("old", lived(2, 40)), ("older", lived(3, 80))];
    let third = [("version-3", upgraded), ("escrow", escrow_log(7, 30).1), ("limits", super::limits::shard())];
    let later = [
        ("subscriptions", written(&quorate_law::billing_log().1)),
        ("credits", written(&quorate_law::credits_log().1)),
        ("lots", written(&quorate_law::lots_log().1)),
        ("lowered", written(&quorate_law::lowered_log().1)),
        ("anchors", written(&quorate_law::anchors_log().1)),
        ("periods", written(&quorate_law::periods_log().1)),
    ];
    let records = super::records::logs().map(|(name, log)| (name, written(&log.shard)));
    first.into_iter().chain(third.map(|(name, shard)| (name, written(&shard)))).chain(later).chain(records).collect()
}
