//! Finds the periods in which a shard's escrow was open, and the entries that the escrow's order makes ineffective.
//! Independent of the implementation; [`digests`](super::digests) shows if a replica disagrees.

use std::collections::BTreeMap;

use quorate_core::{PolicyDefs, PolicyId, ShardEntry, ShardVersion};
use quorate_law::Escrow;

use super::Entry;

/// The entries from an opening of the escrow to its close or forfeit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Period {
    /// The term of the leader that opened the escrow.
    pub term: u64,
    /// The index of the opening entry.
    pub opened: u64,
    /// The index of the close or forfeit, or `u64::MAX` if the log has neither.
    pub ended: u64,
    /// The shard's time before the entry that ends the period.
    pub last_time: i64,
    /// The time of the forfeit, if one ended the period.
    pub forfeited_at: Option<i64>,
    /// The policies that the opening named, or `None` if it opened all.
    pub policies: Option<Vec<PolicyId>>,
    /// The shard's version at the opening.
    pub version: ShardVersion,
}

impl Period {
    /// Returns the escrow of `policy`, or `None` if it has none or the period does not cover it.
    pub fn escrow(&self, policies: &PolicyDefs, policy: PolicyId) -> Option<Escrow> {
        let is_covered = self.policies.as_ref().is_none_or(|named| named.contains(&policy));
        let size = policies.get(policy)?.escrow.filter(|_| is_covered)?;
        let has_caller_limits = policies.get(policy)?.caller_limit;
        Some(Escrow {
            size,
            is_per_key: self.version.rules().shares,
            has_caller_limits,
            spares_slow_keys: self.version.rules().spared_slow_keys,
        })
    }
}

/// Removes the proposals that must have no effect. While the escrow is open, only its own term's entries in unbroken
/// sequence, a forfeit and an upgrade have one. While it is closed, its entries and a forfeit have none.
pub fn remove_ineffective(log: &mut BTreeMap<u64, Entry>) {
    // The term and the sequence number of the next entry, while the escrow is open.
    let mut expected: Option<(u64, u64)> = None;
    for entry in log.values_mut() {
        let sequence = entry.proposal.as_ref().and_then(ShardEntry::sequence);
        let is_expected = expected == sequence.map(|sequence| (entry.term, sequence));
        match (&entry.proposal, expected) {
            (Some(ShardEntry::OpenEscrow { .. } | ShardEntry::OpenEscrowFor { .. }), None) => {
                expected = Some((entry.term, 1))
            }
            (Some(ShardEntry::Steps(_)), _) if is_expected => expected = expected.map(|(term, next)| (term, next + 1)),
            (Some(ShardEntry::CloseEscrow { .. }), _) if is_expected => expected = None,
            (Some(ShardEntry::Forfeit { .. }), Some(_)) => expected = None,
            (Some(ShardEntry::Upgrade(_)), _)
            | (Some(ShardEntry::Policies { .. } | ShardEntry::Split { .. } | ShardEntry::Lag(_)), None) => {}
            _ => entry.proposal = None,
        }
    }
}

/// Returns the periods of a log whose ineffective proposals have been removed.
pub fn find(log: &BTreeMap<u64, Entry>) -> Vec<Period> {
    let (mut periods, mut now, mut version) = (Vec::<Period>::new(), 0, ShardVersion::FIRST);
    for (index, entry) in log {
        now = entry.stamps().fold(now, i64::max);
        let (term, opened, ended) = (entry.term, *index, u64::MAX);
        let open =
            move |policies| Period { term, opened, ended, last_time: now, forfeited_at: None, policies, version };
        match (&entry.proposal, periods.last_mut()) {
            (Some(ShardEntry::Upgrade(to)), _) => version = version.max(*to),
            (Some(ShardEntry::OpenEscrow { .. }), _) => periods.push(open(None)),
            (Some(ShardEntry::OpenEscrowFor { policies, .. }), _) => periods.push(open(Some(policies.clone()))),
            (Some(steps @ ShardEntry::Steps(_)), Some(period)) if steps.sequence().is_some() => period.last_time = now,
            (Some(ShardEntry::CloseEscrow { .. }), Some(period)) => period.ended = *index,
            (Some(ShardEntry::Forfeit { .. }), Some(period)) => {
                (period.ended, period.forfeited_at) = (*index, Some(now))
            }
            _ => {}
        }
    }
    periods
}

#[cfg(test)]
mod tests {
    use quorate_core::{CommandList, Stamp};

    use super::*;

    #[test]
    fn nothing_overtakes_a_missing_entry() {
        let escrowed = |sequence| ShardEntry::escrowed(sequence, Vec::new());
        let batch = ShardEntry::batch(ShardVersion::NEWEST, Stamp(20), [CommandList::of([])]);
        let proposals = [
            (1, ShardEntry::OpenEscrow { stamp: Stamp(10) }),
            (1, escrowed(1)),
            (1, escrowed(3)),
            (1, batch.clone()),
            (2, ShardEntry::CloseEscrow { sequence: 2 }),
            (2, ShardEntry::Forfeit { stamp: Stamp(15) }),
            (2, escrowed(2)),
            (2, batch),
        ];
        let entry = |(term, proposal)| Entry { term, proposal: Some(proposal), observed_at: 0 };
        let mut log: BTreeMap<u64, Entry> = (1..).zip(proposals.map(entry)).collect();
        remove_ineffective(&mut log);
        let effective = log.iter().filter(|(_, entry)| entry.proposal.is_some()).map(|(index, _)| *index);
        assert_eq!(effective.collect::<Vec<_>>(), [1, 2, 6, 8]);
        let (policies, version) = (None, ShardVersion::FIRST);
        let period = Period { term: 1, opened: 1, ended: 6, last_time: 10, forfeited_at: Some(15), policies, version };
        assert_eq!(find(&log), [period]);
    }

    #[test]
    fn period_keeps_the_version_and_policies_of_its_opening() {
        let stamp = Stamp(10);
        let proposals = [
            ShardEntry::Upgrade(ShardVersion::V3),
            ShardEntry::OpenEscrow { stamp },
            ShardEntry::Upgrade(ShardVersion::V4),
            ShardEntry::Forfeit { stamp },
            ShardEntry::OpenEscrowFor { stamp, policies: vec![PolicyId(2)] },
        ];
        let entry = |proposal| Entry { term: 1, proposal: Some(proposal), observed_at: 0 };
        let periods = find(&(1..).zip(proposals.map(entry)).collect());
        let found: Vec<_> = periods.into_iter().map(|period| (period.version, period.policies)).collect();
        assert_eq!(found, [(ShardVersion::V3, None), (ShardVersion::V4, Some(vec![PolicyId(2)]))]);
    }
}
