//! The control group's state machine.
//!
//! It uses no I/O, clock or randomness, so every node reaches the same state from the same commands. The proposer
//! generates any secrets and cluster IDs, and passes them in the command.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;

use quorate_core::{
    Epoch, NodeId, PolicyDefs, PolicyId, PolicyVersion, Ring, RingError, RingSecret, ShardId, TableSecret,
};
use quorate_proto::v1::{AuditEntry, RevokedCertificate};
use quorate_tls::KeyFingerprint;

use super::audit::{AuditLog, truncate};
use super::command::{ControlCommand, FIRST_EPOCH, Genesis, PutPolicies};
use super::erasures::Erasures;
use super::policies::{Change, PolicyRecord, audit_entry, next_policies};
use super::revisions::Revisions;
use super::revocations::Revocations;
use super::splits::Splits;
use super::tokens::Tokens;
use super::version::Feature;
use crate::caps;
use crate::identity::ClusterId;

pub(crate) use super::refusal::ControlRefusal;
pub use super::topology::{MembershipState, NodeInfo, ShardInfo};

/// The cluster's replicated metadata.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct ControlState {
    /// The cluster's ID. All zeros until the cluster is initialized.
    pub cluster_id: [u8; 16],
    /// The cluster's display name.
    pub name: String,
    /// The topology's version. 0 until the cluster is initialized.
    pub epoch: Epoch,
    /// All nodes, including those that are joining or leaving.
    pub nodes: BTreeMap<NodeId, NodeInfo>,
    /// The shards, sorted by hash range.
    pub shards: Vec<ShardInfo>,
    /// The last assigned policy ID.
    pub last_policy: PolicyId,
    /// The most recent policy changes, oldest first. Holds at most `caps::POLICY_HISTORY` records.
    pub history: VecDeque<PolicyRecord>,
    /// The cluster version. Every node supports it, and it determines which features may be used.
    pub cluster_version: u32,
    /// The last assigned node ID. IDs are never reused.
    pub last_node: NodeId,
    /// The target number of replicas per shard, reached once there are enough nodes.
    pub replicas: u32,
    pub(super) policies: PolicyDefs,
    /// The authors of the most recent policy changes, and the definitions that they replaced.
    pub(crate) revisions: Revisions,
    pub(crate) tokens: Tokens,
    pub(crate) revocations: Revocations,
    pub(crate) audit: AuditLog,
    pub(super) erasures: Erasures,
    pub(crate) splits: Splits,
    /// The nodes that have been down for so long that their replicas are rebuilt elsewhere. All are in `nodes`.
    pub(crate) lost: BTreeSet<NodeId>,
    /// The cluster version at which the cluster was created, or 0 if that was before [`Feature::REPAIR`]. It is
    /// only stored.
    pub(crate) initial_version: u32,
    pub(super) ring_secret: [u8; 16],
    pub(super) table_secret: [u8; 16],
}

/// An inconsistency in the nodes and shards that a cluster starts with.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LayoutError {
    #[error(
        "the node IDs, which are assigned automatically or come from a backup, are missing, duplicated or zero; \
         please report this bug"
    )]
    NodeIds,
    #[error("the shards do not form a ring: {0}")]
    Ring(#[from] RingError),
    #[error("shard IDs must be unique and numbered from 1")]
    ShardIds,
    #[error("the replicas of {0} must be one or more distinct nodes of the cluster")]
    Replicas(ShardId),
}

/// The result of applying a control command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ControlAnswer {
    /// The command took effect, or already had.
    Done,
    /// The ID assigned to a joining node.
    Node(NodeId),
    /// The result of a policy change.
    Policies {
        /// The policy set's version after the change.
        version: PolicyVersion,
        /// The outcome for each affected policy.
        changes: Vec<Change>,
    },
    /// The command was rejected.
    Refused(ControlRefusal),
    /// The ID assigned to a created token.
    Token(u64),
}

impl fmt::Debug for ControlState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Omit the secrets so that they never reach a log.
        f.debug_struct("ControlState")
            .field("name", &self.name)
            .field("epoch", &self.epoch)
            .field("nodes", &self.nodes)
            .field("shards", &self.shards)
            .field("policies", &self.policies.version())
            .finish_non_exhaustive()
    }
}

impl ControlState {
    /// Returns whether the genesis command has been applied.
    pub fn is_initialized(&self) -> bool {
        self.epoch >= FIRST_EPOCH
    }

    /// Returns the cluster's ID.
    pub fn cluster(&self) -> ClusterId {
        ClusterId(u128::from_be_bytes(self.cluster_id))
    }

    /// Returns the current policies.
    pub fn policy_defs(&self) -> &PolicyDefs {
        &self.policies
    }

    /// Replaces the policies. Earlier versions can no longer be rebuilt afterward.
    pub fn replace_policies(&mut self, policies: PolicyDefs) {
        self.revisions = Revisions::default();
        self.policies = policies;
    }

