//! What is wrong with a cluster, and what to do about it. Whoever reads it was woken up by it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use quorate_client::admin::Standing;
use quorate_core::{caps, visible};
use serde::Serialize;

use crate::human::{count, duration};
use crate::output::{View, columns};
use crate::views::cluster::{NEARLY_FULL, NodeView, ReplicaView, ShardView, StatusView};

/// Whether a cluster is well.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct HealthView {
    /// Nothing is wrong.
    pub healthy: bool,
    /// What is.
    pub problems: Vec<Problem>,
    /// What is not, and ought to be seen to in time.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub advice: Vec<Problem>,
    /// How each shard answered, where they were asked to decide something.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub probes: Vec<ProbeView>,
}

/// Whether a shard decides.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ProbeView {
    /// Its number.
    pub shard: u32,
    /// How long that took, for a client that is new to it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub answered_in_us: Option<u64>,
    /// Why it did not.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<&'static str>,
}

/// One thing that is wrong.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Problem {
    /// What it is.
    pub problem: String,
    /// What an operator does about it.
    pub what_to_do: String,
}

impl Problem {
    fn new(problem: impl Into<String>, what_to_do: impl Into<String>) -> Problem {
        Problem { problem: problem.into(), what_to_do: what_to_do.into() }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.problem, self.what_to_do)
    }
}

impl From<&StatusView> for HealthView {
    fn from(status: &StatusView) -> Self {
        let problems = problems(status);
        let advice = status.nodes.iter().flat_map(|node| said(node, &node.advice)).chain(filling(status)).collect();
        HealthView { healthy: problems.is_empty(), problems, advice, probes: Vec::new() }
    }
}

impl HealthView {
    /// With what came of asking the shards themselves.
    pub(crate) fn probed(mut self, status: &StatusView, probes: Vec<ProbeView>) -> HealthView {
        let fails = |shard: &&ShardView| probes.iter().any(|probe| probe.shard == shard.id && probe.problem.is_some());
        let silent: Vec<&ShardView> = status.shards.iter().filter(fails).collect();
        if !silent.is_empty() {
            let do_not = if silent.len() == 1 { "does not" } else { "do not" };
            self.problems.push(Problem::new(
                format!("{} {do_not} answer a check in time", group_names(&silent)),
                "look at the logs and the disks of the nodes that lead there, and at the network between the nodes",
            ));
            self.healthy = false;
        }
        HealthView { probes, ..self }
    }
}

impl ProbeView {
    fn row(&self) -> [String; 2] {
        let answer = match (self.answered_in_us, self.problem) {
            (Some(us), _) => format!("in {}", duration(us)),
            (None, why) => format!("none: {}", why.unwrap_or("unknown")),
        };
        [self.shard.to_string(), answer]
    }
}

impl View for HealthView {
    fn table(&self) -> String {
        let lines =
            |one: &Problem| format!("{}\n  → {}\n", visible::line(&one.problem), visible::line(&one.what_to_do));
        let healthy = self.healthy.then(|| "healthy\n".to_owned());
        let probes = (!self.probes.is_empty()).then(|| {
            let rows = self.probes.iter().map(ProbeView::row).collect();
            format!("\n{}", columns(["SHARD", "ANSWER"], &["SHARD"], rows))
        });
        healthy.into_iter().chain(self.problems.iter().chain(&self.advice).map(lines)).chain(probes).collect()
    }
}

/// All that is wrong.
pub(crate) fn problems(status: &StatusView) -> Vec<Problem> {
    if !status.in_cluster {
        return status.nodes.iter().map(homeless).collect();
    }
    let gone = status.unreachable();
    let nodes = status.nodes.iter().flat_map(|node| of_node(status, node));
    let broken = status.groups().flat_map(|group| broken(group, &gone));
    let groups = broken.chain(short_of_replicas(status, &gone)).chain(lagging(status, &gone));
    nodes.chain(leaderless(status, &gone)).chain(groups).collect()
}

