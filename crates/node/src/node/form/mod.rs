//! Brings a node with `initial_members` into exactly one cluster, without an operator.
//!
//! ```text
//!             ┌─ a member answers ─────────────────────────────► join it (`rejoin`: in place of the former self)
//!  survey ────┤
//!  contacts   └─ all answer, none is a member ─► quiet period ─► agree ─► all initial members agree: the one with
//!                                                                         the lowest address bootstraps it
//! ```
//!
//! A node's *contacts* are its `initial_members`, its `join`, and every member of a cluster that it has ever heard of.
//! It agrees to bootstrap a cluster only while it has accounted for all of them. A member that is on nobody's list
//! makes itself known by an *announcement*, for which the quiet period leaves time.
//!
//! | Module | Purpose |
//! |---|---|
//! | `contacts` | the addresses that the node has heard of, and their file |
//! | `survey` | the conclusion from one round of answers |
//! | `bootstrap` | creating the cluster, with the steps of [`node::bootstrap`](super::bootstrap) |
//! | `announce` | the members' announcements |

mod announce;
mod bootstrap;
mod contacts;
mod survey;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, Mutex};

use futures::future::join_all;
use quorate_client::task;
use quorate_core::text::escape;
use quorate_proto::v1;
use tokio::time::{Instant, sleep};

use self::contacts::Contacts;
use self::survey::{Finding, Wait};
use super::Node;
use super::candidate::{Candidate, identify};
use super::failure::Failure;
use super::join::{AttemptError, try_join};
use super::replacement::holder_of;
use crate::caps;
use crate::identity::ClusterId;
use crate::mutex::locked;
use crate::settings::FormingSettings;
use crate::transport::JoinError;

/// The settings and the state with which a node finds or bootstraps its cluster.
pub(super) struct Forming {
    pub(super) settings: FormingSettings,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    heard: Contacts,
    /// The latest cluster whose members were added to `heard`.
    heard_of: Option<ClusterId>,
    /// The processes that have answered every survey since this time, with no sign of a cluster.
    quiet: Option<(Instant, Vec<u64>)>,
    /// Whether the quiet period has passed.
    agrees: bool,
}

impl Forming {
    pub(super) fn new(settings: FormingSettings) -> Forming {
        Forming { settings, state: Mutex::default() }
    }

    /// Returns whether the node has `initial_members`.
    pub(super) fn is_enabled(&self) -> bool {
        !self.settings.initial_members.is_empty()
    }

    /// Returns the node's part of an `Identify` response, or `None` if it has no `initial_members`.
    pub(super) fn to_wire(&self) -> Option<v1::Forming> {
        self.is_enabled().then(|| v1::Forming {
            members: self.settings.initial_members.clone(),
            shards: self.settings.initial_shards,
            replicas: self.settings.initial_replicas,
            agrees: locked(&self.state).agrees,
        })
    }

    /// Records that `cluster` exists and has these `members`.
    fn hear_of(&self, cluster: ClusterId, members: &[String]) {
        let mut state = locked(&self.state);
        state.heard.extend(members);
        (state.heard_of, state.quiet, state.agrees) = (Some(cluster), None, false);
    }

    /// Records a survey that began at `started`, in which `processes` answered and none knew a cluster. Returns whether
    /// the quiet period has passed.
    fn note_quiet(&self, started: Instant, processes: Vec<u64>) -> bool {
        let mut state = locked(&self.state);
        // A process that has just started may not have received an announcement yet.
        state.quiet.take_if(|(_, before)| *before != processes);
        let (since, _) = state.quiet.get_or_insert((Instant::now(), processes));
        state.agrees = started >= *since + caps::FORM_QUIET_PERIOD;
        state.agrees
    }

    fn withdraw_agreement(&self) {
        let mut state = locked(&self.state);
        (state.quiet, state.agrees) = (None, false);
    }
}

/// Runs until the node is a member of an initialized cluster, and then announces that cluster.
pub(super) async fn run(node: Arc<Node>) {
    if node.member().is_none()
        && let Err(failure) = become_member(&node).await
    {
        return node.fail(failure);
    }
    task::spawn(announce::run(Arc::downgrade(&node)));
    bootstrap::finish(&node).await;
}

/// Surveys the contacts and acts on the result until the node is a member, by this or any other means.
async fn become_member(node: &Node) -> Result<(), Failure> {
    let disk_failure = |error: io::Error| Failure::Failed(error.to_string());
    let mut saved = Contacts::load(&node.env.disk).await.map_err(disk_failure)?;
    locked(&node.forming.state).heard.extend(saved.iter());
    loop {
        let waiting = step(node).await;
        if node.member().is_some() {
            if saved != Contacts::default() {
                Contacts::remove(&node.env.disk).await.map_err(disk_failure)?;
            }
            return Ok(());
        }
        let mut heard = locked(&node.forming.state).heard.clone();
        if quorate_core::planted!(ContactsNotSaved) {
            heard = saved.clone();
        }
        if heard != saved {
            heard.save(&node.env.disk).await.map_err(disk_failure)?;
            saved = heard;
        }
        match waiting {
            Ok(()) => {}
            Err(Wait::Fatal(failure)) => return Err(failure),
            Err(reason) => {
                report(node, &reason);
                sleep(reason.retry_delay()).await;
            }
        }
    }
}

