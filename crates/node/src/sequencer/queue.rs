//! The bounded queue of frames before a shard.
//!
//! Closed while this node does not lead the shard; then it holds nothing. One lock, held for a few instructions a frame.
//!
//! Nobody fills it for all: what waits from one address may be [`caps::QUEUE_SHARE`] times what is left free, so that something
//! always is, for whoever asks little (dynamic thresholds: Choudhury and Hahne, 1998). Sessions do not count, as one can name as many as
//! one likes.

use std::collections::VecDeque;
use std::collections::btree_map::{BTreeMap, Entry};
use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard};

use quorate_core::{Command, Group, NodeId};
use tokio::sync::Notify;

use super::reply::{Failure, ReplySlot};
use super::room::Room;
use crate::caps;
use crate::clock::Monotonic;
use crate::locked;

/// How much may wait before a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueCaps {
    /// Commands.
    pub commands: usize,
    /// Bytes that they take in the log, about.
    pub bytes: usize,
}

/// A frame to be proposed.
#[derive(Debug)]
pub struct Submission {
    /// Its commands.
    pub group: Group,
    /// The address that it came from, if that is known.
    pub from: Option<IpAddr>,
    /// When it came.
    pub arrived: Monotonic,
    /// Later than that it is not proposed.
    pub deadline: Monotonic,
    /// Nothing of it was ever sent before: so nowhere is a copy of it on its way that might yet be granted.
    pub first: bool,
    /// Where its reply goes.
    pub reply: ReplySlot,
}

#[derive(Debug)]
pub(super) struct Queue {
    caps: QueueCaps,
    inner: Mutex<Inner>,
    /// Woken when something comes into an empty queue.
    pub(super) filled: Notify,
}

#[derive(Debug)]
struct Inner {
    open: bool,
    leader: Option<NodeId>,
    stopped: bool,
    waiting: Waiting,
    /// Commands that are on their way through the log.
    in_flight: usize,
    room: Room,
}

/// Frames in the order in which they came.
#[derive(Debug, Default)]
struct Waiting {
    frames: VecDeque<(Submission, Size)>,
    size: Size,
    /// What each address has of them; one for all whose address is not known.
    of_sender: BTreeMap<Option<IpAddr>, Size>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Size {
    commands: usize,
    bytes: usize,
}

impl Inner {
    fn has_room(&mut self, caps: QueueCaps, submission: &Submission, more: Size) -> bool {
        let (held, own) = (self.waiting.size, self.waiting.of(submission));
        fits(held.commands, own.commands, more.commands, caps.commands)
            && fits(held.bytes, own.bytes, more.bytes, caps.bytes)
            && self.room.takes(held.commands + self.in_flight, own.commands, more.commands, submission.arrived)
    }
}

/// Whether so much more goes in beside what is held, where it comes from somebody who has `own` of that waiting already.
pub(super) fn fits(held: usize, own: usize, more: usize, most: usize) -> bool {
    let free = most.saturating_sub(held);
    more <= free && own.saturating_add(more) <= free.saturating_mul(caps::QUEUE_SHARE)
}

impl Waiting {
    fn of(&self, submission: &Submission) -> Size {
        self.of_sender.get(&submission.from).copied().unwrap_or_default()
    }

    fn push(&mut self, submission: Submission, size: Size) {
        self.size.add(size);
        self.of_sender.entry(submission.from).or_default().add(size);
        self.frames.push_back((submission, size));
    }

    fn pop(&mut self) -> Option<(Submission, Size)> {
        let (submission, size) = self.frames.pop_front()?;
        self.size.sub(size);
        if let Entry::Occupied(mut own) = self.of_sender.entry(submission.from) {
            own.get_mut().sub(size);
            // Every frame has some.
            if own.get().bytes == 0 {
                own.remove();
            }
        }
        Some((submission, size))
    }
}

impl Size {
    fn of(group: &Group) -> Size {
        let bytes: usize = group.commands.iter().map(|(_, command)| command_bytes(command)).sum();
        Size { commands: group.commands.len(), bytes: bytes + 32 }
    }

    fn add(&mut self, other: Size) {
        self.commands += other.commands;
        self.bytes += other.bytes;
    }

    fn sub(&mut self, other: Size) {
        self.commands -= other.commands;
        self.bytes -= other.bytes;
    }