/// Of a node that is in no cluster, or knows nothing of it.
fn homeless(node: &NodeView) -> Problem {
    let address = &node.address;
    if node.id == 0 {
        let make = format!(
            "if it was in one, its data is gone: ask the other nodes, and make no new one of it. If there is none yet: quorate cluster init \
             --nodes {address},…"
        );
        return Problem::new(format!("node {address} is in no cluster yet"), make);
    }
    Problem::new(
        format!("node {} has yet to hear from its cluster", node.name()),
        "try again in a moment, or ask another",
    )
}

fn of_node(status: &StatusView, node: &NodeView) -> Vec<Problem> {
    let (id, name) = (node.id, node.name());
    let why = if node.problem.is_empty() { String::new() } else { format!(": {}", node.problem) };
    let lost = || match status.control.as_ref().is_none_or(|control| control.decides(&status.unreachable())) {
        true => {
            format!("if it is lost for good, start another with --join, then: quorate node replace n{id} --with NODE")
        }
        false => "none can be replaced while a majority is missing".into(),
    };
    let state = match node.standing {
        // That it is dead is no news: what counts is whether others take its replicas.
        Standing::Leaving => removal_blocker(status, id).map(|held_up| {
            let Problem { problem, what_to_do } = held_up;
            Problem::new(
                format!("node {name} leaves, and still holds {}: {problem}", replicas(node.replicas)),
                what_to_do,
            )
        }),
        Standing::Joining if !node.reachable => Some(Problem::new(
            format!("node {name} was given a place, and has yet to take it up{why}"),
            format!("start it as before, with its data directory; or give its place up: quorate node remove n{id}"),
        )),
        _ if !node.reachable && node.problem.contains("in no cluster") => Some(Problem::new(
            format!("node {name} has lost its data{why}"),
            format!("give its place up: quorate node remove n{id} --no-wait; then start it with --join"),
        )),
        // So answers whoever is another node, of this cluster or of another.
        _ if !node.reachable && node.problem.starts_with("this is node ") => Some(Problem::new(
            format!("another node answers at the address of {name}{why}"),
            format!(
                "find out which of the two belongs there: one was started with the other's address, or a name leads to \
                 the wrong machine; put that right, and start n{id} again; {}",
                lost()
            ),
        )),
        _ if !node.reachable => Some(Problem::new(
            format!("node {name} is unreachable{why}"),
            format!("start it again, or mend its network; {}", lost()),
        )),
        _ if !node.problem.is_empty() => {
            Some(Problem::new(format!("node {name} has a problem{why}"), "look at its log, and start it again"))
        }
        _ => None,
    };
    state.into_iter().chain(said(node, &node.warnings)).collect()
}

/// What a node says of itself: what to do stands behind the first semicolon.
fn said<'a>(node: &NodeView, texts: &'a [String]) -> impl Iterator<Item = Problem> + use<'a> {
    let name = node.name();
    texts.iter().map(move |text| {
        let (what, to_do) = text.split_once("; ").unwrap_or((text, "look at its machine, and at its log"));
        Problem::new(format!("node {name}: {what}"), to_do)
    })
}

/// What a node that answers warns of first, if it does: as long as that is so, it is given nothing to hold.
pub(crate) fn first_warning(node: &NodeView) -> Option<&str> {
    let warning = node.warnings.first()?.as_str();
    Some(warning.split_once("; ").map_or(warning, |(what, _)| what))
}