/// Publishes and logs the reason why the node waits.
fn report(node: &Node, reason: &Wait) {
    let text = reason.to_string();
    if node.readiness.wait(&text) {
        let text = escape::line(&text);
        if reason.needs_operator() { tracing::warn!("{text}") } else { tracing::info!("{text}") }
    }
}

/// Surveys the contacts once, and joins or bootstraps a cluster if the answers allow it.
async fn step(node: &Node) -> Result<(), Wait> {
    let (forming, started) = (&node.forming, Instant::now());
    let asked = contacts_of(node);
    let answers = ask(node, &asked).await;
    for candidate in answers.iter().flatten() {
        if let Some(cluster) = candidate.held_cluster() {
            forming.hear_of(cluster, &candidate.known_members());
        }
    }
    let finding = survey::conclude(&node.advertise(), &forming.settings, answers).and_then(|finding| match finding {
        Finding::Empty(_) => ensure_nothing_heard(node, &asked).map(|()| finding),
        Finding::Cluster { .. } => Ok(finding),
    });
    match finding.inspect_err(|_| forming.withdraw_agreement())? {
        Finding::Cluster { id, members } => join(node, id, &members).await,
        Finding::Empty(all) if forming.note_quiet(started, all.iter().map(|one| one.process).collect()) => {
            bootstrap::begin(node, all).await
        }
        Finding::Empty(_) => Err(Wait::Quiet),
    }
}

/// Returns the addresses that the node must account for before it agrees to bootstrap a cluster.
fn contacts_of(node: &Node) -> BTreeSet<String> {
    let mut all: BTreeSet<String> = locked(&node.forming.state).heard.iter().cloned().collect();
    if quorate_core::planted!(HeardMembersIgnored) {
        all.clear();
    }
    all.extend(node.forming.settings.initial_members.iter().cloned().chain(node.join_addresses()));
    all.extend(node.member_file().into_iter().filter(|file| file.joined()).flat_map(|file| file.members));
    all
}

/// Asks the nodes at `addresses` for their identities.
async fn ask(node: &Node, addresses: impl IntoIterator<Item = &String>) -> Vec<Result<Candidate, tonic::Status>> {
    join_all(addresses.into_iter().map(|address| identify(node, address))).await
}

/// Checks that the node knows of no member beyond those that it has `asked`.
fn ensure_nothing_heard(node: &Node, asked: &BTreeSet<String>) -> Result<(), Wait> {
    let caller = *node.misdirected.borrow();
    let heard_of = locked(&node.forming.state).heard_of;
    match caller {
        // An ordinary call between members does not carry the caller's address, so nothing can account for it.
        Some((cluster, _)) if heard_of != Some(cluster) => Err(Wait::Called(cluster)),
        _ if contacts_of(node) != *asked => Err(Wait::Quiet),
        _ => Ok(()),
    }
}

/// Makes one attempt to join `cluster` through each of its running `members`.
async fn join(node: &Node, cluster: ClusterId, members: &[Candidate]) -> Result<(), Wait> {
    // Read this after the survey. A node is reserved before any member of its cluster is activated, so a node that is
    // still unreserved now is not one of the first members.
    match node.member_file() {
        Some(file) if file.identity.cluster != cluster => return Err(Wait::ReservedElsewhere(file.identity.cluster)),
        Some(file) if !file.joined() => return Err(Wait::Activation),
        Some(_) => {}
        // Asking would be refused too, but each refusal is an entry in the control group's log.
        None if !node.forming.settings.rejoin => {
            if let Some(former) =
                members.iter().map(|member| holder_of(&node.advertise(), &member.nodes)).min().flatten()
            {
                return Err(Wait::DataLost(former));
            }
        }
        None => {}
    }
    let mut problem = None;
    for member in members {
        match try_join(node, &member.address).await {
            Ok(()) => return Ok(()),
            Err(AttemptError::Local(error)) => return Err(Wait::Fatal(Failure::Failed(error.to_string()))),
            Err(AttemptError::Member(JoinError::Removed(why))) => return Err(Wait::Fatal(Failure::Removed(why))),
            Err(AttemptError::Member(error)) => _ = problem.get_or_insert(error),
        }
    }
    Err(problem.map_or(Wait::Activation, Wait::Join))
}
