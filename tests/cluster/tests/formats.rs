//! What earlier versions wrote is read by this one: data directories and backups that they left, in `tests/fixtures`.
//!
//! Each directory there holds what one version wrote, whose formats have changed since: `node.tar.gz`, a node's data directory as it
//! was when the node was killed; `cluster.backup`, a backup taken just before; and `charges`, a line for each key with its policy and what
//! it had been charged by then. `tests/fixtures/README.md` tells how they are made.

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
        all.map(|entry| entry.expect("it can be listed").path()).filter(|path| path.is_dir()).collect();
    assert!(!all.is_empty());
    all
}

/// What each key of a fixture had been charged, by its policy and its text.
fn charges(fixture: &Path) -> BTreeMap<(String, String), u64> {
    let text = fs::read_to_string(fixture.join("charges")).expect("it says what was charged");
    let line = |line: &str| {
        let [policy, key, charged] = line.split(' ').collect::<Vec<_>>()[..] else { panic!("{line:?} is no charge") };
        ((policy.to_owned(), key.to_owned()), charged.parse().expect("a number"))
    };
    text.lines().map(line).collect()
}

/// A data directory as it was left.
fn unpacked(fixture: &Path) -> tempfile::TempDir {
    let directory = tempfile::tempdir().expect("a temporary directory can be made");
    let packed = File::open(fixture.join("node.tar.gz")).expect("a node's directory is there");
    tar::Archive::new(GzDecoder::new(packed)).unpack(directory.path()).expect("it can be unpacked");
    directory
}

/// Holds what a backup has of each key against what it had been charged.
fn compare(fixture: &Path, backup: &[u8]) {
    let mut reader = Reader::open(backup).expect("it is a backup");
    let (mut control, mut shards) = (None, Vec::new());
    while let Some(group) = reader.next_group().expect("it is whole") {
        let mut data = reader.group_data();
        if group.id == GroupId::CONTROL {
            let mut bytes = Vec::new();
            std::io::copy(&mut data, &mut bytes).expect("it is whole");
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
        let Answer::Decision(decision) = shard.evaluate(shard.stamp(), &check) else { panic!("it is decided") };
        let one = &decision.limits[0];
        assert_eq!(one.limit - one.remaining, charged, "{}: {policy:?}, {key:?}", fixture.display());
    }
}

#[tokio::test]
async fn a_data_directory_of_an_earlier_version_is_read() {
    for fixture in fixtures() {
        let directory = unpacked(&fixture);
        let disk = RealDisk::open_read_only(directory.path()).await.expect("it can be opened");
        let found = Salvage::open(disk, BTreeMap::new()).await.expect("a node left it");
        let (salvaged, backup) = found.write(Vec::new()).await.expect("it is read");
        assert_eq!(salvaged.missing, []);
        compare(&fixture, &backup);
    }
}

#[test]
fn a_backup_of_an_earlier_version_is_read() {
    for fixture in fixtures() {
        compare(&fixture, &fs::read(fixture.join("cluster.backup")).expect("a backup is there"));
    }
}
