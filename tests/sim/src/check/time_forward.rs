//! *Time forward*: a shard's time never goes back, and keeps pace with the majority's clocks, whatever one node's says.
//!
//! A leader that begins while nobody can tell which clock is right goes on from the shard's last decision: its time may be late by as long
//! as the shard stood still before, and no more.

use std::collections::BTreeMap;

use quorate_core::{ShardId, Term};
use quorate_node::caps;

use super::{Found, Logs};
use crate::clock::EPOCH;
use crate::fired::{Fault, Fired};
use crate::history::Op;

/// How far a decision's time may be from the callers' own, in microseconds. Clocks are read over the network, on a way of up
/// to a quarter of a second.
const SLACK: i64 = 700_000;
/// Clocks that differ by no more count as alike: of two, a node that starts may go by the wrong one.
const ALIKE: i64 = caps::CLOCK_DOUBT.0;
/// How late time may be in a term that has logged nothing: nobody saw when it began.
const LATE: i64 = 30_000_000;

/// Looks at every entry's stamp, and at every answer's.
pub fn check(ops: &[Op], logs: &Logs, fired: &Fired) -> Found {
    let has_struck = |fault| fired.times(fault) > 0;
    // For a while such a clock is wrong by little.
    let has_drifted = has_struck(Fault::ClockDrifted) || has_struck(Fault::ClockStopped);
    let slack = if has_drifted { SLACK + ALIKE } else { SLACK };
    let clocks_were_right = !has_drifted && !has_struck(Fault::ClockStepped);
    // How long a shard had stood still when a term logged its first batch, by its own time: what that was late by already is in it.
    let mut still: BTreeMap<(ShardId, Term), i64> = BTreeMap::new();
    for (shard, log) in logs {
        let mut last: Option<i64> = None;
        for (index, entry) in log {
            let Some(batch) = &entry.batch else { continue };
            let (stamp, seen) = (batch.stamp.0, EPOCH + entry.seen);
            if let Some(last) = last.filter(|last| stamp < *last) {
                return Err(format!("the time of {shard} goes back at {index}: from {last} to {stamp}"));
            }
            if stamp - seen > slack {
                return Err(format!("the time of {shard} is {} us ahead at {index}", stamp - seen));
            }
            still.entry((*shard, Term(entry.term))).or_insert_with(|| last.map_or(0, |last| (seen - last).max(0)));
            last = Some(stamp);
        }
    }
    for (number, op) in ops.iter().enumerate() {
        let (Some(verdict), Some(answered)) = (op.outcome.verdict(), op.answered) else { continue };
        if verdict.remembered {
            continue; // It was decided before it was asked: see `remembered`.
        }
        for (receipt, _) in verdict.parts() {
            let at = receipt.stamp.0 - EPOCH;
            let stood_still = still.get(&(receipt.shard, receipt.term)).copied().unwrap_or(LATE);
            let late = if clocks_were_right { slack } else { slack + stood_still };
            if at < op.asked - late || at > answered + slack {
                return Err(format!(
                    "call {number} was asked at {}, answered at {answered}, and decided at {at}; it may be {late} us late",
                    op.asked
                ));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use quorate_client::Decision;
    use quorate_core::{Batch, Receipt, Stamp};

    use super::*;
    use crate::check::Entry;
    use crate::history::{Call, Outcome};

    const SECOND: i64 = 1_000_000;

    /// A shard decides at 10 s; stands still until 14 s, when another leader goes on from there; and decides at 24 s by a clock that is late
    /// by so much, as who asked then is told. That has befallen a clock.
    fn decided(late: i64, befell: Option<Fault>) -> Found {
        let fired = Fired::default();
        befell.into_iter().for_each(|fault| fired.count(fault));
        let (shard, asked) = (ShardId(1), 24 * SECOND);
        let stamp = |at: i64| Stamp(EPOCH + at);
        let entry = |term, stamp, seen| Entry { term, batch: Some(Batch { stamp, groups: Vec::new() }), seen };
        let entries = [
            entry(1, stamp(10 * SECOND), 10 * SECOND),
            entry(2, stamp(10 * SECOND), 14 * SECOND),
            entry(2, stamp(asked - late), asked),
        ];
        let mut decision = Decision::default();
        decision.receipt = Receipt { shard, term: Term(2), stamp: stamp(asked - late), ..Receipt::default() };
        let (call, outcome) = (Call::Check(Vec::new()), Outcome::of(&decision));
        let op = Op { client: 0, asked, answered: Some(asked + 1), call, tag: None, outcome };
        let log: BTreeMap<u64, Entry> = (1..).zip(entries).collect();
        check(&[op], &[(shard, log)].into(), &fired)
    }

    #[test]
    fn time_is_late_by_no_more_than_the_shard_stood_still() {
        let stepped = Some(Fault::ClockStepped);
        assert_eq!([decided(SLACK, None), decided(4 * SECOND + SLACK, stepped)], [Ok(()), Ok(())]);
        assert!(decided(SLACK + 1, None).unwrap_err().contains("it may be 700000 us late"));
        assert!(decided(4 * SECOND + SLACK + 1, stepped).unwrap_err().contains("it may be 4700000 us late"));
        assert!(decided(14 * SECOND + 1, stepped).unwrap_err().contains("goes back"));
        assert!(decided(-SLACK - 1, stepped).unwrap_err().contains("700001 us ahead"));
    }

    #[test]
    fn a_clock_that_drifts_may_be_believed_while_it_is_wrong_by_little() {
        for drifted in [Fault::ClockDrifted, Fault::ClockStopped].map(Some) {
            assert_eq!(decided(-SLACK - ALIKE, drifted), Ok(()));
            assert!(decided(-SLACK - ALIKE - 1, drifted).is_err());
        }
    }
}
