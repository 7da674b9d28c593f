//! The control state as named parts: for the store, which writes only those that changed, and for snapshots, which hold all.
//!
//! Names are permanent. The part `head` says how many parts of each kind there are, so that a lost one is found.

use std::collections::BTreeMap;
use std::sync;

use bytes::Bytes;
use prost::Message;
use quorate_core::{Epoch, NodeId, PolicyId, PolicySet, PolicyVersion, Stamp};
use quorate_proto::convert::{policy_from_wire, policy_to_wire};
use quorate_proto::v1;

use super::command::sixteen;
use super::policies::PolicyRecord;
use super::state::{ControlState, NodeInfo, ShardInfo};

/// The parts of a state, by name.
pub type Parts = BTreeMap<String, Bytes>;

const HEAD: &str = "head";
const NODE: &str = "node/";
const SHARD: &str = "shard/";
const POLICY: &str = "policy/";
const HISTORY: &str = "history/";

impl ControlState {
    /// All parts of the state.
    pub fn to_parts(&self) -> Parts {
        let mut parts = Parts::new();
        let head = v1::ControlHead {
            cluster_id: self.cluster_id.to_vec().into(),
            name: self.name.clone(),
            epoch: self.epoch.0,
            ring_secret: self.ring_secret.to_vec().into(),
            table_secret: self.table_secret.to_vec().into(),
            policy_version: self.policies.version.0,
            last_policy: self.last_policy.0,
            cluster_version: self.cluster_version,
            nodes: self.nodes.len() as u32,
            shards: self.shards.len() as u32,
            policies: self.policies.policies.len() as u32,
            history: self.history.len() as u32,
            last_node: self.last_node.0,
            replicas: self.replicas,
        };
        parts.insert(HEAD.to_owned(), head.encode_to_vec().into());
        for node in self.nodes.values() {
            put(&mut parts, NODE, node.id.0, &node.to_wire());
        }
        for shard in &self.shards {
            put(&mut parts, SHARD, shard.id.0.into(), &shard.to_wire());
        }
        for policy in &self.policies.policies {
            put(&mut parts, POLICY, policy.id.0.into(), &policy_to_wire(policy));
        }
        for record in &self.history {
            put(&mut parts, HISTORY, record.version.0, &record_to_wire(record));
        }
        parts
    }

    /// The state that these parts are of; other parts are not looked at. Without any, the state before the genesis.
    ///
    /// # Errors
    /// What is wrong with them: they are damaged, or of a newer version.
    pub fn from_parts(parts: &Parts, known: u32) -> Result<ControlState, String> {
        let Some(head) = parts.get(HEAD) else {
            return match list(parts, NODE, |node: &v1::Node| node.id)?.is_empty() {
                true => Ok(ControlState::default()),
                false => Err("its head is missing".to_owned()),
            };
        };
        let head = v1::ControlHead::decode(head.clone()).map_err(|error| format!("its head: {error}"))?;
        if head.cluster_version > known {
            return Err(format!(
                "it is of cluster version {}, and this program knows up to {known}: run a newer quorated here",
                head.cluster_version
            ));
        }
        if head.epoch.max(head.policy_version) > u64::MAX / 2 {
            return Err("it has changed more often than any cluster can".to_owned());
        }
        let nodes = list(parts, NODE, |node: &v1::Node| node.id)?;
        let shards = list(parts, SHARD, |shard: &v1::Shard| shard.id.into())?;
        let policies = list(parts, POLICY, |policy: &v1::Policy| policy.id.into())?;
        let history = list(parts, HISTORY, |record: &v1::PolicyRecord| record.version)?;
        let counts = [nodes.len(), shards.len(), policies.len(), history.len()].map(|count| count as u32);
        if counts != [head.nodes, head.shards, head.policies, head.history] {
            return Err("parts of it are missing".to_owned());
        }
        if policies.iter().any(|policy| policy.id > head.last_policy) {
            return Err("a policy of it has an id that is yet to be given".to_owned());
        }
        let mut shards: Vec<ShardInfo> = shards.into_iter().map(ShardInfo::from_wire).collect();
        shards.sort_by_key(|shard| shard.arc.start);
        let policies: Result<Vec<_>, _> = policies.iter().map(policy_from_wire).collect();
        let policies = policies.map_err(|error| format!("a policy: {error}"))?;
        // A head from before these two numbers were in it says 0. Nobody had joined then, nor had a shard moved.
        let newest = nodes.iter().map(|node| node.id).max().unwrap_or_default();
        let replicas = match head.replicas {
            0 => shards.first().map_or(0, |shard| shard.replicas.len().max(1) as u32),
            replicas => replicas,
        };
        Ok(ControlState {
            cluster_id: sixteen(&head.cluster_id)?,
            name: head.name,
            epoch: Epoch(head.epoch),
            nodes: nodes.into_iter().map(NodeInfo::from_wire).map(|node| (node.id, node)).collect(),
            shards,
            policies: sync::Arc::new(PolicySet { version: PolicyVersion(head.policy_version), policies }),
            last_policy: PolicyId(head.last_policy),
            history: history.into_iter().map(record_from_wire).collect(),
            cluster_version: head.cluster_version,
            last_node: NodeId(newest.max(if quorate_core::planted!(LastNumberNotLoaded) { 0 } else { head.last_node })),
            replicas,
            ring_secret: sixteen(&head.ring_secret)?,
            table_secret: sixteen(&head.table_secret)?,
        })
    }

