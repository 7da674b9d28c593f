//! Fuzzes the client's handling of a sequence of topology updates. Every key must stay routable, and the epoch, terms
//! and policy version must never decrease.

use std::collections::BTreeSet;

use prost::Message as _;
use quorate_client::testing::topology_view::TopologyView;
use quorate_core::{AlgorithmDef, Micros, PolicyDef, PolicyDefs, PolicyId, PolicyVersion};
use quorate_proto::{convert, v1};

use super::{Target, chunks, joined};

pub(super) const TARGET: Target = Target { name: "topology", run, seeds, load: None };

fn run(bytes: &[u8]) {
    let mut view = TopologyView::default();
    for report in chunks(bytes) {
        let Ok(report) = v1::TopologyUpdate::decode(report) else { continue };
        let (before, policies) = (view.topology(), view.policy_defs());
        if view.apply(report.clone()).is_err() {
            continue;
        }
        let now = view.topology();
        let shards: BTreeSet<_> = now.shards.iter().map(|shard| shard.id).collect();
        assert_eq!(shards.len(), now.shards.len(), "each shard has one queue");
        assert!(["", "alice", "{acme}/7"].iter().all(|key| view.queue_of(key).is_some()));

        assert!(now.epoch >= before.epoch && view.policy_defs().version() >= policies.version());
        for shard in &before.shards {
            assert!(now.shard(shard.id).is_none_or(|now| now.term >= shard.term), "the term of {} decreased", shard.id);
        }
        let known = (now, view.policy_defs());
        assert_eq!(view.apply(report), Ok(()));
        assert_eq!((view.topology(), view.policy_defs()), known, "a repeated update must change nothing");
    }
}

fn seeds() -> Vec<(&'static str, Vec<u8>)> {
    let window = AlgorithmDef::FixedWindow { limit: 5, window: Micros(1_000_000) };
    let policy = PolicyDef::new("per-user", window).with_id(PolicyId(1));
    let set = convert::defs_to_wire(&PolicyDefs::new(PolicyVersion(1), [policy]));
    let changed = Some(v1::PolicySet { version: 2, ..set.clone() });
    let difference = v1::PolicyDifference { after: 1, changed, removed: vec![2], count: 1 };
    let half = u64::MAX / 2;
    let shard = |id, first, last, term, leader| v1::Shard {
        id,
        first,
        last,
        replicas: vec![1, 2, 3],
        leader,
        term,
        ..v1::Shard::default()
    };
    let node = |id| v1::Node { id, address: format!("node-{id}:7600"), ..v1::Node::default() };
    let report = |epoch, shards, policies| {
        let update = v1::TopologyUpdate {
            cluster_version: 0,
            cluster_id: vec![7; 16].into(),
            cluster_name: "quorate".into(),
            epoch,
            nodes: (1..=3).map(node).collect(),
            shards,
            ring_secret: vec![9; 16].into(),
            policies,
            live_clients: 2,
            policy_clients: Vec::new(),
            policy_difference: (epoch == 3).then(|| difference.clone()),
        };
        update.encode_to_vec()
    };
    let first = report(1, vec![shard(1, 0, half, 4, 2), shard(2, half + 1, u64::MAX, 1, 0)], Some(set));
    let leader = report(1, vec![shard(1, 0, half, 3, 1), shard(2, half + 1, u64::MAX, 2, 3)], None);
    let whole = report(2, vec![shard(3, 0, u64::MAX, 1, 1)], None);
    let edit = report(3, vec![shard(3, 0, u64::MAX, 1, 1)], None);
    vec![
        ("one", joined([first.clone()])),
        ("several", joined([first.clone(), leader, whole])),
        ("difference", joined([first, edit])),
    ]
}
