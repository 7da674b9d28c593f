//! The `member` file, which permanently records the node and cluster that a data directory belongs to.
//!
//! ```text
//!  write:   member.new ─► sync ─► rename to member ─► sync the directory
//!  layout:  magic, version, length, checksum │ protobuf payload
//! ```

use std::collections::BTreeSet;
use std::io;

use prost::Message;
use quorate_core::NodeId;
use quorate_proto::v1;

use super::parts::CONTROL_DIR;
use crate::disk::{Disk, Files, if_there};
use crate::identity::{ClusterId, Identity};
use crate::{caps, log, snapshot_files};

const NAME: &str = "member";
const ASIDE: &str = "member.new";
const MAGIC: &[u8; 8] = b"QRMEMBER";
const VERSION: u32 = 1;
const HEAD: usize = 20;

/// The contents of the `member` file: the node's assignment to a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The node's ID and its cluster's ID.
    pub identity: Identity,
    /// The cluster's display name.
    pub cluster_name: String,
    /// The members' addresses at the time of the assignment.
    pub members: Vec<String>,
    /// The IDs of `members` if this node joined an existing cluster. Empty for a cluster's initial members, which are
    /// numbered from 1.
    pub ids: Vec<NodeId>,
    /// Whether the node has been activated. If so, its log was created and must exist. If not, the assignment is only a
    /// reservation.
    pub began: bool,
}

impl Record {
    /// Returns whether both files have the same identity and member list.
    pub(super) fn is_same_as(&self, other: &Record) -> bool {
        (self.identity, &self.members) == (other.identity, &other.members)
    }

    /// Returns whether both files list the same members, in any order.
    pub(super) fn has_members_of(&self, other: &Record) -> bool {
        same_nodes(&self.members, &other.members)
    }

    /// Returns the ID and address of each member.
    pub(super) fn numbered(&self) -> impl Iterator<Item = (NodeId, &String)> {
        let numbers = (1..).map(NodeId).take(if self.joined() { 0 } else { self.members.len() });
        self.ids.iter().copied().chain(numbers).zip(&self.members)
    }

    /// Returns whether the node joined an existing cluster, rather than being an initial member.
    pub(super) fn joined(&self) -> bool {
        !self.ids.is_empty()
    }

    /// Reads the member file. Returns `None` if the data directory does not belong to a cluster yet.
    ///
    /// # Errors
    ///
    /// Fails if the disk fails, the file is corrupt, or the file is missing although the directory holds a member's
    /// data.
    pub async fn load(disk: &Disk) -> io::Result<Option<Record>> {
        let bytes = disk.run(|files| {
            let names = files.list("")?;
            if !names.iter().any(|name| name == NAME) {
                return nothing_is_left(files, &names).map(|()| None);
            }
            let file = files.open(NAME)?;
            let length = file.len()?;
            if length > caps::MEMBER_FILE_BYTES {
                return Err(damaged("too long"));
            }
            file.read_exact_at(0, length as usize).map(Some)
        });
        bytes.await?.map(|bytes| Record::decode(&bytes)).transpose()
    }

    /// Returns whether the member file exists, without reading it.
    ///
    /// # Errors
    ///
    /// Fails if the directory cannot be listed.
    pub(super) fn is_there(files: &dyn Files) -> io::Result<bool> {
        Ok(if_there(files.list(""))?.iter().any(|name| name == NAME))
    }

    /// Atomically replaces the member file. The new contents are durable when this returns.
    ///
    /// # Errors
    ///
    /// Fails if the disk fails. The previous file is then still intact.
    pub async fn save(&self, disk: &Disk) -> io::Result<()> {
        let bytes = self.encode();
        disk.run(move |files: &dyn Files| {
            if_there(files.remove(ASIDE))?;
            let file = files.create(ASIDE)?;
            file.write_at(0, &bytes)?;
            file.sync()?;
            files.rename(ASIDE, NAME)?;
            files.sync_dir("")
        })
        .await
    }

    fn encode(&self) -> Vec<u8> {
        let record = v1::Member {
            cluster_id: self.identity.cluster.0.to_be_bytes().to_vec().into(),
            cluster_name: self.cluster_name.clone(),
            node_id: self.identity.node.0,
            members: self.members.clone(),
            began: self.began,
            member_ids: self.ids.iter().map(|node| node.0).collect(),
        };
        let record = record.encode_to_vec();
        let mut bytes = MAGIC.to_vec();
        bytes.extend_from_slice(&VERSION.to_le_bytes());
        bytes.extend_from_slice(&(record.len() as u32).to_le_bytes());
        bytes.extend_from_slice(&crc32fast::hash(&record).to_le_bytes());
        bytes.extend_from_slice(&record);
        bytes
    }

