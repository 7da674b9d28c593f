//! Tests of the diagnosis of imaginary clusters.

use quorate_proto::v1;
use quorate_proto::v1::node::Standing::{Joining, Leaving};

use super::problems::problems;
use super::{group_names, groups_needing, removal_blocker};
use crate::output::View as _;
use crate::views::fixtures::{kill, missing, set_standing, status, view, warn};
use crate::views::health::{HealthView, ProbeView, Problem};

fn check(status: v1::ClusterStatusResponse, lines: &str) {
    assert_eq!(HealthView::from(&view(status)).table(), lines);
}

#[test]
fn healthy_cluster_prints_one_word() {
    check(status(3, &[&[1, 2, 3]]), "healthy\n");
}

#[test]
fn unknown_cause_is_not_reported_below_a_known_one() {
    let unknown = "if health names no other fault, the cause is unknown: read the logs";
    for code in ["calls_undecided", "calls_failing"] {
        let remedies = |dead: &[u64], leader| {
            let mut status = status(3, &[&[1, 2, 3]]);
            dead.iter().for_each(|node| kill(&mut status, *node));
            status.shards[0].leader = leader;
            let (n1, finding) = (&mut status.nodes[2], v1::NodeProblem::new(code, "it decides nothing", unknown));
            (n1.advice, n1.advice_details) = (vec![finding.to_string()], vec![finding]);
            let health = HealthView::from(&view(status));
            let findings = health.problems.into_iter().chain(health.advice).filter(|one| one.code == code);
            findings.map(|one| one.what_to_do).collect::<Vec<_>>()
        };
        assert_eq!(remedies(&[], 1), [unknown]);
        assert_eq!(remedies(&[3], 1), ["resolve the problems above first"]);
        assert_eq!(remedies(&[2, 3], 0), [""; 0]);
    }
}

#[test]
fn partitioned_node_counts_as_down_and_is_not_called_unreachable() {
    let mut status = status(3, &[&[1, 2, 3]]);
    kill(&mut status, 3);
    let (n3, warning) = (&mut status.nodes[0], v1::NodeProblem::new("partitioned", "it is cut off", "repair that"));
    (n3.reachable, n3.problem) = (true, String::new());
    (n3.warnings, n3.warning_details) = (vec![warning.to_string()], vec![warning]);
    let status = view(status);
    let codes = Vec::from_iter(problems(&status).into_iter().map(|problem| problem.code));
    assert_eq!(codes, ["partitioned", "under_replicated"]);
    assert_eq!(status.nodes[2].state(), "partitioned");
}

#[test]
fn probe_finds_an_unresponsive_shard() {
    let status = view(status(3, &[&[1, 2, 3], &[2, 1, 3]]));
    let answered = |shard, us| ProbeView { shard, answered_in_us: Some(us), problem: None };
    let responsive = HealthView::from(&status).with_probes(&status, vec![answered(1, 3_100), answered(2, 950)]);
    assert_eq!(responsive.table(), "healthy\n\nSHARD  RESPONSE\n    1  in 3.1ms\n    2  in 950µs\n");
    let silent = ProbeView { shard: 2, answered_in_us: None, problem: Some("deadline") };
    let unresponsive = HealthView::from(&status).with_probes(&status, vec![answered(1, 3_100), silent]);
    assert!(!unresponsive.healthy);
    assert_eq!(
        unresponsive.table(),
        "\
shard 2 failed the probe, a zero-cost check
  → check the leaders' logs and disks, and the network between the nodes

SHARD  RESPONSE
    1  in 3.1ms
    2  none: deadline
"
    );
}

