//! Fuzzes the snapshot file format. Reading whole and block by block must agree, and the contents must round-trip.
//!
//! ```text
//!  0 magic   8 version   12 cluster   28 group   32 length of the meta   36 meta, crc, blocks: length, crc, bytes
//! ```

use futures::TryStreamExt as _;
use quorate_core::{GroupId, NodeId};
use quorate_node::internals::disk::MemoryDisk;
use quorate_node::internals::identity::ClusterId;
use quorate_node::internals::raft::snapshots::SnapshotFiles;
use quorate_node::internals::raft::{Membership, SnapshotMeta, StoredMembership, log_id};

use super::{Target, block_on, crc, disk_with, mounted, put_u32, u32_at};

pub(super) const TARGET: Target = Target { name: "snapshot_file", run, seeds, load: Some(load) };

const DIR: &str = "snapshots";
const CLUSTER: ClusterId = ClusterId(7 << 90);
const GROUP: GroupId = GroupId(1);
const HEAD: usize = 36;
const BLOCK_HEAD: usize = 8;

fn run(bytes: &[u8]) {
    let mut bytes = bytes.to_vec();
    fix_checksums(&mut bytes);
    let Some((meta, content)) = read(&bytes) else { return };
    let again = file(&meta, &content);
    assert_eq!(read(&again), Some((meta.clone(), content.clone())));
    assert_eq!(file(&meta, &content), again, "equal snapshots have equal files");
}

/// Sets the file's cluster and group to the expected ones, and makes every checksum valid.
fn fix_checksums(bytes: &mut [u8]) {
    let Some(meta) = u32_at(bytes, HEAD - 4).map(|length| length as usize) else { return };
    let Some(mut at) = HEAD.checked_add(meta).filter(|at| at + 4 <= bytes.len()) else { return };
    bytes[12..28].copy_from_slice(&CLUSTER.0.to_le_bytes());
    put_u32(bytes, 28, GROUP.0);
    let sum = crc(&[&bytes[..at]]);
    put_u32(bytes, at, sum);
    at += 4;
    let mut number = 0_u64;
    while let Some(length) = u32_at(bytes, at).map(|length| length as usize) {
        // A block of length 0 ends the file and carries the total length in 8 bytes.
        let end = at + BLOCK_HEAD + if length == 0 { 8 } else { length };
        if end > bytes.len() {
            return;
        }
        let sum = crc(&[&number.to_le_bytes(), &bytes[at + BLOCK_HEAD..end]]);
        put_u32(bytes, at + 4, sum);
        (at, number) = (end, number + 1);
    }
}

fn read(bytes: &[u8]) -> Option<(SnapshotMeta, Vec<u8>)> {
    block_on(async {
        let disk = disk_with(DIR, vec![(format!("{DIR}/g1-1-1.snap"), bytes.to_vec())]).await;
        let files = SnapshotFiles::new(mounted(&disk), CLUSTER, GROUP);
        let handle = files.latest().await.ok()??;
        let whole = handle.read(|from| {
            let mut content = Vec::new();
            from.read_to_end(&mut content).map(|_| content)
        });
        let whole = whole.await.expect("a validated snapshot can be read");
        assert_eq!(whole.len() as u64, handle.len());
        let chunks: Vec<_> = handle.blocks().try_collect().await.expect("a validated snapshot can be read");
        assert_eq!(chunks.concat(), whole);
        Some((handle.meta().clone(), whole))
    })
}

fn file(meta: &SnapshotMeta, content: &[u8]) -> Vec<u8> {
    let (meta, content) = (meta.clone(), content.to_vec());
    block_on(async move {
        let disk = MemoryDisk::new(1);
        let files = SnapshotFiles::new(mounted(&disk), CLUSTER, GROUP);
        files.create(meta, move |to| to.write_all(&content)).await.expect("the disk has no faults");
        disk.bytes(&disk.paths()[0])
    })
}

fn load(bytes: &[u8]) -> Option<String> {
    read(bytes).map(|file| format!("{file:?}"))
}

fn seeds() -> Vec<(&'static str, Vec<u8>)> {
    let nodes = (1..=3).map(NodeId).collect();
    let last = Some(log_id(3, 70));
    let membership = StoredMembership::new(last, Membership::new_with_defaults(vec![nodes], []));
    let meta = SnapshotMeta { last_log_id: last, last_membership: membership };
    vec![("some", file(&meta, b"the state of a shard")), ("empty", file(&SnapshotMeta::default(), b""))]
}
