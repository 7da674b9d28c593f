//! Tests of whole nodes that form a cluster, or must not. The simulator adds crashes and network faults.

use std::time::Duration;

use quorate_core::NodeId;
use tokio::time::sleep;

use crate::caps;
use crate::control::COMMANDS_VERSION;
use crate::node::tests::{Machine, Net, until};
use crate::services::Cluster as _;

/// A time in which a cluster would form if nothing prevented it.
const LONG: Duration = caps::FORM_QUIET_PERIOD.saturating_mul(2);

/// Returns an empty machine whose `initial_members` are n1 to n3.
fn machine(number: u64, rejoin: bool) -> Machine {
    let mut machine = Machine::new(number);
    machine.forming.initial_members = (1..=3).map(|listed| format!("n{listed}:7600")).collect();
    (machine.forming.rejoin, machine.forming.initial_shards) = (rejoin, 3);
    machine
}

/// Starts `count` machines, the last one first, and waits until all are ready.
async fn formed(count: u64) -> (Net, Vec<Machine>) {
    let (net, machines): (_, Vec<_>) = (Net::new(), (1..=count).map(|number| machine(number, false)).collect());
    for machine in machines.iter().rev() {
        net.start(machine).await;
    }
    until("all are ready", || machines.iter().all(|machine| net.node(machine).is_serving())).await;
    (net, machines)
}

async fn until_it_says(net: &Net, machine: &Machine, text: &str) {
    until(text, || net.node(machine).readiness.watch().borrow().to_string().contains(text)).await;
}

fn has_no_id(net: &Net, machine: &Machine) -> bool {
    net.node(machine).identify().node_id == 0
}

#[tokio::test(start_paused = true)]
async fn listed_nodes_bootstrap_the_cluster_and_another_joins() {
    let (net, machines) = formed(4).await;
    let node = net.node(&machines[3]);
    let state = node.state().unwrap();
    assert_eq!((node.me(), state.members().count()), (Some(NodeId(4)), 4));
    assert_eq!((state.cluster_version, state.shards.len()), (COMMANDS_VERSION, 3));
    until("the bootstrap is audited", || node.state().unwrap().audit.last_sequence() == 1).await;
}

#[tokio::test(start_paused = true)]
async fn differing_settings_are_refused_until_they_are_corrected() {
    let (net, machines) = (Net::new(), [1, 2, 3].map(|number| machine(number, false)));
    net.start(&machines[0]).await;
    net.start(&machines[1]).await;
    until_it_says(&net, &machines[0], "waiting for 1 node to answer").await;
    let (mut other_list, mut other_shards) = (machine(3, false), machine(3, false));
    other_list.forming.initial_members.remove(1);
    other_shards.forming.initial_shards = 7;
    let cases = [
        (other_list, "initial_members is n1:7600,n3:7600 on n3:7600, but n1:7600,n2:7600,n3:7600 on this node"),
        (other_shards, "initial_shards is 7 on n3:7600, but 3 on this node"),
        (Machine::new(3), "initial_members is not set on n3:7600"),
    ];
    for (wrong, message) in cases {
        net.start(&wrong).await;
        sleep(LONG).await;
        until_it_says(&net, &machines[0], message).await;
        assert!(machines.iter().all(|machine| has_no_id(&net, machine)), "{message}");
    }
    let mut reordered = machine(3, false);
    reordered.forming.initial_members.reverse();
    net.start(&reordered).await;
    until("the cluster forms", || net.node(&reordered).is_serving()).await;
}

#[tokio::test(start_paused = true)]
async fn empty_node_waits_for_an_operator_unless_it_may_rejoin() {
    let (net, machines) = formed(3).await;
    net.stop(&machines[2]).await;
    let empty = machine(3, false);
    net.start(&empty).await;
    until_it_says(&net, &empty, "`quorate node remove n3 --no-wait`, or restart this node with `rejoin`").await;
    sleep(LONG).await;
    assert!(has_no_id(&net, &empty));

    let rejoining = machine(3, true);
    net.start(&rejoining).await;
    until("the node has replaced n3", || net.node(&rejoining).is_serving()).await;
    let state = net.node(&rejoining).state().unwrap();
    assert_eq!(state.nodes.keys().copied().collect::<Vec<_>>(), [1, 2, 4].map(NodeId));
    assert!(state.shards.iter().all(|shard| !shard.moving && shard.replicas.contains(&NodeId(4))));
}

#[tokio::test(start_paused = true)]
async fn node_rejoins_through_a_newer_member_after_an_old_one_refused() {
    let mut with_join = Machine::new(3);
    (with_join.join, with_join.forming.rejoin) = ("n1:7600,n2:7600".to_owned(), true);
    for empty in [machine(3, true), with_join] {
        let mut machines: Vec<Machine> = (1..=3).map(Machine::new).collect();
        machines[0].version = 2;
        let (net, machines) = Net::cluster_on(machines, 0).await;
        net.stop(&machines[2]).await;
        net.start(&empty).await;
        until("the node has a new ID", || net.node(&empty).me() == Some(NodeId(4))).await;
        assert_eq!(*net.node(&empty).failed.borrow(), None);
    }
}

