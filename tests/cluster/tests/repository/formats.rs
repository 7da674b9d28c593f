//! This version must read the data directories and backups that earlier versions wrote, kept in `tests/fixtures`.
//!
//! Each fixture directory has `node.tar.gz`, the data directory of a killed node; `cluster.backup`, a backup taken just
//! before; and `charges`, one line per key with its policy and charged units. `tests/fixtures/README.md` explains how
//! to make one.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use flate2::read::GzDecoder;
use quorate_backup::Reader;
use quorate_core::{Answer, Check, Cost, Fingerprint, GroupId, Limit, Shard};
use quorate_node::backup::Salvage;
use quorate_node::control::{COMMANDS_VERSION, ControlState};
use quorate_node::disk::RealDisk;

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

/// Unpacks a fixture's data directory into a temporary directory.
fn unpacked(fixture: &Path) -> tempfile::TempDir {
    let directory = tempfile::tempdir().expect("a temporary directory can be made");
    let packed = File::open(fixture.join("node.tar.gz")).expect("the fixture has node.tar.gz");
    tar::Archive::new(GzDecoder::new(packed)).unpack(directory.path()).expect("the archive can be unpacked");
    directory
}

/// Asserts that each key's usage in `backup` equals the fixture's recorded charges.
fn compare(fixture: &Path, backup: &[u8]) {
    let mut reader = Reader::open(backup).expect("the backup's header is valid");
    let (mut control, mut shards) = (None, Vec::new());
    while let Some(group) = reader.next_group().expect("the backup is intact") {
        let mut data = reader.group_data();
        if group.id == GroupId::CONTROL {
            let mut bytes = Vec::new();
            std::io::copy(&mut data, &mut bytes).expect("the backup is intact");
            control = Some(ControlState::decode(&bytes, COMMANDS_VERSION).expect("the control state is read"));
        } else {
            shards.push(Shard::restore(&mut data).expect("a shard's state is read"));
        }
    }
    let control = control.expect("it has the control state");
    for ((policy, key), charged) in charges(fixture) {
        let policy = control.policies.policies.iter().find(|one| one.name == policy).expect("the policy is there");
        let key = Fingerprint::new(&control.ring_secret(), &control.table_secret(), policy.id, key.as_bytes());
        let shard = shards.iter().find(|shard| shard.arc().contains(key.ring)).expect("a shard has the key");
        let limit = Limit { policy: policy.id, key, cost: Cost::ZERO };
        let check = Check { limits: [limit].into_iter().collect(), peek: true, max_delay: None };
        let Answer::Decision(decision) = shard.evaluate(shard.stamp(), &check) else {
            panic!("the peek returned no decision")
        };
        let one = &decision.limits[0];
        assert_eq!(one.limit - one.remaining, charged, "{}: {policy:?}, {key:?}", fixture.display());
    }
}

#[tokio::test]
async fn reads_data_directories_of_earlier_versions() {
    for fixture in fixtures() {
        let directory = unpacked(&fixture);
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
