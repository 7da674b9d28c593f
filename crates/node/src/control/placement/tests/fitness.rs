//! Tests of the placement of leaders with unfit nodes and a leader zone.

use super::*;

/// Executes transfers until none is left, while n1 has `fitness`. Returns the number of shards that each node leads.
fn leads(cluster: &mut ModelCluster, leaders: Leaders, zone: Option<&str>, fitness: v1::NodeFitness) -> [usize; 3] {
    for _ in 0..100 {
        let mut status = cluster.status();
        status.nodes[0].fitness = Some(fitness);
        match cluster.plan(&status, leaders, zone, Ranking::default())[..] {
            [Step::HandOver { shard, to, .. }] => cluster.leaders.insert(shard, to),
            [] => return [1, 2, 3].map(|node| cluster.leaders.values().filter(|leader| leader.0 == node).count()),
            ref other => panic!("unexpected steps: {other:?}"),
        };
    }
    panic!("the leaders did not settle");
}

const FIT: v1::NodeFitness = v1::NodeFitness { unfit: false, probation_us: 0, slow_links: 0 };

#[test]
fn leaders_leave_an_unfit_node_and_return_after_its_probation_unless_it_lags() {
    for (leaders, zone, away, back) in
        [(Leaders::Spread, None, [0, 3, 3], [2, 2, 2]), (Leaders::Together, Some("a"), [0, 6, 0], [6, 0, 0])]
    {
        let mut cluster = model_in_zones(6, &["a", "b", "c"]);
        cluster.settle();
        assert_eq!(leads(&mut cluster, leaders, zone, v1::NodeFitness { unfit: true, ..FIT }), away);
        assert_eq!(leads(&mut cluster, leaders, zone, v1::NodeFitness { probation_us: 1, ..FIT }), away);
        cluster.slow.insert(NodeId(1));
        assert_eq!(leads(&mut cluster, leaders, zone, FIT), away);
        cluster.slow.clear();
        assert_eq!(leads(&mut cluster, leaders, zone, FIT), back);
    }
}

#[test]
fn leaders_gather_or_spread_within_the_leader_zone() {
    for (leaders, zone, expected) in [
        (Leaders::Spread, "a", [6, 0, 0]),
        (Leaders::Spread, "b", [0, 3, 3]),
        (Leaders::Together, "b", [0, 6, 0]),
        (Leaders::Spread, "misspelled", [2, 2, 2]),
    ] {
        let mut cluster = model_in_zones(6, &["a", "b", "b"]);
        cluster.settle();
        assert_eq!(leads(&mut cluster, leaders, Some(zone), FIT), expected, "{leaders:?} in {zone}");
    }
}

#[test]
fn broken_link_keeps_a_replica_away_only_from_a_node_that_stays() {
    for (cut_from, moves) in [(3, true), (2, false)] {
        let mut cluster = model(1, 3);
        cluster.join(4);
        cluster.state.apply(ControlCommand::RemoveNode { node: NodeId(3), heir: None, undo: false });
        let mut status = cluster.status();
        for (node, peer) in [(4, cut_from), (cut_from, 4)] {
            let node = status.nodes.iter_mut().find(|one| one.id == node).unwrap();
            let warning = v1::NodeProblem::new(LINK_DOWN, "its link is broken", "");
            node.warnings = vec![warning.to_string()];
            node.warning_details = vec![warning];
            node.broken_links = vec![peer];
        }
        let is_move =
            |step: &Step| matches!(step, Step::Agree(ControlCommand::PlaceShard(_, to)) if to.contains(&NodeId(4)));
        assert_eq!(next(&cluster.state, &status).iter().any(is_move), moves, "n4 is cut off from n{cut_from}");
    }
}

#[test]
fn dead_node_is_replaced_by_any_node_that_the_leader_can_call() {
    let removal = ControlCommand::RemoveNode { node: NodeId(3), heir: Some(NodeId(4)), undo: false };
    for command in [removal, ControlCommand::NodeLost(NodeId(3))] {
        for (from, to, code, moves) in [
            (4, 2, LINK_DOWN, true),
            (2, 4, LINK_DOWN, true),
            (4, 1, "isolated", true),
            (1, 4, LINK_DOWN, false),
            (4, 2, "disk_nearly_full", false),
        ] {
            let mut cluster = model(1, 3);
            cluster.join(4);
            cluster.leaders.insert(ShardId(1), NodeId(1));
            cluster.down.insert(NodeId(3));
            cluster.state.apply(command.clone());
            let mut status = cluster.status();
            let (node, warning) = (&mut status.nodes[from - 1], v1::NodeProblem::new(code, "summary", ""));
            (node.warnings, node.warning_details) = (vec![warning.to_string()], vec![warning]);
            node.broken_links = vec![to];
            let is_move = |step: &Step| matches!(step, Step::Agree(ControlCommand::PlaceShard(..)));
            let bounds = |_: &ControlState, _| Some(quorate_core::Bounds::default());
            let is_repaired = repair::next(&cluster.state, &status, &bounds).is_ok_and(|next| next.is_some());
            let has_moved = is_repaired || next(&cluster.state, &status).iter().any(is_move);
            assert_eq!(has_moved, moves, "{command:?}: n{from} cannot call n{to}, and warns of {code}");
        }
    }
}

#[test]
fn leaving_node_keeps_its_leadership_if_no_successor_reaches_a_majority() {
    let mut cluster = model(3, 3);
    cluster.settle();
    cluster.state.apply(ControlCommand::RemoveNode { node: NodeId(1), heir: None, undo: false });
    cluster.leaders.values_mut().for_each(|leader| *leader = NodeId(1));
    cluster.down.insert(NodeId(2));
    let hands_over = |broken_links: &[u64]| {
        let mut status = cluster.status();
        for replica in &mut status.nodes[0].replicas {
            replica.voters = vec![v1::VoterSet { nodes: vec![1, 2, 3] }];
        }
        status.nodes[2].broken_links = broken_links.to_vec();
        next(&cluster.state, &status).iter().any(|step| matches!(step, Step::HandOver { .. }))
    };
    assert_eq!([hands_over(&[]), hands_over(&[1])], [true, false]);
}
