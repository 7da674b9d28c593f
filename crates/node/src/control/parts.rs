//! Splits the control state into named key-value *parts*. The store writes only the parts that changed; a snapshot
//! contains all of them.
//!
//! Part names are an on-disk format and must not change. The `head` part records how many parts of each kind exist, so
//! that a missing part is detected.

use std::collections::BTreeMap;
use std::sync;

use bytes::Bytes;
use prost::Message;
use quorate_core::{Epoch, NodeId, PolicyDefs, PolicyId, PolicyVersion, Stamp};
use quorate_proto::convert::{def_from_wire, defs_to_wire};
use quorate_proto::v1;

use super::audit::AuditLog;
use super::command::to_16_bytes;
use super::policies::PolicyRecord;
use super::revisions::Revisions;
use super::revocations::Revocations;
use super::splits::Splits;
use super::state::ControlState;
use super::tokens::Tokens;
use super::topology::{NodeInfo, ShardInfo};

/// The encoded parts of a control state, by name.
pub type Parts = BTreeMap<String, Bytes>;

const HEAD: &str = "head";
const NODE: &str = "node/";
const SHARD: &str = "shard/";
const POLICY: &str = "policy/";
const HISTORY: &str = "history/";
const REVISION: &str = "revision/";
const TOKEN: &str = "token/";
const AUDIT: &str = "audit/";
const SPLIT: &str = "split/";
const REVOKED: &str = "revoked/";
const ERASED: &str = "erased/";

/// An error from decoding the parts of one kind.
#[derive(Debug, thiserror::Error)]
enum PartError {
    #[error("cannot decode part {name}: {source}")]
    Undecodable { name: String, source: prost::DecodeError },
    #[error("the ID or version stored in part {name} does not match the part's name")]
    WrongName { name: String },
}

impl ControlState {
    /// Encodes the state as named parts.
    pub fn to_parts(&self) -> Parts {
        let mut parts = Parts::new();
        let head = v1::ControlHead {
            cluster_id: self.cluster_id.to_vec().into(),
            name: self.name.clone(),
            epoch: self.epoch.0,
            ring_secret: self.ring_secret.to_vec().into(),
            table_secret: self.table_secret.to_vec().into(),
            policy_version: self.policies.version().0,
            last_policy: self.last_policy.0,
            cluster_version: self.cluster_version,
            nodes: self.nodes.len() as u32,
            shards: self.shards.len() as u32,
            policies: self.policies.as_slice().len() as u32,
            history: self.history.len() as u32,
            last_node: self.last_node.0,
            replicas: self.replicas,
            revision_chunks: self.revisions.chunks().count() as u32,
            tokens: self.tokens.iter().len() as u32,
            audit_entries: self.audit.iter().len() as u32,
            last_token: self.tokens.last_id(),
            splits: self.splits.to_wire().count() as u32,
            initial_nodes: self.splits.initial_nodes,
            revoked_certificates: self.revocations.iter().len() as u32,
            initial_version: self.initial_version,
            lost_nodes: self.lost.iter().map(|node| node.0).collect(),
            erased_keys: self.erasures.len() as u32,
        };
        parts.insert(HEAD.to_owned(), head.encode_to_vec().into());
        for node in self.nodes.values() {
            put(&mut parts, NODE, node.id.0, &node.to_wire());
        }
        for shard in &self.shards {
            put(&mut parts, SHARD, shard.id.0.into(), &shard.to_wire());
        }
        for policy in defs_to_wire(&self.policies).policies {
            put(&mut parts, POLICY, policy.id.into(), &policy);
        }
        for record in &self.history {
            put(&mut parts, HISTORY, record.version.0, &record_to_wire(record));
        }
        for (version, index, chunk) in self.revisions.chunks() {
            parts.insert(chunk_name(version, index), chunk);
        }
        for token in self.tokens.iter() {
            put(&mut parts, TOKEN, token.info.id, &token.to_wire());
        }
        for entry in self.audit.iter() {
            put(&mut parts, AUDIT, entry.sequence, entry);
        }
        for split in self.splits.to_wire() {
            put(&mut parts, SPLIT, split.child.into(), &split);
        }
        for record in self.revocations.iter() {
            put(&mut parts, REVOKED, record.id, record);
        }
        for erasure in self.erasures.iter() {
            put(&mut parts, ERASED, erasure.id, erasure);
        }
        parts
    }

