//! The commands of the control group, and their encoding in its log.
//!
//! Each command records the cluster version that it requires. A node that does not support that version must not guess:
//! it stops applying entries with an error until it is upgraded.

use std::fmt;

use prost::Message;
use quorate_core::{Epoch, HashRange, NodeId, PolicyDef, PolicyVersion, ShardId, Stamp};
use quorate_proto::capabilities::Capabilities;
use quorate_proto::convert::{Malformed, def_from_wire, def_to_wire};
use quorate_proto::v1::{self, control_command::Command};

use super::tokens::Token;
use super::topology::{MembershipState, NodeInfo, ShardInfo};
use super::version::{Feature, FeatureDisabled, SERVING_VERSION};

pub use super::version::COMMANDS_VERSION;

/// The topology epoch of a newly initialized cluster.
pub(crate) const FIRST_EPOCH: Epoch = Epoch(1);

/// A command to the control group.
#[derive(Clone, Debug, PartialEq)]
pub enum ControlCommand {
    /// Initializes the cluster. Ignored if the cluster is already initialized.
    Genesis(Genesis),
    /// Adds, changes or removes policies.
    PutPolicies(PutPolicies),
    /// Assigns an unused node ID to a joining node. Repeating the command returns the same ID until the node has
    /// completed its join.
    AddNode {
        /// The node's `host:port`.
        address: String,
        /// The node's zone.
        zone: String,
    },
    /// Completes a node's join, making it a member.
    NodeArrived(NodeId),
    /// Starts removing a node. Its replicas move to other nodes first.
    RemoveNode {
        /// The node to remove.
        node: NodeId,
        /// The preferred target for the node's replicas. If `None`, each goes to the node with the fewest replicas.
        heir: Option<NodeId>,
        /// Cancels the removal instead.
        undo: bool,
    },
    /// Deletes a leaving node from the cluster once it holds no replicas.
    ForgetNode(NodeId),
    /// Starts moving a shard to the given replicas.
    PlaceShard(ShardId, Vec<NodeId>),
    /// Completes a move: the shard's Raft group consists of the given replicas.
    ShardPlaced(ShardId, Vec<NodeId>),
    /// Raises the cluster version, once every node supports it.
    RaiseVersion(u32),
    /// Adds a token, and assigns it the next ID. Repeating the command returns the same ID.
    CreateToken {
        /// The token. Its ID is ignored.
        token: Token,
        /// Whether other tokens may have the same name.
        rotate: bool,
    },
    /// Removes tokens.
    RevokeTokens(v1::TokenRevokeRequest),
    /// Appends entries to the audit log, for actions outside the control group.
    AppendAudit(Vec<v1::AuditEntry>),
    /// Applies a command and, if it changes something, appends an entry to the audit log.
    Audited {
        /// An operator's change to policies, tokens, nodes or shards.
        command: Box<ControlCommand>,
        /// The entry. For a policy change, `detail` is the author's message, and the state machine adds the outcome.
        entry: v1::AuditEntry,
    },
    /// Starts to give the upper half of a shard's range to a new shard. Repeating the command changes nothing.
    SplitShard {
        /// The shard to split.
        shard: ShardId,
        /// The ID of the new shard: one above the highest.
        child: ShardId,
    },
    /// Completes the split that creates this shard, and adds the shard to the topology.
    ShardSplit(ShardId),
    /// Makes all nodes refuse a certificate. The ID is ignored. Repeating the command changes nothing.
    RevokeCertificate(v1::RevokedCertificate),
    /// Marks a node as lost: its replicas and its vote go to other nodes, but it stays a member.
    #[non_exhaustive]
    NodeLost(NodeId),
    /// Removes the mark of a lost node.
    #[non_exhaustive]
    NodeReturned(NodeId),
    /// Removes a key's text from the audit log. The ID is ignored. Repeating the command changes nothing.
    #[non_exhaustive]
    EraseKey(v1::ErasedKey),
}

