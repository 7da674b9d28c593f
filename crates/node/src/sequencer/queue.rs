//! The bounded queue of frames waiting to be proposed to one shard.
//!
//! While this node does not lead the shard, the queue is closed and empty, except that it holds frames during an
//! election. It has one lock, which is held only briefly per frame.
//!
//! A frame that finds the queue empty is first offered to the leader's [`FastPath`] on the submitting task, so that an
//! early answer needs no task switch.
//!
//! No single client can fill the queue: one address may occupy at most [`caps::QUEUE_SHARE_FACTOR`] times the remaining
//! free space, so some is always left for light users (dynamic thresholds; Choudhury and Hahne, 1998). The limit is per
//! address and not per session, because a client can claim any number of sessions.

use std::collections::VecDeque;
use std::collections::btree_map::{BTreeMap, Entry};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::task::{Context, Poll, Waker};

use quorate_core::{CommandList, NodeId, TimeLag};

use super::admission::{AdmissionLimit, Sample, fits_share};
use super::reply::{Failure, ReplySlot};
use crate::caps;
use crate::clock::Monotonic;
use crate::mutex::locked;

/// The capacity of a shard's queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct QueueCaps {
    /// The maximum number of queued commands.
    pub commands: usize,
    /// The maximum estimated size of the queued commands as log entries, in bytes.
    pub bytes: usize,
}

/// A frame to be proposed.
#[derive(Debug)]
pub(crate) struct QueuedFrame {
    pub(crate) group: CommandList,
    /// The sender's address, if known.
    pub(crate) from: Option<IpAddr>,
    pub(crate) arrived: Monotonic,
    /// The time after which the frame is no longer proposed.
    pub(crate) deadline: Monotonic,
    /// True if no part of the frame has been sent before, so that no other copy of it can still be granted.
    pub(crate) first: bool,
    pub(crate) reply: ReplySlot,
}

impl QueuedFrame {
    /// Returns the number of commands.
    pub(super) fn commands(&self) -> usize {
        self.group.commands.len()
    }

    pub(super) fn size(&self) -> Size {
        Size::of(&self.group)
    }
}

/// The part of a leader that can be used without its task.
pub(super) trait FastPath: Send + Sync {
    /// Answers the frame or adds it to an entry. Returns what is left of it if it must be queued instead.
    fn serve(&self, submission: QueuedFrame) -> Option<QueuedFrame>;
    /// Returns the shard's current time.
    fn time(&self) -> TimeLag;
    /// Makes the shard's time jump forward to the cluster clock.
    fn end_lag(&self);
}

#[derive(Debug)]
pub(super) struct Queue {
    caps: QueueCaps,
    inner: Mutex<Inner>,
}

#[derive(Debug)]
struct Inner {
    open: bool,
    /// True if frames are queued although the queue is not open, until an election's result is known.
    is_holding: bool,
    leader: Option<NodeId>,
    stopped: bool,
    waiting: Waiting,
    /// The number of commands that have left the queue, and whose callers wait for a commit.
    in_flight: usize,
    staged: Staged,
    admission: AdmissionLimit,
    fast_path: Option<Weak<dyn FastPath>>,
    /// Wakes the leader's task.
    waker: Option<Waker>,
    /// True if the fast path has left work for the leader's task.
    is_woken: bool,
}

/// The queued frames, in arrival order.
#[derive(Debug, Default)]
struct Waiting {
    frames: VecDeque<(QueuedFrame, Size)>,
    size: Size,
    /// The total size queued per sender. Senders of unknown address share the `None` entry.
    by_sender: BTreeMap<Option<IpAddr>, Size>,
}

/// The commands in flight that are in no proposal yet. They still count against the queue's capacity.
#[derive(Debug, Default)]
struct Staged {
    commands: usize,
    by_sender: BTreeMap<Option<IpAddr>, usize>,
}

/// The size of some frames as part of a log entry.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Size {
    commands: usize,
    bytes: usize,
}

impl Inner {
    /// Returns the reason why a submission of size `size` is rejected, if it is.
    fn rejection(&mut self, caps: QueueCaps, submission: &QueuedFrame, size: Size) -> Option<Failure> {
        if self.stopped {
            Some(Failure::Stopped)
        } else if !self.open && !self.is_holding {
            Some(Failure::NotLeader { leader: self.leader })
        } else {
            (!self.admits(caps, submission, size)).then_some(Failure::Overloaded)
        }
    }

