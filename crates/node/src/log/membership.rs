//! The encoding of a membership, which is the payload of a membership entry. Snapshots and peer messages use it too.
//!
//! ```text
//!  membership = version:u8  count:u32  voter set*  all members     (more than one voter set during joint consensus)
//!  node set   = count:u32  node:u64*
//! ```
//!
//! All numbers are little-endian.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Buf as _;
use openraft::EmptyNode;
use quorate_core::NodeId;

const VERSION: u8 = 1;

/// A group's voters and learners.
pub(crate) type Membership = openraft::Membership<NodeId, EmptyNode>;

/// Appends the encoding of `membership` to `into`.
pub(crate) fn encode(membership: &Membership, into: &mut Vec<u8>) {
    into.push(VERSION);
    let configs = membership.get_joint_config();
    into.extend_from_slice(&(configs.len() as u32).to_le_bytes());
    for config in configs {
        encode_nodes(config.iter(), config.len(), into);
    }
    encode_nodes(membership.nodes().map(|(node, _)| node), membership.nodes().count(), into);
}

fn encode_nodes<'a>(nodes: impl Iterator<Item = &'a NodeId>, count: usize, into: &mut Vec<u8>) {
    into.extend_from_slice(&(count as u32).to_le_bytes());
    nodes.for_each(|node| into.extend_from_slice(&node.0.to_le_bytes()));
}

/// Decodes a membership from the front of `from`. Returns `None` if it is truncated, invalid or of another version.
pub(crate) fn decode(from: &mut &[u8]) -> Option<Membership> {
    if from.try_get_u8().ok()? != VERSION {
        return None;
    }
    let mut configs = Vec::new();
    for _ in 0..from.try_get_u32_le().ok()? {
        configs.push(decode_nodes(from)?);
    }
    let nodes: BTreeMap<_, _> = decode_nodes(from)?.into_iter().map(|node| (node, EmptyNode {})).collect();
    Membership::new(configs, nodes).ok()
}

fn decode_nodes(from: &mut &[u8]) -> Option<BTreeSet<NodeId>> {
    let count = from.try_get_u32_le().ok()?;
    (0..count).map(|_| from.try_get_u64_le().ok().map(NodeId)).collect()
}
