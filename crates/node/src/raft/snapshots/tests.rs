//! Tests that a snapshot is either read back exactly as it was written, or not used at all.

use std::collections::BTreeSet;
use std::task::Poll;

use futures::{TryStreamExt, stream};

use super::*;
use crate::disk::{MemoryDisk, RealDisk};
use crate::raft::types::log_id;

fn meta(index: u64) -> SnapshotMeta {
    SnapshotMeta { last_log_id: Some(log_id(2, index)), ..SnapshotMeta::default() }
}

async fn files(directory: &tempfile::TempDir) -> SnapshotFiles {
    let disk = RealDisk::open(directory.path()).await.unwrap();
    SnapshotFiles::new(disk, ClusterId(7), GroupId(3))
}

fn in_memory(memory: &MemoryDisk) -> SnapshotFiles {
    SnapshotFiles::new(memory.mount().unwrap(), ClusterId(7), GroupId(3))
}

/// Returns a fresh handle to the same files, as a restarted replica would create.
fn reopen(files: &SnapshotFiles) -> SnapshotFiles {
    SnapshotFiles::new(files.disk.clone(), files.cluster, files.group)
}

fn content(len: usize) -> Vec<u8> {
    (0..len).map(|at| (at * 7 % 251) as u8).collect()
}

async fn write(files: &SnapshotFiles, index: u64, bytes: Vec<u8>) -> SnapshotHandle {
    files.create(meta(index), move |to| to.write_all(&bytes)).await.unwrap()
}

async fn read(handle: &SnapshotHandle) -> io::Result<Vec<u8>> {
    handle
        .read(|reader| {
            let mut bytes = Vec::new();
            reader.read_to_end(&mut bytes).map(|_| bytes)
        })
        .await
}

#[tokio::test]
async fn latest_returns_the_newest_snapshot_and_two_are_kept() {
    let directory = tempfile::tempdir().unwrap();
    let files = files(&directory).await;
    assert!(files.latest().await.unwrap().is_none());
    for (index, len) in [(9, 0), (10, 1), (100, caps::SNAPSHOT_BLOCK_BYTES), (1000, 3 * caps::SNAPSHOT_BLOCK_BYTES + 5)]
    {
        write(&files, index, content(len)).await;
        let latest = files.latest().await.unwrap().unwrap();
        assert_eq!((latest.meta().clone(), latest.len()), (meta(index), len as u64));
        assert_eq!(read(&latest).await.unwrap(), content(len));
        let chunks: Vec<Bytes> = latest.blocks().try_collect().await.unwrap();
        assert_eq!(chunks.concat(), content(len));
    }
    let kept = std::fs::read_dir(directory.path().join(DIR)).unwrap().count();
    assert_eq!(kept, caps::SNAPSHOTS_KEPT);
}

#[tokio::test]
async fn received_snapshot_with_the_wrong_length_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let files = files(&directory).await;
    let chunks = |count: usize| stream::iter((0..count).map(|_| Ok(Bytes::from(content(1000))))).boxed();
    let handle = files.receive(meta(5), 3000, chunks(3)).await.unwrap();
    assert_eq!(read(&handle).await.unwrap().len(), 3000);
    for (length, count) in [(3001, 3), (2999, 3), (1, 0)] {
        assert!(files.receive(meta(6), length, chunks(count)).await.is_err());
        assert_eq!(files.latest().await.unwrap().unwrap().meta(), &meta(5));
    }
}

#[tokio::test]
async fn every_flipped_bit_and_truncation_is_detected() {
    let directory = tempfile::tempdir().unwrap();
    let files = files(&directory).await;
    write(&files, 1, content(10)).await;
    write(&files, 2, content(200)).await;
    let path = directory.path().join(DIR).join(files.name(&meta(2)));
    let good = std::fs::read(&path).unwrap();
    let older = |what: String| {
        let files = reopen(&files);
        async move {
            let latest = files.latest().await.unwrap().unwrap();
            assert_eq!(latest.meta(), &meta(1), "{what}");
        }
    };
    for bit in 0..good.len() * 8 {
        let mut bad = good.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        std::fs::write(&path, &bad).unwrap();
        older(format!("bit {bit} flipped")).await;
    }
    for len in 0..good.len() {
        std::fs::write(&path, &good[..len]).unwrap();
        older(format!("truncated to {len} bytes")).await;
    }
}

