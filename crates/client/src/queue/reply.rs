//! The two ends of the channel that carries a command's outcome from the engine to its caller.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};

use futures::FutureExt as _;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::gather::ResultSlot;
use super::outcome::{Failure, Outcome};
use crate::caps;
use crate::error::Error;

/// The future on which a caller waits for a command's outcome.
#[derive(Debug)]
pub(crate) struct OutcomeReceiver(oneshot::Receiver<Outcome>);

impl Future for OutcomeReceiver {
    type Output = Outcome;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Outcome> {
        // The sender is dropped without an outcome only if the client has shut down.
        self.0.poll_unpin(cx).map(|received| received.unwrap_or_else(|_| Err(Failure::Final(Error::abandoned()))))
    }
}

/// The destination for one command's outcome, with the command's deadline.
#[derive(Debug)]
pub(crate) struct ReplySlot {
    reply: Reply,
    deadline: Instant,
    /// The time at which the circuit breaker counts the command as timed out. `None` once it has been counted.
    overdue_at: Option<Instant>,
}

/// Tells the engine that the caller of a refundable command has stopped waiting.
#[derive(Debug, Default)]
pub(crate) struct Cancellation {
    is_canceled: AtomicBool,
    /// If set, the deadline cancels the command too, and the caller gets its error here.
    on_timeout: Mutex<Option<oneshot::Sender<Error>>>,
}

impl Cancellation {
    /// Returns a cancellation that the command's deadline triggers, and the receiver of the resulting error.
    pub(crate) fn at_deadline() -> (Cancellation, oneshot::Receiver<Error>) {
        let (sender, receiver) = oneshot::channel();
        (Cancellation { on_timeout: Mutex::new(Some(sender)), ..Cancellation::default() }, receiver)
    }

    pub(crate) fn cancel(&self) {
        self.is_canceled.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_canceled(&self) -> bool {
        self.is_canceled.load(Ordering::Relaxed)
    }
}

#[derive(Debug)]
enum Reply {
    Single(oneshot::Sender<Outcome>),
    /// Once the caller has canceled, the outcome is needed only to refund the charge.
    Refundable(oneshot::Sender<Outcome>, Arc<Cancellation>),
    Batched(ResultSlot),
}

impl ReplySlot {
    /// Returns a slot for a single command, and the receiver of its outcome.
    pub(crate) fn single(deadline: Instant) -> (ReplySlot, OutcomeReceiver) {
        let (reply, outcome) = oneshot::channel();
        (ReplySlot::new(Reply::Single(reply), deadline), OutcomeReceiver(outcome))
    }

    /// Like [`single`](Self::single), for a command that the circuit breaker counts as timed out at `overdue_at` already.
    pub(crate) fn overdue_at(deadline: Instant, overdue_at: Instant) -> (ReplySlot, OutcomeReceiver) {
        let (slot, outcome) = ReplySlot::single(deadline);
        (ReplySlot { overdue_at: Some(overdue_at.min(deadline)), ..slot }, outcome)
    }

    /// Like [`single`](Self::single), for a command that is refunded if the caller cancels it. The circuit breaker
    /// counts it as timed out at `overdue_at`, when the caller may turn to the fallback.
    pub(crate) fn refundable(
        deadline: Instant,
        overdue_at: Instant,
        cancellation: Arc<Cancellation>,
    ) -> (ReplySlot, OutcomeReceiver) {
        let (reply, outcome) = oneshot::channel();
        let slot = ReplySlot::new(Reply::Refundable(reply, cancellation), deadline);
        (ReplySlot { overdue_at: Some(overdue_at.min(deadline)), ..slot }, OutcomeReceiver(outcome))
    }

    /// Returns a slot for one check of a `check_many`.
    pub(crate) fn batched(result_slot: ResultSlot, deadline: Instant) -> ReplySlot {
        ReplySlot::new(Reply::Batched(result_slot), deadline)
    }

    fn new(reply: Reply, deadline: Instant) -> ReplySlot {
        ReplySlot { reply, deadline, overdue_at: Some(deadline) }
    }

    /// Returns the time until which the outcome is useful. It is extended after a cancellation, to learn what to
    /// refund.
    pub(crate) fn deadline(&self) -> Instant {
        match &self.reply {
            Reply::Refundable(_, cancellation) if cancellation.is_canceled() => {
                self.deadline + caps::BACKGROUND_REFUND_TIMEOUT
            }
            _ => self.deadline,
        }
    }

    /// Returns the slot's next timeout: the time at which it becomes overdue, and after that its deadline.
    pub(crate) fn due(&self) -> Instant {
        self.overdue_at.unwrap_or_else(|| self.deadline())
    }

    /// Returns whether the command has become overdue. Returns true at most once.
    pub(crate) fn take_overdue(&mut self, now: Instant) -> bool {
        self.overdue_at.take_if(|overdue_at| *overdue_at <= now).is_some()
    }

    /// If the deadline is meant to cancel this command, gives the caller `error` and keeps waiting for the outcome.
    pub(crate) fn cancel_at_deadline(&self, error: &dyn Fn() -> Error) {
        if let Reply::Refundable(_, cancellation) = &self.reply
            && let Some(caller) = cancellation.on_timeout.lock().unwrap_or_else(PoisonError::into_inner).take()
        {
            cancellation.cancel();
            drop(caller.send(error()));
        }
    }

    /// Returns whether the outcome is still needed: by the caller, or for a refund if the command `may_have_run`.
    pub(crate) fn is_awaited(&self, may_have_run: bool) -> bool {
        match &self.reply {
            Reply::Single(reply) => !reply.is_closed(),
            Reply::Refundable(reply, cancellation) => {
                !reply.is_closed() && (may_have_run || !cancellation.is_canceled())
            }
            Reply::Batched(result_slot) => result_slot.is_awaited(),
        }
    }

    pub(crate) fn answer(self, outcome: Outcome) {
        match self.reply {
            // Sending fails if the caller has stopped waiting, and then the outcome is not needed.
            Reply::Single(reply) | Reply::Refundable(reply, _) => drop(reply.send(outcome)),
            Reply::Batched(result_slot) => result_slot.fill(outcome),
        }
    }
}
