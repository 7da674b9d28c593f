//! Draws the targets and timing of faults, including the scenarios that combine several actions.

use std::time::Duration;

use quorate_node::internals::caps::PEER_SILENCE_TIMEOUT;
use rand::RngExt as _;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom as _;

use super::action::Action;
use crate::common::layout::{CLIENT_MACHINE, MachineId};

/// One hour in microseconds, the size of a clock step.
pub(super) const HOUR: i64 = 3_600_000_000;

/// Draws an outage, in microseconds, that is long enough for a node to notice that it receives no calls, and for the
/// other nodes to compact their logs past the end of its log.
pub fn long_outage(random: &mut SmallRng) -> i64 {
    PEER_SILENCE_TIMEOUT.as_micros() as i64 + random.random_range(500_000..6_000_000)
}

/// Returns all of `nodes` except `of`, in cyclic order starting after `of`.
fn others(of: MachineId, nodes: &[MachineId]) -> Vec<MachineId> {
    let (before, after): (Vec<MachineId>, Vec<MachineId>) =
        nodes.iter().filter(|node| **node != of).partition(|node| **node < of);
    [after, before].concat()
}

/// Returns the links in both directions between `one` and each of `others`.
pub fn both_directions(one: MachineId, others: impl IntoIterator<Item = MachineId>) -> Vec<(MachineId, MachineId)> {
    others.into_iter().flat_map(|other| [(one, other), (other, one)]).collect()
}

/// Returns the repeated cuts of a flapping link, each with its delay in microseconds.
pub fn flap(pairs: &[(MachineId, MachineId)], random: &mut SmallRng) -> Vec<(i64, Action)> {
    let (mut cuts, mut at) = (Vec::new(), 0);
    for _ in 0..random.random_range(5..20) {
        let (down, up) = (random.random_range(50_000..1_300_000), random.random_range(50_000..1_300_000));
        cuts.push((at, Action::Cut(pairs.to_vec(), down)));
        at += down + up;
    }
    cuts
}

/// Returns an attack on a newly elected leader: it is partitioned, and some of the other nodes briefly lose power.
pub fn attack_new_leader(leader: MachineId, random: &mut SmallRng, nodes: &[MachineId]) -> Vec<Action> {
    let others = others(leader, nodes);
    if others.is_empty() {
        return Vec::new();
    }
    let victims = others[random.random_range(0..others.len())..].to_vec();
    vec![
        Action::Cut(both_directions(leader, others), random.random_range(1_000_000..4_000_000)),
        Action::Kill(victims, random.random_range(20_000..300_000), true),
    ]
}

/// Returns the actions that let a rival be elected while `leader` may still believe that it leads: an immediate action,
/// a delay in microseconds, and two actions for after that delay. Returns `None` with fewer than three nodes.
///
/// `election_timeout` is the time for which a follower rejects votes after it last heard from the leader.
pub fn stale_leader(
    leader: MachineId,
    random: &mut SmallRng,
    nodes: &[MachineId],
    election_timeout: i64,
) -> Option<(Action, i64, [Action; 2])> {
    let mut others = others(leader, nodes);
    if others.len() < 2 {
        return None;
    }
    let rival = others.remove(random.random_range(0..others.len()));
    let voter = others[random.random_range(0..others.len())];
    // Restart the voter, which then forgets the leader, just as the rival starts an election. The rival does so after
    // it has not heard from the leader for the time in which it rejects votes, plus one election timeout.
    let after = random.random_range(election_timeout * 9 / 10..election_timeout * 7 / 4);
    let duration = after + random.random_range(election_timeout * 2..election_timeout * 4);
    let kill = Action::Kill(vec![voter], random.random_range(16_000..40_000), false);
    Some((
        Action::Cut(both_directions(leader, [rival]), duration),
        after,
        [Action::Cut(both_directions(leader, others), duration - after), kill],
    ))
}

/// Returns the actions, with delays in microseconds, that make `leader`'s responses arrive after the client has retried
/// with the next leader but before that one has responded.
pub fn late_responses(leader: MachineId, random: &mut SmallRng, nodes: &[MachineId]) -> Vec<(i64, Action)> {
    let (transfer_at, after) = (random.random_range(200_000..900_000), random.random_range(50_000..500_000));
    let slow = |other| (transfer_at, Action::SlowDisk(other, Duration::from_millis(300), after));
    let mut all = vec![
        (0, Action::Cut(vec![(leader, CLIENT_MACHINE)], transfer_at + after)),
        (transfer_at, Action::TransferLeadership(leader)),
    ];
    all.extend(others(leader, nodes).into_iter().map(slow));
    all
}