#[tokio::test]
async fn file_is_verified_once_and_again_after_a_failed_read() {
    let memory = MemoryDisk::new(1);
    let files = in_memory(&memory);
    write(&files, 1, content(10)).await;
    write(&files, 2, content(200)).await;
    let path = format!("{DIR}/{}", files.name(&meta(2)));
    for files in [&files, &reopen(&files)] {
        files.latest().await.unwrap();
        memory.alter_faults(|faults| faults.unreadable = Some((path.clone(), 0)));
        let latest = files.latest().await.unwrap().unwrap();
        assert_eq!((latest.meta(), latest.len()), (&meta(2), 200));
        memory.alter_faults(|faults| faults.unreadable = None);
    }

    let latest = files.latest().await.unwrap().unwrap();
    memory.flip_bit(&path, 8 * (memory.bytes(&path).len() - 50));
    assert!(latest.blocks().try_collect::<Vec<_>>().await.is_err());
    assert_eq!(files.latest().await.unwrap().unwrap().meta(), &meta(1));
}

#[tokio::test]
async fn snapshot_of_another_cluster_is_skipped() {
    let directory = tempfile::tempdir().unwrap();
    let files = files(&directory).await;
    write(&files, 1, content(10)).await;
    let other = SnapshotFiles::new(files.disk.clone(), ClusterId(8), GroupId(3));
    assert!(other.latest().await.unwrap().is_none());
}

#[tokio::test]
async fn invalid_file_with_a_newer_name_displaces_no_snapshot() {
    let directory = tempfile::tempdir().unwrap();
    let files = files(&directory).await;
    let foreign = SnapshotFiles::new(files.disk.clone(), ClusterId(8), GroupId(3));
    for index in [100, 200] {
        write(&foreign, index, content(10)).await;
    }
    for index in [1, 2] {
        write(&files, index, content(10)).await;
        assert_eq!(reopen(&files).latest().await.unwrap().unwrap().meta(), &meta(index));
    }
    let names = |files: SnapshotFiles| async move { files.disk.clone().run(move |disk| files.names(disk)).await };
    assert_eq!(names(files.clone()).await.unwrap(), [1, 2].map(|index| files.name(&meta(index))));

    // A snapshot fetched from another node may be saved before an older one that was captured locally.
    write(&files, 9, content(10)).await;
    write(&files, 5, content(10)).await;
    assert_eq!(names(files.clone()).await.unwrap(), [5, 9].map(|index| files.name(&meta(index))));
}

#[tokio::test]
async fn deleted_snapshot_is_reported_lost_but_a_concurrent_write_is_not() {
    let directory = tempfile::tempdir().unwrap();
    let files = files(&directory).await;
    assert!(matches!(files.latest_and_loss().await, Ok((None, false))));
    write(&files, 1, content(10)).await;
    let mut look = std::pin::pin!(files.latest_and_loss());
    let early = futures::poll!(&mut look);
    write(&files, 2, content(10)).await;
    let (_, is_lost) = if let Poll::Ready(found) = early { found } else { look.await }.unwrap();
    assert!(!is_lost);

    std::fs::remove_file(directory.path().join(DIR).join(files.name(&meta(2)))).unwrap();
    let (left, is_lost) = files.latest_and_loss().await.unwrap();
    assert_eq!((left.unwrap().meta(), is_lost), (&meta(1), true));
}

#[tokio::test]
async fn snapshot_in_progress_is_discarded_on_close() {
    let directory = tempfile::tempdir().unwrap();
    let files = files(&directory).await;
    write(&files, 1, content(10)).await;
    let (started, has_started) = tokio::sync::oneshot::channel();
    let (resume, resumed) = std::sync::mpsc::channel();
    let write_slowly = move |to: &mut dyn Write| {
        started.send(()).unwrap();
        resumed.recv().unwrap();
        to.write_all(b"of a group that has gone another way")
    };
    let writer = files.clone();
    let written = tokio::spawn(async move { writer.create(meta(2), write_slowly).await });
    has_started.await.unwrap();

    files.close().await.unwrap();
    // The restarted replica has its own handle, and writes a snapshot while the old write is still blocked.
    let reopen = reopen(&files);
    reopen.remove_all().await.unwrap();
    write(&reopen, 1, content(20)).await;
    resume.send(()).unwrap();
    assert!(written.await.unwrap().is_err());
    assert!(files.create(meta(3), |_| Ok(())).await.is_err());
    assert_eq!(reopen.latest().await.unwrap().unwrap().len(), 20);
    assert_eq!(std::fs::read_dir(directory.path().join(DIR)).unwrap().count(), 1);
}