/// The initial state of a new cluster.
#[derive(Clone, PartialEq, Eq)]
pub struct Genesis {
    /// The newest cluster version that all initial nodes support. The genesis command itself requires this version.
    pub version: u32,
    /// The cluster's unique ID.
    pub cluster_id: [u8; 16],
    /// The cluster's display name.
    pub name: String,
    /// The initial members.
    pub nodes: Vec<NodeInfo>,
    /// The initial shards. Their hash ranges cover the whole ring.
    pub shards: Vec<ShardInfo>,
    /// The secret for hashing keys onto the ring. Clients receive it.
    pub ring_secret: [u8; 16],
    /// The secret for hashing keys into the key tables. Clients never receive it.
    pub table_secret: [u8; 16],
    /// The target number of replicas per shard, reached once there are enough nodes.
    pub replicas: u32,
}

/// A change to the policy set.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PutPolicies {
    /// Policies to add, or to replace by name. Their IDs are ignored. A log can hold invalid ones, which are refused.
    pub policies: Vec<v1::Policy>,
    /// The caller's capabilities. The change is rejected if it would replace a policy that needs another one.
    pub capabilities: Vec<String>,
    /// Whether to remove every policy that is not in `policies`.
    pub prune: bool,
    /// Names of policies to remove.
    pub remove: Vec<String>,
    /// If set, the change is rejected unless the current policy set has this version.
    pub expected_version: Option<PolicyVersion>,
    /// The time of the request, recorded in the history.
    pub at: Stamp,
}

/// An error from decoding a control command.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ControlDecodeError {
    /// The command was written by a newer version of the program.
    #[error(
        "a control command requires version {needs}, but this build supports up to {known}: run a newer quorated \
        on this node"
    )]
    Newer {
        /// The cluster version that the command requires.
        needs: u32,
        /// The newest cluster version that this build supports.
        known: u32,
    },
    /// The bytes are not a valid command.
    #[error("cannot decode a control command ({0}): it is corrupt, or was written by a newer quorated")]
    Malformed(String),
}

impl fmt::Debug for Genesis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Omit the secrets so that they never reach a log.
        f.debug_struct("Genesis").field("name", &self.name).field("nodes", &self.nodes).finish_non_exhaustive()
    }
}

fn malformed(problem: impl fmt::Display) -> ControlDecodeError {
    ControlDecodeError::Malformed(problem.to_string())
}

/// Converts a cluster ID or a secret to an array, checking that it has 16 bytes.
pub(crate) fn to_16_bytes(bytes: &[u8]) -> Result<[u8; 16], &'static str> {
    bytes.try_into().map_err(|_| "a cluster ID or secret is not 16 bytes long")
}

impl ControlCommand {
    /// Returns the newest feature that the command uses. The commands that set the cluster version use none.
    fn feature(&self) -> Option<Feature> {
        match self {
            ControlCommand::Genesis(_) | ControlCommand::RaiseVersion(_) => None,
            ControlCommand::PutPolicies(put) => Some(Feature::of_policies(&put.policies)),
            ControlCommand::AddNode { .. }
            | ControlCommand::NodeArrived(_)
            | ControlCommand::RemoveNode { .. }
            | ControlCommand::ForgetNode(_)
            | ControlCommand::PlaceShard(..)
            | ControlCommand::ShardPlaced(..) => Some(Feature::MEMBERSHIP),
            ControlCommand::CreateToken { token, .. } => Some(token.feature()),
            ControlCommand::RevokeTokens(_) => Some(Feature::TOKENS),
            ControlCommand::RevokeCertificate(_) => Some(Feature::REVOCATIONS),
            ControlCommand::AppendAudit(_) => Some(Feature::AUDIT),
            ControlCommand::SplitShard { .. } | ControlCommand::ShardSplit(_) => Some(Feature::SPLITS),
            ControlCommand::NodeLost(_) | ControlCommand::NodeReturned(_) => Some(Feature::REPAIR),
            ControlCommand::EraseKey(_) => Some(Feature::ERASURE),
            ControlCommand::Audited { command, entry } => {
                let has_credentials = entry.token_id != 0 || !entry.certificate.is_empty();
                let of_entry = if has_credentials { Feature::COMMAND_CREDENTIALS } else { Feature::AUDIT };
                command.feature().filter(|own| own.version() >= of_entry.version()).or(Some(of_entry))
            }
        }
    }

