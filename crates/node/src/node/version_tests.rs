//! Tests of the cluster version and of repeated bootstraps, on whole nodes that support different versions.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use quorate_core::NodeId;
use quorate_proto::v1;
use quorate_proto::v1::versions_server::Versions as _;
use tokio::time::{sleep, timeout};
use tonic::{Code, Request, Status};

use super::Node;
use super::tests::{Machine, Net, until};
use crate::control::state::tests::genesis;
use crate::control::{ControlAnswer, ControlCommand, ControlRefusal, Genesis, MembershipState, PutPolicies};
use crate::services::{Admin, Cluster as _};

fn machine(number: u64, version: u32) -> Machine {
    let mut machine = Machine::new(number);
    machine.version = version;
    machine
}

/// Creates a cluster whose nodes support the given versions.
async fn cluster(versions: &[u32]) -> (Net, Vec<Machine>) {
    let machines = (1..).zip(versions).map(|(number, version)| machine(number, *version)).collect();
    let (net, machines) = Net::cluster_on(machines, 0).await;
    until("every node has the control state", || machines.iter().all(|one| net.node(one).state().is_some())).await;
    (net, machines)
}

/// Creates a cluster of three nodes that is at version 8 and ready for version 9.
async fn ready_cluster() -> (Net, Vec<Machine>) {
    let (net, mut machines) = cluster(&[9, 9, 8]).await;
    install(&net, &mut machines[2], 9).await;
    (net, machines)
}

/// Restarts a node with a build that supports `version`, and lets the cluster settle.
async fn install(net: &Net, machine: &mut Machine, version: u32) {
    net.stop(machine).await;
    machine.version = version;
    net.start(machine).await;
    sleep(Duration::from_secs(10)).await;
}

/// Requests an upgrade through `node`, and returns the versions before and after it.
async fn upgrade(node: Arc<Node>, version: u32, dry_run: bool) -> Result<(u32, u32), Status> {
    let response = Admin::new(node).cluster_upgrade(Request::new(v1::ClusterUpgradeRequest { version, dry_run })).await;
    response.map(|response| (response.get_ref().previous_version, response.get_ref().version))
}

fn versions(net: &Net, machines: &[Machine]) -> Vec<u32> {
    machines.iter().map(|machine| net.node(machine).status().cluster_version).collect()
}

fn leader(net: &Net, machines: &[Machine]) -> Arc<Node> {
    machines.iter().map(|machine| net.node(machine)).find(|node| node.leadership().is_self).unwrap()
}

