//! Records reports of past use and settlements once, through an outage. Envoy never repeats them.
//!
//! ```text
//!  report ─► check ── does not fit ─► adjustment ─► recorded
//!              └────── no answer ─────────┴─► queue: the same step again, under the same request ID
//! ```
//!
//! The queue is in memory, and bounded in length and time. Whatever is given up is counted and logged.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use quorate_client::limits::Limits;
use quorate_client::{Client, Decision, Error, ErrorKind, Fallback, RequestId};
use quorate_core::Floor;
use quorate_http::throttle::Throttle;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

use super::caps;
use super::config::Limit;
use super::cost::Action;
use super::request_limits::Hit;
use super::reservations::Reserved;
use crate::metrics;

/// The queue of reports and settlements. Clones share it.
#[derive(Clone, Debug)]
pub(super) struct Reports(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    client: Client,
    /// One permit for each of [`caps::QUEUED_REPORTS`].
    slots: Arc<Semaphore>,
    /// One permit for each of [`caps::REPORT_ATTEMPTS`].
    attempts: Semaphore,
    lost: AtomicUsize,
    log: Throttle,
}

/// A report that the cluster has not confirmed yet.
struct Report {
    limit: Limit,
    key: String,
    cost: u64,
    floor: Floor,
    /// Whether the cost is counted if it does not fit.
    may_owe: bool,
    step: Step,
    /// `None` once the cluster has said that it cannot store a request ID.
    id: Option<u128>,
    /// Whether the present step has been sent before.
    is_repeat: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Check,
    Adjust,
}

enum Work {
    Report(Report),
    Settlement { limits: Box<Limits>, reserved: Reserved, actual: u64 },
}

/// The state of a piece of work after an attempt.
enum Progress {
    Done,
    /// The next attempt can follow at once.
    Advanced,
    Waiting,
    Lost(String),
}

impl Reports {
    pub(super) fn new(client: Client) -> Reports {
        let (slots, attempts) = (Arc::new(Semaphore::new(caps::QUEUED_REPORTS)), Semaphore::new(caps::REPORT_ATTEMPTS));
        Reports(Arc::new(Shared { client, slots, attempts, lost: AtomicUsize::new(0), log: Throttle::default() }))
    }

    /// Records the cost of `hit`, or else queues it. Returns the result of its check, and the time until the key has
    /// recovered if it now has a debt.
    pub(super) async fn record(&self, hit: &Hit) -> (Result<Decision, Error>, Option<Duration>) {
        let (client, started, mut report) = (&self.0.client, Instant::now(), Report::of(hit));
        let (mut checked, mut progress) = report.check(client, None).await;
        if matches!(progress, Progress::Advanced) && report.step == Step::Check {
            (checked, progress) = report.check(client, None).await;
        }
        let mut reset_after = None;
        if matches!(progress, Progress::Advanced) {
            (reset_after, progress) = report.adjust(client, client.default_deadline()).await;
        }
        self.follow(Work::Report(report), progress, started);
        (checked, reset_after)
    }

    /// Queues the cost of `hit`, which has not been sent.
    pub(super) fn defer(&self, hit: &Hit) {
        self.follow(Work::Report(Report::of(hit)), Progress::Advanced, Instant::now());
    }

    /// Queues the reports among `hits`, none of which has been sent.
    pub(super) fn defer_all(&self, hits: &[Hit]) {
        hits.iter().filter(|hit| hit.same_as.is_none() && hit.is_durable()).for_each(|hit| self.defer(hit));
    }

    /// Records the cost of `hit` without a check, or else queues it.
    pub(super) async fn add(&self, hit: &Hit) {
        let (started, mut report) = (Instant::now(), Report { step: Step::Adjust, ..Report::of(hit) });
        let (_, progress) = report.adjust(&self.0.client, self.0.client.default_deadline()).await;
        self.follow(Work::Report(report), progress, started);
    }

    /// Settles a reservation, or else queues that. Fails if the settlement is lost.
    pub(super) async fn settle(&self, limits: &Limits, reserved: &Reserved, actual: u64) -> Result<(), Error> {
        let started = Instant::now();
        match reserved.settle(limits, actual).await {
            Err(error) if error.kind().is_transient() => {
                let work = Work::Settlement { limits: Box::new(limits.clone()), reserved: reserved.clone(), actual };
                self.follow(work, Progress::Waiting, started);
                Ok(())
            }
            result => result,
        }
    }

    /// Returns the length of the queue.
    pub(super) fn queued(&self) -> usize {
        caps::QUEUED_REPORTS - self.0.slots.available_permits()
    }

    /// Returns the number of reports and settlements that have been given up.
    pub(super) fn lost(&self) -> usize {
        self.0.lost.load(Ordering::Relaxed)
    }

    /// Queues `work` if it is unfinished.
    fn follow(&self, work: Work, progress: Progress, started: Instant) {
        match progress {
            Progress::Done => return,
            Progress::Lost(why) => return self.lose(&work, &why),
            Progress::Advanced | Progress::Waiting => {}
        }
        let Ok(slot) = Arc::clone(&self.0.slots).try_acquire_owned() else {
            return self.lose(&work, "the queue of reports is full");
        };
        let reports = self.clone();
        tokio::spawn(async move {
            reports.repeat(work, started + caps::REPORT_TIMEOUT).await;
            drop(slot);
        });
    }

