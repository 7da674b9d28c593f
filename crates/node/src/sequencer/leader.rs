//! The sequencer's task: it drives a [`LeaderTerm`] while this node leads the shard, and waits while it does not.
//!
//! The task's channels and its one timer last for the whole term, so a wake-up allocates and registers nothing.

use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{self, Poll, Waker};

use futures::stream::{self, BoxStream, SelectAll, StreamExt};
use quorate_core::{Applied, Bounds, NodeId, Term};
use tokio::sync::watch;
use tokio::time::{Instant, Sleep};

use super::context::Context;
use super::in_flight::Proposal;
use super::own_entries::{OwnEntries, PolicyFeed};
use super::proposer::Proposer;
use super::queue::Queue;
use super::term::{Interest, LeaderTerm};
use super::version::reach_serving_version;
use crate::caps;
use crate::clock::ClusterClock;
use crate::mutex::locked;
use crate::raft::{Leadership, ProposeError};

/// Watches the shard's leadership, and leads whenever this node is the leader. Returns when the leadership channel
/// closes.
pub(super) async fn run<S: Proposer>(
    shard: Arc<S>,
    clock: ClusterClock,
    policies: PolicyFeed,
    bounds: Bounds,
    queue: Arc<Queue>,
) {
    let mut leadership = shard.leadership();
    loop {
        let now = *leadership.borrow_and_update();
        if now.is_self {
            let ready = async {
                reach_serving_version(&*shard, &queue, now.leader).await;
                if !clock.read().1.trusted {
                    // The wait for the clock has no bound, so hold no frames during it.
                    queue.close(now.leader);
                }
                clock.trusted().await;
            };
            tokio::select! {
                biased;
                () = term_ended(&leadership, now.term) => queue.close(successor(&leadership)),
                () = ready => {}
            }
            if !has_ended(&leadership, now.term) {
                let context = Context::new(Arc::clone(&shard), clock.clone(), Arc::clone(&queue), now.term);
                lead(context, now.leader, policies.clone(), bounds, &leadership).await;
            }
        } else if now.term > Term(0) && now.leader.is_none_or(|leader| shard.is_local(leader)) {
            // An election is in progress, or this node has won it and has yet to apply its first entry.
            queue.hold(now.leader);
            if tokio::time::timeout(caps::ELECTION_HOLD_TIMEOUT, leadership.clone().changed()).await.is_err() {
                queue.close(now.leader);
            }
        } else {
            queue.close(now.leader);
        }
        // If the leadership changed during the term, this returns immediately.
        if leadership.changed().await.is_err() {
            queue.stop();
            return;
        }
    }
}

/// Runs the leader's loop until the term of `context` ends.
async fn lead<S: Proposer>(
    context: Context<S>,
    me: Option<NodeId>,
    policies: PolicyFeed,
    bounds: Bounds,
    leadership: &watch::Receiver<Leadership>,
) {
    let (shard, queue, term) = (Arc::clone(&context.shard), Arc::clone(&context.queue), context.term);
    let (versions, handovers) = (shard.allowed_version(), shard.handover().subscribe());
    let mut events = Events {
        changes: stream::select_all([
            changes(leadership.clone()),
            changes(policies.clone()),
            changes(versions),
            changes(shard.directives()),
            changes(handovers),
            changes(context.clock.steps()),
        ]),
        tickets: VecDeque::new(),
        timer: pin!(tokio::time::sleep_until(Instant::now())),
        is_timer_set: false,
    };
    let state = Arc::new(Mutex::new(LeaderTerm::new(context, me, OwnEntries::new(&*shard, policies, bounds))));
    queue.set_fast_path(Arc::<Mutex<LeaderTerm<S>>>::downgrade(&state));
    queue.open(me);
    let mut rounds = shard.rounds();
    loop {
        let interest = locked(&state).advance(rounds.as_mut());
        if let Err(error) = propose_all(&*shard, &state, &mut events.tickets).await {
            tracing::debug!(shard = %shard.id(), %term, %error, "failed to propose an entry");
            locked(&state).reject(&error);
            break;
        }
        // Frames can arrive as fast as they are answered early, so let other tasks run now and then.
        tokio::task::coop::consume_budget().await;
        let event = poll_fn(|context| events.poll(context, &queue, &interest));
        let event = match rounds.as_mut().filter(|_| interest.next_round) {
            None => event.await,
            Some(member) => tokio::select! {
                biased;
                event = event => event,
                () = member.next_round() => Event::Work,
            },
        };
        match event {
            Event::Change if has_ended(leadership, term) => break,
            Event::Change => locked(&state).recheck(),
            Event::Outcome(outcome) => locked(&state).complete(outcome),
            Event::Work => {}
        }
    }
    locked(&state).step_down(successor(leadership), events.tickets.drain(..).map(final_outcome));
    drop(state);
    // If Raft rejected a proposal, the leadership channel may not show the change yet.
    term_ended(leadership, term).await;
}

