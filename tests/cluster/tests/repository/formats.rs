//! This version must read the data directories and backups that earlier versions wrote, kept in `tests/fixtures`.
//!
//! Each fixture directory has `node.tar.gz`, the data directory of a killed node; `cluster.backup`, a backup taken just
//! before; and `charges`, one line per key with its policy and charged units. The archives `version-*.tar.gz` pin the
//! bytes that this build writes at each cluster version. `tests/fixtures/README.md` describes both.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use flate2::read::GzDecoder;
use quorate_backup::Reader;
use quorate_core::{
    Answer, Check, Cost, Fingerprint, GroupId, Limit, LimitAnswer, Shard, ShardEntry, label_snapshot_for_backup,
};
use quorate_node::internals::backup::Salvage;
use quorate_node::internals::control::{COMMANDS_VERSION, ControlState};
use quorate_node::internals::disk::RealDisk;
use quorate_node::internals::log::dump::LogDump;
use quorate_node::internals::log::{EntryKind, Marks};
use quorate_node::internals::raft::snapshots::SnapshotFiles;

fn fixtures() -> Vec<PathBuf> {
    let all = fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../fixtures")).expect("there are fixtures");
    let all: Vec<PathBuf> =
        all.map(|entry| entry.expect("the fixtures can be listed").path()).filter(|path| path.is_dir()).collect();
    assert!(!all.is_empty());
    all
}

/// Returns the units that a fixture has charged, by policy name and key.
fn charges(fixture: &Path) -> BTreeMap<(String, String), u64> {
    let text = fs::read_to_string(fixture.join("charges")).expect("the fixture has a `charges` file");
    let line = |line: &str| {
        let [policy, key, charged] = line.split(' ').collect::<Vec<_>>()[..] else {
            panic!("{line:?} is not `POLICY KEY UNITS`")
        };
        ((policy.to_owned(), key.to_owned()), charged.parse().expect("a number"))
    };
    text.lines().map(line).collect()
}

/// Unpacks an archive into a temporary directory.
pub(crate) fn unpacked(archive: &Path) -> tempfile::TempDir {
    let directory = tempfile::tempdir().expect("a temporary directory can be made");
    let packed = File::open(archive).expect("the archive exists");
    tar::Archive::new(GzDecoder::new(packed)).unpack(directory.path()).expect("the archive can be unpacked");
    directory
}

/// Returns the control state and the shards in `backup`.
fn states(backup: &[u8]) -> (ControlState, Vec<Shard>) {
    let mut groups = groups(backup);
    let control = groups.remove(&GroupId::CONTROL).expect("the backup has the control state");
    let shards = groups.values().map(|data| Shard::restore(&mut data.as_slice()).expect("a shard's state is read"));
    (ControlState::decode(&control, COMMANDS_VERSION).expect("the control state is read"), shards.collect())
}

/// Peeks at a key at the time of its shard's last entry.
fn peek(control: &ControlState, shards: &[Shard], policy: &str, key: &str) -> LimitAnswer {
    let policy = control.policy_defs().named(policy).expect("the policy is there");
    let key = Fingerprint::new(&control.ring_secret(), &control.table_secret(), policy.id, key.as_bytes());
    let shard = shards.iter().find(|shard| shard.arc().contains(key.ring)).expect("a shard has the key");
    let limit = Limit { policy: policy.id, key, cost: Cost::ZERO };
    let check = Check { limits: [limit].into_iter().collect(), peek: true, max_delay: None };
    let Answer::Decision(mut decision) = shard.evaluate(shard.stamp(), &check) else {
        panic!("the peek returned no decision")
    };
    decision.limits.remove(0)
}

/// Asserts that each key's usage in `backup` equals the fixture's recorded charges.
fn compare(fixture: &Path, backup: &[u8]) {
    let (control, shards) = states(backup);
    for ((policy, key), charged) in charges(fixture) {
        let one = peek(&control, &shards, &policy, &key);
        assert_eq!(one.limit - one.remaining, charged, "{}: {policy}, {key}", fixture.display());
    }
}