/// What keeps a node's replicas from going to others; none where they go by themselves.
pub(crate) fn removal_blocker(status: &StatusView, node: u64) -> Option<Problem> {
    let held: Vec<&ShardView> = status.held(node).collect();
    let gone = status.unreachable();
    if held.is_empty() {
        return None;
    }
    if status.control.as_ref().is_some_and(|control| control.leader == 0) {
        let majority = "bring back a majority of its replicas";
        return Some(Problem::new("the control group has no leader, and nothing can be agreed without one", majority));
    }
    if held.iter().all(|shard| shard.leader == 0) {
        let missing = "bring back the other nodes that hold them";
        return Some(Problem::new("they have no leader, and cannot go without one", missing));
    }
    // One that votes there by now has what it needs.
    let votes = |shard: &ShardView, to: u64| shard.replicas.iter().any(|replica| replica.node == to && replica.voter);
    let dead = |shard: &ShardView| {
        shard.moving_to.iter().copied().find(|to| *to != node && gone.contains(to) && !votes(shard, *to))
    };
    if let Some((shard, to)) = held.iter().find_map(|shard| Some((shard, dead(shard)?))) {
        let stuck =
            format!("{} is on its way to {}, and n{to} does not answer", shard.title(), names(&shard.moving_to));
        let what_to_do = match status.leaves(to) {
            true => format!("start n{to}, or another node with --join"),
            false => format!("start n{to}; if it is lost for good, remove it as well: quorate node remove n{to}"),
        };
        return Some(Problem::new(stuck, what_to_do));
    }
    let could = |shard: &ShardView, other: &&NodeView| {
        let holds = shard.replicas.iter().any(|replica| replica.node == other.id);
        other.id != node && other.standing != Standing::Leaving && !holds
    };
    let takers: Vec<&NodeView> =
        status.nodes.iter().filter(|other| held.iter().any(|shard| could(shard, other))).collect();
    // What a node warns of keeps others from giving it anything.
    let ready = |taker: &&NodeView| taker.reachable && taker.standing == Standing::Member && taker.warnings.is_empty();
    if held.iter().any(|shard| !shard.moving_to.is_empty()) || takers.iter().any(ready) {
        return None;
    }
    Some(match takers.first() {
        Some(taker) if taker.standing == Standing::Joining => Problem::new(
            format!("n{} could take them, and has yet to take its own place up", taker.id),
            "wait a moment; if it does not run, start it",
        ),
        Some(taker) => match first_warning(taker) {
            Some(trouble) => Problem::new(
                format!("n{} could take them, and is given nothing while it says: {trouble}", taker.id),
                "see to that, or start another node with --join",
            ),
            None => Problem::new(
                format!("n{} could take them, and does not answer", taker.id),
                "start it, or another node with --join",
            ),
        },
        None => {
            let each = if held.len() == 1 { "too" } else { "of each" };
            Problem::new(format!("every other node has one {each}"), "start another node with --join")
        }
    })
}

/// `1 replica`, `12 replicas`.
pub(crate) fn replicas(count: usize) -> String {
    if count == 1 { "1 replica".into() } else { format!("{count} replicas") }
}

/// `n1, n2`.
fn names<'a>(nodes: impl IntoIterator<Item = &'a u64>) -> String {
    nodes.into_iter().map(|node| format!("n{node}")).collect::<Vec<_>>().join(", ")
}

/// `the control group and shards 1, 2, 5-9`; by id.
pub(crate) fn group_names(groups: &[&ShardView]) -> String {
    let control = groups.iter().find(|group| group.id == 0).map(|group| group.title());
    let shards: Vec<u32> = groups.iter().map(|group| group.id).filter(|id| *id != 0).collect();
    let runs = shards.chunk_by(|a, b| a + 1 == *b).map(|run| match run {
        [first, _, .., last] => format!("{first}-{last}"),
        few => few.iter().map(u32::to_string).collect::<Vec<_>>().join(", "),
    });
    let shards = match shards.as_slice() {
        [] => None,
        [one] => Some(format!("shard {one}")),
        _ => Some(format!("shards {}", runs.collect::<Vec<_>>().join(", "))),
    };
    control.into_iter().chain(shards).collect::<Vec<_>>().join(" and ")
}

/// Whether it works, and its node answers.
fn lives(replica: &ReplicaView, gone: &BTreeSet<u64>) -> bool {
    replica.problem.is_empty() && !gone.contains(&replica.node)
}

impl ShardView {
    /// It is on its way there, and has not begun: no problem.
    fn expects(&self, replica: &ReplicaView, gone: &BTreeSet<u64>) -> bool {
        self.moving_to.contains(&replica.node) && replica.term == 0 && !gone.contains(&replica.node)
    }

    /// Live voters, and all of them.
    fn voters(&self, gone: &BTreeSet<u64>) -> (usize, usize) {
        let voters = self.replicas.iter().filter(|replica| replica.voter && !self.expects(replica, gone));
        voters.fold((0, 0), |(live, all), replica| (live + usize::from(lives(replica, gone)), all + 1))
    }

