//! *It comes back*: once nothing goes wrong any more, all replicas come together and every client is served.

use std::collections::BTreeMap;

use quorate_client::ErrorKind;
use quorate_core::{GroupId, NodeId};
use quorate_node::control::{ControlState, Standing};

use super::Found;
use crate::history::{Op, Outcome};
use crate::load::LAST;
use crate::peers::machine_of;
use crate::tap::Seen;

/// What is not yet as the cluster has agreed that it should be: every node a member, every shard where it is to be and with the newest
/// policies, its replicas alike, and the leaderships spread.
pub fn unsettled(seen: &Seen, state: &ControlState) -> Option<String> {
    if let Some(node) = state.nodes.values().find(|node| node.standing != Standing::Member) {
        return Some(format!("{} is still {:?}", node.id, node.standing));
    }
    let wanted = (state.replicas as usize).min(state.nodes.len());
    if let Some(shard) = state.shards.iter().find(|shard| shard.moving || shard.replicas.len() != wanted) {
        return Some(format!("{shard:?} is not where it is to be"));
    }
    let everywhere = (GroupId::CONTROL, state.nodes.keys().copied().collect::<Vec<_>>());
    let shards = state.shards.iter().map(|shard| (GroupId::from(shard.id), shard.replicas.clone()));
    let mut leads: BTreeMap<NodeId, usize> = state.nodes.keys().map(|node| (*node, 0)).collect();
    for (group, nodes) in shards.chain([everywhere]) {
        let last = seen.logs.get(&group).and_then(|log| log.keys().next_back()).copied();
        let machines = nodes.iter().filter_map(|node| machine_of(&state.nodes.get(node)?.address));
        let (mut newest, mut applied, mut policies) = ((0, 0), Vec::new(), Vec::new());
        for here in machines {
            applied.push(seen.applied.get(&(group, here)).copied());
            policies.push(seen.policies.get(&(group, here)).copied().unwrap_or_default());
            newest = newest.max(seen.led.get(&(group, here)).copied().unwrap_or_default());
        }
        if last.is_none() || applied.iter().any(|applied| *applied != last) {
            return Some(format!("the replicas of {group} do not come together: {applied:?} of {last:?}"));
        }
        if group != GroupId::CONTROL {
            let agreed = state.policies.version.0;
            if policies.iter().any(|version| *version != agreed) {
                return Some(format!(
                    "the replicas of {group} have the policies {policies:?}, and {agreed} are agreed on"
                ));
            }
            *leads.entry(NodeId(newest.1)).or_default() += 1;
        }
    }
    let (most, fewest) = (leads.values().max()?, leads.values().min()?);
    (most - fewest > 1).then(|| format!("the leaderships are not spread: {leads:?}"))
}

/// What was asked when all is healed was answered: to a client that came then, and to those that had lived through the faults. That a full
/// table has no room for it is an answer, too; whether it is full is for [`bounded`](super::bounded) to say.
pub fn served(ops: &[Op]) -> Found {
    let is_last = |op: &&Op| op.call.asked().first().is_some_and(|asked| asked.key.starts_with(LAST));
    let is_answered =
        |outcome: &Outcome| matches!(outcome, Outcome::Decided(_) | Outcome::Failed { kind: ErrorKind::TableFull, .. });
    match ops.iter().filter(is_last).find(|op| !is_answered(&op.outcome)) {
        Some(op) => Err(format!("all is healed, and {:?} came to {:?}", op.call, op.outcome)),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Asked, Call};
    use crate::load::TAGS;

    #[test]
    fn who_is_not_served_when_all_is_healed_is_found() {
        let asked = |client, key: &str, outcome| {
            let call = Call::Peek(Asked { policy: TAGS, key: key.to_owned(), cost: 1 });
            Op { client, asked: 0, answered: Some(1), call, tag: None, outcome }
        };
        let decided = || Outcome::of(&quorate_client::Decision::default());
        let before = asked(0, "early", Outcome::Abandoned);
        assert_eq!(served(&[before, asked(0, "last 1 of 0", decided()), asked(6, "last 1", decided())]), Ok(()));
        assert!(served(&[asked(0, "last 1 of 0", Outcome::Abandoned), asked(6, "last 1", decided())]).is_err());
    }
}