#[tokio::test]
async fn reads_data_directories_of_earlier_versions() {
    for fixture in fixtures() {
        let directory = unpacked(&fixture.join("node.tar.gz"));
        let disk = RealDisk::open_read_only(directory.path()).await.expect("the data directory can be opened");
        let found = Salvage::open(disk, BTreeMap::new()).await.expect("the data directory is valid");
        let (salvaged, backup) = found.write(Vec::new()).await.expect("the data directory can be salvaged");
        assert_eq!(salvaged.missing, []);
        compare(&fixture, &backup);
    }
}

#[test]
fn reads_backups_of_earlier_versions() {
    for fixture in fixtures() {
        compare(&fixture, &fs::read(fixture.join("cluster.backup")).expect("a backup is there"));
    }
}

/// Unpacks the fixture of each cluster version.
fn versions() -> impl Iterator<Item = (u32, tempfile::TempDir)> {
    let archive = |version| format!("{}/../fixtures/version-{version}.tar.gz", env!("CARGO_MANIFEST_DIR"));
    (2..=COMMANDS_VERSION).map(move |version| (version, unpacked(archive(version).as_ref())))
}

pub(crate) fn written(shard: &Shard) -> Vec<u8> {
    let mut bytes = Vec::new();
    shard.capture().write(&mut bytes).expect("the snapshot can be written");
    bytes
}

fn read_all(from: &mut dyn Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    from.read_to_end(&mut bytes).map(|_| bytes)
}

/// Returns the data of each group in `backup`.
fn groups(backup: &[u8]) -> BTreeMap<GroupId, Vec<u8>> {
    let (mut reader, mut groups) = (Reader::open(backup).expect("the backup's header is valid"), BTreeMap::new());
    while let Some(group) = reader.next_group().expect("the backup is intact") {
        groups.insert(group.id, read_all(&mut reader.group_data()).expect("the backup is intact"));
    }
    groups
}

#[test]
fn backups_are_encoded_as_in_the_fixture_of_their_version() {
    for (version, directory) in versions().chain([(3, unpacked(LIMITS_FIXTURE.as_ref()))]) {
        for (group, stored) in groups(&fs::read(directory.path().join("cluster.backup")).expect("a backup is there")) {
            let (found, again) = if group == GroupId::CONTROL {
                let state = ControlState::decode(&stored, COMMANDS_VERSION).expect("the control state is read");
                (state.cluster_version, state.encode())
            } else {
                let shard = Shard::restore(&mut stored.as_slice()).expect("a shard's state is read");
                let mut again = written(&shard);
                label_snapshot_for_backup(&mut again);
                (shard.version().get(), again)
            };
            assert!(found == version && again == stored, "{group} of version {version}");
        }
    }
}

#[test]
fn control_state_keeps_its_erasures_from_version_6_on() {
    for (version, directory) in versions() {
        let (control, _) = states(&fs::read(directory.path().join("cluster.backup")).expect("a backup is there"));
        let has_erasure = String::from_utf8_lossy(&control.encode()).contains("erased/");
        assert_eq!(has_erasure, version >= 6, "the fixture of version {version}");
    }
}