    /// Decodes a state from its parts, ignoring parts with unknown names. No parts decode to the uninitialized state.
    ///
    /// # Errors
    /// Returns a message if the parts are corrupt, or the cluster version is newer than `known`.
    pub fn from_parts(parts: &Parts, known: u32) -> Result<ControlState, String> {
        let describe = |error: PartError| error.to_string();
        let Some(head) = parts.get(HEAD) else {
            return match list(parts, NODE, |node: &v1::Node| node.id).map_err(describe)?.is_empty() {
                true => Ok(ControlState::default()),
                false => Err("the head part is missing".to_owned()),
            };
        };
        let head =
            v1::ControlHead::decode(head.clone()).map_err(|error| format!("cannot decode the head part: {error}"))?;
        if head.cluster_version > known {
            return Err(format!(
                "the state has cluster version {}, but this build supports up to {known}: run a newer quorated on this \
                 node",
                head.cluster_version
            ));
        }
        if head.epoch.max(head.policy_version) > u64::MAX / 2 {
            return Err("the epoch or the policy version is implausibly high".to_owned());
        }
        let nodes = list(parts, NODE, |node: &v1::Node| node.id).map_err(describe)?;
        let shards = list(parts, SHARD, |shard: &v1::Shard| shard.id.into()).map_err(describe)?;
        let policies = list(parts, POLICY, |policy: &v1::Policy| policy.id.into()).map_err(describe)?;
        let history = list(parts, HISTORY, |record: &v1::PolicyRecord| record.version).map_err(describe)?;
        let chunks = list_chunks(parts).map_err(describe)?;
        let token_id = |token: &v1::StoredToken| token.info.as_ref().map_or(0, |info| info.id);
        let tokens = list(parts, TOKEN, token_id).map_err(describe)?;
        let audit = list(parts, AUDIT, |entry: &v1::AuditEntry| entry.sequence).map_err(describe)?;
        let splits = list(parts, SPLIT, |split: &v1::Split| split.child.into()).map_err(describe)?;
        let revoked = list(parts, REVOKED, |record: &v1::RevokedCertificate| record.id).map_err(describe)?;
        let erasures = list(parts, ERASED, |erasure: &v1::ErasedKey| erasure.id).map_err(describe)?;
        let counts = [
            (nodes.len(), head.nodes),
            (shards.len(), head.shards),
            (policies.len(), head.policies),
            (history.len(), head.history),
            (chunks.len(), head.revision_chunks),
            (tokens.len(), head.tokens),
            (audit.len(), head.audit_entries),
            (splits.len(), head.splits),
            (revoked.len(), head.revoked_certificates),
            (erasures.len(), head.erased_keys),
        ];
        if counts.iter().any(|(found, expected)| *found != *expected as usize) {
            return Err("the number of parts does not match the counts in the head part".to_owned());
        }
        if policies.iter().any(|policy| policy.id > head.last_policy) {
            return Err("a policy has an ID above the last assigned policy ID".to_owned());
        }
        if head.lost_nodes.iter().any(|lost| nodes.iter().all(|node| node.id != *lost)) {
            return Err("a node that is marked as lost is not in the cluster".to_owned());
        }
        let mut shards: Vec<ShardInfo> = shards.into_iter().map(ShardInfo::from_wire).collect();
        shards.sort_by_key(|shard| shard.arc.start);
        let splits =
            Splits::from_wire(splits, head.initial_nodes, &shards).ok_or("the splits do not fit the shards")?;
        let defs: Result<Vec<_>, _> = policies.iter().map(def_from_wire).collect();
        let defs = defs.map_err(|error| format!("invalid policy: {error}"))?;
        let defs = PolicyDefs::new(PolicyVersion(head.policy_version), defs);
        // Older heads lack `last_node` and `replicas`, which then decode as 0. Such a cluster has had no joins or
        // moves, so both values can be derived from the other parts.
        let newest = nodes.iter().map(|node| node.id).max().unwrap_or_default();
        let mut last_node = newest.max(head.last_node);
        if quorate_core::planted!(LastNodeIdNotLoaded) {
            last_node = newest;
        }
        let replicas = match head.replicas {
            0 => shards.first().map_or(0, |shard| shard.replicas.len().max(1) as u32),
            replicas => replicas,
        };
        Ok(ControlState {
            cluster_id: to_16_bytes(&head.cluster_id)?,
            name: head.name,
            epoch: Epoch(head.epoch),
            nodes: nodes.into_iter().map(NodeInfo::from_wire).map(|node| (node.id, node)).collect(),
            shards,
            policies: defs,
            last_policy: PolicyId(head.last_policy),
            history: history.into_iter().map(record_from_wire).collect(),
            revisions: Revisions::restore(chunks),
            tokens: Tokens::restore(tokens, head.last_token)?,
            revocations: Revocations::restore(revoked)?,
            audit: AuditLog::restore(audit),
            erasures: sync::Arc::new(erasures.into()),
            splits,
            lost: head.lost_nodes.into_iter().map(NodeId).collect(),
            initial_version: head.initial_version,
            cluster_version: head.cluster_version,
            last_node: NodeId(last_node),
            replicas,
            ring_secret: to_16_bytes(&head.ring_secret)?,
            table_secret: to_16_bytes(&head.table_secret)?,
        })
    }

