//! Decides from the nodes' load whether one node leads all shards.
//!
//! Leaders on one node share their peer messages and syncs, so a commit costs much less. Spread leaders use more cores.
//! The load does not show which of the two decides more checks, so a trial measures both:
//!
//! ```text
//! measure ─► move the leaders ─► measure ─► keep the better placement ─► wait, longer if the verdict is the same
//! ```
//!
//! Trials are repeated, because the load changes. But one that gathers the leaders could overload a cluster that keeps up,
//! so it starts only if the last rate of one node would now win.
//! Without rates to compare, a saturated cluster spreads its leaders.

use std::time::Duration;

use quorate_proto::v1;
use tokio::time::Instant;

use super::rate::{Rate, RateMeter, is_saturated};
use crate::caps;

/// The placement of the shards' leaders.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Leaders {
    /// On one node, if every node holds every shard.
    Together,
    Spread,
}

impl Leaders {
    fn other(self) -> Leaders {
        match self {
            Leaders::Together => Leaders::Spread,
            Leaders::Spread => Leaders::Together,
        }
    }
}

/// A trial of the current placement.
#[derive(Debug)]
struct Trial {
    started: Instant,
    /// The rate of the other placement just before.
    baseline: Rate,
}

/// The outcome of the last trial.
#[derive(Clone, Copy, Debug)]
struct Verdict {
    winner: Leaders,
    /// The number of times that the delay until `next_trial` was doubled.
    doublings: u32,
    next_trial: Instant,
}

/// The placement that the load has called for.
#[derive(Debug, Default)]
pub(crate) struct LoadHistory {
    /// `None` before the first round of a leader of the control group.
    leaders: Option<Leaders>,
    /// The time since which the load has called for the other placement.
    since: Option<Instant>,
    meter: RateMeter,
    trial: Option<Trial>,
    verdict: Option<Verdict>,
    /// The rate of one leading node in the last trial.
    together: Option<Rate>,
}

impl LoadHistory {
    /// Takes in the nodes' load at `now`, and returns the placement to aim for.
    pub(crate) fn observe(&mut self, nodes: &[v1::NodeStatus], now: Instant) -> Leaders {
        let current = self.leaders.unwrap_or_else(|| self.take_over(nodes, now));
        let next = match self.trial.take() {
            Some(trial) => self.continue_trial(trial, current, nodes, now),
            None => self.follow_load(current, nodes, now),
        };
        if next != current {
            self.since = None;
            self.meter = RateMeter::default();
        }
        self.leaders = Some(next);
        next
    }

    /// Returns the first placement of a new leader of the control group, which must not gather what one node could
    /// clearly not serve.
    fn take_over(&mut self, nodes: &[v1::NodeStatus], now: Instant) -> Leaders {
        let is_spread = nodes.iter().filter(|node| node.leads > 0).count() > 1;
        if is_spread && total_load(nodes) >= caps::STAY_SPREAD_PERCENT {
            return self.decide(Leaders::Spread, Duration::ZERO, now);
        }
        Leaders::Together
    }

    /// Returns the placement between trials, and starts one if it is due.
    fn follow_load(&mut self, current: Leaders, nodes: &[v1::NodeStatus], now: Instant) -> Leaders {
        let has_counters = nodes.iter().all(|node| !node.reachable || node.decisions.is_some());
        let is_due = self.verdict.is_none_or(|verdict| now >= verdict.next_trial);
        let is_busy = match current {
            Leaders::Together => is_saturated(nodes),
            Leaders::Spread => total_load(nodes) >= caps::GATHER_PERCENT,
        };
        if !(has_counters && is_due && is_busy) {
            self.meter = RateMeter::default();
        } else if let Some(baseline) = self.meter.observe(nodes, now)
            && (current == Leaders::Together || self.may_gather(&baseline))
        {
            self.trial = Some(Trial { started: now, baseline });
            return current.other();
        }

        let (wants_other, delay) = match current {
            Leaders::Together if has_counters => (is_busy && is_due, caps::TRIAL_TIMEOUT),
            Leaders::Together => (is_busy, caps::SPREAD_DELAY),
            Leaders::Spread => (!is_busy, caps::GATHER_DELAY),
        };
        self.since = wants_other.then(|| self.since.unwrap_or(now));
        if self.since.is_none_or(|since| now < since + delay) {
            return current;
        }
        tracing::info!(leaders = ?current.other(), "the load calls for another placement of the leaders");
        self.decide(current.other(), Duration::ZERO, now)
    }