/// Replays each shard's whole log on the node that still has it. Entries must encode to the stored bytes, and the state
/// at the node's snapshot to that snapshot, digest included.
#[tokio::test]
async fn shards_write_the_entries_and_snapshots_in_the_fixture_of_their_version() {
    for (version, directory) in versions() {
        let mut replayed = BTreeSet::new();
        for node in ["n1", "n2", "n3"] {
            let disk = RealDisk::open_read_only(&directory.path().join(node)).await.expect("the directory opens");
            let log = LogDump::open(disk.clone()).await.expect("the log is valid").expect("there is a log");
            let is_whole_shard = |(group, marks): &(GroupId, Marks)| group.shard().is_some() && marks.purged.is_none();
            for (group, _) in log.groups().into_iter().filter(is_whole_shard) {
                let snapshot = SnapshotFiles::new(disk.clone(), log.identity().cluster, group).latest().await;
                let snapshot = snapshot.expect("the snapshots can be listed").expect("every replica has a snapshot");
                let stored = snapshot.read(read_all).await.expect("the snapshot can be read");
                let restored = Shard::restore(&mut stored.as_slice()).expect("the snapshot is valid");
                assert_eq!(restored.version().get(), version);
                let mut shard = Shard::new(restored.id(), restored.arc());
                for entry in log.entries(group, 0, usize::MAX).await.expect("the entries can be read") {
                    if entry.kind == EntryKind::Proposal {
                        let (decoded, mut again) = (ShardEntry::decode(&entry.payload).expect("an entry"), Vec::new());
                        decoded.encode(&mut again);
                        assert!(again == entry.payload, "entry {} of {group} at version {version}", entry.id);
                        shard
                            .apply_log_entry(entry.id.term, entry.id.index, &decoded, false)
                            .expect("the entry is valid");
                    }
                    if snapshot.meta().last_log_id.is_some_and(|last| last.index == entry.id.index.0) {
                        assert!(written(&shard) == stored, "the snapshot of {group} at version {version}");
                        replayed.insert(group);
                    }
                }
            }
        }
        assert_eq!(replayed, [GroupId(1), GroupId(2)].into());
    }
}

/// Salvage gets no control store here, so the last policy change can come only from the logs.
#[tokio::test]
async fn salvage_keeps_the_version_and_every_charge_of_each_fixture() {
    for (version, directory) in versions() {
        let disk = RealDisk::open_read_only(&directory.path().join("n2")).await.expect("the directory opens");
        let found = Salvage::open(disk, BTreeMap::new()).await.expect("the data directory is valid");
        let (_, backup) = found.write(Vec::new()).await.expect("the data directory can be salvaged");
        let (control, shards) = states(&backup);
        let versions = shards.iter().map(|shard| shard.version().get()).chain([control.cluster_version]);
        assert_eq!(versions.collect::<Vec<_>>(), [version; 3]);
        let expected = fs::read(directory.path().join("expected.json")).expect("the fixture has expected.json");
        let expected: serde_json::Value = serde_json::from_slice(&expected).expect("expected.json is valid");
        for one in expected["nodes"]["keys"].as_array().expect("a list of keys") {
            let [policy, key] = ["policy", "key"].map(|field| one[field].as_str().expect("a string"));
            let found = peek(&control, &shards, policy, key);
            assert!(one["limit"] == found.limit && one["remaining"] == found.remaining, "{one}: {found:?}");
        }
    }
}

const LIMITS_FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../fixtures/limits.tar.gz");

/// The expected values follow from the calls in `processes/fixtures/write_limits.rs`.
#[tokio::test]
async fn backup_and_salvage_keep_overrides_blocks_permits_tokens_and_the_audit_log() {
    let directory = unpacked(LIMITS_FIXTURE.as_ref());
    let disk = RealDisk::open_read_only(&directory.path().join("n1")).await.expect("the directory opens");
    let found = Salvage::open(disk, BTreeMap::new()).await.expect("the data directory is valid");
    let (_, salvaged) = found.write(Vec::new()).await.expect("the data directory can be salvaged");
    for backup in [salvaged, fs::read(directory.path().join("cluster.backup")).expect("a backup is there")] {
        let (control, shards) = states(&backup);
        let found = ["api", "bucket", "monthly", "login", "jobs"].map(|policy| peek(&control, &shards, policy, "acme"));
        assert_eq!(
            found.each_ref().map(|one| (one.limit, one.remaining)),
            [(50, 45), (100, 96), (5, 3), (1, 0), (1, 0)]
        );
        assert!(found[3].reset_after.0 > 23 * 3_600_000_000, "the block outlasts the window: {:?}", found[3]);
        assert_eq!(shards.iter().map(|shard| shard.inspect().override_count()).sum::<u64>(), 2);
        let zones = control.policy_defs().iter().filter_map(|policy| Some(policy.algorithm.calendar()?.timezone()));
        assert_eq!(zones.collect::<Vec<_>>(), ["Europe/Paris"]);
        let stored = String::from_utf8_lossy(&control.encode()).into_owned();
        assert!(stored.contains("api*") && stored.contains("reason: launch"), "the token and the audit entry");
    }
}