    /// Returns whether a node proposes this command before the cluster is [served](super::ControlState::is_served). Those
    /// are the raise, and the changes of nodes and replicas that a removal needs.
    pub(crate) fn precedes_service(&self) -> bool {
        matches!(self.feature(), None | Some(Feature::MEMBERSHIP))
    }

    /// Checks that a cluster at `cluster_version` may log this command.
    pub(crate) fn ensure_allowed(&self, cluster_version: u32) -> Result<(), FeatureDisabled> {
        self.feature().map_or(Ok(()), |feature| feature.ensure_allowed(cluster_version))
    }

    /// Returns the cluster version that a node must support to apply this command.
    pub fn required_version(&self) -> u32 {
        match self {
            ControlCommand::Genesis(genesis) => genesis.version,
            ControlCommand::RaiseVersion(version) => *version,
            _ => self.feature().unwrap_or(Feature::BASIC).version(),
        }
    }

    /// Encodes the command as the payload of a log entry.
    pub fn encode(&self) -> Vec<u8> {
        let audit = match self {
            ControlCommand::Audited { entry, .. } => Some(entry.clone()),
            _ => None,
        };
        v1::ControlCommand { needs: self.required_version(), command: Some(self.to_wire()), audit }.encode_to_vec()
    }

    fn to_wire(&self) -> Command {
        match self {
            ControlCommand::Genesis(genesis) => Command::Genesis(genesis.to_wire()),
            ControlCommand::PutPolicies(put) => Command::PutPolicies(put.to_wire()),
            ControlCommand::AddNode { address, zone } => {
                Command::AddNode(v1::AddNode { address: address.clone(), zone: zone.clone() })
            }
            ControlCommand::NodeArrived(node) => Command::NodeArrived(node.0),
            ControlCommand::RemoveNode { node, heir, undo } => {
                Command::RemoveNode(v1::RemoveNode { node: node.0, heir: heir.map_or(0, |heir| heir.0), undo: *undo })
            }
            ControlCommand::ForgetNode(node) => Command::ForgetNode(node.0),
            ControlCommand::PlaceShard(shard, replicas) => Command::PlaceShard(place_to_wire(*shard, replicas)),
            ControlCommand::ShardPlaced(shard, replicas) => Command::ShardPlaced(place_to_wire(*shard, replicas)),
            ControlCommand::RaiseVersion(version) => Command::RaiseVersion(*version),
            ControlCommand::CreateToken { token, rotate } => {
                Command::CreateToken(v1::CreateToken { token: Some(token.to_wire()), rotate: *rotate })
            }
            ControlCommand::RevokeTokens(request) => Command::RevokeTokens(request.clone()),
            ControlCommand::AppendAudit(entries) => Command::AppendAudit(v1::AuditEntries { entries: entries.clone() }),
            ControlCommand::Audited { command, .. } => command.to_wire(),
            ControlCommand::SplitShard { shard, child } => {
                Command::SplitShard(v1::Split { parent: shard.0, child: child.0, ..v1::Split::default() })
            }
            ControlCommand::ShardSplit(child) => Command::ShardSplit(child.0),
            ControlCommand::RevokeCertificate(record) => Command::RevokeCertificate(record.clone()),
            ControlCommand::NodeLost(node) => Command::NodeLost(node.0),
            ControlCommand::NodeReturned(node) => Command::NodeReturned(node.0),
            ControlCommand::EraseKey(erasure) => Command::EraseKey(erasure.clone()),
        }
    }

