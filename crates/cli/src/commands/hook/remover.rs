//! Removes members one at a time, for both the hook that precedes a release's change and that of a deleted pod.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use quorate_client::address::is_same;
use quorate_client::admin::NodeRemoval;
use quorate_core::NodeId;
use tokio::time::Instant;

use crate::connect;
use crate::diagnose::removal_blocker;
use crate::exit::{Code, Failure};
use crate::global::Global;
use crate::output::note;
use crate::progress::still_holds;
use crate::views::cluster::{NodeView, StatusView};

/// Interval between status requests.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long an obstacle must last to count. Elections, restarts and joins take less.
const OBSTACLE_TIMEOUT: Duration = Duration::from_secs(45);
/// How long a removal may go on without moving a replica.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);
/// A shard that has this many replicas keeps them.
pub(super) const KEPT_REPLICAS: usize = 3;

/// The state of the removals after a status request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum State {
    Done,
    Pending,
    /// An obstacle has outlasted its timeout.
    Stuck(String),
    /// Another command has taken a removal back.
    Canceled(String),
}

/// Drives removals, and reports their progress.
pub(super) struct Remover {
    global: Global,
    /// The latest status. It is empty while no node answers.
    pub(super) status: StatusView,
    /// The newest topology seen. A status from a lagging node is older.
    epoch: u64,
    /// The surplus nodes that the latest status showed as leaving.
    leaving: BTreeSet<u64>,
    /// The latest report, and since when it has held.
    report: (String, Instant),
    blocked_since: Option<Instant>,
}

impl Remover {
    pub(super) fn new(global: &Global) -> Remover {
        Remover {
            global: global.clone(),
            status: StatusView::default(),
            epoch: 0,
            leaving: BTreeSet::new(),
            report: (String::new(), Instant::now()),
            blocked_since: None,
        }
    }

    /// Reads the status, and starts the next removal if it is due.
    pub(super) async fn advance(&mut self, is_surplus: impl Fn(&NodeView) -> bool) -> State {
        match connect::cluster(&self.global).await {
            Ok(status) if status.epoch < self.epoch => {
                self.global = connect::rotate_endpoints(&self.global);
                return self.blocked("only a lagging node answers".to_owned());
            }
            Ok(status) => (self.epoch, self.status) = (status.epoch, status),
            Err(failure) => {
                self.status = StatusView::default();
                return self.blocked(format!("its members cannot be read: {}", failure.message));
            }
        }
        let surplus = Vec::from_iter(self.status.nodes.iter().filter(|node| is_surplus(node)));
        let leaving = surplus.iter().filter(|node| node.is_leaving()).map(|node| node.id).collect();
        let was_leaving = std::mem::replace(&mut self.leaving, leaving);
        if let Some(node) = surplus.iter().find(|node| was_leaving.contains(&node.id) && !node.is_leaving()) {
            return State::Canceled(format!("another command has canceled the removal of {}", node.name()));
        }
        match next_step(&self.status, &surplus) {
            Step::Done => State::Done,
            Step::Wait(what) => self.working(what),
            Step::Blocked(why) => self.blocked(why),
            Step::Remove(node) => {
                let what = format!("removing {}", node.name());
                match request_removal(&self.global, &self.status, node, false).await {
                    Ok(()) => self.working(what),
                    Err(failure) => self.blocked(failure.message),
                }
            }
        }
    }

    fn working(&mut self, what: String) -> State {
        self.blocked_since = None;
        self.print(&what);
        if self.report.1.elapsed() < STALL_TIMEOUT { State::Pending } else { State::Stuck(what) }
    }

    fn blocked(&mut self, why: String) -> State {
        self.print(&why);
        let since = self.blocked_since.get_or_insert_with(Instant::now);
        if since.elapsed() < OBSTACLE_TIMEOUT { State::Pending } else { State::Stuck(why) }
    }

    pub(super) fn print(&mut self, line: &str) {
        if self.report.0 != line {
            note(&format!("quorate: {line}"));
            self.report = (line.to_owned(), Instant::now());
        }
    }
}

