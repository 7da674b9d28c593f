use std::path::Path;

use quorate_node::disk::{MemoryDisk, RealDisk};

use super::*;
use crate::draw::Draw;
use crate::frail::Trouble;

async fn powered(directory: &Path, frailty: &Frailty, seed: u64) -> Disk {
    Powered::over(RealDisk::open(directory).await.expect("it is nobody else's"), frailty.clone(), seed)
}

/// Writes a file and syncs it, then more, and creates another; the power fails when the disk is dropped.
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
async fn a_killed_process_takes_what_was_not_synced() {
    let (mut lost, mut kept, mut torn, mut named) = (0, 0, 0, 0);
    for seed in 0..60 {
        let directory = tempfile::tempdir().expect("a temporary directory can be made");
        write_two(powered(directory.path(), &Frailty::default(), seed).await).await;
        let bytes = std::fs::read(directory.path().join("d/f")).expect("it was synced");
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
async fn a_disk_that_lies_keeps_nothing() {
    for seed in 0..5 {
        let directory = tempfile::tempdir().expect("a temporary directory can be made");
        let frailty = Frailty::default();
        frailty.suffer(Trouble::LyingSync);
        let disk = powered(directory.path(), &frailty, seed).await;
        write_two(disk.clone()).await;
        assert_eq!(disk.run(|files| files.open("d/f")?.len()).await.expect("it can be read"), 2006);
        drop(disk);
        assert!(!directory.path().join("d").exists());
    }
}

/// Does something that the draw says; what came of it, in words.
fn act(files: &dyn Files, mut draw: Draw) -> String {
    let path = |draw: &mut Draw| format!("d/{}", draw.below(4));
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

/// The twin in memory, which the node's own tests lean on, is the model.
#[tokio::test]
async fn while_the_power_holds_it_is_a_disk_like_any_other() {
    for seed in 0..10 {
        let directory = tempfile::tempdir().expect("a temporary directory can be made");
        let disks = [
            powered(directory.path(), &Frailty::default(), seed).await,
            MemoryDisk::new(seed).mount().expect("it is nobody else's"),
        ];
        for disk in &disks {
            disk.run(|files| files.make_dir("d").and_then(|()| files.sync_dir(""))).await.expect("it can be made");
        }
        for step in 0..300 {
            let draw = Draw(seed * 1_000 + step);
            let mut said = Vec::new();
            for disk in &disks {
                let draw = draw.clone();
                said.push(disk.run(move |files| Ok(act(files, draw))).await.expect("it does what it can"));
            }
            assert_eq!(said[0], said[1], "seed {seed}, step {step}");
        }
    }
}