    /// Decodes the output of [`encode`](Self::encode). `known` is the newest cluster version that the caller supports.
    ///
    /// # Errors
    /// Fails if the command requires a newer version than `known`, or is corrupt.
    pub fn decode(bytes: &[u8], known: u32) -> Result<ControlCommand, ControlDecodeError> {
        let wire = v1::ControlCommand::decode(bytes).map_err(malformed)?;
        if wire.needs > known {
            return Err(ControlDecodeError::Newer { needs: wire.needs, known });
        }
        let command = match wire.command {
            None => Err(malformed("the command field is missing")),
            Some(Command::Genesis(genesis)) => Genesis::from_wire(genesis, wire.needs).map(ControlCommand::Genesis),
            Some(Command::PutPolicies(put)) => Ok(ControlCommand::PutPolicies(PutPolicies::from_wire(put))),
            Some(Command::AddNode(v1::AddNode { address, zone })) => Ok(ControlCommand::AddNode { address, zone }),
            Some(Command::NodeArrived(node)) => Ok(ControlCommand::NodeArrived(NodeId(node))),
            Some(Command::RemoveNode(v1::RemoveNode { node, heir, undo })) => {
                Ok(ControlCommand::RemoveNode { node: NodeId(node), heir: node_from_wire(heir), undo })
            }
            Some(Command::ForgetNode(node)) => Ok(ControlCommand::ForgetNode(NodeId(node))),
            Some(Command::PlaceShard(place)) => {
                Ok(ControlCommand::PlaceShard(ShardId(place.shard), node_ids(place.replicas)))
            }
            Some(Command::ShardPlaced(place)) => {
                Ok(ControlCommand::ShardPlaced(ShardId(place.shard), node_ids(place.replicas)))
            }
            Some(Command::RaiseVersion(version)) => Ok(ControlCommand::RaiseVersion(version)),
            Some(Command::CreateToken(v1::CreateToken { token, rotate })) => {
                let token = Token::from_wire(token.unwrap_or_default()).map_err(malformed);
                token.map(|token| ControlCommand::CreateToken { token, rotate })
            }
            Some(Command::RevokeTokens(request)) => Ok(ControlCommand::RevokeTokens(request)),
            Some(Command::AppendAudit(audit)) => Ok(ControlCommand::AppendAudit(audit.entries)),
            Some(Command::SplitShard(split)) => {
                Ok(ControlCommand::SplitShard { shard: ShardId(split.parent), child: ShardId(split.child) })
            }
            Some(Command::ShardSplit(child)) => Ok(ControlCommand::ShardSplit(ShardId(child))),
            Some(Command::RevokeCertificate(record)) => Ok(ControlCommand::RevokeCertificate(record)),
            Some(Command::NodeLost(node)) => Ok(ControlCommand::NodeLost(NodeId(node))),
            Some(Command::NodeReturned(node)) => Ok(ControlCommand::NodeReturned(NodeId(node))),
            Some(Command::EraseKey(erasure)) => Ok(ControlCommand::EraseKey(erasure)),
        }?;
        let command = match (wire.audit, command) {
            (None, command) => command,
            // The leader checks these before it proposes them, and would not recognize them inside `Audited`.
            (
                Some(_),
                ControlCommand::Genesis(_) | ControlCommand::RaiseVersion(_) | ControlCommand::AddNode { .. },
            ) => {
                return Err(malformed("this command cannot carry an audit entry"));
            }
            (Some(entry), command) => ControlCommand::Audited { command: Box::new(command), entry },
        };
        match command.required_version() {
            // The version in the envelope is not trusted: check the decoded command too.
            needs if needs > known => Err(ControlDecodeError::Newer { needs, known }),
            _ => Ok(command),
        }
    }
}

fn place_to_wire(shard: ShardId, replicas: &[NodeId]) -> v1::PlaceShard {
    v1::PlaceShard { shard: shard.0, replicas: replicas.iter().map(|node| node.0).collect() }
}

fn node_ids(nodes: Vec<u64>) -> Vec<NodeId> {
    nodes.into_iter().map(NodeId).collect()
}

/// Converts a protobuf node ID, in which 0 means "no node".
pub(crate) fn node_from_wire(node: u64) -> Option<NodeId> {
    (node > 0).then_some(NodeId(node))
}

impl Genesis {
    fn to_wire(&self) -> v1::Genesis {
        v1::Genesis {
            cluster_id: self.cluster_id.to_vec().into(),
            name: self.name.clone(),
            nodes: self.nodes.iter().map(NodeInfo::to_wire).collect(),
            shards: self.shards.iter().map(ShardInfo::to_wire).collect(),
            ring_secret: self.ring_secret.to_vec().into(),
            table_secret: self.table_secret.to_vec().into(),
            replicas: self.replicas,
        }
    }