/// The next step of a shrink, derived from the cluster's status.
#[derive(Debug, PartialEq, Eq)]
enum Step<'a> {
    Done,
    Remove(&'a NodeView),
    Wait(String),
    Blocked(String),
}

fn next_step<'a>(status: &StatusView, surplus: &[&'a NodeView]) -> Step<'a> {
    // Nodes that are down go first, and together: a move to one of them would block the removal of any other node.
    let order = |node: &&NodeView| (node.reachable || node.is_leaving(), !node.is_leaving(), Reverse(node.id));
    let Some(node) = surplus.iter().copied().min_by_key(order) else { return Step::Done };
    if !node.is_leaving() && node.reachable {
        if let Some(other) = status.nodes.iter().find(|other| other.reachable && other.is_leaving()) {
            return Step::Wait(format!("waiting for the removal of {}", other.name()));
        }
        // A removal that cannot finish would still move replicas, and leave the shards with fewer spare ones.
        let is_staying = |other: &&NodeView| !other.is_leaving() && surplus.iter().all(|gone| gone.id != other.id);
        let (up, down): (Vec<_>, Vec<_>) = status.nodes.iter().filter(is_staying).partition(|other| other.reachable);
        if let Some(missing) = down.first().filter(|_| node.replicas > 0 && up.len() < replicas_per_shard(status)) {
            return Step::Blocked(format!("{} has to take over replicas, but is unreachable", missing.name()));
        }
    }
    match removal_blocker(status, node.id) {
        Some(problem) if node.is_leaving() || node.reachable => {
            Step::Blocked(format!("{}: {problem}", still_holds(node)))
        }
        _ if node.is_leaving() => Step::Wait(still_holds(node)),
        _ => Step::Remove(node),
    }
}

/// Fails if the kept nodes are too few for a shard's replicas, which no waiting changes.
pub(super) fn ensure_enough_nodes(status: &StatusView, keep: &[String]) -> Result<(), Failure> {
    if keep.len() >= KEPT_REPLICAS || status.shards.iter().all(|shard| shard.replicas.len() < KEPT_REPLICAS) {
        return Ok(());
    }
    let message = format!(
        "the cluster cannot shrink to fewer than {KEPT_REPLICAS} nodes, because its shards have that many replicas; \
         set replicaCount={}, or restore a backup onto fewer nodes",
        status.nodes.len()
    );
    Err(Failure::new(Code::Conflict, message))
}

/// Returns the number of replicas that every shard has at least. A moving shard has more.
fn replicas_per_shard(status: &StatusView) -> usize {
    status.shards.iter().map(|shard| shard.replicas.len()).min().unwrap_or(0)
}

/// Returns whether no surplus member runs, and every group has a leader nevertheless.
pub(super) fn serves_without(status: &StatusView, is_surplus: impl Fn(&NodeView) -> bool) -> bool {
    let is_any_running = status.nodes.iter().any(|node| node.reachable && is_surplus(node));
    status.in_cluster && !is_any_running && status.groups().all(|group| group.leader != 0)
}

/// Requests the removal of all running nodes that are `chosen`. Returns whether `status` already shows them as leaving.
pub(super) async fn open_removals(global: &Global, status: &StatusView, chosen: impl Fn(&NodeView) -> bool) -> bool {
    let staying =
        Vec::from_iter(status.nodes.iter().filter(|node| node.reachable && !node.is_leaving() && chosen(node)));
    for node in &staying {
        if let Err(failure) = request_removal(global, status, node, false).await {
            note(&format!("quorate: {} is not leaving yet: {}", node.name(), failure.message));
        }
    }
    staying.is_empty()
}

/// Takes back the unfinished removals of the running nodes that are `chosen`.
pub(super) async fn cancel_removals(global: &Global, status: &StatusView, chosen: impl Fn(&NodeView) -> bool) {
    // A node that has lost its data is leaving too, while its successor has its address.
    let has_successor =
        |node: &NodeView| status.nodes.iter().any(|new| new.id > node.id && new.address == node.address);
    for node in &status.nodes {
        if node.reachable && node.is_leaving() && chosen(node) && !has_successor(node) {
            match request_removal(global, status, node, true).await {
                Ok(()) => note(&format!("quorate: {} stays a member", node.name())),
                Err(failure) => {
                    note(&format!("quorate: warning: {} is still leaving: {}", node.name(), failure.message))
                }
            }
        }
    }
}

