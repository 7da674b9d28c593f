//! Checker `durable`: if all machines lost power right now, each could still read its log and snapshots, and every
//! applied entry would be in the logs of a majority.
//!
//! The power loss is simulated on copies of the disks. That finds a missing fsync even if other replicas would have
//! masked it. It also works in runs with interval syncing, which must not lose power for real; there the majority rule
//! applies only to the control group.

use quorate_core::GroupId;
use quorate_node::disk::MemoryDisk;
use quorate_node::log::Marks;
use quorate_node::settings;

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
    use quorate_core::NodeId;
    use quorate_node::log::EntryId;

    use super::*;
    use crate::check::observations::AppliedEntry;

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