    /// Returns the sequence number of the newest audit entry, or 0 if there is none.
    pub fn audit_sequence(&self) -> u64 {
        self.audit.last_sequence()
    }

    /// Returns the secret for hashing keys onto the ring.
    pub fn ring_secret(&self) -> RingSecret {
        RingSecret(self.ring_secret)
    }

    /// Returns the secret for hashing keys into the key tables.
    pub fn table_secret(&self) -> TableSecret {
        TableSecret(self.table_secret)
    }

    /// Returns the mapping from hash ranges to shards, or `None` before the cluster is initialized.
    pub fn ring(&self) -> Option<Ring> {
        Ring::new(self.shards.iter().map(|shard| (shard.arc, shard.id))).ok()
    }

    /// Returns the shard with the given ID.
    pub fn shard(&self, id: ShardId) -> Option<&ShardInfo> {
        self.shards.iter().find(|shard| shard.id == id)
    }

    /// Returns the shards that `node` holds or is about to receive a replica of.
    pub fn shards_of(&self, node: NodeId) -> impl Iterator<Item = &ShardInfo> {
        self.shards.iter().filter(move |shard| shard.holders().any(|holder| holder == node))
    }

    /// Returns the total [weight](ShardInfo::weight) of the replicas assigned to `node`, including those still moving to
    /// it.
    pub(crate) fn held_by(&self, node: NodeId) -> u64 {
        self.shards.iter().filter(|shard| shard.replicas.contains(&node)).map(ShardInfo::weight).sum()
    }

    /// Returns the active members: the nodes that are neither joining nor leaving.
    pub fn members(&self) -> impl Iterator<Item = &NodeInfo> {
        self.nodes.values().filter(|node| node.standing == MembershipState::Member)
    }

    /// Returns the active members that are not marked as lost.
    pub(crate) fn live_members(&self) -> impl Iterator<Item = &NodeInfo> {
        self.members().filter(|node| !self.lost.contains(&node.id))
    }

    /// Returns the initial state of a cluster restored from this one: the same policies, shards and secrets on
    /// different nodes, with `replicas` as the target replica count. The caller must set the new cluster ID.
    pub(crate) fn for_restore(&self, name: String, nodes: Vec<NodeInfo>, replicas: u32) -> ControlState {
        let place = |shard: &ShardInfo| ShardInfo::place(shard.id, shard.arc, &nodes, replicas as usize);
        let shards = self.shards.iter().map(place).collect();
        ControlState {
            name,
            epoch: Epoch(self.epoch.0 + 1),
            shards,
            last_node: nodes.iter().map(|node| node.id).max().unwrap_or_default(),
            replicas,
            nodes: nodes.into_iter().map(|node| (node.id, node)).collect(),
            lost: BTreeSet::new(),
            ..self.clone()
        }
    }

    /// Applies a command. Never fails: an invalid command yields [`ControlAnswer::Refused`] on every node alike.
    pub fn apply(&mut self, command: ControlCommand) -> ControlAnswer {
        match command {
            ControlCommand::Genesis(genesis) => self.initialize(genesis),
            ControlCommand::PutPolicies(put) => self.put_policies(&put, None),
            ControlCommand::CreateToken { token, rotate } => {
                self.tokens.create(token, rotate).map_or_else(ControlAnswer::Refused, ControlAnswer::Token)
            }
            ControlCommand::RevokeTokens(request) => {
                self.tokens.revoke(&request).map_or_else(ControlAnswer::Refused, |()| ControlAnswer::Done)
            }
            ControlCommand::RevokeCertificate(record) => self.revoke_certificate(record, None),
            ControlCommand::AppendAudit(entries) => {
                self.append_audit(entries);
                ControlAnswer::Done
            }
            ControlCommand::EraseKey(erasure) => {
                self.erase_key(erasure);
                ControlAnswer::Done
            }
            ControlCommand::Audited { entry, .. } if self.has_revoked_author_of(&entry) => {
                ControlAnswer::Refused(ControlRefusal::Invalid(
                    "the credentials of this call have been revoked; nothing was changed".to_owned(),
                ))
            }
            ControlCommand::Audited { command, entry } => self.apply_audited(*command, truncate(entry)),
            ControlCommand::RaiseVersion(version) => {
                self.cluster_version = self.cluster_version.max(version);
                ControlAnswer::Done
            }
            change => match self.change_members(change) {
                Ok(answer) => {
                    self.epoch = Epoch(self.epoch.0 + 1);
                    answer
                }
                Err(refusal) => ControlAnswer::Refused(refusal),
            },
        }
    }

    fn has_revoked_author_of(&self, entry: &AuditEntry) -> bool {
        let certificate = KeyFingerprint::from_bytes(&entry.certificate);
        certificate.is_some_and(|key| self.revocations.get(&key).is_some())
            || (entry.token_id != 0 && self.tokens.get(entry.token_id).is_none())
    }