/// Returns the actions, with delays in microseconds, that restart the node on `wrong` with a wrong clock while only a
/// bare majority of the nodes, including itself, is reachable. Requires at least three nodes.
pub fn restart_with_wrong_clock(wrong: MachineId, random: &mut SmallRng, nodes: &[MachineId]) -> Vec<(i64, Action)> {
    let down = minority(wrong, random, nodes);
    let duration = random.random_range(3_500_000..5_000_000);
    // Prefer a step forward: time that runs ahead is detected at once, but time that lags only after a while.
    let by = if random.random_range(0..4) == 0 { -HOUR } else { HOUR };
    let mut all = vec![(0, Action::StepClock(wrong, by, duration + 500_000))];
    all.extend(down.into_iter().map(|machine_id| (0, Action::Pause(machine_id, duration))));
    all.push((100_000, Action::Kill(vec![wrong], random.random_range(20_000..60_000), false)));
    all
}

/// Returns the actions that, for `duration` microseconds, step the clock of `wrong` and leave only a bare majority of
/// the nodes up.
pub fn wrong_clock_without_minority(
    wrong: MachineId,
    random: &mut SmallRng,
    nodes: &[MachineId],
    duration: i64,
) -> [Action; 2] {
    let by = if random.random() { -HOUR } else { HOUR };
    [Action::StepClock(wrong, by, duration), Action::Kill(minority(wrong, random, nodes), duration, false)]
}

/// Draws the largest set of nodes, not including `wrong`, whose loss still leaves a majority.
fn minority(wrong: MachineId, random: &mut SmallRng, nodes: &[MachineId]) -> Vec<MachineId> {
    let mut down = others(wrong, nodes);
    let from = random.random_range(0..down.len());
    down.rotate_left(from);
    down.truncate((nodes.len() - 1) / 2);
    down
}

/// Draws the machines to kill: usually one, sometimes a random subset, and sometimes all.
pub(super) fn draw_victims(random: &mut SmallRng, nodes: &[MachineId]) -> Vec<MachineId> {
    let any = random.random_range(1..=nodes.len());
    let count = [1, 1, 1, any, nodes.len()][random.random_range(0..5)];
    let mut set = nodes.to_vec();
    set.shuffle(random);
    set.truncate(count);
    set
}

/// Draws a one-way partition, inbound or outbound, between `from` and one other node or all other nodes.
pub fn one_way(random: &mut SmallRng, from: MachineId, nodes: &[MachineId]) -> Vec<(MachineId, MachineId)> {
    let mut others = others(from, nodes);
    let inward = random.random_range(0..2) == 0;
    if random.random_range(0..3) > 0 && !others.is_empty() {
        others = vec![others[random.random_range(0..others.len())]];
    }
    others.into_iter().map(|other| if inward { (other, from) } else { (from, other) }).collect()
}

/// Draws a two-way partition between `one` and another node, all other nodes, or the clients.
pub fn two_way(random: &mut SmallRng, one: MachineId, nodes: &[MachineId]) -> Vec<(MachineId, MachineId)> {
    let others = others(one, nodes);
    match random.random_range(0..3) {
        0 if !others.is_empty() => both_directions(one, [others[random.random_range(0..others.len())]]),
        1 => both_directions(one, others),
        _ => both_directions(one, [CLIENT_MACHINE]),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::SeedableRng as _;

    use super::*;

    #[test]
    fn any_subset_of_machines_can_be_killed() {
        let mut random = SmallRng::seed_from_u64(1);
        let mut draw = || draw_victims(&mut random, &[0, 2, 5, 7]).into_iter().collect();
        let sets: BTreeSet<BTreeSet<MachineId>> = (0..10_000).map(|_| draw()).collect();
        assert_eq!(sets.len(), 15, "four machines have 15 non-empty subsets");
    }

    #[test]
    fn flapping_link_heals_between_cuts() {
        let cuts = flap(&[(0, 1)], &mut SmallRng::seed_from_u64(1));
        let interval = |(at, action): &(i64, Action)| match action {
            Action::Cut(_, down) => (*at, at + down),
            other => panic!("expected a cut, got {other:?}"),
        };
        let spans: Vec<(i64, i64)> = cuts.iter().map(interval).collect();
        assert!(spans.len() >= 5 && spans.windows(2).all(|two| two[0].1 < two[1].0), "{spans:?}");
    }
}