    /// Encodes the whole state for a snapshot.
    pub fn encode(&self) -> Vec<u8> {
        let part = |(name, value)| v1::ControlPart { name, value };
        v1::ControlParts { parts: self.to_parts().into_iter().map(part).collect() }.encode_to_vec()
    }

    /// Decodes the output of [`encode`](Self::encode). `known` is the newest cluster version that the caller supports.
    ///
    /// # Errors
    /// Returns a message if the bytes are corrupt, or the cluster version is newer than `known`.
    pub fn decode(bytes: &[u8], known: u32) -> Result<ControlState, String> {
        let parts = v1::ControlParts::decode(bytes).map_err(|error| error.to_string())?.parts;
        ControlState::from_parts(&parts.into_iter().map(|part| (part.name, part.value)).collect(), known)
    }
}

/// Returns a part's name. The number is zero-padded so that names sort in numeric order.
fn name(kind: &str, number: u64) -> String {
    format!("{kind}{number:020}")
}

/// Returns the name of the part that holds one chunk of a revision.
fn chunk_name(version: u64, index: usize) -> String {
    format!("{}/{index:06}", name(REVISION, version))
}

/// Returns the chunks of all revisions in order, each with its version.
fn list_chunks(parts: &Parts) -> Result<Vec<(u64, &[u8])>, PartError> {
    let mut chunks = Vec::new();
    for (found, chunk) in parts.range(REVISION.to_owned()..).take_while(|(found, _)| found.starts_with(REVISION)) {
        let numbers = found[REVISION.len()..].split_once('/');
        match numbers.and_then(|(version, index)| version.parse().ok().zip(index.parse().ok())) {
            Some((version, index)) if *found == chunk_name(version, index) => chunks.push((version, &chunk[..])),
            _ => return Err(PartError::WrongName { name: found.clone() }),
        }
    }
    Ok(chunks)
}

fn put(parts: &mut Parts, kind: &str, number: u64, value: &impl Message) {
    parts.insert(name(kind, number), value.encode_to_vec().into());
}

/// Decodes all parts of one kind, and checks that each is stored under the name derived from its own number. Otherwise,
/// two parts with the same number would collapse into one on the next write.
fn list<T: Message + Default>(parts: &Parts, kind: &str, number: impl Fn(&T) -> u64) -> Result<Vec<T>, PartError> {
    let of_kind = parts.range(kind.to_owned()..).take_while(|(found, _)| found.starts_with(kind));
    let read = |(found, value): (&String, &Bytes)| {
        let part = T::decode(value.clone()).map_err(|source| PartError::Undecodable { name: found.clone(), source })?;
        if *found == name(kind, number(&part)) { Ok(part) } else { Err(PartError::WrongName { name: found.clone() }) }
    };
    of_kind.map(read).collect()
}

