use super::*;
use crate::control::state::tests::genesis;
use crate::control::{COMMANDS_VERSION, ControlCommand};

/// Returns a cluster whose shards 1 and 2 each own half of the ring.
fn cluster() -> ControlState {
    let mut state = ControlState::default();
    state.apply(ControlCommand::Genesis(genesis()));
    state
}

fn start(state: &mut ControlState, parent: u32, child: u32) -> ControlAnswer {
    let command = ControlCommand::SplitShard { shard: ShardId(parent), child: ShardId(child) };
    assert_eq!(ControlCommand::decode(&command.encode(), COMMANDS_VERSION).as_ref(), Ok(&command));
    assert_eq!(command.required_version(), 4);
    state.apply(command)
}

fn split(state: &mut ControlState, parent: u32) {
    let child = state.next_shard();
    assert_eq!(start(state, parent, child.0), ControlAnswer::Done);
    assert_eq!(state.apply(ControlCommand::ShardSplit(child)), ControlAnswer::Done);
}

fn refusal(answer: ControlAnswer) -> String {
    let ControlAnswer::Refused(refusal) = answer else { panic!("{answer:?}") };
    refusal.to_string()
}

#[test]
fn child_enters_the_topology_only_when_the_split_finishes() {
    let mut state = cluster();
    let before = state.shards.clone();
    assert_eq!(start(&mut state, 1, 3), ControlAnswer::Done);
    assert_eq!((&state.shards, state.layout()), (&before, 0));
    assert_eq!(state.replicas_on(before[0].replicas[0]).last().map(|shard| shard.id), Some(ShardId(3)));
    assert_eq!(ControlState::decode(&state.encode(), COMMANDS_VERSION).as_ref(), Ok(&state));

    state.apply(ControlCommand::ShardSplit(ShardId(3)));
    let starts: Vec<_> = state.shards.iter().map(|shard| (shard.id.0, shard.arc.start)).collect();
    assert_eq!(starts, [(1, 0), (3, 1 << 62), (2, 1 << 63)]);
    assert!(state.ring().is_some());
    assert_eq!(state.shards[1].replicas, before[0].replicas);
    assert_eq!(ControlState::decode(&state.encode(), COMMANDS_VERSION).as_ref(), Ok(&state));
}

#[test]
fn repeated_commands_split_once() {
    let mut state = cluster();
    split(&mut state, 1);
    assert_eq!(start(&mut state, 1, 3), ControlAnswer::Done);
    assert_eq!(state.splits.pending, None);
    assert_eq!(start(&mut state, 2, 4), ControlAnswer::Done);
    state.apply(ControlCommand::ShardSplit(ShardId(3)));
    assert_eq!((state.shards.len(), state.splits.is_splitting(ShardId(2))), (3, true));
}

#[test]
fn splits_and_moves_exclude_each_other() {
    let mut state = cluster();
    let one = vec![state.shards[0].replicas[0]];
    assert!(refusal(start(&mut state, 9, 3)).contains("has no"));
    assert!(refusal(start(&mut state, 1, 4)).contains("the new shard would be"));
    assert_eq!(state.apply(ControlCommand::PlaceShard(ShardId(2), one.clone())), ControlAnswer::Done);
    assert!(refusal(start(&mut state, 2, 3)).contains("being moved"));
    assert_eq!(start(&mut state, 1, 3), ControlAnswer::Done);
    assert!(refusal(start(&mut state, 2, 4)).contains("being split"));
    assert!(refusal(state.apply(ControlCommand::PlaceShard(ShardId(1), one))).contains("being split"));
}

#[test]
fn earlier_layouts_and_ranges_stay_known() {
    let mut state = cluster();
    let original = state.shards[0].arc;
    [1, 3, 2].into_iter().for_each(|parent| split(&mut state, parent));
    let owners = |hash| (0..4).map(|layout| state.owner_in(layout, hash).unwrap().0).collect::<Vec<_>>();
    assert_eq!(owners(original.end_inclusive), [1, 3, 4, 4]);
    assert_eq!(owners(u64::MAX), [2, 2, 2, 5]);
    for shard in [1, 3, 4] {
        assert_eq!(state.original_range(state.shard(ShardId(shard)).unwrap()), original);
    }
}
