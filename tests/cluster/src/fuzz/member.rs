//! Fuzzes the `member` file, which records the node and cluster that own a data directory. It must round-trip.
//!
//! ```text
//!  0 magic   8 version   12 length   16 crc   20 the record
//! ```

use quorate_core::NodeId;
use quorate_node::internals::disk::MemoryDisk;
use quorate_node::internals::identity::{ClusterId, Identity};
use quorate_node::internals::node::MemberFile;

use super::{Target, block_on, crc, disk_with, mounted, put_u32};

pub(super) const TARGET: Target = Target { name: "member", run, seeds, load: Some(load) };

const NAME: &str = "member";
const HEAD: usize = 20;

fn run(bytes: &[u8]) {
    let mut bytes = bytes.to_vec();
    if let Some((_, record)) = bytes.split_at_checked(HEAD) {
        let (length, sum) = (record.len() as u32, crc(&[record]));
        put_u32(&mut bytes, 12, length);
        put_u32(&mut bytes, 16, sum);
    }
    let Some((record, disk)) = read(&bytes) else { return };
    block_on(async {
        record.save(&mounted(&disk)).await.expect("the disk has no faults");
        let again = MemberFile::load(&mounted(&disk)).await.expect("a freshly saved member file loads");
        assert_eq!(again.as_ref(), Some(&record));
    });
    let written = disk.bytes(NAME);
    assert_eq!(read(&written).map(|(again, _)| again), Some(record));
}

fn read(bytes: &[u8]) -> Option<(MemberFile, MemoryDisk)> {
    block_on(async {
        let disk = disk_with("", vec![(NAME.to_owned(), bytes.to_vec())]).await;
        let record = MemberFile::load(&mounted(&disk)).await.ok()?;
        Some((record.expect("the member file exists"), disk))
    })
}

fn load(bytes: &[u8]) -> Option<String> {
    read(bytes).map(|(record, _)| format!("{record:?}"))
}

fn seeds() -> Vec<(&'static str, Vec<u8>)> {
    let first = MemberFile {
        identity: Identity { cluster: ClusterId(0xabcd << 64), node: NodeId(2) },
        cluster_name: "quorate".into(),
        members: vec!["node-1:7600".into(), "node-2:7600".into()],
        ids: vec![],
        began: false,
    };
    let joined = MemberFile { ids: vec![NodeId(1), NodeId(7)], began: true, ..first.clone() };
    let saved = |record: MemberFile| {
        block_on(async {
            let disk = MemoryDisk::new(1);
            record.save(&mounted(&disk)).await.expect("the disk has no faults");
            disk.bytes(NAME)
        })
    };
    vec![("first", saved(first)), ("joined", saved(joined))]
}