#[test]
fn probe_without_a_policy_is_advice_and_a_failure_to_probe_is_a_problem() {
    let status = view(status(3, &[&[1, 2, 3]]));
    let skipped = HealthView::from(&status).with_probes(&status, Vec::new());
    assert_eq!((skipped.healthy, skipped.advice[0].code.as_str()), (true, "probe_skipped"));
    assert!(skipped.table().starts_with("healthy\nthe shards were not probed: "), "{}", skipped.table());
    let failed = HealthView::from(&status).with_probe_failure("no route");
    assert_eq!((failed.healthy, failed.problems[0].code.as_str()), (false, "probe_failed"));
    assert!(failed.table().starts_with("the shards could not be probed: no route\n"), "{}", failed.table());
}

#[test]
fn one_dead_node_of_three_leaves_no_margin() {
    let mut status = status(3, &[&[1, 2, 3], &[2, 1, 3]]);
    kill(&mut status, 3);
    status.control.as_mut().unwrap().leader = 1;
    check(
        status,
        "\
node n3 (127.0.0.1:7602) is unreachable: connection refused
  → restart it or fix its network; if it is permanently lost, start a new node with --join, then run: quorate node replace n3 --with NODE
the control group and shards 1, 2: 2 of 3 replicas are up (down: n3)
  → bring back n3, or replace any node that cannot recover; one more failure would lose quorum
",
    );
}

#[test]
fn wrong_node_at_an_address_is_diagnosed() {
    let mut status = status(3, &[&[1, 2, 3]]);
    kill(&mut status, 3);
    status.control.as_mut().unwrap().leader = 1;
    let elsewhere = "this is node 1 of cluster 07, but the caller belongs to cluster ab01";
    status
        .nodes
        .iter_mut()
        .filter(|node| node.id == 3)
        .for_each(|node| (node.problem_code, node.problem) = ("wrong_node".into(), elsewhere.into()));
    let problem = problems(&view(status)).swap_remove(0);
    assert_eq!(
        problem.problem,
        format!("a different node responds at the address of n3 (127.0.0.1:7602): {elsewhere}")
    );
    assert!(problem.what_to_do.starts_with("find out which node should have this address"), "{problem}");
    assert!(problem.what_to_do.ends_with("quorate node replace n3 --with NODE"), "{problem}");
}

#[test]
fn two_dead_nodes_of_three_lose_quorum() {
    let mut status = status(3, &[&[1, 2, 3]]);
    kill(&mut status, 2);
    kill(&mut status, 3);
    status.control.as_mut().unwrap().leader = 0;
    status.shards[0].leader = 0;
    let all = view(status);
    assert_eq!(
        all.problems,
        [
            "node n2 (127.0.0.1:7601) is unreachable: connection refused",
            "node n3 (127.0.0.1:7602) is unreachable: connection refused",
            "the control group and shard 1 have no leader",
            "the control group and shard 1: 1 of 3 replicas are up (down: n2, n3); unavailable without a quorum",
        ]
    );
    let last = problems(&all).pop().unwrap().what_to_do;
    assert!(last.starts_with("bring back n2, n3: no data is lost"), "{last}");
}

#[test]
fn failed_and_diverged_replicas_are_reported() {
    let mut status = status(3, &[&[1, 2, 3], &[1, 2, 3]]);
    status.shards[0].replicas[2].problem = "its log is corrupt".into();
    status.shards[1].replicas[0].digest = vec![9; 2].into();
    status.shards[1].leader = 0;
    check(
        status,
        "\
shard 2 has no leader
  → wait a few seconds for an election; if no leader is elected, free up space on full disks and check the nodes' logs
shard 1 on node n1: its log is corrupt
  → check the log of n1 and restart it; if the problem persists, rebuild the replica: quorate shard move 1 --from n1 --to NODE
shard 2: nodes n1 and n3 have diverged at index 9
  → this is a bug, please report it; rebuild the replica that differs from the rest on a node that has no replica of this group (if there is none, start one with --join): quorate shard move 2 --from NODE --to NODE
shard 1: 2 of 3 replicas are up (down: n1)
  → bring back n1, or replace any node that cannot recover; one more failure would lose quorum
",
    );
}