#[tokio::test]
async fn removed_snapshots_stay_removed_after_a_power_failure() {
    for seed in 0..50 {
        let memory = MemoryDisk::new(seed);
        let files = in_memory(&memory);
        write(&files, 1, content(10)).await;
        files.remove_all().await.unwrap();
        memory.crash();
        let files = in_memory(&memory);
        assert!(files.latest().await.unwrap().is_none(), "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn snapshot_on_a_full_disk_leaves_no_file_and_succeeds_once_it_fits() {
    let memory = MemoryDisk::new(1);
    let files = in_memory(&memory);
    write(&files, 1, content(1_000)).await;
    let used = memory.used();
    memory.alter_faults(|faults| faults.capacity = Some(used + 100_000));

    let bytes = content(200_000);
    let fails = bytes.clone();
    let full = files.create(meta(2), move |to| to.write_all(&fails)).await.unwrap_err();
    assert!(is_out_of_space(&full), "{full}");
    let chunks =
        || stream::iter([Ok(Bytes::from(content(50_000))), Err(io::Error::other("the stream failed"))]).boxed();
    let begin = tokio::time::Instant::now();
    assert!(is_out_of_space(&files.receive(meta(2), 200_000, chunks()).await.unwrap_err()));
    assert!(begin.elapsed() >= caps::DISK_CHECK_INTERVAL, "the error is delayed to throttle the sender's retries");
    assert!(!is_out_of_space(&files.receive(meta(2), 90_000, chunks()).await.unwrap_err()));
    assert_eq!(memory.used(), used);

    let expected = bytes.clone();
    let mut pending = std::pin::pin!(files.create_when_space_allows(meta(2), move |to| to.write_all(&bytes)));
    assert!(
        tokio::time::timeout(10 * caps::DISK_CHECK_INTERVAL, &mut pending).await.is_err(),
        "the snapshot waits for disk space"
    );
    assert_eq!((memory.used(), files.latest().await.unwrap().unwrap().meta().clone()), (used, meta(1)));
    memory.alter_faults(|faults| faults.capacity = None);
    assert_eq!(read(&pending.await.unwrap()).await.unwrap(), expected);
}

#[tokio::test(start_paused = true)]
async fn snapshot_is_not_started_if_the_previous_size_does_not_fit() {
    let memory = MemoryDisk::new(1);
    let files = in_memory(&memory);
    let bytes = content(200_000);
    write(&files, 1, bytes.clone()).await;
    let used = memory.used();
    memory.alter_faults(|faults| faults.capacity = Some(used + 100_000));
    let mut pending = std::pin::pin!(files.create_when_space_allows(meta(2), move |to| to.write_all(&bytes)));
    assert!(
        tokio::time::timeout(10 * caps::DISK_CHECK_INTERVAL, &mut pending).await.is_err(),
        "the snapshot waits for disk space"
    );
    assert!(!memory.take_was_full(), "the waiting snapshot never filled the disk");
    memory.alter_faults(|faults| faults.capacity = None);
    assert_eq!(pending.await.unwrap().len(), 200_000);
}

#[tokio::test]
async fn transient_bytes_counts_only_space_that_will_be_freed() {
    let disk = MemoryDisk::new(1).mount().unwrap();
    let transient_bytes = disk.run(|files| {
        assert_eq!(transient_bytes(files)?, 0);
        files.make_dir(DIR)?;
        let written = [
            ("g1-2-1.snap", 1),
            ("g1-3-1.snap", 2),
            ("g1.part", 40),
            // Group 10's temporary file will become its second snapshot, so it frees nothing.
            ("g10-2-1.snap", 1_000),
            ("g10.part", 2_000),
            ("g2-2-1.snap", 300),
            ("g2-3-1.snap", 4),
            ("g2-4-1.snap", 5),
        ];
        for (name, len) in written {
            files.create(&format!("{DIR}/{name}"))?.write_at(0, &vec![0; len])?;
        }
        transient_bytes(files)
    });
    assert_eq!(transient_bytes.await.unwrap(), 340);
}

#[tokio::test(start_paused = true)]
async fn groups_lists_the_groups_with_snapshots() {
    let memory = MemoryDisk::new(1);
    let files = in_memory(&memory);
    assert_eq!(groups(&files.disk).await.unwrap(), BTreeSet::new());
    write(&files, 1, content(10)).await;
    write(&SnapshotFiles::new(files.disk.clone(), files.cluster, GroupId(12)), 1, content(10)).await;
    assert_eq!(groups(&files.disk).await.unwrap(), [GroupId(3), GroupId(12)].into());
    files.remove_all().await.unwrap();
    assert_eq!(groups(&files.disk).await.unwrap(), [GroupId(12)].into());
}

#[tokio::test(start_paused = true)]
async fn close_ends_the_wait_for_disk_space() {
    let memory = MemoryDisk::new(1);
    let files = in_memory(&memory);
    memory.alter_faults(|faults| faults.capacity = Some(0));
    let mut pending = std::pin::pin!(files.create_when_space_allows(meta(1), |to| to.write_all(b"some")));
    assert!(
        tokio::time::timeout(10 * caps::DISK_CHECK_INTERVAL, &mut pending).await.is_err(),
        "the snapshot waits for disk space"
    );
    files.close().await.unwrap();
    assert!(pending.await.is_err());
}
