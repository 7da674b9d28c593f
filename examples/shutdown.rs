//! Graceful shutdown for the example services. On SIGTERM (as in a deployment) or Ctrl-C, a service stops accepting
//! requests and finishes the ones in flight.

#![allow(clippy::print_stderr, reason = "examples print their output")]

use std::io;
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::sleep;

/// Tracks the shutdown of this process.
#[derive(Clone, Debug)]
pub struct Shutdown {
    stage: watch::Receiver<Stage>,
    /// Each [spawned](Self::spawn) task holds a receiver of this channel until it finishes.
    work: watch::Sender<()>,
}

#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
enum Stage {
    Serving,
    Requested,
    Overdue,
}

impl Shutdown {
    /// Installs the signal handlers, so that the signals no longer kill the process. After a signal, work in flight
    /// gets a grace period of `GRACE_MS` milliseconds, or 10 s by default.
    ///
    /// # Errors
    /// Fails if `GRACE_MS` is not a number or a signal handler cannot be installed.
    pub fn listen() -> io::Result<Shutdown> {
        let grace = std::env::var("GRACE_MS").map_or(Ok(10_000), |text| text.parse::<u64>());
        let grace = grace.map_err(|error| io::Error::other(format!("GRACE_MS must be milliseconds: {error}")))?;
        let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
        let (stage, seen) = watch::channel(Stage::Serving);
        tokio::spawn(async move {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
            stage.send_replace(Stage::Requested);
            sleep(Duration::from_millis(grace)).await;
            stage.send_replace(Stage::Overdue);
        });
        Ok(Shutdown { stage: seen, work: watch::Sender::new(()) })
    }

    /// Completes when shutdown is requested.
    pub fn requested(&self) -> impl Future<Output = ()> + use<> {
        self.reaches(Stage::Requested)
    }

    /// Completes when the grace period has expired.
    pub fn overdue(&self) -> impl Future<Output = ()> + use<> {
        self.reaches(Stage::Overdue)
    }

    fn reaches(&self, stage: Stage) -> impl Future<Output = ()> + use<> {
        let mut seen = self.stage.clone();
        async move {
            drop(seen.wait_for(|now| *now >= stage).await);
        }
    }

    /// Spawns a task that outlives its caller, and that [`finish`](Self::finish) waits for. The task must end promptly
    /// once shutdown is [overdue](Self::overdue).
    pub fn spawn<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
        let in_flight = self.work.subscribe();
        tokio::spawn(async move {
            let result = work.await;
            drop(in_flight);
            result
        })
    }

    /// Runs a server that stops when shutdown is [requested](Self::requested), and drops it if shutdown is
    /// [overdue](Self::overdue). Then waits for the [spawned](Self::spawn) tasks.
    ///
    /// # Errors
    /// Returns the server's error.
    pub async fn finish<E>(&self, server: impl IntoFuture<Output = Result<(), E>>) -> Result<(), E> {
        let ended = tokio::select! {
            ended = server.into_future() => ended,
            () = self.overdue() => {
                eprintln!("the grace period has expired; aborting the remaining work");
                Ok(())
            }
        };
        self.work.closed().await;
        ended
    }
}
