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

use crate::control::CONTROL_DIR;
use crate::disk::{Disk, Files, ignore_not_found, replace_file};
use crate::identity::{ClusterId, Identity};
use crate::raft::snapshots;
use crate::{caps, log};

pub(super) const NAME: &str = "member";
const TEMP_NAME: &str = "member.new";
const MAGIC: &[u8; 8] = b"QRMEMBER";
const VERSION: u32 = 1;
const HEADER_BYTES: usize = 20;

/// The contents of the `member` file: the node's assignment to a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberFile {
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

impl MemberFile {
    /// Returns whether both files have the same identity and member list.
    pub(super) fn is_same_assignment(&self, other: &MemberFile) -> bool {
        (self.identity, &self.members) == (other.identity, &other.members)
    }

    /// Returns whether both files list the same members, in any order.
    pub(super) fn has_same_members(&self, other: &MemberFile) -> bool {
        same_nodes(&self.members, &other.members)
    }

    /// Returns the ID and address of each member.
    pub(super) fn members_with_ids(&self) -> impl Iterator<Item = (NodeId, &String)> {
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
    pub async fn load(disk: &Disk) -> io::Result<Option<MemberFile>> {
        let bytes = disk.run(|files| {
            let names = files.list("")?;
            if !names.iter().any(|name| name == NAME) {
                return ensure_no_member_data(files, &names).map(|()| None);
            }
            let file = files.open(NAME)?;
            let length = file.len()?;
            if length > caps::MEMBER_FILE_BYTES {
                return Err(damaged("too long"));
            }
            file.read_exact_at(0, length as usize).map(Some)
        });
        bytes.await?.map(|bytes| MemberFile::decode(&bytes)).transpose()
    }

    /// Returns whether the member file exists, without reading it.
    ///
    /// # Errors
    ///
    /// Fails if the directory cannot be listed.
    pub(super) fn exists(files: &dyn Files) -> io::Result<bool> {
        Ok(ignore_not_found(files.list(""))?.iter().any(|name| name == NAME))
    }

    /// Atomically replaces the member file. The new contents are durable when this returns.
    ///
    /// # Errors
    ///
    /// Fails if the disk fails. The previous file is then still intact.
    pub async fn save(&self, disk: &Disk) -> io::Result<()> {
        let bytes = self.encode();
        disk.run(move |files| replace_file(files, NAME, TEMP_NAME, &bytes)).await
    }

    fn encode(&self) -> Vec<u8> {
        let member_file = v1::Member {
            cluster_id: self.identity.cluster.0.to_be_bytes().to_vec().into(),
            cluster_name: self.cluster_name.clone(),
            node_id: self.identity.node.0,
            members: self.members.clone(),
            began: self.began,
            member_ids: self.ids.iter().map(|node| node.0).collect(),
        };
        let member_file = member_file.encode_to_vec();
        let mut bytes = MAGIC.to_vec();
        bytes.extend_from_slice(&VERSION.to_le_bytes());
        bytes.extend_from_slice(&(member_file.len() as u32).to_le_bytes());
        bytes.extend_from_slice(&crc32fast::hash(&member_file).to_le_bytes());
        bytes.extend_from_slice(&member_file);
        bytes
    }

    fn decode(bytes: &[u8]) -> io::Result<MemberFile> {
        let (head, member_file) = bytes.split_at_checked(HEADER_BYTES).ok_or_else(|| damaged("truncated"))?;
        let number = |at: usize| u32::from_le_bytes([head[at], head[at + 1], head[at + 2], head[at + 3]]);
        if &head[..8] != MAGIC {
            return Err(damaged("wrong magic number"));
        }
        if number(8) != VERSION {
            let problem = format!(
                "the file {NAME:?} has format version {}, but this build supports version {VERSION}: run a newer \
                 quorated; if no newer version has ever run here, the file is damaged",
                number(8)
            );
            return Err(io::Error::new(io::ErrorKind::InvalidData, problem));
        }
        if number(12) as usize != member_file.len() || number(16) != crc32fast::hash(member_file) {
            return Err(damaged("checksum mismatch"));
        }
        let member_file = v1::Member::decode(member_file).map_err(|_| damaged("invalid protobuf"))?;
        let cluster = ClusterId::from_bytes(&member_file.cluster_id).ok_or_else(|| damaged("invalid cluster ID"))?;
        let ids: Vec<NodeId> = member_file.member_ids.into_iter().map(NodeId).collect();
        if member_file.node_id == 0
            || member_file.members.is_empty()
            || ![0, member_file.members.len()].contains(&ids.len())
        {
            return Err(damaged("invalid node ID or member list"));
        }
        Ok(MemberFile {
            identity: Identity { cluster, node: NodeId(member_file.node_id) },
            cluster_name: member_file.cluster_name,
            members: member_file.members,
            ids,
            began: member_file.began,
        })
    }
}

/// Checks that a directory without a member file holds no log, snapshots or control database.
fn ensure_no_member_data(files: &dyn Files, names: &[String]) -> io::Result<()> {
    let mut leftovers: Vec<&str> = Vec::new();
    for dir in [log::DIR, snapshots::DIR] {
        if !ignore_not_found(files.list(dir))?.is_empty() {
            leftovers.push(dir);
        }
    }
    leftovers.extend(names.iter().map(String::as_str).filter(|name| *name == CONTROL_DIR));
    if leftovers.is_empty() {
        return Ok(());
    }
    let problem = format!(
        "the data directory holds {}, but the file {NAME:?}, which identifies their node, is missing; restore that \
         file if you have it (never an older copy of the whole directory, which would lack acknowledged writes), or \
         keep this directory, remove the node with `quorate node remove`, and start it with `join` and a new one",
        leftovers.iter().map(|name| format!("{name}/")).collect::<Vec<_>>().join(", ")
    );
    Err(io::Error::new(io::ErrorKind::InvalidData, problem))
}

/// Returns whether two lists contain the same addresses, in any order.
pub(super) fn same_nodes(some: &[String], others: &[String]) -> bool {
    some.iter().collect::<BTreeSet<_>>() == others.iter().collect::<BTreeSet<_>>()
}

fn damaged(how: &str) -> io::Error {
    let problem = format!(
        "the file {NAME:?}, which identifies the data directory's node, is damaged ({how}); restore \
        that file if you have it (never an older copy of the whole directory, which would lack acknowledged writes), \
        or keep this directory, remove the node with `quorate node remove`, and start it with `join` and a new one"
    );
    io::Error::new(io::ErrorKind::InvalidData, problem)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::MemoryDisk;

    fn member_file() -> MemberFile {
        MemberFile {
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
        assert_eq!(MemberFile::load(&disk).await.unwrap(), None);
        let first = MemberFile { began: false, ..member_file() };
        first.save(&disk).await.unwrap();
        member_file().save(&disk).await.unwrap();
        assert_eq!(MemberFile::load(&disk).await.unwrap(), Some(member_file()));
    }

    #[tokio::test]
    async fn member_data_without_a_member_file_is_rejected() {
        for leftovers in [log::DIR, snapshots::DIR] {
            let disk = MemoryDisk::new(1).mount().unwrap();
            disk.run(move |files| files.make_dir(leftovers)).await.unwrap();
            assert_eq!(MemberFile::load(&disk).await.unwrap(), None, "an empty {leftovers} directory must be ignored");
            disk.run(move |files| files.create(&format!("{leftovers}/0001")).map(drop)).await.unwrap();
            let error = MemberFile::load(&disk).await.unwrap_err().to_string();
            assert!(error.contains(leftovers) && error.contains("\"member\""), "{error}");
            member_file().save(&disk).await.unwrap();
            assert_eq!(MemberFile::load(&disk).await.unwrap(), Some(member_file()));
        }
    }

    #[test]
    fn unknown_version_names_both_a_newer_program_and_damage() {
        let mut bytes = member_file().encode();
        bytes[8] ^= 2;
        let message = MemberFile::decode(&bytes).unwrap_err().to_string();
        assert!(message.contains("newer quorated") && message.contains("damaged"), "{message}");
    }

    #[test]
    fn any_flipped_bit_or_truncation_is_detected() {
        let bytes = member_file().encode();
        assert_eq!(MemberFile::decode(&bytes).unwrap(), member_file());
        for len in 0..bytes.len() {
            assert!(MemberFile::decode(&bytes[..len]).is_err(), "truncated to {len} bytes");
        }
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(MemberFile::decode(&flipped).is_err(), "bit {bit}");
        }
    }
}