    /// The whole state as bytes, for a snapshot.
    pub fn encode(&self) -> Vec<u8> {
        let part = |(name, value)| v1::ControlPart { name, value };
        v1::ControlParts { parts: self.to_parts().into_iter().map(part).collect() }.encode_to_vec()
    }

    /// Reads what [`encode`](Self::encode) wrote, for a program that knows commands up to that version.
    ///
    /// # Errors
    /// What is wrong with it.
    pub fn decode(bytes: &[u8], known: u32) -> Result<ControlState, String> {
        let parts = v1::ControlParts::decode(bytes).map_err(|error| error.to_string())?.parts;
        ControlState::from_parts(&parts.into_iter().map(|part| (part.name, part.value)).collect(), known)
    }
}

/// Numbers are padded, so that names go in the order of the numbers.
fn name(kind: &str, number: u64) -> String {
    format!("{kind}{number:020}")
}

fn put(parts: &mut Parts, kind: &str, number: u64, value: &impl Message) {
    parts.insert(name(kind, number), value.encode_to_vec().into());
}

/// All parts of a kind, each under the name that its number gives it: two of one number would be one when they are written again.
fn list<T: Message + Default>(parts: &Parts, kind: &str, number: impl Fn(&T) -> u64) -> Result<Vec<T>, String> {
    let of_kind = parts.range(kind.to_owned()..).take_while(|(found, _)| found.starts_with(kind));
    let read = |(found, value): (&String, &Bytes)| {
        let part = T::decode(value.clone()).map_err(|error| format!("its part {found}: {error}"))?;
        if *found == name(kind, number(&part)) { Ok(part) } else { Err(format!("its part {found} is another's")) }
    };
    of_kind.map(read).collect()
}

/// A record of the history, as it is kept and told.
pub(crate) fn record_to_wire(record: &PolicyRecord) -> v1::PolicyRecord {
    v1::PolicyRecord {
        version: record.version.0,
        at_us: record.at.0,
        added: record.added.clone(),
        changed: record.changed.clone(),
        removed: record.removed.clone(),
        unlisted: record.unlisted,
    }
}

