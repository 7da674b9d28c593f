//! Removes the *surplus* members, whose pods a release is about to delete.
//!
//! ```text
//!  upgrade:   shrink ─► removed ─► Helm deletes the pods
//!                   └─► unsafe ──► the upgrade fails
//!  rollback:  shrink --rollback ─► Helm deletes the pods ─► leave keeps each node running until it is removed
//! ```
//!
//! A rollback is not refused for a problem that can pass, because a failed rollback hook leaves Helm's release pending.
//! Nor is one to too few nodes for a shard's replicas. Their removals stay open, and the nodes serve until an upgrade
//! cancels those. The cluster's state is the only signal that reaches a pod after its deletion.
//!
//! Removal does not revoke a node's certificate here: its pod uses it again if the shrink is taken back.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use quorate_client::address::is_same;
use quorate_client::admin::{MembershipState, NodeRemoval};
use quorate_core::NodeId;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

use super::restart;
use crate::connect;
use crate::diagnose::removal_blocker;
use crate::endpoints::{Endpoints, Nodes};
use crate::exit::{Code, Failure, Outcome};
use crate::global::Global;
use crate::output::note;
use crate::progress::still_holds;
use crate::views::cluster::{NodeView, StatusView};

/// Interval between two looks at the cluster.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long an obstacle must last to count. Elections, restarts and joins take less.
const OBSTACLE_TIMEOUT: Duration = Duration::from_secs(45);
/// How long a removal may go on without moving a replica.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a rollback waits. A kubelet updates the list that `leave` reads within 90 s, and Helm waits for 5 minutes.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(120);
/// How long an upgrade waits for removed nodes to return. Kubernetes delays a restart, and Helm waits, for up to 5 minutes.
const RETURN_TIMEOUT: Duration = Duration::from_secs(285);
/// How long a node that cannot be removed outlives the kept nodes. A restart of those takes less.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(300);
/// A shard that has this many replicas keeps them.
pub(super) const KEPT_REPLICAS: usize = 3;

/// Arguments of `hook shrink`.
#[derive(Debug, Args)]
pub struct ShrinkArgs {
    /// Nodes that will go on running, as host:port,host:port
    #[arg(long, value_name = "NODES")]
    keep: Nodes,
    /// First node that will not; if the members cannot be read, it shows whether anything would be deleted
    #[arg(long, value_name = "HOST:PORT")]
    next: String,
    /// Leave unfinished removals to `hook leave` instead of failing
    #[arg(long)]
    rollback: bool,
    /// Kept node that was removed, and joins again at its next start; may be repeated
    #[arg(long, value_name = "HOST:PORT")]
    returning: Vec<String>,
}

/// Arguments of `hook leave`.
#[derive(Debug, Args)]
pub struct LeaveArgs {
    /// File with the nodes that will go on running; without that file, all will
    #[arg(long, value_name = "FILE")]
    keep_file: PathBuf,
    /// Node that is about to stop
    #[arg(long, value_name = "HOST:PORT", env = "QUORATE_ADVERTISE")]
    node: String,
}

/// Removes all members that are not kept, and cancels the removal of those that are.
pub(super) async fn shrink(global: &Global, args: ShrinkArgs) -> Outcome {
    let (keep, started) = (&args.keep.0, Instant::now());
    match connect::cluster(global).await {
        Ok(status) => {
            if !args.rollback {
                ensure_enough_nodes(&status, keep)?;
            }
            cancel_removals(global, &status, |node| is_listed(keep, &node.address)).await;
        }
        Err(failure) if !is_listening(global, &args.next).await => {
            note(&format!("quorate: no node runs at {}, and the members are unknown: {}", args.next, failure.message));
            return Ok(Code::Ok);
        }
        Err(_) => {}
    }
    let is_surplus = |node: &NodeView| !is_listed(keep, &node.address);
    let mut remover = Remover::new(global);
    loop {
        let state = remover.advance(is_surplus).await;
        if args.rollback
            && let Err(failure) = ensure_enough_nodes(&remover.status, keep)
            && open_removals(global, &remover.status, is_surplus).await
        {
            note(&format!("quorate: warning: the deleted pods go on running their nodes: {}", failure.message));
            return Ok(Code::Ok);
        }
        // The pods must have the list before one of them is deleted.
        let state = match state {
            State::Done if args.rollback && restart::would_wait(&remover.status, keep) => State::Pending,
            state => state,
        };
        if args.rollback && state != State::Done && started.elapsed() >= ROLLBACK_TIMEOUT {
            note("quorate: the rollback goes on; each deleted pod runs its node until the cluster can spare it");
            return Ok(Code::Ok);
        }
        let absent = args.returning.iter().find(|address| member_at(&remover.status, address).is_none());
        match state {
            State::Done => match absent.filter(|_| started.elapsed() < RETURN_TIMEOUT) {
                Some(address) => {
                    remover.print(&format!("waiting until Kubernetes restarts {address}"));
                    sleep(POLL_INTERVAL).await;
                }
                None => return Ok(Code::Ok),
            },
            State::Canceled(why) if !args.rollback => return Err(Failure::new(Code::Conflict, why)),
            State::Stuck(why) if !args.rollback => return give_up(global, &remover.status, is_surplus, &why).await,
            _ => sleep(POLL_INTERVAL).await,
        }
    }
}