    fn fits(self, more: Size, commands: usize, bytes: usize) -> bool {
        self.commands + more.commands <= commands && self.bytes + more.bytes <= bytes
    }
}

/// At least what the command takes in a log entry.
fn command_bytes(command: &Command) -> usize {
    match command {
        Command::Check(check) | Command::Reserve { check, .. } => 32 + 32 * check.limits.len(),
        Command::Refund { charges, .. } => 48 + 56 * charges.len(),
        Command::Settle { charges, .. } => 64 + 64 * charges.len(),
        _ => 48,
    }
}

impl Queue {
    pub(super) fn new(leader: Option<NodeId>, caps: QueueCaps) -> Queue {
        let waiting = Waiting::default();
        let inner = Inner { open: false, leader, stopped: false, waiting, in_flight: 0, room: Room::new() };
        Queue { caps, inner: Mutex::new(inner), filled: Notify::new() }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        locked(&self.inner)
    }

    pub(super) fn push(&self, submission: Submission) {
        let size = Size::of(&submission.group);
        let mut inner = self.lock();
        let failure = if inner.stopped {
            Failure::Stopped
        } else if !inner.open {
            Failure::NotLeader { leader: inner.leader }
        } else if !inner.has_room(self.caps, &submission, size) && !quorate_core::planted!(QueueOverfilled) {
            Failure::Overloaded
        } else {
            let was_empty = inner.waiting.frames.is_empty();
            inner.waiting.push(submission, size);
            drop(inner);
            if was_empty {
                self.filled.notify_one();
            }
            return;
        };
        drop(inner);
        submission.reply.reply(Err(failure));
    }

    /// So many commands are on their way through the log now.
    pub(super) fn set_in_flight(&self, commands: usize) {
        self.lock().in_flight = commands;
    }

    /// The oldest batch in flight is answered, for which its callers have waited for that part of their time; so many commands
    /// are left in flight.
    pub(super) fn answered(&self, left: usize, waited: Option<f64>, now: Monotonic) {
        let mut inner = self.lock();
        let held = inner.waiting.size.commands + inner.in_flight;
        if let Some(waited) = waited {
            inner.room.learn(held, waited, now);
        }
        inner.in_flight = left;
    }

    pub(super) fn is_open(&self) -> Result<(), Option<NodeId>> {
        let inner = self.lock();
        if inner.open { Ok(()) } else { Err(inner.leader) }
    }

    pub(super) fn open(&self, me: Option<NodeId>) {
        let mut inner = self.lock();
        (inner.open, inner.leader, inner.in_flight) = (true, me, 0);
    }

    /// Takes no more frames, and tells those that wait who leads.
    pub(super) fn close(&self, leader: Option<NodeId>) {
        let mut inner = self.lock();
        (inner.open, inner.leader) = (false, leader);
        let waiting = std::mem::take(&mut inner.waiting);
        drop(inner);
        for (submission, _) in waiting.frames {
            submission.reply.reply(Err(Failure::NotLeader { leader }));
        }
    }

    /// Takes no more frames, for good.
    pub(super) fn stop(&self) {
        let mut inner = self.lock();
        (inner.open, inner.stopped) = (false, true);
        let waiting = std::mem::take(&mut inner.waiting);
        drop(inner);
        for (submission, _) in waiting.frames {
            submission.reply.reply(Err(Failure::Stopped));
        }
    }

    /// Sheds what waits in vain.
    pub(super) fn shed(&self, now: Monotonic) {
        let mut late = Vec::new();
        let waiting = &mut self.lock().waiting;
        if waiting.frames.iter().any(|(submission, _)| submission.deadline < now) {
            for (submission, size) in std::mem::take(waiting).frames {
                if submission.deadline < now {
                    late.push(submission.reply);
                } else {
                    waiting.push(submission, size);
                }
            }
        }
        for reply in late {
            reply.reply(Err(Failure::Deadline));
        }
    }

    /// All that waits, as far as one batch takes it, in order; what waits in vain is shed.
    pub(super) fn take_batch(&self, now: Monotonic) -> Vec<Submission> {
        let (mut batch, mut late, mut size) = (Vec::new(), Vec::new(), Size::default());
        let mut inner = self.lock();
        while let Some((front, front_size)) = inner.waiting.frames.front() {
            let (in_time, front_size) = (front.deadline >= now, *front_size);
            let fits = size.fits(front_size, quorate_core::caps::COMMANDS_PER_BATCH, caps::BATCH_BYTES);
            if in_time && !fits && !batch.is_empty() {
                break;
            }
            let Some((submission, _)) = inner.waiting.pop() else { break };
            if in_time {
                size.add(front_size);
                batch.push(submission);
            } else {
                late.push(submission.reply);
            }
        }
        drop(inner);
        for reply in late {
            reply.reply(Err(Failure::Deadline));
        }
        batch
    }
}