fn record_from_wire(wire: v1::PolicyRecord) -> PolicyRecord {
    PolicyRecord {
        version: PolicyVersion(wire.version),
        at: Stamp(wire.at_us),
        added: wire.added,
        changed: wire.changed,
        removed: wire.removed,
        unlisted: wire.unlisted,
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::{Algorithm, Policy, Span};

    use super::super::command::{COMMANDS_VERSION, ControlCommand, PutPolicies};
    use super::super::state::ControlAnswer;
    use super::super::state::tests::lived;
    use super::*;
    use crate::caps;

    #[test]
    fn states_come_back_from_their_parts() {
        for state in [ControlState::default(), lived()] {
            assert_eq!(ControlState::from_parts(&state.to_parts(), COMMANDS_VERSION).as_ref(), Ok(&state));
            assert_eq!(ControlState::decode(&state.encode(), COMMANDS_VERSION), Ok(state));
        }
        assert_eq!(ControlState::from_parts(&Parts::new(), COMMANDS_VERSION), Ok(ControlState::default()));
    }

    #[test]
    fn every_missing_part_is_found() {
        let whole = lived().to_parts();
        for name in whole.keys() {
            let mut parts = whole.clone();
            parts.remove(name);
            assert!(ControlState::from_parts(&parts, COMMANDS_VERSION).is_err(), "{name}");
        }
    }

    #[test]
    fn a_part_under_anothers_name_is_found() {
        for (name, other) in [(name(SHARD, 1), name(SHARD, 2)), (name(POLICY, 3), name(POLICY, 9))] {
            let mut parts = lived().to_parts();
            let part = parts[&name].clone();
            parts.insert(other.clone(), part);
            assert!(ControlState::from_parts(&parts, COMMANDS_VERSION).unwrap_err().contains(&other));
        }
    }

    #[test]
    fn a_policy_whose_id_would_be_given_again_is_found() {
        let mut state = lived();
        state.last_policy = PolicyId(state.policies.policies.last().unwrap().id.0 - 1);
        assert!(ControlState::decode(&state.encode(), COMMANDS_VERSION).unwrap_err().contains("yet to be given"));
    }

    #[test]
    fn what_an_older_head_does_not_say_is_seen_from_the_other_parts() {
        let mut parts = lived().to_parts();
        let head = v1::ControlHead::decode(parts[HEAD].clone()).unwrap();
        let older = v1::ControlHead { last_node: 0, replicas: 0, ..head };
        parts.insert(HEAD.to_owned(), older.encode_to_vec().into());
        let mut state = ControlState::from_parts(&parts, COMMANDS_VERSION).unwrap();
        assert_eq!(state, lived());
        let add = ControlCommand::AddNode { address: "node-4:7600".into(), zone: String::new() };
        assert_eq!(state.apply(add), ControlAnswer::Node(NodeId(4)));
    }

    #[test]
    fn a_change_touches_few_parts() {
        let mut state = lived();
        let before = state.to_parts();
        let policy = Policy::new("p1", Algorithm::FixedWindow { limit: 99, window: Span(1_000_000) });
        state.apply(ControlCommand::PutPolicies(PutPolicies { policies: vec![policy], ..PutPolicies::default() }));
        let changed = state.to_parts().iter().filter(|(name, part)| before.get(*name) != Some(*part)).count();
        assert_eq!(changed, 3);
    }

    #[test]
    fn the_largest_part_is_one_that_the_store_takes() {
        let mut state = lived();
        let name = |i: usize| format!("{i:0width$}", width = quorate_core::caps::POLICY_NAME_BYTES);
        let policies = (0..4000).map(|i| Policy {
            description: "d".repeat(quorate_core::caps::DESCRIPTION_BYTES),
            ..Policy::new(name(i), Algorithm::FixedWindow { limit: 1, window: Span(1_000_000) })
        });
        let put = PutPolicies { policies: policies.collect(), ..PutPolicies::default() };
        state.apply(ControlCommand::PutPolicies(put));
        assert_eq!(state.policies.policies.len(), 4003);
        assert!(state.to_parts().values().all(|part| part.len() <= caps::CONTROL_PART));
    }

    #[test]
    fn a_newer_cluster_is_not_guessed_at() {
        let state = ControlState { cluster_version: COMMANDS_VERSION + 1, ..lived() };
        assert!(ControlState::decode(&state.encode(), COMMANDS_VERSION).unwrap_err().contains("newer"));
    }
}