#[tokio::test(start_paused = true)]
async fn new_cluster_starts_at_the_newest_version_that_all_nodes_support() {
    for (supported, expected) in [([9, 9, 9], 9), ([9, 8, 9], 8), ([8, 9, 9], 8)] {
        let (net, machines) = cluster(&supported).await;
        assert_eq!(versions(&net, &machines), [expected; 3], "{supported:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn raise_lists_the_policies_without_retention_and_then_completes_them() {
    let (net, machines) = ready_cluster().await;
    let text = "policy = [{ name = 'old', algorithm = 'fixed_window', limit = 5, window = '1s', record_usage = true },
        { name = 'plain', algorithm = 'fixed_window', limit = 5, window = '1s' }]";
    let stored = quorate_core::policy::file::parse_file(text, "file").unwrap().defs;
    let node = leader(&net, &machines);
    node.propose(ControlCommand::PutPolicies(PutPolicies::new(&stored))).await.unwrap();
    for (dry_run, seconds) in [(true, [None, None]), (false, [Some(3_600), Some(40 * 86_400)])] {
        let request = Request::new(v1::ClusterUpgradeRequest { version: 0, dry_run });
        let response = Admin::new(node.clone()).cluster_upgrade(request).await.unwrap();
        assert_eq!(response.get_ref().completed_policies, ["old"]);
        let state = node.state().unwrap();
        let old = state.policy_defs().iter().find(|policy| policy.name == "old").unwrap();
        assert_eq!([old.final_after, old.keep_usage].map(|span| span.map(|it| it.0 / 1_000_000)), seconds);
    }
}

#[tokio::test(start_paused = true)]
async fn nodes_can_be_rolled_back_until_the_operator_raises_the_version() {
    let (net, mut machines) = ready_cluster().await;
    assert_eq!(upgrade(net.node(&machines[0]), 0, true).await.unwrap(), (8, 9));
    assert_eq!(versions(&net, &machines), [8; 3]);

    install(&net, &mut machines[1], 8).await;
    let refused = upgrade(net.node(&machines[0]), 0, false).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert!(refused.message().contains("n2 (n2:7600) supports only version 8"), "{refused}");

    install(&net, &mut machines[1], 9).await;
    let follower = machines.iter().map(|machine| net.node(machine)).find(|node| !node.leadership().is_self).unwrap();
    assert_eq!(upgrade(follower, 0, false).await.unwrap(), (8, 9));
    assert_eq!(versions(&net, &machines), [9; 3]);

    net.stop(&machines[1]).await;
    assert_eq!(upgrade(net.node(&machines[0]), 0, false).await.unwrap(), (9, 9));
    assert_eq!(upgrade(net.node(&machines[0]), 8, false).await.unwrap_err().code(), Code::InvalidArgument);
    machines[1].version = 8;
    let failure = net.try_to_start(&machines[1]).await.unwrap_err();
    assert!(failure.contains("cluster version 9, but this build supports up to 8: run a newer"), "{failure}");
}

#[tokio::test(start_paused = true)]
async fn leader_refuses_a_raise_if_a_node_was_rolled_back_after_the_first_check() {
    let (net, mut machines) = ready_cluster().await;
    install(&net, &mut machines[2], 8).await;
    let answer = leader(&net, &machines).propose(ControlCommand::RaiseVersion(9)).await;
    let Ok(ControlAnswer::Refused(ControlRefusal::Conflict(why))) = answer else { panic!("{answer:?}") };
    assert!(why.contains("n3 (n3:7600) supports only version 8"), "{why}");
    sleep(Duration::from_secs(10)).await;
    assert_eq!(net.node(&machines[2]).failed().now_or_never(), None, "the refusal must leave a readable log");
    assert_eq!(versions(&net, &machines), [8; 3]);
}

#[tokio::test(start_paused = true)]
async fn second_genesis_of_a_newer_version_is_not_logged() {
    let (net, machines) = ready_cluster().await;
    let leader = leader(&net, &machines);
    let last_index = || leader.status().replicas[0].last_index;
    let before = last_index();
    let genesis = Genesis { version: 9, ..genesis() };
    assert_eq!(leader.propose(ControlCommand::Genesis(genesis)).await, Ok(ControlAnswer::Done));
    sleep(Duration::from_secs(1)).await;
    assert_eq!(last_index(), before);
}

#[tokio::test(start_paused = true)]
async fn raise_sees_a_join_that_is_proposed_but_not_applied() {
    let (net, machines) = ready_cluster().await;
    let leader = leader(&net, &machines);
    let add = ControlCommand::AddNode { address: "n4:7600".into(), zone: String::new() };
    assert!(leader.propose(add).now_or_never().is_none());
    let answer = leader.propose(ControlCommand::RaiseVersion(9)).await;
    let Ok(ControlAnswer::Refused(ControlRefusal::Conflict(why))) = answer else { panic!("{answer:?}") };
    assert!(why.contains("n4 (n4:7600) has not finished joining"), "{why}");
}

#[tokio::test(start_paused = true)]
async fn old_node_cannot_join_a_newer_cluster() {
    let (net, machines) = cluster(&[9]).await;
    let (member, mut old) = (net.node(&machines[0]), machine(2, 8));
    let before = member.state();
    old.join.clone_from(&machines[0].address);
    net.start(&old).await;
    let failure = timeout(Duration::from_secs(60), net.node(&old).failed()).await.unwrap().to_string();
    assert!(
        failure.contains("n2:7600 supports cluster versions up to 8, but the cluster is at version 9"),
        "{failure}"
    );
    assert_eq!(member.state(), before);

    // A member that had not applied the raise yet may have assigned an ID.
    let add = ControlCommand::AddNode { address: old.address.clone(), zone: String::new() };
    assert_eq!(member.propose(add).await, Ok(ControlAnswer::Node(NodeId(2))));
    let confirm = v1::JoinRequest { address: old.address.clone(), node_id: 2, ..Default::default() };
    assert_eq!(member.admit(confirm).await.unwrap_err().code(), Code::InvalidArgument);
    assert_eq!(member.state().unwrap().nodes[&NodeId(2)].standing, MembershipState::Joining);

    install(&net, &mut old, 9).await;
    assert_eq!(net.node(&old).status().cluster_version, 9);
}

#[tokio::test(start_paused = true)]
async fn old_and_new_nodes_join_an_old_cluster() {
    let (net, machines) = cluster(&[8, 9]).await;
    for (number, version, via) in [(3, 9, 0), (4, 8, 1)] {
        let mut joiner = machine(number, version);
        joiner.join.clone_from(&machines[via].address);
        net.start(&joiner).await;
        until("the node has joined", || net.node(&joiner).status().cluster_version == 8).await;
    }
}

#[tokio::test(start_paused = true)]
async fn repeated_init_points_to_join_and_never_to_deleting_data() {
    let (net, machines) = cluster(&[9, 9, 9]).await;
    let mut fourth = Machine::new(4);
    net.start(&fourth).await;
    let request = |nodes: u64, shards| {
        let nodes = (1..=nodes).map(|number| format!("n{number}:7600")).collect();
        v1::ClusterInitRequest { nodes, shards, ..Default::default() }
    };
    let add = "to add n4:7600, start quorated there with `--join n1:7600`";
    for (via, request, remedy) in [
        (&machines[0], request(4, 0), add),
        (&fourth, request(4, 0), add),
        (&machines[0], request(2, 0), "to remove a node, use `quorate node remove`"),
        (&machines[0], request(3, 7), "repeat it with the existing values"),
    ] {
        let refused = net.node(via).found(request).await.unwrap_err();
        assert_eq!(refused.code(), Code::AlreadyExists);
        assert!(refused.message().contains(remedy) && !refused.message().contains("director"), "{refused}");
    }
    fourth.join.clone_from(&machines[0].address);
    install(&net, &mut fourth, 9).await;
    assert_eq!(net.node(&machines[0]).found(request(4, 0)).await.unwrap().nodes, [1, 2, 3, 4]);
}

#[tokio::test(start_paused = true)]
async fn nodes_raise_an_old_cluster_once_no_older_node_is_reachable() {
    let (net, mut machines) = cluster(&[7, 7, 7]).await;
    for machine in &mut machines[..2] {
        install(&net, machine, 9).await;
    }
    assert_eq!(versions(&net, &machines), [7; 3]);
    let warnings = net.node(&machines[0]).status().warning_details;
    let waits = warnings.iter().find(|warning| warning.code == "upgrade_pending").unwrap().to_string();
    assert!(waits.contains("n3 (n3:7600) supports only version 7"), "{waits}");

    net.stop(&machines[2]).await;
    sleep(Duration::from_secs(10)).await;
    assert_eq!(versions(&net, &machines[..2]), [8; 2], "only the operator raises it further");
    assert_eq!(net.node(&machines[0]).status().warning_details.iter().find(|it| it.code == "upgrade_pending"), None);
    machines[2].version = 9;
    net.start(&machines[2]).await;
    until("the last node has caught up", || versions(&net, &machines) == [8; 3]).await;
}
