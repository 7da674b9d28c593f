//! The latest answers of the cluster, their age, and each policy's recent rates.
//!
//! A failed poll keeps the previous answer and marks it as stale. Times are durations since the start of the program.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use quorate_client::admin::{Activity, TopKeys};
use quorate_core::PolicyId;

use super::rates::{Meter, Point, Sample};
use crate::caps;
use crate::exit::Failure;
use crate::views::cluster::StatusView;
use crate::views::health::{HealthView, Problem};

/// The shortest interval between two polls of the keys, which cost a node more than its counters do.
const KEYS_MIN_INTERVAL: Duration = Duration::from_secs(2);
/// The time that an answer may take before the previous one is stale. A node waits a second for one that hangs.
const ANSWER_GRACE: Duration = Duration::from_secs(3);

/// The options that determine how often the cluster is polled, and how far back.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timing {
    pub(crate) interval: Duration,
    /// The time over which keys are counted.
    pub(crate) window: Duration,
}

impl Timing {
    pub(super) fn keys_interval(self) -> Duration {
        self.interval.max(KEYS_MIN_INTERVAL)
    }
}

/// The result of one poll.
#[derive(Debug)]
pub(crate) enum Update {
    Status(Result<StatusView, Failure>),
    Activity(Result<Activity, Failure>),
    HotKeys(Result<TopKeys, Failure>),
    DeniedKeys(Result<TopKeys, Failure>),
}

/// The latest answer to one kind of poll.
#[derive(Debug)]
pub(super) struct Feed<T> {
    pub(super) value: Option<T>,
    /// The error of the latest poll, if it failed.
    pub(super) error: Option<String>,
    received_at: Duration,
    interval: Duration,
}

impl<T> Feed<T> {
    fn new(interval: Duration) -> Feed<T> {
        Feed { value: None, error: None, received_at: Duration::ZERO, interval }
    }

    fn set(&mut self, result: Result<T, Failure>, now: Duration) {
        match result {
            Ok(value) => (self.value, self.error, self.received_at) = (Some(value), None, now),
            Err(failure) => self.error = Some(failure.message),
        }
    }

    /// Returns the age of the value if the latest poll has failed or the next answer is overdue.
    pub(super) fn stale_for(&self, now: Duration) -> Option<Duration> {
        let age = now.saturating_sub(self.received_at);
        (self.value.is_some() && (self.error.is_some() || age > self.interval + ANSWER_GRACE)).then_some(age)
    }
}

/// All data that the view shows.
#[derive(Debug)]
pub(crate) struct State {
    pub(super) timing: Timing,
    pub(super) now: Duration,
    pub(super) status: Feed<StatusView>,
    pub(super) rates: Feed<Sample>,
    pub(super) hot_keys: Feed<TopKeys>,
    pub(super) denied_keys: Feed<TopKeys>,
    /// The diagnosis of the latest status.
    health: HealthView,
    /// Each policy's points, oldest first. `None` stands for a poll without rates.
    history: BTreeMap<PolicyId, VecDeque<Option<Point>>>,
    meter: Meter,
}

impl State {
    pub(crate) fn new(timing: Timing) -> State {
        State {
            timing,
            now: Duration::ZERO,
            status: Feed::new(timing.interval),
            rates: Feed::new(timing.interval),
            hot_keys: Feed::new(timing.keys_interval()),
            denied_keys: Feed::new(timing.keys_interval()),
            health: HealthView::default(),
            history: BTreeMap::new(),
            meter: Meter::default(),
        }
    }

    /// Records the result of a poll, as of the state's current time.
    pub(crate) fn apply(&mut self, update: Update) {
        match update {
            Update::Status(status) => {
                if let Ok(status) = &status {
                    self.health = HealthView::from(status);
                }
                self.status.set(status, self.now);
            }
            Update::Activity(activity) => {
                let sample = activity.map(|activity| self.meter.measure(activity));
                self.extend_history(sample.as_ref().ok());
                self.rates.set(sample, self.now);
            }
            Update::HotKeys(keys) => self.hot_keys.set(keys, self.now),
            Update::DeniedKeys(keys) => self.denied_keys.set(keys, self.now),
        }
    }

    fn extend_history(&mut self, sample: Option<&Sample>) {
        let push = |points: &mut VecDeque<Option<Point>>, point| {
            if points.len() == caps::TOP_HISTORY_POINTS {
                points.pop_front();
            }
            points.push_back(point);
        };
        let Some(sample) = sample else { return self.history.values_mut().for_each(|points| push(points, None)) };
        // Policies that are gone are left behind.
        let mut previous = std::mem::take(&mut self.history);
        for policy in &sample.policies {
            let mut points = previous.remove(&policy.id).unwrap_or_default();
            push(&mut points, policy.point);
            self.history.insert(policy.id, points);
        }
    }

    /// Returns a policy's points, oldest first.
    pub(super) fn history(&self, policy: PolicyId) -> impl DoubleEndedIterator<Item = Option<Point>> {
        self.history.get(&policy).into_iter().flatten().copied()
    }

    /// Returns the problems and the advice of `cluster health`, with those that limit this view.
    pub(super) fn health(&self) -> HealthView {
        if self.status.stale_for(self.now).is_some() {
            let why = self.status.error.as_deref().unwrap_or("the status request has not finished");
            let problem = Problem::new("no_contact", format!("the cluster does not answer: {why}"), RETRYING);
            return HealthView { problems: vec![problem], ..HealthView::default() };
        }
        let mut health = self.health.clone();
        let is_up = |id: u64| self.status.value.iter().flat_map(|it| &it.nodes).any(|it| it.id == id && it.reachable);
        let nodes = self.rates.value.iter().flat_map(|sample| &sample.nodes);
        health.advice.extend(nodes.filter(|node| !node.problem.is_empty() && is_up(node.id)).map(|node| {
            let problem = format!("the rates omit n{}: {}", node.id, node.problem);
            Problem::new("rates_incomplete", problem, "check the node's log")
        }));
        health
    }
}

const RETRYING: &str = "the figures are the last that were received; polling continues";
