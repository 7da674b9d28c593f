//! Lets the streams send their updates a few at a time, so that checks pass between them.
//!
//! Invariant: no stream waits for another to be polled, because a client that does not read can prevent that.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use quorate_client::task;
use tokio::sync::oneshot;

use crate::caps;
use crate::mutex::locked;

/// The waiting streams, each with the work of its update. It is `None` unless a task is waking them.
type Queue = Option<VecDeque<(usize, oneshot::Sender<()>)>>;

/// Clones share the queue.
#[derive(Clone, Default)]
pub(super) struct Pacer(Arc<Mutex<Queue>>);

impl Pacer {
    /// Waits for the turn of an update that handles this many `policies`. The first of a wave does not wait.
    pub(super) async fn turn(&self, policies: usize) {
        let (wake, woken) = oneshot::channel();
        match &mut *locked(&self.0) {
            Some(queue) => queue.push_back((caps::TOPOLOGY_UPDATE_WORK + policies, wake)),
            idle => {
                *idle = Some(VecDeque::new());
                task::spawn(self.clone().wake_in_turn());
                return;
            }
        }
        // The sender is dropped only with the runtime.
        let _ = woken.await;
    }

    async fn wake_in_turn(self) {
        let mut work = 0;
        while let Some((more, wake)) = self.next() {
            work += wake.send(()).map_or(0, |()| more);
            if work >= caps::TOPOLOGY_WORK_PER_TURN {
                work = 0;
                tokio::task::yield_now().await;
            }
        }
    }

    fn next(&self) -> Option<(usize, oneshot::Sender<()>)> {
        let mut queue = locked(&self.0);
        queue.take_if(|queue| queue.is_empty());
        queue.as_mut()?.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn other_tasks_run_between_updates_and_a_stuck_stream_holds_up_none() {
        let (pacer, sent) = (Pacer::default(), Arc::new(AtomicUsize::new(0)));
        pacer.turn(0).await;
        let mut stuck = std::pin::pin!(pacer.turn(0));
        assert!((&mut stuck).now_or_never().is_none());
        for _ in 0..100 {
            let (pacer, sent) = (pacer.clone(), Arc::clone(&sent));
            task::spawn(async move {
                pacer.turn(caps::TOPOLOGY_WORK_PER_TURN).await;
                sent.fetch_add(1, Ordering::Relaxed);
            });
        }
        let mut before = 0;
        while before < 100 {
            tokio::task::yield_now().await;
            let now = sent.load(Ordering::Relaxed);
            assert!(now - before <= 3, "{before} and then {now}");
            before = now;
        }
    }
}
