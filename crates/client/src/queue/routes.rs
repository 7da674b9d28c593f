//! The routing table: maps a policy name to its ID, and a key to the queue of the shard that owns it.
//!
//! Invariants: a [`Routes`] is immutable and only ever replaced by a newer one; an update never moves it back to an
//! older epoch, policy set or leader term; every shard in it has a queue.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_core::{Epoch, HashRange, NodeId, PolicyDefs, Ring, RingError, RingSecret, ShardId, Term};
use quorate_proto::capabilities::Capabilities;
use quorate_proto::{convert, v1};

use super::Queue;
use super::breaker::BreakerGate;
use crate::caps;
use crate::types::policies::{ClusterTag, Policies};
use crate::types::topology::{NodeInfo, ShardInfo, Topology};

/// The reason why a topology update is unusable.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TopologyError {
    #[error("the topology's ring secret is not 16 bytes long")]
    RingSecret,
    #[error(
        "the node belongs to another cluster ({other}) than the one this client is connected to ({known}); if the \
         latter is still running, correct the endpoints"
    )]
    OtherCluster { other: String, known: String },
    #[error("the topology contains an invalid policy: {0}")]
    Policy(#[from] convert::Malformed),
    #[error("the changes of the policies do not fit this client's version {0}")]
    Difference(u64),
    #[error("the first topology has no policy set")]
    NoPolicies,
    #[error("the topology's shards do not cover the ring exactly: {0}")]
    Ring(#[from] RingError),
    #[error("the topology's size is out of range: {shards} shards and {nodes} nodes")]
    Size { shards: usize, nodes: usize },
    #[error("the topology lists a shard twice")]
    DuplicateShard,
}

pub(crate) struct Routes {
    pub(crate) topology: Arc<Topology>,
    pub(crate) policies: Arc<Policies>,
    ring: Ring,
    secret: RingSecret,
    /// Sorted by shard ID.
    queues: Vec<(ShardId, Arc<Queue>)>,
}

impl Routes {
    /// Returns the shard that owns `key`.
    pub(crate) fn shard_of(&self, key: &[u8]) -> ShardId {
        self.ring.shard_of(self.secret.hash(key))
    }

    /// Returns whether `secret` is the ring secret with which this cluster hashes keys to shards.
    pub(crate) fn has_secret(&self, secret: &[u8]) -> bool {
        self.secret.0 == *secret
    }

    /// Returns whether the checks of any shard fail fast.
    pub(crate) fn has_open_breaker(&self) -> bool {
        self.queues.iter().any(|(_, queue)| queue.gate.error().is_some())
    }

    /// Returns the circuit breaker of the shard that owns `key`.
    pub(crate) fn gate_of(&self, key: &[u8]) -> Option<&BreakerGate> {
        Some(&self.queue(self.shard_of(key))?.gate)
    }

    pub(crate) fn queue(&self, shard: ShardId) -> Option<&Arc<Queue>> {
        let at = self.queues.binary_search_by_key(&shard, |(id, _)| *id).ok()?;
        Some(&self.queues.get(at)?.1)
    }

    /// Returns the routes that result from merging a node's `update` into `before`. `queue` creates the queue of each
    /// new shard. If the update has no policies, the current ones are kept.
    pub(crate) fn updated(
        before: Option<&Arc<Routes>>,
        mut update: v1::TopologyUpdate,
        mut queue: impl FnMut(ShardId) -> Arc<Queue>,
    ) -> Result<Arc<Routes>, TopologyError> {
        let secret: [u8; 16] = update.ring_secret.as_ref().try_into().map_err(|_| TopologyError::RingSecret)?;
        let policies = update.policies.take();
        // A node sends only one of the two. Applying either by turns would let a repeated update change the policies.
        let difference = update.policy_difference.take().filter(|_| policies.is_none());
        let mut topology = to_topology(update)?;
        if let Some(before) = before {
            if before.topology.cluster_id != topology.cluster_id {
                let known = before.topology.cluster_name.clone();
                return Err(TopologyError::OtherCluster { other: topology.cluster_name, known });
            }
            topology = merge(&before.topology, topology);
        }
        let known = before.map(|before| &before.policies);
        let newer = policies.filter(|set| known.is_none_or(|known| set.version > known.set.version().0));
        let policies = match (newer, known) {
            (Some(newer), _) => {
                let set = convert::defs_from_wire(&with_placeholders(newer))?;
                Arc::new(Policies::new(ClusterTag::of(&topology.cluster_id), set))
            }
            (None, Some(known)) => match difference {
                Some(difference) => amended(known, difference)?,
                None => known.clone(),
            },
            (None, None) => return Err(TopologyError::NoPolicies),
        };
        let ranges = topology.shards.iter().map(|s| (HashRange { start: s.first, end_inclusive: s.last }, s.id));
        let ring = Ring::new(ranges)?;
        let mut queues: Vec<_> = topology
            .shards
            .iter()
            .map(|s| (s.id, before.and_then(|b| b.queue(s.id).cloned()).unwrap_or_else(|| queue(s.id))))
            .collect();
        queues.sort_by_key(|(id, _)| *id);
        Ok(Arc::new(Routes { topology: Arc::new(topology), policies, ring, secret: RingSecret(secret), queues }))
    }
}

/// Returns the policies that follow from `known` and a `difference`.
fn amended(known: &Arc<Policies>, difference: v1::PolicyDifference) -> Result<Arc<Policies>, TopologyError> {
    let v1::PolicyDifference { after, changed, removed, count } = difference;
    let version = known.set.version().0;
    let Some(changed) = changed.filter(|changed| changed.version > version) else { return Ok(known.clone()) };
    let changed = convert::defs_from_wire(&with_placeholders(changed))?;
    let removed = BTreeSet::from_iter(removed);
    let kept = known.set.iter().filter(|policy| !removed.contains(&policy.id.0) && changed.get(policy.id).is_none());
    let set = PolicyDefs::new(changed.version(), kept.chain(&changed).cloned());
    if after != version || set.as_slice().len() != count as usize || count as usize > quorate_core::caps::POLICIES {
        return Err(TopologyError::Difference(version));
    }
    Ok(Arc::new(Policies::new(known.cluster, set)))
}

/// Replaces each policy that this client cannot read with a placeholder policy, so that the others stay usable.
fn with_placeholders(set: v1::PolicySet) -> v1::PolicySet {
    let own = Capabilities::current();
    let mut unknown = set.policies.iter().filter_map(|policy| Some((policy.name.as_str(), own.missing_for(policy)?)));
    if let Some((policy, feature)) = unknown.next() {
        let (uses, others) = (feature.name, unknown.count());
        tracing::warn!(
            policy,
            uses,
            others,
            "a policy is newer than this client, so only the cluster decides it and it fails closed; upgrade the client"
        );
    }
    own.adapt_set(set)
}

/// Validates the size of `update` and converts it to the public type.
fn to_topology(update: v1::TopologyUpdate) -> Result<Topology, TopologyError> {
    if update.shards.is_empty() || update.shards.len() > caps::SHARDS || update.nodes.len() > caps::NODES {
        return Err(TopologyError::Size { shards: update.shards.len(), nodes: update.nodes.len() });
    }
    let ids: BTreeSet<u32> = update.shards.iter().map(|shard| shard.id).collect();
    if ids.len() < update.shards.len() {
        return Err(TopologyError::DuplicateShard);
    }
    let node = |n: v1::Node| NodeInfo { id: NodeId(n.id), address: n.address, zone: n.zone };
    let shard = |s: v1::Shard| ShardInfo {
        id: ShardId(s.id),
        first: s.first,
        last: s.last,
        replicas: s.replicas.into_iter().map(NodeId).collect(),
        leader: (s.leader != 0).then_some(NodeId(s.leader)),
        term: Term(s.term),
    };
    let mut shards: Vec<_> = update.shards.into_iter().map(shard).collect();
    shards.sort_by_key(|s| s.first);
    let policy_clients = update.policy_clients.iter();
    let policy_clients =
        policy_clients.flat_map(|one| one.policies.iter().map(|policy| (quorate_core::PolicyId(*policy), one.clients)));
    Ok(Topology {
        cluster_id: update.cluster_id.to_vec(),
        cluster_name: update.cluster_name,
        epoch: Epoch(update.epoch),
        nodes: update.nodes.into_iter().map(node).collect(),
        shards,
        live_clients: update.live_clients,
        policy_clients: Arc::new(policy_clients.take(quorate_core::caps::POLICIES).collect()),
    })
}

/// Returns the topology with the newer epoch, taking each shard's leader from whichever side has the higher term.
fn merge(before: &Topology, report: Topology) -> Topology {
    // A node that has just started reports 0 live clients until it learns the count.
    let counted = if report.live_clients > 0 { &report } else { before };
    let counts = (counted.live_clients, Arc::clone(&counted.policy_clients));
    let (mut base, other) = if report.epoch >= before.epoch { (report, before) } else { (before.clone(), &report) };
    for shard in &mut base.shards {
        let Some(known) = other.shard(shard.id) else { continue };
        if known.term > shard.term || (known.term == shard.term && shard.leader.is_none()) {
            (shard.term, shard.leader) = (known.term, known.leader);
        }
    }
    (base.live_clients, base.policy_clients) = counts;
    base
}

#[cfg(test)]
mod tests {
    use quorate_core::{AlgorithmDef, Micros, OnUnavailable, PolicyDef, PolicyId, PolicyVersion};
    use tokio::sync::mpsc;

    use super::*;

    fn topology(epoch: u64, term: u64, leader: Option<u64>) -> Topology {
        let shard = ShardInfo {
            id: ShardId(1),
            first: 0,
            last: u64::MAX,
            replicas: vec![NodeId(1), NodeId(2)],
            leader: leader.map(NodeId),
            term: Term(term),
        };
        Topology { epoch: Epoch(epoch), shards: vec![shard], ..Default::default() }
    }

    fn merged(before: Topology, report: Topology) -> (u64, u64, Option<u64>) {
        let after = merge(&before, report);
        (after.epoch.0, after.shards[0].term.0, after.shards[0].leader.map(|n| n.0))
    }

    fn reported(before: Option<&Arc<Routes>>, policies: Option<PolicyDefs>) -> Result<Arc<Routes>, TopologyError> {
        reported_wire(before, policies.as_ref().map(convert::defs_to_wire))
    }

    fn reported_wire(
        before: Option<&Arc<Routes>>,
        policies: Option<v1::PolicySet>,
    ) -> Result<Arc<Routes>, TopologyError> {
        let update = v1::TopologyUpdate {
            shards: vec![v1::Shard { id: 1, last: u64::MAX, ..Default::default() }],
            ring_secret: vec![0; 16].into(),
            policies,
            ..Default::default()
        };
        Routes::updated(before, update, |shard| Arc::new(Queue::new(shard, mpsc::unbounded_channel().0)))
    }

    #[test]
    fn update_without_policies_keeps_the_current_ones() {
        let window = AlgorithmDef::FixedWindow { limit: 1, window: Micros(1_000_000) };
        let policy = PolicyDef::new("ten", window).with_id(PolicyId(1));
        let set = |version, policies| Some(PolicyDefs::new(PolicyVersion(version), policies));
        let first = reported(None, set(3, vec![policy])).unwrap();
        let second = reported(Some(&first), None).unwrap();
        assert!(second.policies.find("ten").is_some());
        let third = reported(Some(&second), set(4, vec![])).unwrap();
        assert!(third.policies.find("ten").is_none(), "an empty policy set replaces the current one");
        assert!(reported(None, set(0, vec![])).is_ok(), "a new cluster's empty policy set is accepted");
        let refused = reported(None, None).err().unwrap().to_string();
        assert_eq!(refused, "the first topology has no policy set", "a missing set must not be taken as empty");
    }

    #[test]
    fn policy_of_an_unknown_kind_fails_closed_and_leaves_the_others_usable() {
        let window = AlgorithmDef::FixedWindow { limit: 1, window: Micros(1_000_000) };
        let on_unavailable = OnUnavailable::Local { share_ppm: None };
        let mut known = PolicyDef::new("known", window).with_id(PolicyId(1));
        known.on_unavailable = on_unavailable;
        let wire = convert::def_to_wire(&known);
        let newer = v1::Policy { id: 2, name: "newer".into(), algorithm: None, ..wire.clone() };
        let set = v1::PolicySet { version: 2, policies: vec![wire, newer] };
        let running = reported(None, Some(PolicyDefs::default())).unwrap();
        for before in [None, Some(&running)] {
            let routes = reported_wire(before, Some(set.clone())).unwrap();
            assert_eq!(routes.policies.named("known"), Some(&known));
            let newer = routes.policies.named("newer").unwrap();
            assert_eq!((newer.id, newer.on_unavailable), (PolicyId(2), OnUnavailable::FailClosed));
        }
    }

    #[test]
    fn difference_applies_only_to_the_set_that_it_was_made_for() {
        let set = |version, limits: &[(u32, u64)]| {
            let window = |limit| AlgorithmDef::FixedWindow { limit, window: Micros(1_000_000) };
            let policy = |&(id, limit)| PolicyDef::new(format!("p{id}"), window(limit)).with_id(PolicyId(id));
            PolicyDefs::new(PolicyVersion(version), limits.iter().map(policy))
        };
        let known = reported(None, Some(set(5, &[(1, 1), (2, 1), (3, 1)]))).unwrap();
        let result = |after, version, count| {
            let changed = Some(convert::defs_to_wire(&set(version, &[(3, 2), (4, 1)])));
            let policies = amended(&known.policies, v1::PolicyDifference { after, changed, removed: vec![2], count });
            policies.ok().map(|policies| policies.set.clone())
        };
        assert_eq!(result(5, 7, 3), Some(set(7, &[(1, 1), (3, 2), (4, 1)])));
        assert_eq!(result(4, 5, 3), Some(known.policies.set.clone()), "a node that is behind changes nothing");
        assert_eq!((result(4, 7, 3), result(5, 7, 4)), (None, None));
    }

    #[test]
    fn duplicate_shard_is_rejected() {
        let shard = |first, last| v1::Shard { id: 1, first, last, ..Default::default() };
        let shards = vec![shard(0, 9), shard(10, u64::MAX)];
        assert!(to_topology(v1::TopologyUpdate { shards, ..Default::default() }).is_err());
    }

    #[test]
    fn merge_never_goes_back_to_an_older_epoch_or_term() {
        assert_eq!(
            merged(topology(1, 2, Some(1)), topology(1, 1, Some(2))),
            (1, 2, Some(1)),
            "an older term is ignored"
        );
        assert_eq!(
            merged(topology(1, 2, Some(1)), topology(2, 1, Some(2))),
            (2, 2, Some(1)),
            "an older term is ignored even in a newer epoch"
        );
        assert_eq!(
            merged(topology(2, 2, Some(1)), topology(1, 3, Some(2))),
            (2, 3, Some(2)),
            "a newer term counts even in an older epoch"
        );
        assert_eq!(
            merged(topology(1, 2, Some(1)), topology(1, 3, None)),
            (1, 3, None),
            "a newer term without a leader clears the leader"
        );
        assert_eq!(
            merged(topology(1, 2, Some(1)), topology(1, 2, None)),
            (1, 2, Some(1)),
            "the same term without a leader keeps the leader"
        );
    }
}
