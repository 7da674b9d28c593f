//! Checker `durable`: if all machines lost power right now, each could still read its log and snapshots, and every
//! applied entry would be in the logs of a majority.
//!
//! The power loss is simulated on copies of the disks. That finds a missing fsync even if other replicas would have
//! masked it. It also works in runs with interval syncing, which must not lose power for real; there the majority rule
//! applies only to the control group.
//!
//! A replica's stored vote also never goes back, whatever restarts, moves and splits happen in between.

use quorate_core::GroupId;
use quorate_node::internals::disk::MemoryDisk;
use quorate_node::internals::log::{Ballot, Marks};
use quorate_node::internals::settings;

use super::CheckResult;
use super::observations::Observations;
use crate::common::layout::MachineId;
use crate::environment::damage;

/// Simulates a power loss on copies of `disks`, with `seed` choosing which unsynced writes survive. No disk may be
/// corrupt or lost.
pub fn check(seen: &Observations, disks: &[(MachineId, &MemoryDisk)], sync: settings::Sync, seed: u64) -> CheckResult {
    let mut surviving = Vec::new();
    for (machine, disk) in disks {
        let marks = surviving_marks(disk, seed ^ *machine as u64);
        surviving.extend(marks.map_err(|problem| format!("if machine {machine} lost power now, {problem}"))?);
    }
    let is_promised = |group: &&GroupId| sync == settings::Sync::Always || **group == GroupId::CONTROL;
    seen.logs.keys().filter(is_promised).try_for_each(|group| has_majority(seen, *group, &surviving))
}

/// Checks the stored `vote` of the replica of `group` on a `disk`, which is a machine and its number of wipes. Within a
/// term, a vote may change only to the node that a quorum has elected.
pub fn check_vote(
    seen: &mut Observations,
    group: GroupId,
    disk: (MachineId, u64),
    vote: Option<Ballot>,
) -> CheckResult {
    let before = match vote {
        Some(vote) => seen.votes.insert((group, disk), vote),
        None => seen.votes.remove(&(group, disk)),
    };
    let Some(before) = before else { return Ok(()) };
    let follows = |vote: Ballot| {
        vote.term > before.term || (vote.term == before.term && (vote.node == before.node || vote.committed))
    };
    if vote.is_some_and(follows) {
        return Ok(());
    }
    Err(format!("the stored vote of {group} on machine {} went back from {before:?} to {vote:?}", disk.0))
}

/// Returns the marks of each group in the log that would survive a power loss of `disk`.
fn surviving_marks(disk: &MemoryDisk, seed: u64) -> Result<Vec<(GroupId, Marks)>, String> {
    let copy = disk.fork(seed);
    copy.crash();
    let named = disk.paths();
    let is_torn =
        |path: &String| path.ends_with(".snap") && named.contains(path) && copy.bytes(path) != disk.bytes(path);
    if let Some(path) = copy.paths().into_iter().find(is_torn) {
        return Err(format!("{path} would exist with incomplete contents"));
    }
    damage::read_log(&copy).map_err(|problem| format!("it could not read its log: {problem}"))
}

fn has_majority(seen: &Observations, group: GroupId, surviving: &[(GroupId, Marks)]) -> CheckResult {
    let Some((index, entry)) = seen.logs.get(&group).and_then(|log| log.last_key_value()) else { return Ok(()) };
    let ends = surviving.iter().filter(|(of, _)| *of == group).filter_map(|(_, marks)| marks.last);
    let holders = ends.filter(|last| last.index.0 >= *index && last.term.0 >= entry.term).count();
    // During a joint configuration the group may already have switched to either voter set, so take the smaller
    // majority.
    let needed = seen.voters.get(&group).into_iter().flatten().map(|voters| voters.len() / 2 + 1).min().unwrap_or(1);
    if holders >= needed {
        return Ok(());
    }
    Err(format!(
        "entry {index} of {group} was applied, but after a power loss now only {holders} logs would have it; a majority is {needed}"
    ))
}

#[cfg(test)]
mod tests {
    use quorate_core::{NodeId, Term};
    use quorate_node::internals::log::EntryId;

    use super::*;
    use crate::check::observations::AppliedEntry;

    #[test]
    fn stored_vote_never_goes_back() {
        let ballot = |term, node, committed| Some(Ballot { term: Term(term), node: NodeId(node), committed });
        let may_become = |vote, wipes| {
            let mut seen = Observations::default();
            assert_eq!(check_vote(&mut seen, GroupId(1), (0, 0), ballot(3, 1, false)), Ok(()));
            check_vote(&mut seen, GroupId(1), (0, wipes), vote).is_ok()
        };
        for vote in [ballot(3, 1, false), ballot(3, 2, true), ballot(4, 2, false)] {
            assert!(may_become(vote, 0), "{vote:?}");
        }
        for vote in [None, ballot(2, 1, true), ballot(3, 2, false)] {
            assert!(!may_become(vote, 0) && may_become(vote, 1), "{vote:?}");
        }
    }

    #[test]
    fn applied_entry_must_survive_in_two_of_three_logs() {
        let (group, mut seen) = (GroupId(1), Observations::default());
        seen.logs.insert(group, [(7, AppliedEntry { term: 2, kind: 0, payload: "".into(), observed_at: 0 })].into());
        seen.voters.insert(group, vec![(1..=3).map(NodeId).collect()]);
        let ends = |group, term, index| (group, Marks { last: Some(EntryId::new(term, index)), ..Marks::default() });
        let with = |other| has_majority(&seen, group, &[ends(group, 2, 7), other]).is_ok();
        assert!(with(ends(group, 2, 7)) && with(ends(group, 3, 9)));
        assert!(!with(ends(group, 2, 6)), "the second log ends before the entry");
        assert!(!with(ends(group, 1, 9)), "the second log has an entry of an older term");
        assert!(!with(ends(GroupId(2), 2, 7)));
    }
}