    async fn repeat(&self, mut work: Work, until: Instant) {
        loop {
            // It is held through the pause, so the length of the queue does not change the rate of failing attempts.
            let _permit = self.0.attempts.acquire().await;
            // A later copy might outlive the record of its request ID, and be counted again.
            if Instant::now() >= until {
                return self.lose(&work, "the cluster has not confirmed it in time");
            }
            // Boxed, so that work which only waits stays small.
            let progress = Box::pin(work.attempt(&self.0.client)).await;
            match progress {
                Progress::Done => return,
                Progress::Lost(why) => return self.lose(&work, &why),
                Progress::Advanced => {}
                Progress::Waiting => sleep(caps::REPORT_RETRY_INTERVAL.mul_f64(rand::random_range(0.5..=1.0))).await,
            }
        }
    }

    fn lose(&self, work: &Work, why: &str) {
        self.0.lost.fetch_add(1, Ordering::Relaxed);
        metrics::report_lost();
        if !self.0.log.admits() {
            return;
        }
        match work {
            Work::Report(Report { limit, key, cost, .. }) => {
                tracing::error!(policy = limit.policy(), ?key, cost, "a report of past use may be lost: {why}");
            }
            Work::Settlement { actual, .. } => {
                tracing::error!(actual, "a settlement may be lost, so its estimate stays charged: {why}");
            }
        }
    }
}

impl Work {
    async fn attempt(&mut self, client: &Client) -> Progress {
        match self {
            Work::Report(report) => match report.step {
                // A local share has seen the first attempt.
                Step::Check => report.check(client, Some(Fallback::FailClosed)).await.1,
                Step::Adjust => report.adjust(client, caps::CORRECTION_TIMEOUT).await.1,
            },
            Work::Settlement { limits, reserved, actual } => match reserved.settle(limits, *actual).await {
                Ok(()) => Progress::Done,
                Err(error) if error.kind().is_transient() => Progress::Waiting,
                Err(error) => Progress::Lost(error.to_string()),
            },
        }
    }
}

impl Report {
    fn of(hit: &Hit) -> Report {
        Report {
            limit: hit.limit.clone(),
            key: hit.key.clone(),
            cost: hit.cost,
            floor: hit.floor,
            may_owe: hit.action != Action::ReportWithinLimit,
            step: Step::Check,
            id: Some(rand::random_range(0..u128::MAX)),
            is_repeat: false,
        }
    }

    fn request_id(&self) -> Option<RequestId> {
        let text = format!("{:032x}/{}", self.id?, self.step as u8);
        Some(RequestId::new(text).ttl(caps::REPORT_REQUEST_TTL).retry(self.is_repeat))
    }

    /// Charges the cost if it fits. With a `fallback`, no caller waits for the answer.
    async fn check(&mut self, client: &Client, fallback: Option<Fallback>) -> (Result<Decision, Error>, Progress) {
        let mut check = client.check(self.limit.policy(), &*self.key).cost(self.cost).leave(self.floor);
        check = match fallback {
            Some(fallback) => check.on_unavailable(fallback).deadline(caps::CORRECTION_TIMEOUT),
            None => check.deadline(client.default_deadline()),
        };
        if let Some(size) = self.limit.size() {
            check = check.limit(size.into());
        }
        if let Some(id) = self.request_id() {
            check = check.request_id(id);
        }
        let result = check.max_delay(Duration::ZERO).await;
        // A policy in shadow mode may charge a cost that does not fit.
        let is_uncounted = |decision: &Decision| decision.limits.iter().any(|limit| !limit.allowed && !limit.charged);
        let progress = match &result {
            Ok(decision) => match decision.cause() {
                Some(error) => self.after_failure(error),
                None if is_uncounted(decision) => self.after_denial(),
                None => Progress::Done,
            },
            Err(error) if error.kind() == ErrorKind::CostAboveMax => self.after_denial(),
            Err(error) => self.after_failure(error),
        };
        (result, progress)
    }

    /// Counts the cost in any case. Also returns the time until the key has recovered.
    async fn adjust(&mut self, client: &Client, deadline: Duration) -> (Option<Duration>, Progress) {
        let mut adjust = client.adjust(self.limit.policy(), &*self.key, self.cost.cast_signed()).deadline(deadline);
        if let Some(length) = self.limit.length() {
            adjust = adjust.window(length);
        }
        if let Some(id) = self.request_id() {
            adjust = adjust.request_id(id);
        }
        match adjust.await {
            Ok(after) => (Some(after.reset_after), Progress::Done),
            Err(error) => (None, self.after_failure(&error)),
        }
    }

    fn after_denial(&mut self) -> Progress {
        (self.step, self.is_repeat) = (Step::Adjust, false);
        if self.may_owe { Progress::Advanced } else { Progress::Done }
    }

    fn after_failure(&mut self, error: &Error) -> Progress {
        self.is_repeat = true;
        let is_id_refused = matches!(error.kind(), ErrorKind::IdempotencyFull | ErrorKind::Unsupported);
        if self.id.is_some() && is_id_refused && !error.may_have_charged() {
            self.id = None;
            return Progress::Advanced;
        }
        let is_safe_to_repeat = self.id.is_some() || !error.may_have_charged();
        if error.kind().is_transient() && is_safe_to_repeat {
            Progress::Waiting
        } else {
            Progress::Lost(error.to_string())
        }
    }
}