    fn apply_audited(&mut self, command: ControlCommand, entry: AuditEntry) -> ControlAnswer {
        let answer = match command {
            ControlCommand::PutPolicies(put) => return self.put_policies(&put, Some(entry)),
            ControlCommand::RevokeCertificate(record) => return self.revoke_certificate(record, Some(entry)),
            command => self.apply(command),
        };
        if !matches!(answer, ControlAnswer::Refused(_)) {
            self.audit.append(vec![entry], self.cluster_version);
        }
        answer
    }

    fn revoke_certificate(&mut self, record: RevokedCertificate, audit: Option<AuditEntry>) -> ControlAnswer {
        match self.revocations.add(record) {
            Ok(true) => self.audit.append(audit.into_iter().collect(), self.cluster_version),
            Ok(false) => {}
            Err(refusal) => return ControlAnswer::Refused(refusal),
        }
        ControlAnswer::Done
    }

    fn initialize(&mut self, genesis: Genesis) -> ControlAnswer {
        if self.is_initialized() {
            return ControlAnswer::Done;
        }
        if let Err(problem) = check_genesis(&genesis) {
            return ControlAnswer::Refused(ControlRefusal::Invalid(problem.to_string()));
        }
        let mut shards = genesis.shards;
        shards.sort_by_key(|shard| shard.arc.start);
        let replicas = shards.first().map_or(0, |shard| shard.replicas.len() as u32).max(genesis.replicas);
        let can_split = Feature::SPLITS.ensure_allowed(genesis.version).is_ok();
        let splits =
            Splits { initial_nodes: if can_split { genesis.nodes.len() as u32 } else { 0 }, ..Splits::default() };
        *self = ControlState {
            cluster_id: genesis.cluster_id,
            name: genesis.name,
            epoch: FIRST_EPOCH,
            last_node: genesis.nodes.iter().map(|node| node.id).max().unwrap_or_default(),
            replicas,
            nodes: genesis.nodes.into_iter().map(|node| (node.id, node)).collect(),
            shards,
            cluster_version: genesis.version,
            ring_secret: genesis.ring_secret,
            table_secret: genesis.table_secret,
            splits,
            initial_version: if genesis.version >= Feature::REPAIR.version() { genesis.version } else { 0 },
            ..ControlState::default()
        };
        ControlAnswer::Done
    }

    fn put_policies(&mut self, put: &PutPolicies, audit: Option<AuditEntry>) -> ControlAnswer {
        let before = self.policies.clone();
        let (set, last_policy, changes) = match next_policies(&before, self.last_policy, put) {
            Ok(next) => next,
            Err(refusal) => return ControlAnswer::Refused(refusal),
        };
        let version = set.version();
        if version > self.policies.version() {
            self.history.push_back(PolicyRecord::new(version, put.at, &changes));
            while self.history.len() > caps::POLICY_HISTORY {
                self.history.pop_front();
            }
            if Feature::REVISIONS.ensure_allowed(self.cluster_version).is_ok() {
                self.revisions.record(version, &before, &changes, &audit.clone().unwrap_or_default());
            }
            let entries = audit.into_iter().map(|entry| audit_entry(entry, version, &changes)).collect();
            self.audit.append(entries, self.cluster_version);
            self.policies = set;
            self.last_policy = last_policy;
        }
        ControlAnswer::Policies { version, changes }
    }

    /// Returns the outcome that a policy change would have, without applying it.
    ///
    /// # Errors
    /// Returns the reason why the change would be rejected.
    pub fn preview(&self, put: &PutPolicies) -> Result<Vec<Change>, ControlRefusal> {
        next_policies(&self.policies, self.last_policy, put).map(|(_, _, changes)| changes)
    }
}

/// Checks that the genesis command's nodes, shards and replicas are consistent.
fn check_genesis(genesis: &Genesis) -> Result<(), LayoutError> {
    let nodes: BTreeSet<NodeId> = genesis.nodes.iter().map(|node| node.id).collect();
    if nodes.is_empty() || nodes.len() != genesis.nodes.len() || nodes.contains(&NodeId(0)) {
        return Err(LayoutError::NodeIds);
    }
    check_ring(&genesis.shards)?;
    for shard in &genesis.shards {
        let replicas: BTreeSet<NodeId> = shard.replicas.iter().copied().collect();
        if replicas.is_empty() || replicas.len() != shard.replicas.len() || !replicas.is_subset(&nodes) {
            return Err(LayoutError::Replicas(shard.id));
        }
    }
    Ok(())
}

/// Checks that the shards cover the ring and have unique, nonzero IDs.
pub(crate) fn check_ring(shards: &[ShardInfo]) -> Result<(), LayoutError> {
    Ring::new(shards.iter().map(|shard| (shard.arc, shard.id)))?;
    let ids: BTreeSet<ShardId> = shards.iter().map(|shard| shard.id).collect();
    if ids.len() != shards.len() || ids.contains(&ShardId(0)) {
        return Err(LayoutError::ShardIds);
    }
    Ok(())
}

#[cfg(test)]
pub(crate) mod tests;
