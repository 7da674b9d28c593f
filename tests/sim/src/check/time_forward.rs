//! Checker `time forward`: a shard's time never goes backward, and follows the majority of the clocks even if one
//! node's clock is wrong.
//!
//! A leader that is elected while no majority of clocks agrees continues from the shard's last timestamp. Its time may
//! then lag by at most as long as the shard was idle before.
//!
//! After a step of all clocks, time may run a tenth faster, or slower, but no election or restart may make it jump.

use std::collections::BTreeMap;

use quorate_core::{ShardId, Term};
use quorate_node::internals::caps;

use super::{CheckResult, Logs};
use crate::common::coverage::{Coverage, Fault};
use crate::environment::clock::{CommonStep, EPOCH};
use crate::workload::history::Op;

/// The allowed difference between a decision's timestamp and the true time, in microseconds. Nodes sample each other's
/// clocks over the network, with delays of up to a quarter of a second.
pub(super) const SLACK_US: i64 = 700_000;
/// The largest difference at which two clocks count as agreeing, in microseconds. A starting node may follow the wrong
/// one of two such clocks.
const AGREEMENT_US: i64 = caps::CLOCK_MAX_UNCERTAINTY.0;
/// The allowed lag in a term that logged no batch, whose start was therefore not observed, in microseconds.
const UNOBSERVED_LAG_US: i64 = 30_000_000;

/// Returns the most that a shard's time can have gained by `now` in following `step`: a tenth of the time since then, on
/// a monotonic clock that is 2% fast.
fn gained(step: Option<CommonStep>, now: i64) -> i64 {
    step.filter(|step| step.offset_us > 0).map_or(0, |step| (now - step.at).max(0) * 122 / 1_000)
}

/// Returns the most that a shard's time can have lost by `now`. After a backward step it stands still without a leader.
fn lost(step: Option<CommonStep>, now: i64) -> i64 {
    step.filter(|step| step.offset_us < 0).map_or(0, |step| (now - step.at).max(0))
}

/// Checks the timestamp of every log entry and every decision.
pub fn check(ops: &[Op], logs: &Logs, coverage: &Coverage, step: Option<CommonStep>) -> CheckResult {
    let has_occurred = |fault| coverage.times(fault) > 0;
    // A drifting or stopped clock is at first so close to the true time that nodes accept it.
    let has_drifted = has_occurred(Fault::ClockDrifted) || has_occurred(Fault::ClockStopped);
    let slack = if has_drifted { SLACK_US + AGREEMENT_US } else { SLACK_US };
    let clocks_were_right = !has_drifted && !has_occurred(Fault::ClockStepped);
    // For each term, the time from the shard's previous timestamp to the term's first batch. That includes any lag that
    // the previous timestamp already had.
    let mut idle_before_term: BTreeMap<(ShardId, Term), i64> = BTreeMap::new();
    for (shard, log) in logs {
        let mut last: Option<i64> = None;
        let stamps = log.iter().flat_map(|(index, entry)| entry.stamps().map(move |stamp| (index, entry, stamp)));
        for (index, entry, stamp) in stamps {
            let observed_at = EPOCH + entry.observed_at;
            if let Some(last) = last.filter(|last| stamp < *last) {
                return Err(format!("the time of {shard} goes backward at index {index}: from {last} to {stamp}"));
            }
            if stamp - observed_at > slack + gained(step, entry.observed_at) {
                return Err(format!("the time of {shard} is {} us ahead at index {index}", stamp - observed_at));
            }
            idle_before_term
                .entry((*shard, Term(entry.term)))
                .or_insert_with(|| last.map_or(0, |last| (observed_at - last).max(0)));
            last = Some(stamp);
        }
    }
    for (number, op) in ops.iter().enumerate() {
        let (Some(verdict), Some(ended_at)) = (op.outcome.verdict(), op.ended_at) else { continue };
        if verdict.remembered {
            continue; // A cached denial was decided before the call; `remembered` checks it.
        }
        for (receipt, _) in verdict.parts() {
            let at = receipt.stamp.0 - EPOCH;
            let idle = idle_before_term.get(&(receipt.shard, receipt.term)).copied().unwrap_or(UNOBSERVED_LAG_US);
            let late = lost(step, op.started_at) + if clocks_were_right { slack } else { slack + idle };
            if at < op.started_at - late || at > ended_at + slack + gained(step, ended_at) {
                return Err(format!(
                    "call {number} started at {} and returned at {ended_at}, but its timestamp is {at}; the allowed lag is {late} us",
                    op.started_at
                ));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use quorate_client::Decision;
    use quorate_core::{CommandList, Receipt, ShardEntry, ShardVersion, Stamp};

    use super::*;
    use crate::check::Entry;
    use crate::workload::history::{Call, Outcome};

    const SECOND: i64 = 1_000_000;

    /// Runs the checker on a shard that decides at 10 s, is idle until a new leader continues from that timestamp at 14
    /// s, and decides a call at 24 s with a timestamp that lags by `late`. `clock_fault` is the fault that the run
    /// injected.
    fn decided(late: i64, clock_fault: Option<Fault>) -> CheckResult {
        let coverage = Coverage::default();
        clock_fault.into_iter().for_each(|fault| coverage.count(fault));
        let (shard, started_at) = (ShardId(1), 24 * SECOND);
        let stamp = |at: i64| Stamp(EPOCH + at);
        let entry = |term, stamp, observed_at| {
            let proposal = Some(ShardEntry::batch(ShardVersion::FIRST, stamp, [CommandList::of([])]));
            Entry { term, proposal, observed_at }
        };
        let entries = [
            entry(1, stamp(10 * SECOND), 10 * SECOND),
            entry(2, stamp(10 * SECOND), 14 * SECOND),
            entry(2, stamp(started_at - late), started_at),
        ];
        let mut decision = Decision::default();
        decision.receipt = Receipt { shard, term: Term(2), stamp: stamp(started_at - late), ..Receipt::default() };
        let (call, outcome) = (Call::Check(Vec::new()), Outcome::of(&decision));
        let op = Op { client: 0, started_at, ended_at: Some(started_at + 1), call, tag: None, outcome };
        let log: BTreeMap<u64, Entry> = (1..).zip(entries).collect();
        check(&[op], &[(shard, log)].into(), &coverage, None)
    }

    #[test]
    fn time_may_lag_by_at_most_the_idle_period() {
        let stepped = Some(Fault::ClockStepped);
        assert_eq!([decided(SLACK_US, None), decided(4 * SECOND + SLACK_US, stepped)], [Ok(()), Ok(())]);
        assert!(decided(SLACK_US + 1, None).unwrap_err().contains("the allowed lag is 700000 us"));
        assert!(decided(4 * SECOND + SLACK_US + 1, stepped).unwrap_err().contains("the allowed lag is 4700000 us"));
        assert!(decided(14 * SECOND + 1, stepped).unwrap_err().contains("goes backward"));
        assert!(decided(-SLACK_US - 1, stepped).unwrap_err().contains("700001 us ahead"));
    }

    #[test]
    fn drifting_clock_is_tolerated_while_its_error_is_small() {
        for drifted in [Fault::ClockDrifted, Fault::ClockStopped].map(Some) {
            assert_eq!(decided(-SLACK_US - AGREEMENT_US, drifted), Ok(()));
            assert!(decided(-SLACK_US - AGREEMENT_US - 1, drifted).is_err());
        }
    }
}