#[test]
fn lagging_replicas_are_reported() {
    let mut status = status(3, &[&[1, 2, 3], &[1, 2, 3], &[2, 1, 3]]);
    // Node 1 reports node 3 as lagging in all three shards, but that counts only in the two that node 1 leads.
    for shard in &mut status.shards {
        shard.replicas.iter_mut().filter(|replica| replica.node == 1).for_each(|replica| replica.lagging = vec![3]);
    }
    check(
        status.clone(),
        "\
shards 1, 2: n3 is lagging behind the leader
  → wait, and do not stop any other node meanwhile; if the lag persists, check the disk and the network between the nodes
",
    );
    // A dead node is reported as unreachable, and not also as lagging.
    kill(&mut status, 3);
    status.control.as_mut().unwrap().leader = 1;
    assert!(!HealthView::from(&view(status)).table().contains("lagging"));
}

#[test]
fn advice_does_not_make_the_cluster_unhealthy() {
    let mut status = status(3, &[&[1, 2, 3]]);
    let (n1, advice) =
        (&mut status.nodes[2], v1::NodeProblem::new("zone", "its `zone` has changed", "restore the old value"));
    (n1.advice, n1.advice_details) = (vec![advice.to_string()], vec![advice]);
    let health = HealthView::from(&view(status));
    assert!(health.healthy);
    let expected = "healthy\nnode n1 (127.0.0.1:7600): its `zone` has changed\n  → restore the old value\n";
    assert_eq!(health.table(), expected);
}

#[test]
fn nearly_full_shard_is_reported_as_advice() {
    let mut status = status(3, &[&[1, 2, 3], &[1, 2, 3], &[1, 2, 3]]);
    let mut fill = |at: usize, keys, logs, evicted| {
        for replica in &mut status.shards[at].replicas {
            (replica.keys_percent, replica.sliding_logs_percent, replica.evicted) = (keys, logs, evicted);
        }
    };
    fill(0, 79, 0, 7);
    fill(1, 93, 80, 0);
    fill(2, 100, 0, 1200);
    let health = HealthView::from(&view(status));
    assert!(health.healthy);
    assert_eq!(
        health.advice.iter().map(|advice| &*advice.problem).collect::<Vec<_>>(),
        [
            "shards 2, 3: up to 100 % of the key capacity used; keys evicted so far, which may have had their \
             usage reset: 1,200",
            "shard 2: 80 % of the memory for recorded usage, plans, overrides, logs and reservations used",
        ]
    );
    assert!(health.advice.iter().all(|advice| advice.what_to_do.contains("`memory.state_bytes`")));
}

#[test]
fn node_warning_is_a_problem_with_its_remedy() {
    let mut status = status(3, &[&[1, 2, 3]]);
    warn(&mut status.nodes[2], "its disk is 93 % full", "free up space");
    warn(&mut status.nodes[2], "its clock is off by 2s", "");
    check(
        status,
        "\
node n1 (127.0.0.1:7600): its disk is 93 % full
  → free up space
node n1 (127.0.0.1:7600): its clock is off by 2s
  → check the node's machine and log
",
    );
}

#[test]
fn unstarted_replica_of_a_moving_shard_is_healthy() {
    let mut status = status(4, &[&[1, 2, 3]]);
    status.shards[0].moving_to = vec![1, 2, 4];
    status.shards[0].replicas.push(missing(4, "replica not running"));
    check(status, "healthy\n");
}

#[test]
fn shard_moving_between_dead_nodes_keeps_its_quorum() {
    let mut status = status(4, &[&[1, 2, 3]]);
    status.shards[0].moving_to = vec![1, 2, 4];
    kill(&mut status, 3);
    kill(&mut status, 4);
    let silent = missing(4, "node unreachable");
    status.shards[0].replicas.push(v1::ReplicaStatus { voter: false, ..silent });
    let control = status.control.as_mut().unwrap();
    control.leader = 1;
    control.replicas.pop();
    let shard = problems(&view(status)).pop().unwrap();
    assert_eq!(shard.problem, "shard 1: 2 of 4 replicas are up (down: n3, n4)");
    assert!(shard.what_to_do.starts_with("bring back n3, n4, or replace any node that cannot recover"), "{shard}");
}

