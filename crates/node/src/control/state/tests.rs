//! Tests of the control group's state machine, and the sample states that other tests use.

use quorate_core::{AlgorithmDef, HashRange, Micros, PolicyDef};

use super::super::command::COMMANDS_VERSION;
use super::*;

/// Returns a genesis command with three nodes and two shards.
pub(crate) fn genesis() -> Genesis {
    let node = |id| NodeInfo::new(NodeId(id), format!("node-{id}:7600"), format!("z{id}"));
    let half = u64::MAX / 2;
    let shard = |id, start, end_inclusive| {
        ShardInfo::new(ShardId(id), HashRange { start, end_inclusive }, (1..=3).map(NodeId).collect())
    };
    Genesis {
        version: COMMANDS_VERSION,
        cluster_id: [5; 16],
        name: "quorate".into(),
        nodes: (1..=3).map(node).collect(),
        shards: vec![shard(1, 0, half), shard(2, half + 1, u64::MAX)],
        ring_secret: [77; 16],
        table_secret: [88; 16],
        replicas: 3,
    }
}

/// Returns an initialized state with three policies and their history.
pub(crate) fn sample_state() -> ControlState {
    let mut state = ControlState::default();
    assert_eq!(state.apply(ControlCommand::Genesis(genesis())), ControlAnswer::Done);
    for i in 0..3 {
        let policy = PolicyDef::new(format!("p{i}"), AlgorithmDef::FixedWindow { limit: i, window: Micros(1_000_000) });
        let put = put_of(&[policy]);
        assert!(matches!(state.apply(ControlCommand::PutPolicies(put)), ControlAnswer::Policies { .. }));
    }
    state
}

#[test]
fn second_genesis_is_ignored() {
    let mut state = ControlState::default();
    assert!(!state.is_initialized() && state.ring().is_none());
    state.apply(ControlCommand::Genesis(genesis()));
    assert!(state.is_initialized() && state.ring().is_some());
    let other = Genesis { name: "other".into(), ring_secret: [1; 16], ..genesis() };
    let before = state.clone();
    assert_eq!(state.apply(ControlCommand::Genesis(other)), ControlAnswer::Done);
    assert_eq!(state, before);
}

#[test]
fn invalid_genesis_is_rejected() {
    let mut bad = vec![Genesis { nodes: vec![], ..genesis() }, Genesis { shards: vec![], ..genesis() }];
    let mut duplicate_node = genesis();
    duplicate_node.nodes[1].id = NodeId(1);
    let mut outsider = genesis();
    outsider.shards[0].replicas.push(NodeId(9));
    let mut twice = genesis();
    twice.shards[0].replicas.push(NodeId(1));
    let mut same = genesis();
    same.shards[1].id = ShardId(1);
    bad.extend([duplicate_node, outsider, twice, same]);
    for genesis in bad {
        let mut state = ControlState::default();
        let answer = state.apply(ControlCommand::Genesis(genesis));
        assert!(matches!(answer, ControlAnswer::Refused(ControlRefusal::Invalid(_))), "{answer:?}");
        assert!(!state.is_initialized());
    }
}

#[test]
fn invalid_node_ids_are_not_blamed_on_the_operator() {
    assert_eq!(
        check_genesis(&Genesis { nodes: vec![], ..genesis() }).unwrap_err().to_string(),
        "the node IDs, which are assigned automatically or come from a backup, are missing, duplicated or zero; \
         please report this bug"
    );
}

#[test]
fn policy_history_is_bounded() {
    let mut state = sample_state();
    for i in 0..2 * caps::POLICY_HISTORY as u64 {
        let policy = PolicyDef::new("p", AlgorithmDef::FixedWindow { limit: i, window: Micros(1_000_000) });
        let put = put_of(&[policy]);
        state.apply(ControlCommand::PutPolicies(put));
    }
    assert_eq!(state.history.len(), caps::POLICY_HISTORY);
    assert_eq!(state.history.back().unwrap().version, state.policy_defs().version());
}

#[test]
fn initial_placement_is_round_robin_and_zone_aware() {
    let node = |id, zone: &str| NodeInfo::new(NodeId(id), format!("n{id}:1"), zone.into());
    let nodes = [node(1, "a"), node(2, "a"), node(3, "b"), node(4, "c")];
    let ring = Ring::even(4);
    let placed: Vec<Vec<u64>> = ring
        .arcs()
        .iter()
        .map(|&(arc, id)| ShardInfo::place(id, arc, &nodes, 3).replicas.iter().map(|node| node.0).collect())
        .collect();
    assert_eq!(placed, [vec![1, 3, 4], vec![2, 3, 4], vec![3, 4, 1], vec![4, 1, 3]]);
    let two_zones = ["a", "a", "a", "b", "b"].into_iter().zip(1..).map(|(zone, id)| node(id, zone));
    let shard = ShardInfo::place(ShardId(1), HashRange::WHOLE, &two_zones.collect::<Vec<_>>(), 4);
    assert_eq!(shard.replicas, [1, 4, 2, 5].map(NodeId), "the replicas must be split evenly between the zones");
    let two = [node(1, "a"), node(2, "a")];
    assert_eq!(
        ShardInfo::place(ShardId(2), HashRange { start: 0, end_inclusive: 1 }, &two, 2).replicas,
        [NodeId(2), NodeId(1)]
    );
}

#[test]
fn restore_onto_fewer_nodes_keeps_the_target_replica_count() {
    let single_node =
        sample_state().for_restore("other".into(), vec![NodeInfo::new(NodeId(1), "a:1".into(), String::new())], 3);
    assert_eq!((single_node.replicas, single_node.shards[0].replicas.clone()), (3, vec![NodeId(1)]));
}

#[test]
fn debug_output_omits_secrets() {
    assert!(!format!("{:?}", sample_state()).contains("77, 77"));
}

#[test]
fn other_changes_cannot_push_token_entries_out_of_the_audit_log_from_version_4() {
    let entry = |action: &str, at_us| AuditEntry { action: action.into(), at_us, ..AuditEntry::default() };
    let kept = |cluster_version, flood: &str| {
        let mut state = ControlState { cluster_version, ..sample_state() };
        let rare = ["token.create", "node.remove", "policy.remove"];
        state.apply(ControlCommand::AppendAudit(rare.map(|action| entry(action, 0)).into()));
        for at in 1..=caps::AUDIT_ENTRIES as i64 {
            let policy = PolicyDef::new("p", AlgorithmDef::FixedWindow { limit: at as u64, window: Micros(1_000_000) });
            let command = ControlCommand::PutPolicies(put_of(&[policy]));
            state.apply(match flood {
                "policy.apply" => ControlCommand::Audited { command: Box::new(command), entry: entry(flood, at) },
                _ => ControlCommand::AppendAudit(vec![entry(flood, at)]),
            });
        }
        assert_eq!(state.audit.iter().filter(|entry| entry.action == flood).count(), caps::AUDIT_ENTRIES);
        state.audit.iter().map(|entry| entry.action.clone()).filter(|action| action != flood).collect::<Vec<_>>()
    };
    assert_eq!(kept(4, "policy.apply"), ["token.create", "node.remove"]);
    assert_eq!(kept(4, "backup.save"), ["token.create", "policy.remove"]);
    assert!(kept(3, "policy.apply").is_empty(), "every build that supports version 3 must keep the same entries");
}

/// Returns the change that adds or replaces `policies`, for a caller that announces no capabilities.
pub(crate) fn put_of(policies: &[PolicyDef]) -> PutPolicies {
    PutPolicies { capabilities: Vec::new(), ..PutPolicies::new(policies) }
}