async fn request_removal(global: &Global, status: &StatusView, node: &NodeView, undo: bool) -> Result<(), Failure> {
    let admin = connect::admin(&connect::prefer_other_nodes(global, status, node))?;
    admin.start_node_removal(NodeRemoval { node: NodeId(node.id), heir: None, undo }).await?;
    Ok(())
}

pub(super) async fn status_from(global: &Global, address: &str) -> Result<StatusView, Failure> {
    connect::cluster(&global.with_nodes(vec![address.to_owned()])).await
}

/// Returns the newest member with this address. An older one has lost its data.
pub(super) fn member_at<'a>(status: &'a StatusView, address: &str) -> Option<&'a NodeView> {
    status.nodes.iter().filter(|node| is_same(&node.address, address)).max_by_key(|node| node.id)
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1::node::Standing;

    use super::*;
    use crate::views::fixtures::{kill, set_standing, status, view};

    /// Returns five nodes, of which the first three are kept.
    fn five(down: &[u64], leaving: &[u64]) -> StatusView {
        let mut five = status(5, &[&[1, 2, 5], &[3, 1, 4]]);
        down.iter().for_each(|node| kill(&mut five, *node));
        leaving.iter().for_each(|node| set_standing(&mut five, *node, Standing::Leaving));
        view(five)
    }

    fn step(status: &StatusView) -> Step<'_> {
        next_step(status, &Vec::from_iter(&status.nodes[3..]))
    }

    #[test]
    fn running_members_leave_one_at_a_time() {
        let all = five(&[], &[]);
        assert_eq!(step(&all), Step::Remove(&all.nodes[4]));
        assert_eq!(step(&five(&[], &[4])), Step::Wait("n4 still holds 1 replica".to_owned()));
        let other = five(&[], &[5]);
        let expected = Step::Wait("waiting for the removal of n5 (127.0.0.1:7604)".to_owned());
        assert_eq!(next_step(&other, &[&other.nodes[3]]), expected);
        assert_eq!(next_step(&all, &[]), Step::Done);
    }

    #[test]
    fn member_that_is_down_goes_first() {
        for status in [five(&[4], &[]), five(&[4], &[5])] {
            assert_eq!(step(&status), Step::Remove(&status.nodes[3]));
        }
    }

    #[test]
    fn no_removal_starts_while_a_needed_node_is_down() {
        let expected = "n2 (127.0.0.1:7601) has to take over replicas, but is unreachable";
        assert_eq!(step(&five(&[2], &[])), Step::Blocked(expected.to_owned()));
    }

    #[test]
    fn only_members_that_the_cluster_does_without_may_stay_behind() {
        let is_surplus = |node: &NodeView| node.id > 3;
        let mut down = five(&[4, 5], &[]);
        assert!(serves_without(&down, is_surplus));
        assert!(!serves_without(&five(&[5], &[]), is_surplus));
        assert!(!serves_without(&StatusView::default(), is_surplus));
        down.shards[0].leader = 0;
        assert!(!serves_without(&down, is_surplus));
    }

    #[test]
    fn three_replicas_need_three_nodes() {
        let keep = [7600, 7601, 7602].map(|port| format!("127.0.0.1:{port}"));
        assert_eq!(ensure_enough_nodes(&five(&[], &[]), &keep), Ok(()));
        assert_eq!(ensure_enough_nodes(&five(&[], &[]), &keep[..2]).unwrap_err().code, Code::Conflict);
        assert_eq!(ensure_enough_nodes(&view(status(2, &[&[1, 2]])), &keep[..1]), Ok(()));
        let growing = view(status(3, &[&[1, 2, 3], &[1]]));
        assert!(ensure_enough_nodes(&growing, &keep[..1]).unwrap_err().message.contains("replicaCount=3"));
    }
}
