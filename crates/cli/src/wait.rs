//! The `--wait` and `--no-wait` options, and the loop that polls a background operation until it completes.

use std::time::Duration;

use clap::Args;
use tokio::time::{sleep, timeout};

use crate::connect;
use crate::duration;
use crate::exit::{Code, Failure};
use crate::global::Global;
use crate::output::note;
use crate::progress::Progress;
use crate::views::cluster::StatusView;

/// Interval between two requests for the cluster's status.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Options that control waiting for a background operation.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct WaitOptions {
    /// Return as soon as the cluster accepts the operation, which continues in the background
    #[arg(long, conflicts_with = "wait")]
    no_wait: bool,
    /// How long to wait for completion; after that, the operation continues in the background
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_nonzero, default_value = "10m")]
    wait: Duration,
}

/// The result of waiting for a background operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum WaitOutcome {
    /// The operation completed.
    Done,
    /// The command did not wait for the operation.
    NotWaited,
    /// `--wait` expired. Holds the latest progress message.
    TimedOut(String),
}

impl WaitOutcome {
    /// Returns the command's exit code.
    pub(crate) fn code(&self) -> Code {
        if matches!(self, WaitOutcome::TimedOut(_)) { Code::Unfinished } else { Code::Ok }
    }

    /// Returns the latest progress message if the wait timed out.
    pub(crate) fn waits_for(self) -> Option<String> {
        if let WaitOutcome::TimedOut(what) = self { Some(what) } else { None }
    }
}

impl WaitOptions {
    /// Returns false if `--no-wait` was given.
    pub(crate) fn waits(self) -> bool {
        !self.no_wait
    }

    /// Unless `--no-wait` was given, polls the cluster until the operation completes or `--wait` expires. Prints each
    /// new progress message to standard error.
    ///
    /// # Errors
    /// Fails with [`Code::Conflict`] if the operation is canceled or superseded.
    pub(crate) async fn wait(
        self,
        global: &Global,
        progress: impl FnMut(&StatusView) -> Progress,
    ) -> Result<WaitOutcome, Failure> {
        if self.no_wait {
            return Ok(WaitOutcome::NotWaited);
        }
        let outcome = self.poll(global, progress).await?;
        if matches!(outcome, WaitOutcome::TimedOut(_)) {
            note("quorate: --wait expired; the operation continues in the background");
        }
        Ok(outcome)
    }

    /// Like [`wait`](Self::wait), for an event that the command needs before it can start its operation.
    pub(crate) async fn poll(
        self,
        global: &Global,
        progress: impl FnMut(&StatusView) -> Progress,
    ) -> Result<WaitOutcome, Failure> {
        let report = |line: &str| note(&format!("quorate: {line}"));
        until_done(self.wait, async || connect::cluster(global).await, progress, report).await
    }
}

/// Polls until the operation completes or `max_wait` expires, and calls `report` whenever the progress message changes.
/// A failed poll counts as a progress message. A status with an older topology epoch than one already seen is ignored.
async fn until_done(
    max_wait: Duration,
    mut poll: impl AsyncFnMut() -> Result<StatusView, Failure>,
    mut progress: impl FnMut(&StatusView) -> Progress,
    mut report: impl FnMut(&str),
) -> Result<WaitOutcome, Failure> {
    let mut waits_for = "no node has reported progress yet".to_owned();
    let done = timeout(max_wait, async {
        let mut newest = 0;
        loop {
            let seen = match poll().await {
                Ok(status) if status.epoch < newest => None,
                Ok(status) => {
                    newest = status.epoch;
                    Some(progress(&status))
                }
                Err(failure) => Some(Progress::Pending(failure.message)),
            };
            match seen {
                Some(Progress::Done) => return Ok(()),
                Some(Progress::Canceled(why)) => return Err(Failure::new(Code::Conflict, why)),
                Some(Progress::Pending(what)) if what != waits_for => {
                    report(&what);
                    waits_for = what;
                }
                _ => {}
            }
            sleep(POLL_INTERVAL).await;
        }
    });
    match done.await {
        Ok(outcome) => outcome.map(|()| WaitOutcome::Done),
        Err(_) => Ok(WaitOutcome::TimedOut(waits_for)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs [`until_done`] on scripted polls, each an (epoch, progress message) or an error. The last poll repeats.
    /// Returns the reported messages and the result.
    async fn reported(polls: &[Result<(u64, &str), &str>]) -> (Vec<String>, Result<WaitOutcome, Failure>) {
        let (mut at, mut reported) = (0, Vec::new());
        let poll = async || {
            at += 1;
            let seen = polls[polls.len().min(at) - 1].map_err(|why| Failure::new(Code::Unreachable, why))?;
            Ok(StatusView { epoch: seen.0, name: seen.1.into(), ..StatusView::default() })
        };
        let progress = |status: &StatusView| match status.name.as_str() {
            "done" => Progress::Done,
            "over" => Progress::Canceled("over".into()),
            what => Progress::Pending(what.into()),
        };
        let outcome = until_done(Duration::from_secs(60), poll, progress, |line| reported.push(line.to_owned())).await;
        (reported, outcome)
    }

    #[tokio::test(start_paused = true)]
    async fn progress_changes_are_reported_until_done() {
        let polls =
            [Ok((1, "two")), Ok((1, "two")), Err("unreachable"), Ok((2, "one")), Ok((1, "two")), Ok((2, "done"))];
        assert_eq!(
            reported(&polls).await,
            (vec!["two".into(), "unreachable".into(), "one".into()], Ok(WaitOutcome::Done))
        );
    }

    #[tokio::test(start_paused = true)]
    async fn timeout_returns_the_last_progress_and_cancellation_fails() {
        assert_eq!(reported(&[Ok((1, "two"))]).await, (vec!["two".into()], Ok(WaitOutcome::TimedOut("two".into()))));
        let (_, outcome) = reported(&[Ok((1, "two")), Ok((2, "over"))]).await;
        assert_eq!(outcome, Err(Failure::new(Code::Conflict, "over")));
        let unanswered = async || std::future::pending::<Result<StatusView, Failure>>().await;
        let outcome = until_done(POLL_INTERVAL, unanswered, |_| Progress::Done, |_| ()).await;
        assert_eq!(outcome, Ok(WaitOutcome::TimedOut("no node has reported progress yet".into())));
    }
}