/// Ends a shrink that is stuck. It succeeds only if the cluster already serves without the surplus members.
async fn give_up(global: &Global, status: &StatusView, is_surplus: impl Fn(&NodeView) -> bool, why: &str) -> Outcome {
    if serves_without(status, &is_surplus) {
        note(&format!("quorate: warning: members that are down stay in the cluster until the next upgrade: {why}"));
        return Ok(Code::Ok);
    }
    cancel_removals(global, status, is_surplus).await;
    let message =
        format!("the cluster cannot shrink safely: {why}\nrepair that and upgrade again, or keep replicaCount");
    Err(Failure::new(Code::Conflict, message))
}

/// Returns once the node may stop: it is kept and spare, it was removed, or the cluster is down anyway.
pub(super) async fn leave(global: &Global, args: LeaveArgs) -> Outcome {
    let file = args.keep_file.display();
    let keep: Option<Nodes> = match tokio::fs::read_to_string(&args.keep_file).await {
        Ok(text) => Some(text.trim().parse().map_err(|error| Failure::usage(format!("{file}: {error}")))?),
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        Err(error) => return Err(Failure::failed(format!("{file} cannot be read: {error}"))),
    };
    let is_rollback = keep.is_some();
    let Some(keep) = keep.filter(|keep| !is_listed(&keep.0, &args.node)) else {
        // A rollback to too few nodes does not wait for the file. It keeps at least the endpoints, the initial members.
        let initial = global.nodes();
        if initial.len() < KEPT_REPLICAS
            && !is_listed(&initial, &args.node)
            && let Ok(status) = status_from(global, &args.node).await
            && member_at(&status, &args.node).is_some_and(is_leaving)
        {
            return serve_while_needed(global, &args.node, &initial).await;
        }
        if is_rollback {
            restart::wait_until_spare(global, &args.node).await;
        }
        return Ok(Code::Ok);
    };
    let mut remover = Remover::new(global);
    loop {
        if let Ok(status) = status_from(global, &args.node).await
            && ensure_enough_nodes(&status, &keep.0).is_err()
        {
            return serve_while_needed(global, &args.node, &keep.0).await;
        }
        let state = remover.advance(|node| is_same(&node.address, &args.node)).await;
        match state {
            State::Done => return Ok(Code::Ok),
            State::Stuck(why) if remover.status.groups().all(|group| group.leader == 0) => {
                return Err(Failure::new(Code::NoLeader, format!("the node stops as a member: {why}")));
            }
            _ => sleep(POLL_INTERVAL).await,
        }
    }
}

/// Keeps the node at `address` running while its removal is open, and then drains it as soon as the cluster can spare it.
/// Gives up once the kept nodes are gone, as after an uninstall.
async fn serve_while_needed(global: &Global, address: &str, keep: &[String]) -> Outcome {
    note("quorate: this node cannot be removed, and serves until replicaCount is raised again");
    let mut kept_seen = Instant::now();
    while kept_seen.elapsed() < ORPHAN_TIMEOUT {
        if let Ok(status) = status_from(global, address).await {
            let Some(node) = member_at(&status, address) else { return Ok(Code::Ok) };
            if status.nodes.iter().any(|other| other.reachable && is_listed(keep, &other.address)) {
                kept_seen = Instant::now();
            }
            // A group without a leader refuses no drain, but needs the node to recover.
            if !is_leaving(node) && status.groups().all(|group| group.leader != 0) {
                let admin = connect::admin(&connect::prefer_other_nodes(global, &status, node))?;
                if admin.node_drain(NodeId(node.id), false).await.is_ok() {
                    return Ok(Code::Ok);
                }
            }
        }
        sleep(POLL_INTERVAL).await;
    }
    Err(Failure::new(Code::Unreachable, "the node stops as a member, because none of the kept nodes answers"))
}

/// The state of the removals after one look at the cluster.
#[derive(Debug, PartialEq, Eq)]
enum State {
    Done,
    Pending,
    /// An obstacle has outlasted its timeout.
    Stuck(String),
    /// Another command has taken a removal back.
    Canceled(String),
}

/// Drives removals, and reports their progress.
struct Remover {
    global: Global,
    /// The latest status. It is empty while no node answers.
    status: StatusView,
    /// The newest topology seen. A status from a lagging node is older.
    epoch: u64,
    /// The surplus nodes that the latest status showed as leaving.
    leaving: BTreeSet<u64>,
    /// The latest report, and since when it has held.
    report: (String, Instant),
    blocked_since: Option<Instant>,
}

