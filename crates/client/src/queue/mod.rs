//! The per-shard command queue. Callers append commands directly to frames, and the engine takes whole frames.
//!
//! The queue is the only state that both callers and the engine modify. A caller holds the lock while it appends a few
//! bytes, and the engine while it takes a frame. A push wakes the engine only if it starts a frame or the command has
//! the earliest timeout.

pub(crate) mod breaker;
pub(crate) mod frame;
pub(crate) mod gather;
pub(crate) mod lane;
pub(crate) mod outcome;
pub(crate) mod reply;
pub(crate) mod routes;
mod window;

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

use quorate_core::ShardId;
use tokio::sync::mpsc;
use tokio::time::Instant;

use self::breaker::BreakerGate;
use self::frame::{ExpiryHooks, FrameBuilder, KeyCommand};
use self::lane::{Lane, Order};
use self::outcome::Failure;
use self::reply::ReplySlot;
use self::window::Window;
use crate::caps;
use crate::error::{Error, ErrorKind};
use crate::types::check_spec::CheckSpec;

/// The commands that are waiting to be sent to one shard.
#[derive(Debug)]
pub(crate) struct Queue {
    pub(crate) shard: ShardId,
    /// The state of the shard's circuit breaker, which callers consult before they queue a check.
    pub(crate) gate: BreakerGate,
    wake_engine: mpsc::UnboundedSender<ShardId>,
    inner: Mutex<Inner>,
}

/// The reason why a queue accepts no more commands.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CloseReason {
    /// The client was closed.
    Client,
    /// The shard was removed from the topology.
    Shard,
}

impl CloseReason {
    pub(crate) fn failure(self) -> Failure {
        match self {
            CloseReason::Client => Failure::Final(Error::closed()),
            CloseReason::Shard => {
                let text =
                    "the shard was removed from the topology, and no other shard owns the key yet; nothing was charged";
                Failure::StaleRoute(Error::new(ErrorKind::Unavailable, text))
            }
        }
    }
}

#[derive(Debug, Default)]
struct Inner {
    frames: VecDeque<FrameBuilder>,
    /// The command count and key bytes of the last frame taken, used to preallocate the next one.
    last_frame_size: (usize, usize),
    commands: usize,
    bytes: usize,
    /// Whether the engine has been notified and has not handled the notification yet.
    notified: bool,
    /// A lower bound on the first timeout of the queued commands.
    earliest: Option<Instant>,
    closed: Option<CloseReason>,
    /// The number of commands that the engine has taken and that await a response.
    in_flight: usize,
    window: Window,
}

impl Inner {
    /// Returns the number of commands that are queued or in flight.
    fn outstanding(&self) -> usize {
        self.commands + self.in_flight
    }

    /// Returns the index of the frame that takes a command, or `None` if it needs a new one.
    fn frame_for(&self, order: Order, bytes: usize) -> Option<usize> {
        let suits = |at: &usize| self.frames[*at].order.lane == order.lane && self.frames[*at].has_space(bytes);
        let last = self.frames.len().checked_sub(1)?;
        if suits(&last) {
            return Some(last);
        }
        if !order.may_overtake(self.frames[last].order) {
            // It would wait for that frame anyway.
            return self.frames[last].has_space(bytes).then_some(last);
        }
        last.checked_sub(1).filter(suits)
    }

    /// Returns the index of the oldest frame whose lane `is_open`, unless it must wait for an older one.
    fn next_in(&self, is_open: impl Fn(Lane) -> bool) -> Option<usize> {
        let at = self.frames.iter().position(|frame| is_open(frame.order.lane))?;
        self.frames.range(..at).all(|older| self.frames[at].order.may_overtake(older.order)).then_some(at)
    }
}

impl Queue {
    /// Creates an empty queue. `wake_engine` can be unbounded because each queue has at most one notification in it.
    pub(crate) fn new(shard: ShardId, wake_engine: mpsc::UnboundedSender<ShardId>) -> Queue {
        Queue { shard, gate: BreakerGate::new(shard), wake_engine, inner: Mutex::default() }
    }

    /// Queues a check whose policies were resolved in policy set `version`.
    pub(crate) fn check(&self, spec: &CheckSpec<'_>, version: u64, slot: ReplySlot) {
        self.push(Order::of_check(spec), spec.bytes(), true, slot, |frame, slot| frame.check(spec, version, slot))
    }

    /// Queues a command other than a check.
    pub(crate) fn operation(&self, operation: &KeyCommand<'_, '_>, version: u64, slot: ReplySlot) {
        // Only reservations ask for something new. The other operations free capacity, or record what has happened.
        let windowed = matches!(operation, KeyCommand::Reserve { .. });
        self.push(Order::of_operation(operation), operation.bytes(), windowed, slot, |frame, slot| {
            frame.operation(operation, version, slot)
        })
    }