    /// Whether anything can be decided there, without those nodes.
    fn decides(&self, gone: &BTreeSet<u64>) -> bool {
        let (live, all) = self.voters(gone);
        live * 2 > all
    }

    /// The voters that do not keep up with its leader, as that says.
    fn behind(&self) -> impl Iterator<Item = u64> {
        let leader = self.replicas.iter().find(|replica| replica.node == self.leader);
        leader.into_iter().flat_map(|leader| leader.lagging.iter().copied())
    }
}

/// The groups on that node that decide nothing without it: by then others may have stopped as well, and who does not keep up is no help.
pub(crate) fn groups_needing(status: &StatusView, node: u64) -> Vec<&ShardView> {
    let stopping = status.nodes.iter().filter(|other| other.stops).map(|other| other.id);
    let without: BTreeSet<u64> = status.unreachable().into_iter().chain(stopping).chain([node]).collect();
    let needs = |group: &&ShardView| {
        let without: BTreeSet<u64> = without.iter().copied().chain(group.behind()).collect();
        let holds = group.replicas.iter().any(|replica| replica.node == node);
        holds && !group.decides(&without)
    };
    status.groups().filter(needs).collect()
}

fn leaderless(status: &StatusView, gone: &BTreeSet<u64>) -> Vec<Problem> {
    let (soon, not): (Vec<_>, Vec<_>) =
        status.groups().filter(|group| group.leader == 0).partition(|group| group.decides(gone));
    let said = |groups: Vec<&ShardView>, what_to_do: &str| {
        let has = if groups.len() == 1 { "has" } else { "have" };
        (!groups.is_empty()).then(|| Problem::new(format!("{} {has} no leader", group_names(&groups)), what_to_do))
    };
    let soon = said(
        soon,
        "wait: another is elected within seconds; if none is, make room on full disks, and look at the nodes' logs",
    );
    let not = said(not, "bring back a majority of the replicas: without one, none can be elected");
    soon.into_iter().chain(not).collect()
}

/// Replicas that do not work on nodes that answer, or that hold what they should not.
fn broken(group: &ShardView, gone: &BTreeSet<u64>) -> Vec<Problem> {
    let anew = |from: &str| match group.id {
        0 => format!("quorate node replace {from} --with NODE"),
        shard => format!("quorate shard move {shard} --from {from} --to NODE"),
    };
    let fails = |replica: &&ReplicaView| !replica.problem.is_empty() && !gone.contains(&replica.node);
    let failed = group.replicas.iter().filter(fails).filter(|replica| !group.expects(replica, gone)).map(|replica| {
        let at = format!("n{}", replica.node);
        Problem::new(
            format!("{} on node {at}: {}", group.title(), replica.problem),
            format!(
                "look at the log of {at}, and start it again; if it stays so, make the replica anew: {}",
                anew(&at)
            ),
        )
    });
    let forked = forked(group).map(|(a, b)| {
        Problem::new(
            format!(
                "{}: nodes n{} and n{} hold different states at index {}",
                group.title(),
                a.node,
                b.node,
                a.applied_index
            ),
            format!(
                "this must not happen: report it, and make the one that differs from the rest anew, on a node that has none yet (if all \
                 have one, start another with --join): {}",
                anew("NODE")
            ),
        )
    });
    failed.chain(forked).collect()
}

/// Replicas that have applied as much must hold the same.
fn forked(group: &ShardView) -> Option<(&ReplicaView, &ReplicaView)> {
    let differ = |a: &ReplicaView, b: &ReplicaView| {
        a.applied_index == b.applied_index && !a.digest.is_empty() && !b.digest.is_empty() && a.digest != b.digest
    };
    let replicas = &group.replicas;
    let mut pairs = replicas.iter().enumerate().flat_map(|(at, a)| replicas[at + 1..].iter().map(move |b| (a, b)));
    pairs.find(|(a, b)| differ(a, b))
}