    /// Returns whether one node might do as well as `spread`. If its rate is unknown, only a saturated cluster tries.
    fn may_gather(&self, spread: &Rate) -> bool {
        match &self.together {
            Some(together) => better(together, spread) == Leaders::Together,
            None => spread.is_saturated,
        }
    }

    /// Returns the placement during `trial`, and puts the trial back unless it has ended.
    fn continue_trial(&mut self, trial: Trial, current: Leaders, nodes: &[v1::NodeStatus], now: Instant) -> Leaders {
        let length = now - trial.started;
        let Some(rate) = self.meter.observe(nodes, now) else {
            if length >= caps::TRIAL_TIMEOUT {
                tracing::info!("the cluster was too unsteady to compare placements, so the leaders spread");
                return self.decide(Leaders::Spread, length, now);
            }
            self.trial = Some(trial);
            return current;
        };
        // The rates say nothing about the placements if no leader could move, or if a node has come or gone.
        if rate.leads == trial.baseline.leads || !rate.leads.keys().eq(trial.baseline.leads.keys()) {
            return current.other();
        }
        let (together, spread) = match current {
            Leaders::Together => (rate, trial.baseline),
            Leaders::Spread => (trial.baseline, rate),
        };
        let winner = better(&together, &spread);
        tracing::info!(
            together_per_second = together.per_second,
            spread_per_second = spread.per_second,
            leaders = ?winner,
            "compared the placements of the leaders"
        );
        self.together = Some(together);
        self.decide(winner, length, now)
    }

    /// Schedules the trial that follows one of this `length`, and returns `winner`.
    fn decide(&mut self, winner: Leaders, length: Duration, now: Instant) -> Leaders {
        let doublings = match self.verdict {
            Some(last) if last.winner == winner => (last.doublings + 1).min(caps::TRIAL_DELAY_DOUBLINGS),
            _ => 0,
        };
        let mut delay = length * caps::TRIAL_DELAY_FACTOR;
        // Gathering may overload a cluster that keeps up, so it is tried less often.
        if winner == Leaders::Spread {
            delay = delay.max(caps::GATHER_DELAY);
        }
        self.verdict = Some(Verdict { winner, doublings, next_trial: now + delay * 2_u32.pow(doublings) });
        winner
    }
}

fn total_load(nodes: &[v1::NodeStatus]) -> u32 {
    nodes.iter().map(|node| node.load_percent).sum()
}

/// Returns the winner of a trial. An end of the saturation is not enough, because nodes that share their cores can look
/// unsaturated at half the rate. But callers that offer a fixed load cannot raise the rate.
fn better(together: &Rate, spread: &Rate) -> Leaders {
    let is_relieved = together.is_saturated && !spread.is_saturated;
    let percent = if is_relieved { caps::SPREAD_PARITY_PERCENT } else { caps::SPREAD_GAIN_PERCENT };
    if spread.per_second > together.per_second.saturating_mul(percent) / 100 {
        Leaders::Spread
    } else {
        Leaders::Together
    }
}

#[cfg(test)]
mod tests {
    use super::Leaders::{Spread, Together};
    use super::*;

    #[test]
    fn without_counters_leaders_spread_under_lasting_saturation_and_gather_after_a_long_lull() {
        let (mut history, start) = (LoadHistory::default(), Instant::now());
        for (second, loads, expected) in [
            (0, [99, 10, 10], Together),
            (3, [84, 20, 20], Together),
            (6, [85, 20, 20], Together),
            (9, [85, 20, 20], Spread),
            (12, [30, 20, 20], Spread),
            (1000, [29, 20, 20], Spread),
            (1500, [30, 20, 20], Spread),
            (1600, [1, 1, 1], Spread),
            (2199, [1, 1, 1], Spread),
            (2200, [1, 1, 1], Together),
        ] {
            let nodes = loads.map(|load_percent| v1::NodeStatus {
                load_percent,
                leads: 1,
                reachable: true,
                ..Default::default()
            });
            assert_eq!(history.observe(&nodes, start + Duration::from_secs(second)), expected, "after {second} s");
        }
        let busy = [60; 3].map(|load_percent| v1::NodeStatus { load_percent, leads: 1, ..Default::default() });
        assert_eq!(LoadHistory::default().observe(&busy, start), Spread);
    }
}