    /// Appends a command to a frame, which may be a new one. Fails `slot` immediately if the queue is
    /// closed or full, or if the command is `windowed` and the congestion window is full.
    fn push(
        &self,
        order: Order,
        bytes: usize,
        windowed: bool,
        slot: ReplySlot,
        into: impl FnOnce(&mut FrameBuilder, ReplySlot),
    ) {
        let due = slot.due();
        let mut inner = self.lock();
        if let Some(closed) = inner.closed {
            drop(inner);
            return slot.answer(Err(closed.failure()));
        }
        if inner.commands >= caps::QUEUED_COMMANDS || inner.bytes + bytes > caps::QUEUED_BYTES {
            let error = overloaded(self.shard, inner.commands);
            drop(inner);
            return slot.answer(Err(Failure::Final(error)));
        }
        let outstanding = inner.outstanding();
        if windowed && !inner.window.has_space(outstanding) {
            drop(inner);
            let text = format!(
                "shard {} was recently overloaded at this level of concurrency, so the client rejected the call; nothing was charged: shed load",
                self.shard
            );
            return slot.answer(Err(Failure::Overloaded(Error::new(ErrorKind::Overloaded, text))));
        }

        inner.commands += 1;
        inner.bytes += bytes;
        let found = inner.frame_for(order, bytes);
        if found.is_none() {
            let (commands, bytes) = inner.last_frame_size;
            let mut frame = FrameBuilder::with_capacity(commands, bytes);
            frame.order = order;
            inner.frames.push_back(frame);
        }
        let at = found.unwrap_or(inner.frames.len() - 1);
        inner.frames[at].order.add(order);
        into(&mut inner.frames[at], slot);
        let sooner = inner.earliest.is_none_or(|earliest| due < earliest);
        if sooner {
            inner.earliest = Some(due);
        }
        if (found.is_none() || sooner) && !inner.notified {
            inner.notified = true;
            // Sending fails only if the client is closed. The caller then gets an error when its slot is dropped.
            let _ = self.wake_engine.send(self.shard);
        }
    }

    /// Records the number of commands that are currently in flight.
    pub(crate) fn set_in_flight(&self, commands: usize) {
        self.lock().in_flight = commands;
    }

    /// Shrinks the congestion window because the shard rejected, as overloaded, a frame that was sent at `sent`.
    pub(crate) fn on_overload(&self, sent: Instant, now: Instant) {
        let mut inner = self.lock();
        let outstanding = inner.outstanding();
        inner.window.on_overload(outstanding, sent, now);
    }

    /// Grows the congestion window because the shard answered `commands` commands.
    pub(crate) fn on_answered(&self, commands: usize) {
        self.lock().window.on_answered(commands);
    }

    /// Acknowledges the queue's notification, and returns a lower bound on the first timeout of the queued commands.
    pub(crate) fn acknowledge_wakeup(&self) -> Option<Instant> {
        let mut inner = self.lock();
        inner.notified = false;
        inner.earliest
    }

    /// Removes and returns the oldest frame.
    pub(crate) fn take(&self) -> Option<FrameBuilder> {
        self.take_in(|_| true)
    }

    /// Returns whether [`take_in`](Self::take_in) would return a frame.
    pub(crate) fn has_frame_in(&self, is_open: impl Fn(Lane) -> bool) -> bool {
        self.lock().next_in(is_open).is_some()
    }

    /// Removes and returns the next frame of a lane that `is_open`.
    pub(crate) fn take_in(&self, is_open: impl Fn(Lane) -> bool) -> Option<FrameBuilder> {
        let mut inner = self.lock();
        let at = inner.next_in(is_open)?;
        let frame = inner.frames.remove(at)?;
        inner.commands -= frame.len();
        inner.bytes -= frame.bytes();
        inner.last_frame_size = (frame.len(), frame.bytes());
        if inner.frames.is_empty() {
            inner.earliest = None;
        }
        Some(frame)
    }

    /// Fails commands whose deadline has passed and drops abandoned ones. Returns the next timeout.
    pub(crate) fn expire(&self, now: Instant, hooks: ExpiryHooks<'_>) -> Option<Instant> {
        let mut inner = self.lock();
        let mut earliest = None;
        inner.frames.retain_mut(|frame| {
            let next = frame.expire(now, hooks);
            earliest = [earliest, next].into_iter().flatten().min();
            next.is_some()
        });
        inner.commands = inner.frames.iter().map(FrameBuilder::len).sum();
        inner.bytes = inner.frames.iter().map(FrameBuilder::bytes).sum();
        inner.earliest = earliest;
        earliest
    }

    /// Rejects all future commands, and returns the frames that were still queued.
    pub(crate) fn close(&self, why: CloseReason) -> Vec<FrameBuilder> {
        let mut inner = self.lock();
        inner.closed = Some(why);
        inner.commands = 0;
        inner.bytes = 0;
        inner.earliest = None;
        inner.frames.drain(..).collect()
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        // Poisoning can be ignored: nothing under this lock can panic while the state is inconsistent.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn overloaded(shard: ShardId, waiting: usize) -> Error {
    let text = format!(
        "this client's queue for shard {shard} is full ({waiting} commands); nothing was charged: shed load, or add capacity"
    );
    Error::new(ErrorKind::Overloaded, text)
}