/// Replicas that work, and that their leader does not hear from, or that lack much of what it has; those of the same nodes together.
fn lagging(status: &StatusView, gone: &BTreeSet<u64>) -> impl Iterator<Item = Problem> {
    let mut alike: BTreeMap<Vec<u64>, Vec<&ShardView>> = BTreeMap::new();
    for group in status.groups() {
        let works = |node: &u64| group.replicas.iter().any(|one| one.node == *node && lives(one, gone));
        let behind: Vec<u64> = group.behind().filter(works).collect();
        if !behind.is_empty() {
            alike.entry(behind).or_default().push(group);
        }
    }
    alike.into_iter().map(|(nodes, groups)| {
        let do_not = if nodes.len() == 1 { "does not" } else { "do not" };
        Problem::new(
            format!("{}: {} {do_not} keep up with the leader", group_names(&groups), names(&nodes)),
            "wait a moment, and stop no other node meanwhile; if it stays so, look at its disk, and at the network between the nodes",
        )
    })
}

/// Shards that are nearly full: soon callers are refused there, or keys thrown out.
fn filling(status: &StatusView) -> impl Iterator<Item = Problem> {
    let told = |percent: fn(&ShardView) -> u32, of: &str, what_to_do: &str| {
        let full: Vec<&ShardView> = status.shards.iter().filter(|shard| percent(shard) >= NEARLY_FULL).collect();
        let most = full.iter().map(|shard| percent(shard)).max()?;
        let up_to = if full.len() == 1 { "" } else { "up to " };
        let evicted = match full.iter().map(|shard| shard.evicted).sum::<u64>() {
            0 => String::new(),
            keys => format!("; keys thrown out so far, which may have been granted their limit anew: {}", count(keys)),
        };
        let then = "a full shard does as each policy's `on_full` says";
        Some(Problem::new(
            format!("{}: {up_to}{most} % of {of}{evicted}", group_names(&full)),
            format!("{what_to_do}; {then}"),
        ))
    };
    let keys = told(
        |shard| shard.keys_percent,
        "the keys that a shard may hold",
        &format!(
            "set `memory.state_bytes` higher on all nodes, or give policies shorter windows or quicker refills, so that keys go sooner; beyond \
             {} keys a shard, only a cluster with more shards helps",
            count(caps::KEYS)
        ),
    );
    let logs = told(
        |shard| shard.sliding_logs_percent,
        "the room for sliding logs and reservations",
        &format!(
            "set `memory.state_bytes` higher on all nodes, or use sliding_counter where limits are large, and settle reservations sooner; \
             beyond {} MiB a shard, only a cluster with more shards helps",
            caps::LOG_BYTES >> 20
        ),
    );
    keys.into_iter().chain(logs)
}

/// Which replicas a group is short of.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Shortage {
    /// On these nodes.
    missing: Vec<u64>,
    /// Of so many.
    all: usize,
    /// Voters that live, and all of them.
    voters: (usize, usize),
}

/// Groups with fewer live replicas than they should have, those that miss the same ones together.
fn short_of_replicas(status: &StatusView, gone: &BTreeSet<u64>) -> Vec<Problem> {
    let mut alike: BTreeMap<Shortage, Vec<&ShardView>> = BTreeMap::new();
    for group in status.groups() {
        let due = || group.replicas.iter().filter(|replica| !group.expects(replica, gone));
        let missing: Vec<u64> = due().filter(|replica| !lives(replica, gone)).map(|replica| replica.node).collect();
        if !missing.is_empty() || group.replicas.is_empty() {
            let shortage = Shortage { missing, all: due().count(), voters: group.voters(gone) };
            alike.entry(shortage).or_default().push(group);
        }
    }
    let problem = |(shortage, groups): (Shortage, Vec<&ShardView>)| {
        let Shortage { missing, all, .. } = &shortage;
        let without = if missing.is_empty() { String::new() } else { format!(", not {}", names(missing)) };
        let majority = if shortage.decides(0) { "" } else { "; that is no majority, so nothing can be decided there" };
        let live = all - missing.len();
        Problem::new(
            format!("{}: {live} of {all} replicas live{without}{majority}", group_names(&groups)),
            shortage.what_to_do(status),
        )
    };
    alike.into_iter().map(problem).collect()
}