/// Converts a history record to protobuf, for storage and for the admin API.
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
    use quorate_core::{AlgorithmDef, Micros, PolicyDef, Portion};

    use super::super::command::{COMMANDS_VERSION, ControlCommand, PutPolicies};
    use super::super::revocations::tests::revoked;
    use super::super::state::ControlAnswer;
    use super::super::state::tests::{put_of, sample_state};
    use super::super::tokens::tests::token;
    use super::*;
    use crate::caps;

    /// Returns a state that has parts of every kind.
    fn audited_state() -> ControlState {
        let command = Box::new(ControlCommand::CreateToken { token: token("a", 1, 0), rotate: false });
        let entry = v1::AuditEntry { action: "token.create".into(), ..Default::default() };
        let mut state = sample_state();
        assert_eq!(state.apply(ControlCommand::Audited { command, entry }), ControlAnswer::Token(1));
        assert_eq!(state.apply(ControlCommand::RevokeCertificate(revoked(1, 20))), ControlAnswer::Done);
        state
    }

    #[test]
    fn options_are_stored_and_outlast_changes_to_other_policies() {
        let mut state = sample_state();
        let mut policy = state.policy_defs().as_slice()[1].clone();
        (policy.escrow, policy.lease) = (Some(Portion::Ppm(10_000)), Some(Portion::Units(7)));
        state.apply(ControlCommand::PutPolicies(PutPolicies::new([&policy])));
        state.apply(ControlCommand::PutPolicies(PutPolicies { remove: vec!["p0".into()], ..PutPolicies::default() }));
        let stored = ControlState::decode(&state.encode(), COMMANDS_VERSION).unwrap();
        let policies = stored.policy_defs();
        assert_eq!((policies.version(), policies.iter().next()), (PolicyVersion(5), Some(&policy)));
        assert_eq!(stored, state);
    }

    #[test]
    fn state_round_trips_through_parts() {
        for state in [ControlState::default(), sample_state(), audited_state()] {
            assert_eq!(ControlState::from_parts(&state.to_parts(), COMMANDS_VERSION).as_ref(), Ok(&state));
            assert_eq!(ControlState::decode(&state.encode(), COMMANDS_VERSION), Ok(state));
        }
        assert_eq!(ControlState::from_parts(&Parts::new(), COMMANDS_VERSION), Ok(ControlState::default()));
    }

    #[test]
    fn any_missing_part_is_detected() {
        let whole = audited_state().to_parts();
        for name in whole.keys() {
            let mut parts = whole.clone();
            parts.remove(name);
            assert!(ControlState::from_parts(&parts, COMMANDS_VERSION).is_err(), "{name}");
        }
    }

    #[test]
    fn part_stored_under_the_wrong_name_is_detected() {
        for (name, other) in [(name(SHARD, 1), name(SHARD, 2)), (name(POLICY, 3), name(POLICY, 9))] {
            let mut parts = sample_state().to_parts();
            let part = parts[&name].clone();
            parts.insert(other.clone(), part);
            assert!(ControlState::from_parts(&parts, COMMANDS_VERSION).unwrap_err().contains(&other));
        }
    }

    #[test]
    fn policy_id_above_the_last_assigned_id_is_detected() {
        let mut state = sample_state();
        state.last_policy = PolicyId(state.policy_defs().as_slice().last().unwrap().id.0 - 1);
        assert!(
            ControlState::decode(&state.encode(), COMMANDS_VERSION)
                .unwrap_err()
                .contains("above the last assigned policy ID")
        );
    }

    #[test]
    fn fields_missing_from_an_older_head_are_derived() {
        let mut parts = sample_state().to_parts();
        let head = v1::ControlHead::decode(parts[HEAD].clone()).unwrap();
        let older = v1::ControlHead { last_node: 0, replicas: 0, ..head };
        parts.insert(HEAD.to_owned(), older.encode_to_vec().into());
        let mut state = ControlState::from_parts(&parts, COMMANDS_VERSION).unwrap();
        assert_eq!(state, sample_state());
        let add = ControlCommand::AddNode { address: "node-4:7600".into(), zone: String::new() };
        assert_eq!(state.apply(add), ControlAnswer::Node(NodeId(4)));
    }

    #[test]
    fn changing_one_policy_changes_four_parts() {
        let mut state = sample_state();
        let before = state.to_parts();
        let policy = PolicyDef::new("p1", AlgorithmDef::FixedWindow { limit: 99, window: Micros(1_000_000) });
        state.apply(ControlCommand::PutPolicies(put_of(&[policy])));
        let changed = state.to_parts().iter().filter(|(name, part)| before.get(*name) != Some(*part)).count();
        assert_eq!(changed, 4, "the head, the policy, its history record and its revision");
    }

    #[test]
    fn largest_part_fits_the_store_limit() {
        let mut state = sample_state();
        let name = |i: usize| format!("{i:0width$}", width = quorate_core::caps::POLICY_NAME_BYTES);
        let policies = (0..4000).map(|i| {
            let mut policy = PolicyDef::new(name(i), AlgorithmDef::FixedWindow { limit: 1, window: Micros(1_000_000) });
            policy.description = "d".repeat(quorate_core::caps::DESCRIPTION_BYTES);
            policy
        });
        state.apply(ControlCommand::PutPolicies(put_of(&policies.collect::<Vec<_>>())));
        assert_eq!(state.policy_defs().as_slice().len(), 4003);
        assert!(state.to_parts().values().all(|part| part.len() <= caps::CONTROL_PART_BYTES));
    }

    #[test]
    fn newer_cluster_version_is_rejected() {
        let state = ControlState { cluster_version: COMMANDS_VERSION + 1, ..sample_state() };
        assert!(ControlState::decode(&state.encode(), COMMANDS_VERSION).unwrap_err().contains("newer"));
    }
}
