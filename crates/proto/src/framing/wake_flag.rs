//! Lets a task that serves connections poll only those of its sources that have woken it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

/// Remembers whether one source has woken its task since the source last returned `Pending`.
#[derive(Debug, Default)]
pub struct WakeFlag {
    /// The flag, and the waker that sets it. `None` until the first poll.
    relay: Option<(Arc<Relay>, Waker)>,
    /// Whether the source waits for a wake-up.
    is_waiting: bool,
}

#[derive(Debug)]
struct Relay {
    is_woken: AtomicBool,
    task: Waker,
}

impl Wake for Relay {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::Release);
        self.task.wake_by_ref();
    }
}

impl WakeFlag {
    /// Has the source polled next time, because the task itself has given it work.
    pub fn set(&mut self) {
        self.is_waiting = false;
    }

    /// Calls `source`, unless it would certainly return `Pending`.
    pub fn poll<T>(&mut self, cx: &Context<'_>, source: impl FnOnce(&mut Context<'_>) -> Poll<T>) -> Poll<T> {
        self.relay.take_if(|(relay, _)| !relay.task.will_wake(cx.waker()));
        let (relay, waker) = self.relay.get_or_insert_with(|| {
            let relay = Arc::new(Relay { is_woken: AtomicBool::new(true), task: cx.waker().clone() });
            (Arc::clone(&relay), Waker::from(relay))
        });
        let is_woken = relay.is_woken.load(Ordering::Acquire) && relay.is_woken.swap(false, Ordering::AcqRel);
        if self.is_waiting && !is_woken {
            return Poll::Pending;
        }
        let polled = source(&mut Context::from_waker(waker));
        self.is_waiting = polled.is_pending();
        polled
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn waiting_source_is_polled_only_after_a_wake_up_or_set() {
        let (mut flag, mut polls, (sender, mut receiver)) = (WakeFlag::default(), 0, oneshot::channel());
        let mut sender = Some(sender);
        let mut poll = |flag: &mut WakeFlag, cx: &Context<'_>| {
            let polled = flag.poll(cx, |cx| {
                polls += 1;
                std::pin::Pin::new(&mut receiver).poll(cx)
            });
            polled.map(|value| (value, polls))
        };
        let received = poll_fn(|cx| {
            let Some(sender) = sender.take() else { return poll(&mut flag, cx) };
            assert!(poll(&mut flag, cx).is_pending() && poll(&mut flag, cx).is_pending());
            flag.set();
            assert!(poll(&mut flag, cx).is_pending() && poll(&mut flag, cx).is_pending());
            tokio::spawn(async { sender.send(7) });
            Poll::Pending
        });
        assert_eq!(received.await, (Ok(7), 3));
    }
}