    /// Returns whether a submission of size `more` is within both the queue's capacity and the admission limit.
    fn admits(&mut self, caps: QueueCaps, submission: &QueuedFrame, more: Size) -> bool {
        let (held, own) = (self.waiting.size, self.waiting.of_same_sender(submission));
        let outstanding = own.commands + self.staged.by_sender.get(&submission.from).unwrap_or(&0);
        let admitted = fits_share(held.commands + self.staged.commands, outstanding, more.commands, caps.commands)
            && fits_share(held.bytes, own.bytes, more.bytes, caps.bytes)
            && self.admission.admits(held.commands + self.in_flight, outstanding, more.commands, submission.arrived);
        if quorate_core::planted!(QueueOverfilled) {
            return true;
        }
        admitted
    }
}

impl Waiting {
    fn of_same_sender(&self, submission: &QueuedFrame) -> Size {
        self.by_sender.get(&submission.from).copied().unwrap_or_default()
    }

    fn push(&mut self, submission: QueuedFrame, size: Size) {
        self.size.add(size);
        self.by_sender.entry(submission.from).or_default().add(size);
        self.frames.push_back((submission, size));
    }

    fn pop(&mut self) -> Option<(QueuedFrame, Size)> {
        let (submission, size) = self.frames.pop_front()?;
        self.size.sub(size);
        if let Entry::Occupied(mut own) = self.by_sender.entry(submission.from) {
            own.get_mut().sub(size);
            // Every frame has a nonzero size, so 0 bytes means that the sender has no frames left.
            if own.get().bytes == 0 {
                own.remove();
            }
        }
        Some((submission, size))
    }
}

impl Size {
    pub(super) fn of(group: &CommandList) -> Size {
        let bytes: usize = group.commands.iter().map(|(_, command)| command.max_encoded_bytes()).sum();
        Size { commands: group.commands.len(), bytes: bytes + 32 }
    }

    pub(super) fn add(&mut self, other: Size) {
        self.commands += other.commands;
        self.bytes += other.bytes;
    }

    fn sub(&mut self, other: Size) {
        self.commands -= other.commands;
        self.bytes -= other.bytes;
    }

    /// Returns whether an entry of this size can take `more`. An empty entry takes any frame.
    pub(super) fn fits(self, more: Size) -> bool {
        self.bytes == 0
            || (self.commands + more.commands <= quorate_core::caps::COMMANDS_PER_BATCH
                && self.bytes + more.bytes <= caps::BATCH_BYTES)
    }
}

impl Queue {
    pub(super) fn new(leader: Option<NodeId>, caps: QueueCaps) -> Queue {
        let inner = Inner {
            open: false,
            is_holding: false,
            leader,
            stopped: false,
            waiting: Waiting::default(),
            in_flight: 0,
            staged: Staged::default(),
            admission: AdmissionLimit::new(),
            fast_path: None,
            waker: None,
            is_woken: false,
        };
        Queue { caps, inner: Mutex::new(inner) }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        locked(&self.inner)
    }