impl Shortage {
    /// Whether a majority lives, also when so many more are lost.
    fn decides(&self, lost: usize) -> bool {
        let (live, all) = self.voters;
        live.saturating_sub(lost) * 2 > all
    }

    fn what_to_do(&self, status: &StatusView) -> String {
        let missing = names(&self.missing);
        if self.missing.is_empty() {
            "try again in a moment".into()
        } else if !self.decides(0) {
            let lost = "nothing is lost as long as their disks are not; `quorated salvage` is for when they are";
            format!("bring back {missing}: {lost}")
        } else if self.missing.iter().all(|node| status.leaves(*node)) {
            let held_up = self.missing.iter().find_map(|node| removal_blocker(status, *node));
            held_up.map_or_else(|| "wait: others take the replicas over".into(), |problem| problem.what_to_do)
        } else if self.decides(1) {
            format!("bring back {missing}, or replace what cannot come back")
        } else {
            let last = "if one more is lost, nothing can be decided there";
            format!("bring back {missing}, or replace what cannot come back; {last}")
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1;
    use quorate_proto::v1::node::Standing::{Joining, Leaving};

    use super::*;
    use crate::views::fixtures::{kill, missing, set_standing, status, view};

    fn check(status: v1::ClusterStatusResponse, lines: &str) {
        assert_eq!(HealthView::from(&view(status)).table(), lines);
    }

    #[test]
    fn healthy_cluster_prints_one_word() {
        check(status(3, &[&[1, 2, 3]]), "healthy\n");
    }

    #[test]
    fn probe_finds_an_unresponsive_shard() {
        let status = view(status(3, &[&[1, 2, 3], &[2, 1, 3]]));
        let answered = |shard, us| ProbeView { shard, answered_in_us: Some(us), problem: None };
        let well = HealthView::from(&status).probed(&status, vec![answered(1, 3_100), answered(2, 950)]);
        assert_eq!(well.table(), "healthy\n\nSHARD  RESPONSE\n    1  in 3.1ms\n    2  in 950µs\n");
        let silent = ProbeView { shard: 2, answered_in_us: None, problem: Some("deadline") };
        let ill = HealthView::from(&status).probed(&status, vec![answered(1, 3_100), silent]);
        assert!(!ill.healthy);
        assert_eq!(
            ill.table(),
            "\
shard 2 did not respond to a probe in time
  → check the leaders' logs and disks, and the network between the nodes

SHARD  RESPONSE
    1  in 3.1ms
    2  none: deadline
"
        );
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
        let elsewhere = "this is node 1 of cluster 07, and the caller is of cluster ab01";
        status.nodes.iter_mut().filter(|node| node.id == 3).for_each(|node| node.problem = elsewhere.into());
        let told = problems(&view(status)).swap_remove(0);
        assert_eq!(
            told.problem,
            format!("a different node responds at the address of n3 (127.0.0.1:7602): {elsewhere}")
        );
        assert!(told.what_to_do.starts_with("find out which node should have this address"), "{told}");
        assert!(told.what_to_do.ends_with("quorate node replace n3 --with NODE"), "{told}");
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
        status.nodes[2].advice = vec!["its `zone` has changed; restore the old value".into()];
        let health = HealthView::from(&view(status));
        assert!(health.healthy);
        let told = "healthy\nnode n1 (127.0.0.1:7600): its `zone` has changed\n  → restore the old value\n";
        assert_eq!(health.table(), told);
    }

    #[test]
    fn nearly_full_shard_is_reported_as_advice() {
        let mut status = status(3, &[&[1, 2, 3], &[1, 2, 3], &[1, 2, 3]]);
        let mut fill = |at: usize, keys, logs, evicted| {
            for replica in &mut status.shards[at].replicas {
                (replica.keys_percent, replica.sliding_logs_percent, replica.evicted) = (keys, logs, evicted);
            }
        };
        fill(0, 89, 0, 7);
        fill(1, 93, 90, 0);
        fill(2, 100, 0, 1200);
        let health = HealthView::from(&view(status));
        assert!(health.healthy);
        assert_eq!(
            health.advice.iter().map(|advice| &*advice.problem).collect::<Vec<_>>(),
            [
                "shards 2, 3: up to 100 % of the key capacity used; keys evicted so far, which may have had their \
                 usage reset: 1,200",
                "shard 2: 90 % of the memory for sliding logs and reservations used",
            ]
        );
        assert!(health.advice.iter().all(|advice| advice.what_to_do.contains("`memory.state_bytes`")));
    }

    #[test]
    fn node_warning_is_split_into_problem_and_remedy() {
        let mut status = status(3, &[&[1, 2, 3]]);
        status.nodes[2].warnings = vec!["its disk is 93 % full; free up space".into(), "its clock is off by 2s".into()];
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
        let held_up = |change: &dyn Fn(&mut v1::ClusterStatusResponse)| {
            let mut status = status(5, &[&[1, 2, 3], &[2, 3, 4]]);
            change(&mut status);
            removal_blocker(&view(status), 3).map(|problem| problem.to_string())
        };
        assert_eq!(held_up(&|_| {}), None);
        assert_eq!(held_up(&|status| kill(status, 5)), None);
        let texts = [
            held_up(&|status| status.control.as_mut().unwrap().leader = 0),
            held_up(&|status| status.shards.iter_mut().for_each(|shard| shard.leader = 0)),
            held_up(&|status| {
                status.shards[1].moving_to = vec![2, 4, 5];
                kill(status, 5);
            }),
            held_up(&|status| {
                status.shards[1].moving_to = vec![2, 4, 5];
                set_standing(status, 5, Leaving);
                kill(status, 5);
            }),
            held_up(&|status| {
                status.shards.pop();
                kill(status, 4);
                kill(status, 5);
            }),
            held_up(&|status| {
                status.shards.pop();
                kill(status, 5);
                let taker = status.nodes.iter_mut().find(|node| node.id == 4).unwrap();
                taker.warnings = vec!["its clock is 3.2 s off the cluster's; check time synchronization".into()];
            }),
            held_up(&|status| {
                status.nodes.retain(|node| node.id != 4);
                set_standing(status, 5, Joining);
                status.shards.pop();
            }),
            held_up(&|status| {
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
        let titled =
            |ids: &[u32]| group_names(&status.groups().filter(|group| ids.contains(&group.id)).collect::<Vec<_>>());
        assert_eq!(titled(&[0, 1, 2, 3, 5, 6, 8]), "the control group and shards 1-3, 5, 6, 8");
        assert_eq!([titled(&[0]), titled(&[7])], ["the control group", "shard 7"]);
    }

    #[test]
    fn groups_that_would_lose_quorum_without_a_node() {
        let mut last = status(3, &[&[1, 2, 3], &[2, 1, 3]]);
        let mut status = status(4, &[&[1, 2, 3], &[2, 3, 4], &[1, 3, 4]]);
        let titled =
            |status: &v1::ClusterStatusResponse, node| group_names(&groups_needing(&view(status.clone()), node));
        assert_eq!(titled(&status, 1), "");
        let mut stopping = status.clone();
        stopping.nodes.iter_mut().filter(|node| node.id == 2).for_each(|node| node.stops = true);
        assert_eq!(
            [titled(&stopping, 1), titled(&stopping, 4)],
            ["the control group and shard 1", "the control group and shard 2"]
        );
        let mut behind = status.clone();
        let leader = behind.shards[0].replicas.iter_mut().find(|replica| replica.node == 1);
        leader.unwrap().lagging = vec![2];
        assert_eq!([titled(&behind, 3), titled(&behind, 4)], ["shard 1", ""]);
        kill(&mut status, 4);
        assert_eq!(titled(&status, 3), "the control group and shards 2, 3");
        assert_eq!(titled(&status, 4), "");
        // Groups that have already lost their quorum are listed too.
        kill(&mut last, 2);
        kill(&mut last, 3);
        assert_eq!(titled(&last, 1), "the control group and shards 1, 2");
    }
}