#[test]
fn dead_leaving_node_is_reported_only_if_its_removal_is_blocked() {
    let mut three = status(3, &[&[1, 2, 3], &[2, 1, 3]]);
    three.control.as_mut().unwrap().leader = 1;
    set_standing(&mut three, 3, Leaving);
    kill(&mut three, 3);
    three.control.as_mut().unwrap().replicas.pop();
    check(
        three,
        "\
node n3 (127.0.0.1:7602) is leaving but still holds 2 replicas: every other node already has a replica of these shards
  → start another node with --join
shards 1, 2: 2 of 3 replicas are up (down: n3)
  → start another node with --join
",
    );
    let mut four = status(4, &[&[1, 2, 3]]);
    set_standing(&mut four, 3, Leaving);
    kill(&mut four, 3);
    four.control.as_mut().unwrap().replicas.remove(2);
    check(four, "shard 1: 2 of 3 replicas are up (down: n3)\n  → wait for other nodes to take over the replicas\n");
}

#[test]
fn each_removal_blocker_has_its_own_remedy() {
    let blocker_after = |change: &dyn Fn(&mut v1::ClusterStatusResponse)| {
        let mut status = status(5, &[&[1, 2, 3], &[2, 3, 4]]);
        change(&mut status);
        removal_blocker(&view(status), 3).map(|problem| problem.to_string())
    };
    assert_eq!(blocker_after(&|_| {}), None);
    assert_eq!(blocker_after(&|status| kill(status, 5)), None);
    let texts = [
        blocker_after(&|status| status.control.as_mut().unwrap().leader = 0),
        blocker_after(&|status| status.shards.iter_mut().for_each(|shard| shard.leader = 0)),
        blocker_after(&|status| {
            status.shards[1].moving_to = vec![2, 4, 5];
            kill(status, 5);
        }),
        blocker_after(&|status| {
            status.shards[1].moving_to = vec![2, 4, 5];
            set_standing(status, 5, Leaving);
            kill(status, 5);
        }),
        blocker_after(&|status| {
            status.shards.pop();
            kill(status, 4);
            kill(status, 5);
        }),
        blocker_after(&|status| {
            status.shards.pop();
            kill(status, 5);
            let candidate = status.nodes.iter_mut().find(|node| node.id == 4).unwrap();
            warn(candidate, "its clock is 3.2 s off the cluster's", "check time synchronization");
        }),
        blocker_after(&|status| {
            status.nodes.retain(|node| node.id != 4);
            set_standing(status, 5, Joining);
            status.shards.pop();
        }),
        blocker_after(&|status| {
            status.nodes.retain(|node| node.id < 4);
            status.shards.pop();
        }),
    ];
    let expected = [
        "the control group has no leader, so it cannot approve replica moves; bring back a majority of its replicas",
        "its shards have no leader and cannot move without one; bring back the other nodes that hold them",
        "shard 2 is moving to n2, n4, n5, but n5 is unreachable; start n5; if it is permanently lost, remove it \
         too: quorate node remove n5",
        "shard 2 is moving to n2, n4, n5, but n5 is unreachable; start n5, or start another node with --join",
        "n4 could receive the replicas but is unreachable; start it, or start another node with --join",
        "n4 cannot receive replicas while it has a warning (its clock is 3.2 s off the cluster's); resolve the \
         warning, or start another node with --join",
        "n5 could receive the replicas but has not finished joining; wait a moment; if it is not running, start it",
        "every other node already has a replica of this shard; start another node with --join",
    ];
    assert_eq!(texts.map(Option::unwrap), expected);
}