#[tokio::test(start_paused = true)]
async fn live_member_is_not_replaced_by_a_second_process_with_its_address() {
    let (net, machines) = formed(3).await;
    let live = net.node(&machines[2]);
    let twin = machine(3, true);
    net.start(&twin).await;
    let second = net.node(&twin);
    net.route(&twin.address, live);
    sleep(LONG).await;
    assert!(second.readiness.watch().borrow().to_string().contains("running member"));
    assert_eq!(net.node(&machines[0]).state().unwrap().members().count(), 3);
    assert_eq!(second.identify().node_id, 0);
}

#[tokio::test(start_paused = true)]
async fn nothing_is_replaced_or_founded_after_a_majority_lost_its_data() {
    let (net, machines) = formed(3).await;
    let empty = [machine(1, true), machine(2, true)];
    for (old, new) in machines.iter().zip(&empty) {
        net.stop(old).await;
        net.start(new).await;
    }
    sleep(LONG).await;
    until_it_says(&net, &empty[0], "n1 is not replaced yet, because the control group has no working majority").await;
    assert!(empty.iter().all(|machine| has_no_id(&net, machine)));
    assert_eq!(net.node(&machines[2]).state().unwrap().members().count(), 3);
}

#[tokio::test(start_paused = true)]
async fn later_member_must_be_accounted_for_before_a_new_cluster_is_bootstrapped() {
    let (net, machines) = formed(4).await;
    let (first, empty) = (net.node(&machines[0]).identity(), [1, 2, 3].map(|number| machine(number, true)));
    for old in &machines[..3] {
        net.stop(old).await;
    }
    for new in &empty {
        net.start(new).await;
    }
    sleep(LONG).await;
    net.stop(&machines[3]).await;
    sleep(caps::MISDIRECTED_CALL_TTL + LONG).await;
    until_it_says(&net, &empty[0], "n4:7600: connection refused").await;
    assert!(empty.iter().all(|machine| has_no_id(&net, machine)));

    let last = machine(4, true);
    net.start(&last).await;
    until("a new cluster forms", || net.node(&last).is_serving()).await;
    assert_ne!(net.node(&last).identity().map(|me| me.cluster), first.map(|me| me.cluster));
}

#[tokio::test(start_paused = true)]
async fn reservation_for_an_earlier_process_is_refused() {
    let (net, machine) = (Net::new(), Machine::new(1));
    net.start(&machine).await;
    let node = net.node(&machine);
    let request = quorate_proto::v1::AssignRequest {
        cluster_id: vec![7; 16].into(),
        node_id: 1,
        nodes: vec![machine.address.clone()],
        process: node.identify().process ^ 1,
        ..Default::default()
    };
    assert!(node.assign(request).await.unwrap_err().to_string().contains("has restarted"));
    assert!(has_no_id(&net, &machine));
}

#[tokio::test(start_paused = true)]
async fn restarted_node_is_not_ready_until_the_leaders_reach_it() {
    let (net, machines) = formed(3).await;
    net.stop(&machines[2]).await;
    sleep(LONG).await;
    net.start(&machines[2]).await;
    let hidden = net.unroute(&machines[2].address);
    sleep(LONG).await;
    let stage = hidden.readiness.watch().borrow().to_string();
    assert!(stage.starts_with("waiting for the leader n"), "{stage}");
    net.route(&machines[2].address, hidden);
    until("the node is ready", || net.node(&machines[2]).is_serving()).await;
}

#[tokio::test(start_paused = true)]
async fn restarted_node_is_ready_without_the_others() {
    let (net, machines) = formed(3).await;
    for machine in &machines {
        net.stop(machine).await;
    }
    net.start(&machines[0]).await;
    until("the node is ready", || net.node(&machines[0]).is_serving()).await;
}

#[tokio::test(start_paused = true)]
async fn node_neither_leads_nor_is_ready_while_dns_caches_may_be_stale() {
    let (net, mut machines) = formed(3).await;
    net.stop(&machines[2]).await;
    sleep(LONG).await;
    machines[2].forming.dns_cache = Duration::from_secs(30);
    net.start(&machines[2]).await;
    let node = net.node(&machines[2]);
    let leads = || node.status().replicas.iter().any(|replica| replica.leader == 3);
    sleep(Duration::from_secs(29)).await;
    assert!(!node.is_serving() && !leads());
    assert_eq!(node.status().warning_details[0].code, "starting");
    until("the node is ready and leads", || node.is_serving() && leads()).await;
}
