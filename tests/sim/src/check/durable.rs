//! *Never forgotten*, whether power is lost or not: if all machines lost it at this moment, each could read its log and its snapshots, and
//! what was applied anywhere would be in the logs of a majority.
//!
//! It is tried on copies of the disks. So a sync that is missing is found though other replicas would have made up for it, and in worlds that
//! sync at intervals, which cannot be let lose power: there it holds for the control group.

use quorate_core::GroupId;
use quorate_node::disk::MemoryDisk;
use quorate_node::log::Marks;
use quorate_node::settings;

use super::Found;
use crate::net::Machine;
use crate::rot;
use crate::tap::Seen;

/// Lets copies of the disks lose their power, as the seed has it. No disk may be damaged or lost.
pub fn check(seen: &Seen, disks: &[(Machine, &MemoryDisk)], sync: settings::Sync, seed: u64) -> Found {
    let mut kept = Vec::new();
    for (machine, disk) in disks {
        let left = left(disk, seed ^ *machine as u64);
        kept.extend(left.map_err(|what| format!("if machine {machine} lost its power now, {what}"))?);
    }
    let is_promised = |group: &&GroupId| sync == settings::Sync::Always || **group == GroupId::CONTROL;
    seen.logs.keys().filter(is_promised).try_for_each(|group| has_majority(seen, *group, &kept))
}

/// What the log would say of its groups.
fn left(disk: &MemoryDisk, seed: u64) -> Result<Vec<(GroupId, Marks)>, String> {
    let copy = disk.fork(seed);
    copy.crash();
    let named = disk.paths();
    let is_torn =
        |path: &String| path.ends_with(".snap") && named.contains(path) && copy.bytes(path) != disk.bytes(path);
    if let Some(path) = copy.paths().into_iter().find(is_torn) {
        return Err(format!("{path} would have its name, and not its content"));
    }
    rot::log(&copy).map_err(|problem| format!("it could not read its log: {problem}"))
}

fn has_majority(seen: &Seen, group: GroupId, kept: &[(GroupId, Marks)]) -> Found {
    let Some((index, entry)) = seen.logs.get(&group).and_then(|log| log.last_key_value()) else { return Ok(()) };
    let ends = kept.iter().filter(|(of, _)| *of == group).filter_map(|(_, marks)| marks.last);
    let holders = ends.filter(|last| last.index.0 >= *index && last.term.0 >= entry.term).count();
    // A group that goes over to other voters may have done so by now.
    let needed = seen.voters.get(&group).into_iter().flatten().map(|voters| voters.len() / 2 + 1).min().unwrap_or(1);
    if holders >= needed {
        return Ok(());
    }
    Err(format!(
        "entry {index} of {group} was applied; if power failed now, {holders} logs would have it, and not {needed}"
    ))
}

#[cfg(test)]
mod tests {
    use quorate_core::NodeId;
    use quorate_node::log::EntryId;

    use super::*;
    use crate::tap::Applied;

    #[test]
    fn what_was_applied_is_in_two_logs_of_three() {
        let (group, mut seen) = (GroupId(1), Seen::default());
        seen.logs.insert(group, [(7, Applied { term: 2, kind: 0, payload: "".into(), seen: 0 })].into());
        seen.voters.insert(group, vec![(1..=3).map(NodeId).collect()]);
        let ends = |group, term, index| (group, Marks { last: Some(EntryId::new(term, index)), ..Marks::default() });
        let with = |other| has_majority(&seen, group, &[ends(group, 2, 7), other]).is_ok();
        assert!(with(ends(group, 2, 7)) && with(ends(group, 3, 9)));
        assert!(!with(ends(group, 2, 6)), "it is too short");
        assert!(!with(ends(group, 1, 9)), "another entry stands there");
        assert!(!with(ends(GroupId(2), 2, 7)));
    }
}