    fn from_wire(wire: v1::Genesis, version: u32) -> Result<Genesis, ControlDecodeError> {
        Ok(Genesis {
            version: version.max(1),
            cluster_id: to_16_bytes(&wire.cluster_id).map_err(malformed)?,
            name: wire.name,
            nodes: wire.nodes.into_iter().map(NodeInfo::from_wire).collect(),
            shards: wire.shards.into_iter().map(ShardInfo::from_wire).collect(),
            ring_secret: to_16_bytes(&wire.ring_secret).map_err(malformed)?,
            table_secret: to_16_bytes(&wire.table_secret).map_err(malformed)?,
            replicas: wire.replicas,
        })
    }
}

impl PutPolicies {
    /// Returns the change that adds or replaces `policies`, for a caller that knows every feature of this build.
    pub fn new<'a>(policies: impl IntoIterator<Item = &'a PolicyDef>) -> PutPolicies {
        let policies = policies.into_iter().map(def_to_wire).collect();
        PutPolicies { policies, ..PutPolicies::default() }.by(&Capabilities::current(), COMMANDS_VERSION)
    }

    /// Records the capabilities of `caller`. Those that need more than `cluster_version` are left out, so that an older
    /// cluster logs only fields that all its nodes know.
    pub(crate) fn by(self, caller: &Capabilities, cluster_version: u32) -> PutPolicies {
        PutPolicies {
            capabilities: caller.usable_at(cluster_version.max(SERVING_VERSION)).map(str::to_owned).collect(),
            ..self
        }
    }

    /// Returns the policies to add or replace.
    pub(crate) fn defs(&self) -> Result<Vec<PolicyDef>, Malformed> {
        self.policies.iter().map(def_from_wire).collect()
    }

    fn to_wire(&self) -> v1::PutPolicies {
        v1::PutPolicies {
            policies: self.policies.clone(),
            capabilities: self.capabilities.clone(),
            prune: self.prune,
            remove: self.remove.clone(),
            // 0 encodes "no expected version": version 0 is the empty set before the first change.
            expected_version: self.expected_version.map_or(0, |version| version.0),
            at_us: self.at.0,
        }
    }

    fn from_wire(wire: v1::PutPolicies) -> PutPolicies {
        PutPolicies {
            policies: wire.policies,
            capabilities: wire.capabilities,
            prune: wire.prune,
            remove: wire.remove,
            expected_version: (wire.expected_version > 0).then_some(PolicyVersion(wire.expected_version)),
            at: Stamp(wire.at_us),
        }
    }
}

impl NodeInfo {
    pub(crate) fn to_wire(&self) -> v1::Node {
        let (standing, heir) = self.standing.to_wire();
        v1::Node { id: self.id.0, address: self.address.clone(), zone: self.zone.clone(), standing, heir }
    }

    pub(crate) fn from_wire(wire: v1::Node) -> Self {
        let standing = match wire.standing() {
            v1::node::Standing::Member => MembershipState::Member,
            v1::node::Standing::Joining => MembershipState::Joining,
            v1::node::Standing::Leaving => MembershipState::Leaving { heir: node_from_wire(wire.heir) },
        };
        NodeInfo { standing, ..NodeInfo::new(NodeId(wire.id), wire.address, wire.zone) }
    }
}

impl ShardInfo {
    pub(crate) fn to_wire(&self) -> v1::Shard {
        v1::Shard {
            id: self.id.0,
            first: self.arc.start,
            last: self.arc.end_inclusive,
            replicas: self.replicas.iter().map(|node| node.0).collect(),
            leader: 0,
            term: 0,
            leaving: self.leaving.iter().map(|node| node.0).collect(),
            moved: self.moved,
            moving: self.moving,
        }
    }

    pub(crate) fn from_wire(wire: v1::Shard) -> Self {
        ShardInfo {
            id: ShardId(wire.id),
            arc: HashRange { start: wire.first, end_inclusive: wire.last },
            replicas: node_ids(wire.replicas),
            leaving: node_ids(wire.leaving),
            moved: wire.moved,
            moving: wire.moving,
        }
    }
}

#[cfg(test)]
mod tests;