impl Remover {
    fn new(global: &Global) -> Remover {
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
    async fn advance(&mut self, is_surplus: impl Fn(&NodeView) -> bool) -> State {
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
        let leaving = surplus.iter().filter(|node| is_leaving(node)).map(|node| node.id).collect();
        let was_leaving = std::mem::replace(&mut self.leaving, leaving);
        if let Some(node) = surplus.iter().find(|node| was_leaving.contains(&node.id) && !is_leaving(node)) {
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

    fn print(&mut self, line: &str) {
        if self.report.0 != line {
            note(&format!("quorate: {line}"));
            self.report = (line.to_owned(), Instant::now());
        }
    }
}

/// What to do next, according to one status.
#[derive(Debug, PartialEq, Eq)]
enum Step<'a> {
    Done,
    Remove(&'a NodeView),
    Wait(String),
    Blocked(String),
}

fn next_step<'a>(status: &StatusView, surplus: &[&'a NodeView]) -> Step<'a> {
    // Nodes that are down go first, and together: a move to one of them would block the removal of any other node.
    let order = |node: &&NodeView| (node.reachable || is_leaving(node), !is_leaving(node), Reverse(node.id));
    let Some(node) = surplus.iter().copied().min_by_key(order) else { return Step::Done };
    if !is_leaving(node) && node.reachable {
        if let Some(other) = status.nodes.iter().find(|other| other.reachable && is_leaving(other)) {
            return Step::Wait(format!("waiting for the removal of {}", other.name()));
        }
        // A removal that cannot finish would still move replicas, and leave the shards with fewer spare ones.
        let is_staying = |other: &&NodeView| !is_leaving(other) && surplus.iter().all(|gone| gone.id != other.id);
        let (up, down): (Vec<_>, Vec<_>) = status.nodes.iter().filter(is_staying).partition(|other| other.reachable);
        if let Some(missing) = down.first().filter(|_| node.replicas > 0 && up.len() < replicas_per_shard(status)) {
            return Step::Blocked(format!("{} has to take over replicas, but is unreachable", missing.name()));
        }
    }
    match removal_blocker(status, node.id) {
        Some(problem) if is_leaving(node) || node.reachable => {
            Step::Blocked(format!("{}: {problem}", still_holds(node)))
        }
        _ if is_leaving(node) => Step::Wait(still_holds(node)),
        _ => Step::Remove(node),
    }
}

/// Fails if the kept nodes are too few for a shard's replicas, which no waiting changes.
fn ensure_enough_nodes(status: &StatusView, keep: &[String]) -> Result<(), Failure> {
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
fn serves_without(status: &StatusView, is_surplus: impl Fn(&NodeView) -> bool) -> bool {
    let is_any_running = status.nodes.iter().any(|node| node.reachable && is_surplus(node));
    status.in_cluster && !is_any_running && status.groups().all(|group| group.leader != 0)
}

/// Requests the removal of all running nodes that are `chosen`. Returns whether `status` already shows them as leaving.
async fn open_removals(global: &Global, status: &StatusView, chosen: impl Fn(&NodeView) -> bool) -> bool {
    let staying =
        Vec::from_iter(status.nodes.iter().filter(|node| node.reachable && !is_leaving(node) && chosen(node)));
    for node in &staying {
        if let Err(failure) = request_removal(global, status, node, false).await {
            note(&format!("quorate: {} is not leaving yet: {}", node.name(), failure.message));
        }
    }
    staying.is_empty()
}

/// Takes back the unfinished removals of the running nodes that are `chosen`.
async fn cancel_removals(global: &Global, status: &StatusView, chosen: impl Fn(&NodeView) -> bool) {
    // A node that has lost its data is leaving too, while its successor has its address.
    let has_successor =
        |node: &NodeView| status.nodes.iter().any(|new| new.id > node.id && new.address == node.address);
    for node in &status.nodes {
        if node.reachable && is_leaving(node) && chosen(node) && !has_successor(node) {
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
    connect::cluster(&Global { endpoints: Some(Endpoints(vec![address.to_owned()])), ..global.clone() }).await
}

/// Returns the newest member with this address. An older one has lost its data.
pub(super) fn member_at<'a>(status: &'a StatusView, address: &str) -> Option<&'a NodeView> {
    status.nodes.iter().filter(|node| is_same(&node.address, address)).max_by_key(|node| node.id)
}

async fn is_listening(global: &Global, address: &str) -> bool {
    matches!(timeout(global.timeout, TcpStream::connect(address)).await, Ok(Ok(_)))
}

fn is_listed(addresses: &[String], address: &str) -> bool {
    addresses.iter().any(|listed| is_same(listed, address))
}

fn is_leaving(node: &NodeView) -> bool {
    node.standing == MembershipState::Leaving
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
