//! The queue of requests for the log's writer task.
//!
//! A group's requests are served in arrival order. Only a group's newest committed mark is kept, and it is written
//! after all requests queued with it. A committed mark therefore never precedes an entry that it covers.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use quorate_core::GroupId;
use tokio::sync::Notify;
use tokio::time::{Instant, Sleep};

use super::entry::{Ballot, Entry, EntryId};
use super::error::LogError;
use super::group::Group;
use super::record::SegmentId;
use crate::mutex::locked;

/// A callback that is called once with the result of a request.
pub(crate) type Done = Box<dyn FnOnce(Result<(), LogError>) + Send>;

/// A request for the writer task.
pub(crate) enum Request {
    Append {
        group: Arc<Group>,
        entries: Vec<Entry>,
        cost: usize,
        done: Done,
    },
    Vote {
        group: Arc<Group>,
        ballot: Ballot,
        done: Done,
    },
    Purge {
        group: GroupId,
        upto: EntryId,
    },
    Truncate {
        group: GroupId,
        after: Option<EntryId>,
    },
    /// Writes and syncs a `Mark` record, to measure the disk.
    Probe,
    /// Makes the writer leave and free all segments up to this one, however much of them is live.
    Retire(SegmentId),
    /// Writes nothing, and completes once all earlier requests are durable.
    Flush {
        done: Done,
    },
}

/// Everything that the writer takes from the queue in one call.
#[derive(Default)]
pub(crate) struct Work {
    pub(crate) requests: Vec<Request>,
    pub(crate) committed: BTreeMap<GroupId, EntryId>,
    pub(crate) closed: bool,
}

#[derive(Default)]
pub(crate) struct Queue {
    inner: Mutex<QueueState>,
    wake: Notify,
}

#[derive(Default)]
pub(crate) struct QueueState {
    work: Work,
    /// True if a caller is waiting for a queued request.
    urgent: bool,
    /// True if the writer's idle timer is running, so that non-urgent requests need not wake it.
    armed: bool,
    truncations: u64,
    failed: Option<LogError>,
}

impl Request {
    /// Returns true if a caller waits for this request to become durable.
    fn urgent(&self) -> bool {
        matches!(self, Request::Append { .. } | Request::Vote { .. } | Request::Flush { .. })
    }

    /// Returns true if this request truncates entries.
    fn is_truncation(&self) -> bool {
        matches!(self, Request::Truncate { .. })
    }

    pub(crate) fn fail(self, error: &LogError) {
        match self {
            Request::Append { done, .. } | Request::Vote { done, .. } | Request::Flush { done } => {
                done(Err(error.clone()));
            }
            Request::Purge { .. } | Request::Truncate { .. } | Request::Probe | Request::Retire(_) => {}
        }
    }
}

impl QueueState {
    /// Fails if the log has failed or is closed.
    pub(crate) fn ensure_open(&self) -> Result<(), LogError> {
        match &self.failed {
            Some(error) => Err(error.clone()),
            None if self.work.closed => Err(LogError::Closed),
            None => Ok(()),
        }
    }
}

impl Queue {
    /// Locks the queue. Callers hold the lock while they update a group's memory and push the request, so that both
    /// happen in the same order.
    pub(crate) fn lock(&self) -> MutexGuard<'_, QueueState> {
        locked(&self.inner)
    }

    pub(crate) fn push(&self, mut inner: MutexGuard<'_, QueueState>, request: Request) {
        let urgent = request.urgent();
        inner.truncations += u64::from(request.is_truncation());
        inner.work.requests.push(request);
        self.wake_up(inner, urgent);
    }

    pub(crate) fn commit(&self, mut inner: MutexGuard<'_, QueueState>, group: GroupId, upto: EntryId) {
        inner.work.committed.insert(group, upto);
        self.wake_up(inner, false);
    }

    fn wake_up(&self, mut inner: MutexGuard<'_, QueueState>, urgent: bool) {
        let wake = if urgent { !std::mem::replace(&mut inner.urgent, true) } else { !inner.armed && !inner.urgent };
        drop(inner);
        if wake {
            self.wake.notify_one();
        }
    }

    /// Rejects further requests. The writer ends once it has served the queued ones.
    pub(crate) fn close(&self) {
        self.lock().work.closed = true;
        self.wake.notify_one();
    }

    /// Returns the total number of truncations ever queued.
    pub(crate) fn truncations(&self) -> u64 {
        self.lock().truncations
    }

    /// Returns true if the queue is closed.
    pub(crate) fn is_closed(&self) -> bool {
        self.lock().work.closed
    }

    /// Fails all queued requests, and makes all future requests fail.
    pub(crate) fn fail(&self, error: &LogError) {
        let mut inner = self.lock();
        inner.failed.get_or_insert_with(|| error.clone());
        let work = std::mem::take(&mut inner.work);
        inner.work.closed = work.closed;
        drop(inner);
        work.requests.into_iter().for_each(|request| request.fail(error));
    }

    /// Takes all queued work without waiting.
    pub(crate) fn take(&self) -> Work {
        let mut inner = self.lock();
        inner.urgent = false;
        inner.armed = false;
        let closed = inner.work.closed;
        Work { closed, ..std::mem::replace(&mut inner.work, Work { closed, ..Work::default() }) }
    }

    /// Waits for an urgent request or for the log to close, then takes all queued work. If non-urgent work is queued or
    /// `has_idle_work` is set, waits for at most `idle`; otherwise waits until `deadline`, if given. The second return
    /// value is true if the wait timed out.
    ///
    /// The caller owns `alarm`, which is reset for each wait. Creating a new timer instead would take the runtime's
    /// lock twice, plus a system call if that timer is the next to fire.
    pub(crate) async fn next(
        &self,
        alarm: &mut Pin<Box<Sleep>>,
        has_idle_work: bool,
        idle: Duration,
        deadline: Option<Instant>,
    ) -> (Work, bool) {
        loop {
            let armed = {
                let mut inner = self.lock();
                if inner.urgent || inner.work.closed {
                    drop(inner);
                    return (self.take(), false);
                }
                inner.armed = has_idle_work || !inner.work.requests.is_empty() || !inner.work.committed.is_empty();
                inner.armed
            };
            let woken = self.wake.notified();
            let Some(deadline) = (if armed { Some(Instant::now() + idle) } else { deadline }) else {
                woken.await;
                continue;
            };
            alarm.as_mut().reset(deadline);
            tokio::select! {
                biased;
                () = woken => {}
                () = alarm.as_mut() => return (self.take(), true),
            }
        }
    }
}
