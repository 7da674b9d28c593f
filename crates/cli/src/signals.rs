//! The signals that ask a command to end, for commands that must clean up first.

use std::future::poll_fn;
use std::task::Poll;

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::platform::may_ignore;

/// The handlers of SIGINT, SIGTERM, SIGHUP and SIGQUIT, except for those that the process was started to ignore.
pub(crate) struct Termination(Vec<Signal>);

impl Termination {
    /// Installs the handlers. From then on, these signals no longer end the process.
    pub(crate) fn listen() -> Termination {
        let kinds = [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup(), SignalKind::quit()];
        Termination(kinds.into_iter().filter(|kind| !may_ignore(*kind)).filter_map(|kind| signal(kind).ok()).collect())
    }

    /// Waits for one of the signals. Canceling this call loses none.
    pub(crate) async fn received(&mut self) {
        poll_fn(|context| match self.0.iter_mut().any(|signal| signal.poll_recv(context).is_ready()) {
            true => Poll::Ready(()),
            false => Poll::Pending,
        })
        .await;
    }
}
