//! Lets a leader finish work that must not be cut off, before it gives up the leadership in an orderly way.
//!
//! The sequencer holds a [`HandoverDelay`] while the shard's escrow is open. Every transfer and shutdown first calls
//! [`Handover::begin`], which the sequencer answers by closing the escrow, so that the next leader forfeits nothing.
//!
//! Invariant: no delay starts while a hand-over is in progress.

use tokio::sync::watch;

use crate::caps;

/// Coordinates one group's hand-overs with its proposer. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Handover(watch::Sender<State>);

#[derive(Debug, Default)]
pub(crate) struct State {
    handovers: usize,
    delays: usize,
    is_stopping: bool,
    /// Whether a leadership has ended without a hand-over since this was last read.
    was_deposed: bool,
}

impl State {
    fn is_requested(&self) -> bool {
        self.handovers > 0 || self.is_stopping
    }
}

/// A hand-over in progress. It ends when this is dropped.
#[derive(Debug)]
#[must_use]
pub(crate) struct HandoverGuard(Handover);

/// Makes hand-overs wait until this is dropped, each for at most [`caps::HANDOVER_DELAY_TIMEOUT`].
#[derive(Debug)]
pub(crate) struct HandoverDelay(Handover);

impl Handover {
    /// Starts a hand-over, and waits a bounded time for the proposer to be ready for it.
    pub(crate) async fn begin(&self) -> HandoverGuard {
        self.0.send_modify(|state| state.handovers += 1);
        let guard = HandoverGuard(self.clone());
        let mut state = self.0.subscribe();
        let _ = tokio::time::timeout(caps::HANDOVER_DELAY_TIMEOUT, state.wait_for(|state| state.delays == 0)).await;
        guard
    }

    /// Requests a hand-over that never ends, because the node is stopping.
    pub(crate) fn announce_stop(&self) {
        self.0.send_modify(|state| state.is_stopping = true);
    }

    /// Records that this replica has stopped leading.
    pub(super) fn end_leadership(&self) {
        self.0.send_if_modified(|state| {
            state.was_deposed |= !state.is_requested();
            false
        });
    }

    /// Returns whether an election has ended a leadership of this replica since the last call.
    pub(crate) fn take_deposed(&self) -> bool {
        let mut was_deposed = false;
        self.0.send_if_modified(|state| {
            was_deposed = std::mem::take(&mut state.was_deposed);
            false
        });
        was_deposed
    }

    /// Returns whether a hand-over is in progress.
    pub(crate) fn is_requested(&self) -> bool {
        self.0.borrow().is_requested()
    }

    /// Delays future hand-overs. Returns `None` if one is in progress.
    pub(crate) fn delay(&self) -> Option<HandoverDelay> {
        let is_delayed = self.0.send_if_modified(|state| {
            state.delays += usize::from(!state.is_requested());
            !state.is_requested()
        });
        is_delayed.then(|| HandoverDelay(self.clone()))
    }

    /// Returns a channel that changes whenever [`is_requested`](Self::is_requested) may have.
    pub(crate) fn subscribe(&self) -> watch::Receiver<State> {
        self.0.subscribe()
    }
}

impl Drop for HandoverGuard {
    fn drop(&mut self) {
        self.0.0.send_modify(|state| state.handovers -= 1);
    }
}

impl Drop for HandoverDelay {
    fn drop(&mut self) {
        self.0.0.send_modify(|state| state.delays -= 1);
    }
}