    pub(super) fn push(&self, mut submission: QueuedFrame) {
        let mut may_bypass = true;
        loop {
            let size = submission.size();
            let mut inner = self.lock();
            if let Some(failure) = inner.rejection(self.caps, &submission, size) {
                drop(inner);
                return submission.reply.reply(Err(failure));
            }
            let is_empty = inner.waiting.frames.is_empty();
            may_bypass &= is_empty && inner.open;
            let Some(fast_path) = inner.fast_path.as_ref().filter(|_| may_bypass).and_then(Weak::upgrade) else {
                inner.waiting.push(submission, size);
                let waker = inner.waker.take_if(|_| is_empty);
                drop(inner);
                return waker.into_iter().for_each(Waker::wake);
            };
            drop(inner);
            let Some(rest) = fast_path.serve(submission) else { return };
            (submission, may_bypass) = (rest, false);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lock().waiting.frames.is_empty()
    }

    /// Wakes the leader's task, even if no frame is queued.
    pub(super) fn wake(&self) {
        let mut inner = self.lock();
        inner.is_woken = true;
        let waker = inner.waker.take();
        drop(inner);
        waker.into_iter().for_each(Waker::wake);
    }

    /// Is ready after a call of [`wake`](Self::wake), or if a frame is queued and the leader `takes_frames`.
    pub(super) fn poll_work(&self, context: &Context<'_>, takes_frames: bool) -> Poll<()> {
        let mut inner = self.lock();
        if std::mem::take(&mut inner.is_woken) || (takes_frames && !inner.waiting.frames.is_empty()) {
            return Poll::Ready(());
        }
        inner.waker = Some(context.waker().clone());
        Poll::Pending
    }

    /// Records that `commands` commands of a sender wait in an entry that has not been proposed yet.
    pub(super) fn stage(&self, from: Option<IpAddr>, commands: usize) {
        let mut inner = self.lock();
        inner.in_flight += commands;
        inner.staged.commands += commands;
        *inner.staged.by_sender.entry(from).or_default() += commands;
    }

    /// Records that the entry with the staged commands has been proposed or dropped.
    pub(super) fn clear_staged(&self) {
        self.lock().staged = Staged::default();
    }

    /// Records that `commands` more commands have been proposed.
    pub(super) fn add_in_flight(&self, commands: usize) {
        self.lock().in_flight += commands;
    }

    /// Records that the oldest batch in flight has completed, leaving `in_flight` commands in flight.
    pub(super) fn batch_completed(&self, in_flight: usize, sample: Option<Sample>, now: Monotonic) {
        let mut inner = self.lock();
        let held = inner.waiting.size.commands + inner.in_flight;
        if let Some(sample) = sample {
            inner.admission.adjust(held, sample, now);
        }
        inner.in_flight = in_flight;
    }

    pub(super) fn is_open(&self) -> Result<(), Option<NodeId>> {
        let inner = self.lock();
        if inner.open { Ok(()) } else { Err(inner.leader) }
    }

    pub(super) fn accepts(&self) -> Result<(), Option<NodeId>> {
        let inner = self.lock();
        if inner.open || inner.is_holding { Ok(()) } else { Err(inner.leader) }
    }

    /// Queues frames until the next call of [`open`](Self::open), [`close`](Self::close) or [`stop`](Self::stop).
    pub(super) fn hold(&self, leader: Option<NodeId>) {
        let mut inner = self.lock();
        (inner.open, inner.is_holding, inner.leader, inner.in_flight) = (false, true, leader, 0);
    }

    /// Accepts frames for the leader `me`.
    pub(super) fn open(&self, me: Option<NodeId>) {
        let mut inner = self.lock();
        (inner.open, inner.is_holding, inner.leader, inner.in_flight) = (true, false, me, 0);
        inner.staged = Staged::default();
    }

    /// Offers frames to `fast_path` while the queue is open and empty.
    pub(super) fn set_fast_path(&self, fast_path: Weak<dyn FastPath>) {
        self.lock().fast_path = Some(fast_path);
    }

    /// Returns the leader, while its term lasts.
    pub(super) fn fast_path(&self) -> Option<Arc<dyn FastPath>> {
        self.lock().fast_path.as_ref()?.upgrade()
    }

    /// Stops accepting frames, and fails the queued ones with [`Failure::NotLeader`].
    pub(super) fn close(&self, leader: Option<NodeId>) {
        let mut inner = self.lock();
        (inner.open, inner.is_holding, inner.leader) = (false, false, leader);
        let waiting = std::mem::take(&mut inner.waiting);
        drop(inner);
        for (submission, _) in waiting.frames {
            submission.reply.reply(Err(Failure::NotLeader { leader }));
        }
    }

    /// Stops accepting frames permanently, and fails the queued ones with [`Failure::Stopped`].
    pub(super) fn stop(&self) {
        let mut inner = self.lock();
        (inner.open, inner.is_holding, inner.stopped) = (false, false, true);
        let waiting = std::mem::take(&mut inner.waiting);
        drop(inner);
        for (submission, _) in waiting.frames {
            submission.reply.reply(Err(Failure::Stopped));
        }
    }

    /// Fails the queued frames whose deadline has passed.
    pub(super) fn fail_expired(&self, now: Monotonic) {
        let mut expired = Vec::new();
        let waiting = &mut self.lock().waiting;
        if waiting.frames.iter().any(|(submission, _)| submission.deadline < now) {
            for (submission, size) in std::mem::take(waiting).frames {
                if submission.deadline < now {
                    expired.push(submission.reply);
                } else {
                    waiting.push(submission, size);
                }
            }
        }
        for reply in expired {
            reply.reply(Err(Failure::Deadline));
        }
    }

    /// Moves as many frames to `batch` as fit in an entry that already has `size`, in arrival order. Expired frames are
    /// failed instead. Returns whether frames remain in the queue.
    pub(super) fn take_batch(&self, now: Monotonic, mut size: Size, batch: &mut Vec<QueuedFrame>) -> bool {
        let mut expired = Vec::new();
        let mut inner = self.lock();
        while let Some((front, front_size)) = inner.waiting.frames.front() {
            let in_time = front.deadline >= now;
            if in_time && !size.fits(*front_size) {
                break;
            }
            let Some((submission, front_size)) = inner.waiting.pop() else { break };
            if in_time {
                size.add(front_size);
                batch.push(submission);
            } else {
                expired.push(submission.reply);
            }
        }
        let has_more = !inner.waiting.frames.is_empty();
        drop(inner);
        for reply in expired {
            reply.reply(Err(Failure::Deadline));
        }
        has_more
    }
}