/// Passes the term's new entries to Raft, in order.
async fn propose_all<S: Proposer>(
    shard: &S,
    state: &Mutex<LeaderTerm<S>>,
    tickets: &mut VecDeque<S::Ticket>,
) -> Result<(), ProposeError> {
    loop {
        let Some(proposal) = locked(state).next_proposal() else { return Ok(()) };
        tickets.push_back(match proposal {
            Proposal::Append(entry) => shard.propose(entry).await?,
            Proposal::ConfirmRead => shard.confirm_read().ok_or(ProposeError::Unknown)?,
        });
    }
}

/// Returns a proposal's outcome if it is known already.
fn final_outcome(ticket: impl Future<Output = Result<Applied, ProposeError>>) -> Result<Applied, ProposeError> {
    // An exhausted task budget must not hide the outcome.
    match pin!(tokio::task::coop::unconstrained(ticket)).poll(&mut task::Context::from_waker(Waker::noop())) {
        Poll::Ready(outcome) => outcome,
        Poll::Pending => Err(ProposeError::Unknown),
    }
}

/// An event that wakes the leader's loop.
enum Event {
    /// The leadership, the policies, the allowed version, the directives, the clock or the state of a hand-over has changed.
    Change,
    /// The oldest entry in flight has been applied, or has failed.
    Outcome(Result<Applied, ProposeError>),
    /// Frames have arrived, time has passed, or a round has ended.
    Work,
}

/// The sources of a leader's events.
struct Events<'a, T> {
    changes: SelectAll<BoxStream<'static, ()>>,
    /// The ticket of each entry in flight, oldest first.
    tickets: VecDeque<T>,
    timer: Pin<&'a mut Sleep>,
    is_timer_set: bool,
}

impl<T: Future<Output = Result<Applied, ProposeError>> + Unpin> Events<'_, T> {
    fn poll(&mut self, context: &mut task::Context<'_>, queue: &Queue, interest: &Interest) -> Poll<Event> {
        if self.changes.poll_next_unpin(context).is_ready() {
            return Poll::Ready(Event::Change);
        }
        if let Some(Poll::Ready(outcome)) = self.tickets.front_mut().map(|ticket| Pin::new(ticket).poll(context)) {
            self.tickets.pop_front();
            return Poll::Ready(Event::Outcome(outcome));
        }
        if queue.poll_work(context, interest.frames).is_ready() {
            return Poll::Ready(Event::Work);
        }
        // The timer is never postponed: under load, one needless wake-up costs less than a reset per entry.
        if let Some(time) = interest.time.filter(|time| !self.is_timer_set || *time < self.timer.deadline()) {
            self.timer.as_mut().reset(time);
            self.is_timer_set = true;
        }
        if self.is_timer_set && self.timer.as_mut().poll(context).is_ready() {
            self.is_timer_set = false;
            return Poll::Ready(Event::Work);
        }
        Poll::Pending
    }
}

/// Returns a stream with an item for each change of a channel's value, and one when the channel closes.
fn changes<T: Send + Sync + 'static>(channel: watch::Receiver<T>) -> BoxStream<'static, ()> {
    let next = |mut channel: watch::Receiver<T>| async { channel.changed().await.ok().map(|()| ((), channel)) };
    stream::unfold(channel, next).chain(stream::iter([()])).boxed()
}

/// Returns the leader to which frames are sent after this node's term has ended, if it is known.
fn successor(leadership: &watch::Receiver<Leadership>) -> Option<NodeId> {
    let now = *leadership.borrow();
    now.leader.filter(|_| !now.is_self)
}

fn has_ended(leadership: &watch::Receiver<Leadership>, term: Term) -> bool {
    let now = *leadership.borrow();
    !now.is_self || now.term != term || leadership.has_changed().is_err()
}

/// Waits until this node no longer leads in `term`. The change stays marked as unseen in `leadership`.
async fn term_ended(leadership: &watch::Receiver<Leadership>, term: Term) {
    let mut watcher = leadership.clone();
    let _ = watcher.wait_for(|now| !now.is_self || now.term != term).await;
}
