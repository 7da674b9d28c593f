//! Tests of the trials that choose between leaders on one node and spread leaders.

use std::time::Duration;

use quorate_proto::v1;
use tokio::time::Instant;

use crate::control::placement::load::{Leaders, LoadHistory};

/// The cluster's decisions per second, and the load of each leading node.
type Performance = (u64, u32);

const SATURATED: Performance = (1000, 100);
const HALVED: Performance = (500, 60);
const DOUBLED: Performance = (2000, 100);

/// Runs a round every 3 s, and returns the seconds at which the aim changes, first to spread leaders. `model` gives the
/// performance together and spread at each second, and `disturb` edits the status.
fn changes(
    seconds: u64,
    model: impl Fn(u64) -> [Performance; 2],
    disturb: impl Fn(u64, &mut [v1::NodeStatus]),
) -> Vec<u64> {
    let start = Instant::now();
    let mut history = LoadHistory::default();
    let mut aim = Leaders::Together;
    let mut nodes = [1, 2, 3].map(|id| v1::NodeStatus { id, reachable: true, ..Default::default() });
    let mut changes = Vec::new();
    for second in (0..seconds).step_by(3) {
        let [together, spread] = model(second);
        let ((rate, load), leads) = match aim {
            Leaders::Together => (together, [3_u32, 0, 0]),
            Leaders::Spread => (spread, [1, 1, 1]),
        };
        for (node, leads) in nodes.iter_mut().zip(leads) {
            node.reachable = true;
            node.leads = leads;
            node.load_percent = if leads > 0 { load } else { 0 };
            node.uptime_us += 3_000_000;
            node.decisions = Some(node.decisions.unwrap_or(0) + rate * u64::from(leads));
        }
        disturb(second, &mut nodes);
        let next = history.observe(&nodes, start + Duration::from_secs(second));
        if next != aim {
            changes.push(second);
        }
        aim = next;
    }
    changes
}

fn disconnect(node: &mut v1::NodeStatus) {
    *node = v1::NodeStatus { id: node.id, ..Default::default() };
}

#[test]
fn leaders_stay_spread_only_if_that_helps() {
    for (case, together, spread, expected) in [
        ("not saturated", (1000, 84), DOUBLED, vec![]),
        ("clearly more", SATURATED, (1110, 100), vec![6_u64]),
        ("hardly more", SATURATED, (1090, 100), vec![6, 15]),
        ("a fixed load, and no saturation", SATURATED, (960, 60), vec![6]),
        ("fewer, and no saturation", SATURATED, (940, 60), vec![6, 15]),
        ("half, and saturated", SATURATED, (500, 100), vec![6, 15]),
    ] {
        assert_eq!(changes(100, |_| [together, spread], |_, _| {}), expected, "{case}");
    }
}

#[test]
fn repeated_verdict_doubles_the_delay_up_to_a_maximum() {
    let lost = changes(9000, |_| [SATURATED, HALVED], |_, _| {});
    assert_eq!(lost, [6, 15, 201, 210, 576, 585, 1311, 1320, 2766, 2775, 5661, 5670, 8556, 8565]);
}

#[test]
fn no_trial_gathers_a_load_that_one_node_could_not_serve() {
    for spread in [DOUBLED, (2000, 60), (1000, 60)] {
        assert_eq!(changes(9000, |_| [SATURATED, spread], |_, _| {}), [6], "{spread:?}");
    }
}

#[test]
fn next_trial_corrects_a_wrong_verdict() {
    for (during_trial, later, expected) in [(HALVED, DOUBLED, vec![6_u64, 15, 201]), (DOUBLED, HALVED, vec![6, 621])] {
        let model = |second: u64| [SATURATED, if second <= 15 { during_trial } else { later }];
        assert_eq!(changes(800, model, |_, _| {}), expected);
    }
}

#[test]
fn lull_gathers_the_leaders_and_allows_a_trial_at_once() {
    let model = |second: u64| if (30..660).contains(&second) { [(10, 5); 2] } else { [SATURATED, DOUBLED] };
    assert_eq!(changes(800, model, |_, _| {}), [6, 630, 666]);
}

#[test]
fn rates_count_only_while_the_cluster_is_steady() {
    type Disturbance = fn(&mut [v1::NodeStatus]);
    let restart: Disturbance = |nodes| nodes[1].uptime_us = 0;
    let down: Disturbance = |nodes| disconnect(&mut nodes[2]);
    let moving: Disturbance = |nodes| nodes[1].leads = (nodes[1].uptime_us / 1_000_000) as u32;
    let stuck: Disturbance = |nodes| nodes.iter_mut().zip([3, 0, 0]).for_each(|(node, leads)| node.leads = leads);
    let old: Disturbance = |nodes| nodes[2].decisions = None;
    for (case, disturbance, seconds, expected) in [
        ("a restart", restart, 12..13_u64, vec![6_u64, 18]),
        ("a node that is always down", down, 0..200, vec![6, 15]),
        ("a node that fails in the trial", down, 12..200, vec![6, 18, 27, 36]),
        ("slow transfers", moving, 9..30, vec![6, 36]),
        ("no baseline", moving, 0..200, vec![60]),
        ("no second rate", moving, 9..100, vec![6]),
        ("leaders that cannot move at first", stuck, 0..18, vec![6, 15, 24, 33]),
        ("a node without a counter", old, 0..200, vec![3]),
    ] {
        let disturb = |second: u64, nodes: &mut [v1::NodeStatus]| {
            if seconds.contains(&second) {
                disturbance(nodes);
            }
        };
        assert_eq!(changes(200, |_| [SATURATED, HALVED], disturb), expected, "{case}");
    }
}

#[test]
fn new_control_leader_keeps_busy_leaders_spread_until_a_trial() {
    let found_spread = |second: u64, nodes: &mut [v1::NodeStatus]| {
        if second == 0 {
            nodes[1].leads = 1;
            nodes[1].load_percent = 60;
        }
    };
    assert_eq!(changes(700, |_| [SATURATED, (500, 100)], found_spread), [0, 606]);
    assert_eq!(changes(700, |_| [SATURATED, (2000, 60)], found_spread), [0], "a cluster that keeps up tries nothing");
}
