//! Tests of the simulated power loss.
//!
use std::path::Path;

use quorate_node::internals::disk::{MemoryDisk, RealDisk};

use super::*;
use crate::faults::faulty_node::Fault;
use crate::random::SeededRng;

async fn powered(directory: &Path, faults: &ActiveFaults, seed: u64) -> Disk {
    PowerLossDisk::over(RealDisk::open(directory).await.expect("the directory is not locked"), faults.clone(), seed)
}

/// Writes and syncs a file, appends to it without a sync, and creates a second file. Dropping the disk is the power
/// loss.
async fn write_two(disk: Disk) {
    let written = disk.run(|files| {
        files.make_dir("d")?;
        files.sync_dir("")?;
        let file = files.create("d/f")?;
        file.write_at(0, b"synced")?;
        file.sync()?;
        files.sync_dir("d")?;
        file.write_at(6, &[7; 2000])?;
        files.create("d/g")?.sync()
    });
    written.await.expect("the disk can be written");
}

#[tokio::test]
async fn power_loss_drops_or_tears_unsynced_writes() {
    let (mut lost, mut kept, mut torn, mut named) = (0, 0, 0, 0);
    for seed in 0..60 {
        let directory = tempfile::tempdir().expect("a temporary directory can be made");
        write_two(powered(directory.path(), &ActiveFaults::default(), seed).await).await;
        let bytes = std::fs::read(directory.path().join("d/f")).expect("the synced file survives");
        assert_eq!(&bytes[..6], b"synced");
        match &bytes[6..] {
            [] => lost += 1,
            all if all.len() == 2000 && all.iter().all(|byte| *byte == 7) => kept += 1,
            _ => torn += 1,
        }
        named += usize::from(directory.path().join("d/g").exists());
    }
    assert!(lost > 5 && kept > 5 && torn > 5, "{lost} {kept} {torn}");
    assert!((5..55).contains(&named), "{named}");
}

#[tokio::test]
async fn lying_sync_persists_nothing() {
    for seed in 0..5 {
        let directory = tempfile::tempdir().expect("a temporary directory can be made");
        let faults = ActiveFaults::default();
        faults.inject(Fault::LyingSync);
        let disk = powered(directory.path(), &faults, seed).await;
        write_two(disk.clone()).await;
        assert_eq!(disk.run(|files| files.open("d/f")?.len()).await.expect("the file can be read"), 2006);
        drop(disk);
        assert!(!directory.path().join("d").exists());
    }
}

/// Performs one random file operation and returns its result as text.
fn act(files: &dyn Files, mut draw: SeededRng) -> String {
    let path = |draw: &mut SeededRng| format!("d/{}", draw.below(4));
    let (one, other) = (path(&mut draw), path(&mut draw));
    let at = draw.below(2000);
    let done = match draw.below(12) {
        0..=1 => files.create(&one).map(|_| String::new()),
        2..=5 => files.open(&one).and_then(|file| {
            file.write_at(at, &vec![draw.below(255) as u8 + 1; draw.below(1500) as usize])?;
            Ok(format!("{}", file.len()?))
        }),
        6 => files.open(&one).and_then(|file| file.sync()).map(|()| String::new()),
        7..=8 => files.open(&one).and_then(|file| {
            let mut bytes = vec![0; 3000];
            let read = file.read_at(at, &mut bytes)?;
            Ok(format!("{:?}", &bytes[..read]))
        }),
        9 if one != other => files.rename(&one, &other).map(|()| String::new()),
        10 => files.remove(&one).map(|()| String::new()),
        _ => files.sync_dir("d").and_then(|()| files.list("d")).map(|names| names.join(" ")),
    };
    done.unwrap_or_else(|error| format!("{:?}", error.kind()))
}

/// Compares the disk with `MemoryDisk`, which the node's unit tests use, over random operations.
#[tokio::test]
async fn behaves_like_the_memory_disk_until_power_is_lost() {
    for seed in 0..10 {
        let directory = tempfile::tempdir().expect("a temporary directory can be made");
        let disks = [
            powered(directory.path(), &ActiveFaults::default(), seed).await,
            MemoryDisk::new(seed).mount().expect("the disk is not mounted yet"),
        ];
        for disk in &disks {
            disk.run(|files| files.make_dir("d").and_then(|()| files.sync_dir("")))
                .await
                .expect("the directory can be created");
        }
        for step in 0..300 {
            let draw = SeededRng(seed * 1_000 + step);
            let mut said = Vec::new();
            for disk in &disks {
                let draw = draw.clone();
                said.push(disk.run(move |files| Ok(act(files, draw))).await.expect("the operation runs"));
            }
            assert_eq!(said[0], said[1], "seed {seed}, step {step}");
        }
    }
}