#[test]
fn consecutive_shards_are_listed_as_a_range() {
    let status = view(status(3, &[&[1, 2, 3][..]; 9]));
    let names = |ids: &[u32]| group_names(&status.groups().filter(|group| ids.contains(&group.id)).collect::<Vec<_>>());
    assert_eq!(names(&[0, 1, 2, 3, 5, 6, 8]), "the control group and shards 1-3, 5, 6, 8");
    assert_eq!([names(&[0]), names(&[7])], ["the control group", "shard 7"]);
}

#[test]
fn groups_that_would_lose_quorum_without_a_node() {
    let mut last = status(3, &[&[1, 2, 3], &[2, 1, 3]]);
    let mut status = status(4, &[&[1, 2, 3], &[2, 3, 4], &[1, 3, 4]]);
    let names = |status: &v1::ClusterStatusResponse, node| group_names(&groups_needing(&view(status.clone()), node));
    assert_eq!(names(&status, 1), "");
    let mut stopping = status.clone();
    stopping.nodes.iter_mut().filter(|node| node.id == 2).for_each(|node| node.stops = true);
    assert_eq!(
        [names(&stopping, 1), names(&stopping, 4)],
        ["the control group and shard 1", "the control group and shard 2"]
    );
    let mut behind = status.clone();
    let leader = behind.shards[0].replicas.iter_mut().find(|replica| replica.node == 1);
    leader.unwrap().lagging = vec![2];
    assert_eq!([names(&behind, 3), names(&behind, 4)], ["shard 1", ""]);
    kill(&mut status, 4);
    assert_eq!(names(&status, 3), "the control group and shards 2, 3");
    assert_eq!(names(&status, 4), "");
    // Groups that have already lost their quorum are listed too.
    kill(&mut last, 2);
    kill(&mut last, 3);
    assert_eq!(names(&last, 1), "the control group and shards 1, 2");
}

/// Returns the first problem of a cluster whose node 3 is down, as `edit` describes it.
fn problem_of_dead_node(edit: impl FnOnce(&mut v1::NodeStatus)) -> Problem {
    let mut status = status(3, &[&[1, 2, 3]]);
    kill(&mut status, 3);
    edit(status.nodes.iter_mut().find(|node| node.id == 3).unwrap());
    problems(&view(status)).swap_remove(0)
}

#[test]
fn diagnosis_follows_the_code_and_not_the_text() {
    for (code, text, expected) in [
        ("data_lost", "reworded", "data_lost"),
        ("wrong_node", "reworded", "wrong_node"),
        ("tls_refused", "reworded", "tls_refused"),
        ("unreachable", "this is node 1, which is in no cluster", "unreachable"),
        ("added_later", "it is in no cluster", "unreachable"),
        ("", "connection refused", "unreachable"),
    ] {
        let problem = problem_of_dead_node(|node| (node.problem_code, node.problem) = (code.into(), text.into()));
        assert_eq!(problem.code, expected, "code {code:?}, text {text:?}");
    }
}

#[test]
fn warning_keeps_its_code_and_one_without_details_is_not_overlooked() {
    let warning = v1::NodeProblem::new("disk_slow", "slow; very slow", "replace it");
    let diagnose = |details: Vec<v1::NodeProblem>| {
        let mut status = status(3, &[&[1, 2, 3]]);
        let node = status.nodes.iter_mut().find(|node| node.id == 3).unwrap();
        (node.warnings, node.warning_details) = (vec![warning.to_string()], details);
        problems(&view(status))
    };
    let structured = Problem::new("disk_slow", "node n3 (127.0.0.1:7602): slow; very slow", "replace it");
    assert_eq!(diagnose(vec![warning.clone()]), [structured]);
    assert!(matches!(&diagnose(vec![])[..], [only] if only.code == "node_too_old"));
}