    fn decode(bytes: &[u8]) -> io::Result<Record> {
        let (head, record) = bytes.split_at_checked(HEAD).ok_or_else(|| damaged("truncated"))?;
        let number = |at: usize| u32::from_le_bytes([head[at], head[at + 1], head[at + 2], head[at + 3]]);
        if &head[..8] != MAGIC {
            return Err(damaged("wrong magic number"));
        }
        if number(8) != VERSION {
            let problem = format!(
                "the file {NAME:?} has format version {}, but this build supports version {VERSION}: run a newer quorated; if no newer version has ever run here, the file is damaged",
                number(8)
            );
            return Err(io::Error::new(io::ErrorKind::InvalidData, problem));
        }
        if number(12) as usize != record.len() || number(16) != crc32fast::hash(record) {
            return Err(damaged("checksum mismatch"));
        }
        let record = v1::Member::decode(record).map_err(|_| damaged("invalid protobuf"))?;
        let cluster = ClusterId::from_bytes(&record.cluster_id).ok_or_else(|| damaged("invalid cluster ID"))?;
        let ids: Vec<NodeId> = record.member_ids.into_iter().map(NodeId).collect();
        if record.node_id == 0 || record.members.is_empty() || ![0, record.members.len()].contains(&ids.len()) {
            return Err(damaged("invalid node ID or member list"));
        }
        Ok(Record {
            identity: Identity { cluster, node: NodeId(record.node_id) },
            cluster_name: record.cluster_name,
            members: record.members,
            ids,
            began: record.began,
        })
    }
}

/// Checks that a directory without a member file holds no log, snapshots or control database.
fn nothing_is_left(files: &dyn Files, names: &[String]) -> io::Result<()> {
    let mut left: Vec<&str> = Vec::new();
    for dir in [log::DIR, snapshot_files::DIR] {
        if !if_there(files.list(dir))?.is_empty() {
            left.push(dir);
        }
    }
    left.extend(names.iter().map(String::as_str).filter(|name| *name == CONTROL_DIR));
    if left.is_empty() {
        return Ok(());
    }
    let problem = format!(
        "the data directory holds {}, but the file {NAME:?}, which identifies their node, is missing; restore that file if you have it (never an older copy of the whole directory, which would lack acknowledged writes), or start with an empty directory, as a new node that cannot reuse the old ID",
        left.iter().map(|name| format!("{name}/")).collect::<Vec<_>>().join(", ")
    );
    Err(io::Error::new(io::ErrorKind::InvalidData, problem))
}

/// Returns whether two lists contain the same addresses, in any order.
pub(super) fn same_nodes(some: &[String], others: &[String]) -> bool {
    some.iter().collect::<BTreeSet<_>>() == others.iter().collect::<BTreeSet<_>>()
}

fn damaged(how: &str) -> io::Error {
    let problem = format!(
        "the file {NAME:?}, which identifies the data directory's node, is damaged ({how}); restore that file if you have it (never an older copy of the whole directory, which would lack acknowledged writes), or start with an empty directory, as a new node that cannot reuse the old ID"
    );
    io::Error::new(io::ErrorKind::InvalidData, problem)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::MemoryDisk;

    fn record() -> Record {
        Record {
            identity: Identity { cluster: ClusterId(0xabcd << 64), node: NodeId(2) },
            cluster_name: "quorate".into(),
            members: vec!["a:1".into(), "b:2".into()],
            ids: vec![NodeId(2), NodeId(7)],
            began: true,
        }
    }

    #[tokio::test]
    async fn load_returns_the_last_saved_file() {
        let disk = MemoryDisk::new(1).mount().unwrap();
        assert_eq!(Record::load(&disk).await.unwrap(), None);
        let first = Record { began: false, ..record() };
        first.save(&disk).await.unwrap();
        record().save(&disk).await.unwrap();
        assert_eq!(Record::load(&disk).await.unwrap(), Some(record()));
    }

    #[tokio::test]
    async fn member_data_without_a_member_file_is_rejected() {
        for left in [log::DIR, snapshot_files::DIR] {
            let disk = MemoryDisk::new(1).mount().unwrap();
            disk.run(move |files| files.make_dir(left)).await.unwrap();
            assert_eq!(Record::load(&disk).await.unwrap(), None, "an empty {left} directory must be ignored");
            disk.run(move |files| files.create(&format!("{left}/0001")).map(drop)).await.unwrap();
            let error = Record::load(&disk).await.unwrap_err().to_string();
            assert!(error.contains(left) && error.contains("\"member\""), "{error}");
            record().save(&disk).await.unwrap();
            assert_eq!(Record::load(&disk).await.unwrap(), Some(record()));
        }
    }

    #[test]
    fn any_flipped_bit_or_truncation_is_detected() {
        let bytes = record().encode();
        assert_eq!(Record::decode(&bytes).unwrap(), record());
        for len in 0..bytes.len() {
            assert!(Record::decode(&bytes[..len]).is_err(), "truncated to {len} bytes");
        }
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(Record::decode(&flipped).is_err(), "bit {bit}");
        }
    }
}
