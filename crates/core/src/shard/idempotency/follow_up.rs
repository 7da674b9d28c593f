//! Records in a grant's follow-up what its correction has left charged, and reads that for the grant's repeats.
//!
//! Invariant: from version 6 on, a reserved follow-up lasts as long as its grant's stored answer. At any
//! version, only an empty follow-up shows that a grant was not corrected; a missing one may have expired.

use super::Record;
use crate::answer::{Answer, Receipt};
use crate::command::{ShardCommand, follow_up_id};
use crate::ring::HashRange;
use crate::shard::Shard;
use crate::shard::idempotency::StoredAnswers;
use crate::units::Stamp;

/// The record of a grant's one refund or settlement. See [`RecordOptions`](crate::RecordOptions).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct FollowUp {
    /// The time at which the record expires.
    pub until: Stamp,
    /// The record holds for the grant's charges in this range. After a split, other shards know about the rest.
    pub range: HashRange,
    /// Whether the correction has the digest that was asked for, or `None` if there has been no correction.
    pub has_digest: Option<bool>,
    /// The units that the correction has left of each charge in `range`. The list is empty if the correction is only
    /// claimed, and unknown for one from below shard version 6.
    pub charged: Option<Vec<u64>>,
}

impl Shard {
    /// Executes `command`. If it is a refund or a settlement, notes in its `record` what stays charged.
    pub(super) fn execute_follow_up(
        &mut self,
        command: &ShardCommand,
        receipt: &Receipt,
        record: &mut Record,
    ) -> Answer {
        let mut unchanged = Vec::new();
        let note = |index| unchanged.push(index);
        let (answer, charges, actual) = match command.unwrapped() {
            ShardCommand::Refund { charges, .. } if self.owns_anchor(command) => {
                (self.refund(command, receipt, false, note), &charges[..], &[][..])
            }
            ShardCommand::Settle { receipt: of, at, ttl, charges, actual } if self.owns_anchor(command) => {
                (self.settle((*of, *at), *ttl, charges, actual, receipt.position(), note), &charges[..], &actual[..])
            }
            _ => return self.execute(command, receipt).1,
        };
        for (index, charge) in charges.iter().enumerate().filter(|(_, charge)| self.keys.owns(charge.key)) {
            let units = if unchanged.contains(&index) { Some(&charge.cost) } else { actual.get(index) };
            record.charged.push(units.map_or(0, |units| units.get()));
        }
        answer
    }
}

impl StoredAnswers<'_> {
    /// Returns the follow-up of the grant with this `receipt`, and compares its correction with `digest`.
    pub fn follow_up(self, receipt: &Receipt, digest: [u8; 16]) -> Option<FollowUp> {
        let record = self.shard.records.get(follow_up_id(receipt), self.shard.stamp())?;
        let answer = record.answer(self.shard);
        let has_digest = answer.is_some().then(|| record.matches(digest));
        let (range, is_known) = match answer {
            None => (self.shard.arc(), false),
            Some((_, Answer::Done)) => (self.shard.arc(), self.shard.version().rules().ended_grants),
            Some((corrected, _)) => (self.shard.range_at(corrected.index), !record.charged.is_empty()),
        };
        Some(FollowUp { until: record.until, range, has_digest, charged: is_known.then_some(record.charged) })
    }
}
