//! What strikes when: a plan drawn from the seed, with its own weight for each kind of fault.

use std::time::Duration;

use quorate_node::caps::{KEY_MEMORY, UNHEARD};
use quorate_node::settings::{self, RaftSettings, Settings};
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;

use crate::clock::STANDS_STILL;
use crate::net::{Machine, Weather};
use crate::world::{CLIENTS, Options, SHARDS};

/// How wrong a clock is, in microseconds.
const HOUR: i64 = 3_600_000_000;
/// Keys that a shard may hold where memory is short.
const FEW: u64 = 20;
/// Commands that may wait for a shard where queues are short: as many as are asked at once when all is healed.
const SHORT_QUEUE: usize = 24;

/// Something that is done to the world.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// A machine is started.
    Start(Machine),
    /// Machines die, with their power or without, for about that long.
    Kill(Vec<Machine>, i64, bool),
    /// A machine does nothing for that long.
    Pause(Machine, i64),
    /// It goes on.
    Wake(Machine),
    /// Nothing gets from the one to the other, for that long.
    Cut(Vec<(Machine, Machine)>, i64),
    /// It does again.
    Heal(Vec<(Machine, Machine)>),
    /// Cuts one after the other, each healed before the next.
    Flap(Vec<(Machine, Machine)>),
    /// No other node can call that of a machine, for that long; its own calls are answered.
    Firewall(Machine, i64),
    /// They can again.
    Admit(Machine),
    /// A wall clock is wrong by that much, for that long.
    Step(Machine, i64, i64),
    /// A wall clock gains so many microseconds in each second, for that long.
    Drift(Machine, i64, i64),
    /// It is right again.
    Right(Machine),
    /// A machine's clock is wrong, and its node starts anew while those sleep that could tell.
    Doubt(Machine),
    /// A machine's clock is wrong, and those are down for as long as faults strike that could tell.
    Tie(Machine),
    /// The network is like that for that long.
    Weather(Weather, i64),
    /// A disk takes up to so long for each job, for that long.
    Slow(Machine, Duration, i64),
    /// An operator changes a policy.
    ChangePolicy,
    /// A machine is cut off from another, and a while later from the third, which dies and comes back at once.
    Usurp(Machine),
    /// A node hands over the shards that it leads, and hears no other node for that long.
    Abdicate(Machine, i64),
    /// What a node tells clients is held up, while it hands over the shards that it leads to others whose disks are slow.
    Overtake(Machine),
    /// A node hands over the shards that it leads.
    Offer(Machine),
    /// An operator has nodes come, go, be replaced or restarted.
    ChangeNodes,
    /// An operator brings a replica or a leadership elsewhere.
    ChangePlaces,
    /// An operator takes a backup.
    Backup,
    /// A disk has room for so many bytes more, for that long.
    Fill(Machine, u64, i64),
    /// It has room again.
    MakeRoom(Machine),
    /// One of a disk's next syncs fails.
    FailSync(Machine, u64),
    /// A disk cannot read the files in that directory, for that long.
    FailReads(Machine, &'static str, i64),
    /// It can read all of them again.
    ReadAgain(Machine),
    /// A machine is stopped for that long, and a file of its disk is damaged.
    Rot(Machine, i64),
    /// A machine is lost for good, with its disk.
    Lose(Machine),
    /// Copies of all disks lose their power, to see what would be left.
    Rehearse,
}

/// A kind of fault, as it is drawn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Kill,
    PowerLoss,
    Pause,
    CutOneWay,
    CutTwoWay,
    Flap,
    Firewall,
    Clock,
    Weather,
    SlowDisk,
    Usurp,
    Overtake,
    Policy,
    Nodes,
    Places,
    Backup,
    FullDisk,
    FailingDisk,
    Rot,
}

impl Kind {
    const ALL: [Kind; 19] = [
        Kind::Kill,
        Kind::PowerLoss,
        Kind::Pause,
        Kind::CutOneWay,
        Kind::CutTwoWay,
        Kind::Flap,
        Kind::Firewall,
        Kind::Clock,
        Kind::Weather,
        Kind::SlowDisk,
        Kind::Usurp,
        Kind::Overtake,
        Kind::Policy,
        Kind::Nodes,
        Kind::Places,
        Kind::Backup,
        Kind::FullDisk,
        Kind::FailingDisk,
        Kind::Rot,
    ];
}

/// What a world is mostly about: what goes wrong by one road in a thousand is met where that road is taken again and again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Theme {
    /// Whatever is drawn.
    Any,
    /// A leader that is cut off believes for a while that there is no other.
    Usurpers,
    /// Frames come late, and were sent again meanwhile.
    LateFrames,
    /// Machines come and go.
    Nodes,
    /// Policies change while leaders are cut off.
    Policies,
    /// Files rot.
    Rot,
    /// A long day on which little happens.
    Peace,
    /// A clock is wrong, and nobody can tell which.
    Clocks,
    /// More keys are asked about than nodes have memory for.
    Crowds,
    /// A clock is wrong, and a node is away for longer than anybody remembers its clock.
    Absence,
    /// One node after the other cannot be called, until it has noticed.
    Firewalls,
}

impl Theme {
    fn draw(random: &mut SmallRng) -> Theme {
        match random.random_range(0..40) {
            0..8 => Theme::Usurpers,
            8..12 => Theme::LateFrames,
            12..14 => Theme::Nodes,
            14..16 => Theme::Policies,
            16 => Theme::Rot,
            17 => Theme::Peace,
            18 => Theme::Clocks,
            19..21 => Theme::Crowds,
            21 => Theme::Absence,
            22 => Theme::Firewalls,
            _ => Theme::Any,
        }
    }

    /// The weights of the kinds of faults that strike, where they are not drawn.
    fn weights(self) -> Option<[u32; Kind::ALL.len()]> {
        let kinds: &[(Kind, u32)] = match self {
            Theme::Any => return None,
            Theme::Usurpers => &[(Kind::Usurp, 4), (Kind::CutTwoWay, 1)],
            Theme::LateFrames => &[(Kind::Weather, 5), (Kind::CutTwoWay, 1), (Kind::Overtake, 3)],
            Theme::Nodes => &[(Kind::Nodes, 8), (Kind::Places, 2), (Kind::Kill, 1), (Kind::CutTwoWay, 1)],
            Theme::Policies => &[(Kind::Policy, 4), (Kind::CutOneWay, 2), (Kind::CutTwoWay, 2), (Kind::Pause, 2)],
            Theme::Rot => &[(Kind::Rot, 4), (Kind::Kill, 1), (Kind::Nodes, 1)],
            Theme::Peace => &[(Kind::Kill, 1), (Kind::Places, 1), (Kind::Policy, 1), (Kind::Backup, 1)],
            Theme::Clocks | Theme::Absence => &[(Kind::Clock, 1)],
            Theme::Crowds => &[(Kind::Kill, 2), (Kind::CutTwoWay, 2), (Kind::Policy, 2), (Kind::Places, 1)],
            Theme::Firewalls => &[(Kind::Firewall, 4), (Kind::Kill, 1), (Kind::Places, 1)],
        };
        Some(Kind::ALL.map(|kind| kinds.iter().find(|(of, _)| *of == kind).map_or(0, |(_, weight)| *weight)))
    }

    /// How many times as long as others such a world lasts.
    fn length(self) -> i64 {
        if matches!(self, Theme::Usurpers | Theme::Nodes | Theme::Peace | Theme::Firewalls) { 2 } else { 1 }
    }

    fn mood(self) -> Mood {
        match self {
            Theme::Usurpers => Mood::Calm,
            Theme::LateFrames => Mood::Slow,
            Theme::Crowds => Mood::Crowded,
            _ => Mood::Busy,
        }
    }
}

/// What clients are like.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mood {
    /// They ask whatever there is to ask.
    Busy,
    /// Little is asked but what is denied, so that a leader that is cut off has nothing on its way that would keep it from denying.
    Calm,
    /// Each asks little, and what it is denied it would soon be granted: so that it matters when a frame comes late that was sent
    /// again meanwhile.
    Slow,
    /// Each asks about any of many keys.
    Crowded,
}

/// What a world is in for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// Nodes that the cluster is made of.
    pub nodes: usize,
    /// Replicas of each shard as it is asked for; 0: the usual.
    pub replicas: u32,
    /// How long faults strike, in microseconds.
    pub lasts: i64,
    /// Whether there are many keys.
    pub large: bool,
    /// Whether new leaders are struck at once.
    pub ambush: bool,
    /// What it is mostly about.
    theme: Theme,
    /// What the clients are like.
    pub mood: Mood,
    /// Raft's timing.
    pub raft: RaftSettings,
    /// When logs are synced: at intervals only where no power is lost and no sync fails, so that nothing may be forgotten.
    pub sync: settings::Sync,
    /// Commands that may wait for a shard.
    pub queue: usize,
    /// The shortest and the longest pause between two faults, in microseconds.
    rest: (i64, i64),
    /// The weight of each kind of fault.
    weights: [u32; Kind::ALL.len()],
    /// Whether clients come and go.
    restless: bool,
}

impl Plan {
    /// Draws one, as far as it is not given.
    pub fn draw(random: &mut SmallRng, options: &Options) -> Plan {
        let mut weights = [0; Kind::ALL.len()];
        weights.iter_mut().for_each(|weight| *weight = [0, 1, 1, 3, 6][random.random_range(0..5)]);
        if weights.iter().all(|weight| *weight == 0) {
            weights = [1; Kind::ALL.len()];
        }
        let theme = Theme::draw(random);
        let theme = options.theme.unwrap_or(theme);
        let weights = theme.weights().unwrap_or(weights);
        let (usual, most) = (Settings::in_dir("/"), 6 + (options.seed % 2) as usize);
        let (mut nodes, mut raft) = ([1, 2, 3, 3, 3, 3, 3, 4, 5, most][random.random_range(0..10)], usual.raft);
        if theme == Theme::Usurpers {
            // The longer a leader may believe that there is no other, the more can go wrong.
            let times = random.random_range(1..4);
            (raft.election_min, raft.election_max) = (raft.election_min * times, raft.election_max * times);
        }
        if theme != Theme::Any {
            nodes = nodes.clamp(3, if matches!(theme, Theme::Usurpers | Theme::Absence) { 3 } else { 5 });
        }
        let nodes = options.nodes.unwrap_or(nodes);
        let (patience, rest) = (raft.election_max.as_micros() as i64, random.random_range(600_000..3_000_000));
        let rest = match theme {
            // A leader can only be usurped that is one, and is believed to be.
            Theme::Usurpers => (patience * 2, patience * 6),
            Theme::Peace => (2_000_000, 8_000_000),
            // All are awake again by then, and the clock is right.
            Theme::Clocks => (6_000_000, 9_000_000),
            Theme::Firewalls => (4_000_000, 14_000_000),
            // Its first strike lasts to the end.
            Theme::Absence => (HOUR, 2 * HOUR),
            _ => (50_000, rest),
        };
        let replicas = if theme == Theme::Any { [0, 0, 0, 0, 1, 5][random.random_range(0..6)] } else { 0 };
        let drawn = random.random_range(15_000_000..30_000_000) * theme.length();
        let ambush = random.random_range(0..4) == 0 && theme != Theme::Absence;
        let strikes = |kind: Kind| Kind::ALL.iter().zip(weights).any(|(of, weight)| *of == kind && weight > 0);
        let may_forget = ambush || strikes(Kind::PowerLoss) || strikes(Kind::FailingDisk);
        let at_intervals = random.random::<bool>() && !may_forget;
        // A log that is never shortened is out of proportion where there are many keys, and time.
        let large_one_in = if theme == Theme::Peace { 2 } else { 10 };
        // A machine is stopped while they are put in; its shards have to go on.
        let large = random.random_range(0..large_one_in) == 0 && nodes >= 3 && replicas != 1 && theme != Theme::Crowds;
        Plan {
            nodes,
            replicas: if replicas as usize <= nodes { replicas } else { 0 },
            theme,
            mood: theme.mood(),
            raft,
            sync: if at_intervals { settings::Sync::Interval } else { settings::Sync::Always },
            lasts: options.lasts.map_or(drawn, |lasts| lasts.as_micros() as i64),
            large,
            queue: if random.random_range(0..3) == 0 && !large { SHORT_QUEUE } else { usual.checks.queue },
            ambush,
            rest,
            weights,
            restless: random.random_range(0..2) == 0,
        }
    }

    /// Bytes that the state of a node's shards may take; the usual where it is not said.
    pub fn state_bytes(&self) -> Option<u64> {
        (self.mood == Mood::Crowded).then_some(u64::from(SHARDS) * FEW * KEY_MEMORY)
    }

    /// How long it is calm.
    pub fn pause(&self, random: &mut SmallRng) -> i64 {
        random.random_range(self.rest.0..self.rest.1)
    }

    /// How long the clients at one place live, one after the other.
    pub fn lives(&self, random: &mut SmallRng) -> Vec<Duration> {
        let mut lives = Vec::new();
        if self.restless {
            lives.extend((0..3).map(|_| Duration::from_millis(random.random_range(500..9_000))));
        }
        lives.push(Duration::from_secs(600));
        lives
    }

    /// The next fault, for the machines that nodes run on.
    pub fn strike(&self, random: &mut SmallRng, nodes: &[Machine]) -> Action {
        let mut draw = random.random_range(0..self.weights.iter().sum::<u32>());
        let kind = self.weights.iter().position(|weight| {
            let here = draw < *weight;
            draw = draw.saturating_sub(*weight);
            here
        });
        let here = nodes[random.random_range(0..nodes.len())];
        let short = random.random_range(20_000..1_500_000);
        let long = random.random_range(500_000..6_000_000);
        let cut = if random.random_range(0..10) == 0 { unheard(random) } else { short.max(long / 2) };
        match Kind::ALL[kind.unwrap_or(0)] {
            Kind::Kill => Action::Kill(set(random, nodes), short, false),
            Kind::PowerLoss => Action::Kill(set(random, nodes), short, true),
            Kind::Pause => Action::Pause(here, if random.random_range(0..3) == 0 { long } else { short }),
            Kind::CutOneWay => Action::Cut(one_way(random, here, nodes), cut),
            Kind::CutTwoWay => Action::Cut(two_way(random, here, nodes), cut),
            Kind::Flap => Action::Flap(two_way(random, here, nodes)),
            Kind::Firewall => Action::Firewall(here, unheard(random)),
            Kind::Clock if self.theme == Theme::Clocks => Action::Doubt(here),
            Kind::Clock if self.theme == Theme::Absence => Action::Tie(here),
            Kind::Clock => {
                let sign: i64 = if random.random_range(0..2) == 0 { 1 } else { -1 };
                match random.random_range(0..3) {
                    0 => Action::Step(here, sign * HOUR, long * 2),
                    1 => Action::Drift(here, sign * random.random_range(10_000..100_000), long * 2),
                    _ => Action::Drift(here, STANDS_STILL, long * 2),
                }
            }
            Kind::Weather => {
                let up_to = |most: u32, random: &mut SmallRng| random.random_range(0..most);
                let weather = Weather {
                    loss: up_to(60_000, random),
                    twice: up_to(60_000, random),
                    delays: up_to(200_000, random),
                    late: random.random_range(1_000..700_000),
                    ..Weather::FAIR
                };
                Action::Weather(weather, long)
            }
            Kind::SlowDisk => Action::Slow(here, Duration::from_millis(random.random_range(10..300)), long),
            Kind::Usurp if random.random_range(0..5) == 0 => Action::Abdicate(here, long / 2),
            Kind::Usurp => Action::Usurp(here),
            Kind::Overtake => Action::Overtake(here),
            Kind::Policy => Action::ChangePolicy,
            Kind::Nodes => Action::ChangeNodes,
            Kind::Places => Action::ChangePlaces,
            Kind::Backup => Action::Backup,
            Kind::FullDisk => Action::Fill(here, random.random_range(0..200_000), long),
            Kind::FailingDisk => match random.random_range(0..4) {
                0 => Action::FailReads(here, "log/", long),
                1 => Action::FailReads(here, "snapshots/", long),
                _ => Action::FailSync(here, random.random_range(0..40)),
            },
            Kind::Rot => Action::Rot(here, short),
        }
    }
}

/// So long that a node which nobody speaks to sees to it, and that the others shorten their logs beyond what it has.
pub fn unheard(random: &mut SmallRng) -> i64 {
    UNHEARD.as_micros() as i64 + random.random_range(500_000..6_000_000)
}

/// All nodes but one, beginning with the one after it.
fn others(of: Machine, nodes: &[Machine]) -> Vec<Machine> {
    let (before, after): (Vec<Machine>, Vec<Machine>) =
        nodes.iter().filter(|node| **node != of).partition(|node| **node < of);
    [after, before].concat()
}

fn both(one: Machine, others: impl IntoIterator<Item = Machine>) -> Vec<(Machine, Machine)> {
    others.into_iter().flat_map(|other| [(one, other), (other, one)]).collect()
}

/// What befalls a link that now holds and now does not, and after how many microseconds each.
pub fn flap(pairs: &[(Machine, Machine)], random: &mut SmallRng) -> Vec<(i64, Action)> {
    let (mut cuts, mut at) = (Vec::new(), 0);
    for _ in 0..random.random_range(5..20) {
        let (away, back) = (random.random_range(50_000..1_300_000), random.random_range(50_000..1_300_000));
        cuts.push((at, Action::Cut(pairs.to_vec(), away)));
        at += away + back;
    }
    cuts
}

/// What a new leader is struck with: it is cut off, and others lose their power, for a moment only.
pub fn ambush(leader: Machine, random: &mut SmallRng, nodes: &[Machine]) -> Vec<Action> {
    let others = others(leader, nodes);
    if others.is_empty() {
        return Vec::new();
    }
    let struck = others[random.random_range(0..others.len())..].to_vec();
    vec![
        Action::Cut(both(leader, others), random.random_range(1_000_000..4_000_000)),
        Action::Kill(struck, random.random_range(20_000..300_000), true),
    ]
}

/// What happens to a leader that may believe for a while that it is the only one, although another can be elected: what happens
/// at once, and what after some microseconds. `patience` is how long a follower grants no vote after it has heard from it.
pub fn usurp(
    leader: Machine,
    random: &mut SmallRng,
    nodes: &[Machine],
    patience: i64,
) -> Option<(Action, i64, [Action; 2])> {
    let mut others = others(leader, nodes);
    if others.len() < 2 {
        return None;
    }
    let rival = others.remove(random.random_range(0..others.len()));
    let voter = others[random.random_range(0..others.len())];
    // The rival is about to stand for election when the voter forgets whom it has heard from: that is once it has not heard from the
    // leader for as long as it grants no vote, and another election timeout.
    let after = random.random_range(patience * 9 / 10..patience * 7 / 4);
    let span = after + random.random_range(patience * 2..patience * 4);
    let kill = Action::Kill(vec![voter], random.random_range(16_000..40_000), false);
    Some((Action::Cut(both(leader, [rival]), span), after, [Action::Cut(both(leader, others), span - after), kill]))
}

/// What happens, and after how many microseconds each, so that a leader's answers come when the next one has been asked the same, and has
/// not answered yet.
pub fn overtake(leader: Machine, random: &mut SmallRng, nodes: &[Machine]) -> Vec<(i64, Action)> {
    let (offer, after) = (random.random_range(200_000..900_000), random.random_range(50_000..500_000));
    let slow = |other| (offer, Action::Slow(other, Duration::from_millis(300), after));
    let mut all = vec![(0, Action::Cut(vec![(leader, CLIENTS)], offer + after)), (offer, Action::Offer(leader))];
    all.extend(others(leader, nodes).into_iter().map(slow));
    all
}

/// What happens, and after how many microseconds each, so that a node begins while the only clocks that it hears are its own, which is
/// wrong, and those of as few others as a majority takes. There are at least three nodes.
pub fn doubt(wrong: Machine, random: &mut SmallRng, nodes: &[Machine]) -> Vec<(i64, Action)> {
    let away = minority(wrong, random, nodes);
    let span = random.random_range(3_500_000..5_000_000);
    // Time that runs ahead is seen at once, and time that stays behind only after a while.
    let by = if random.random_range(0..4) == 0 { -HOUR } else { HOUR };
    let mut all = vec![(0, Action::Step(wrong, by, span + 500_000))];
    all.extend(away.into_iter().map(|here| (0, Action::Pause(here, span))));
    all.push((100_000, Action::Kill(vec![wrong], random.random_range(20_000..60_000), false)));
    all
}

/// What happens so that, for that long, a clock is wrong and no more others are heard than a majority takes.
pub fn tie(wrong: Machine, random: &mut SmallRng, nodes: &[Machine], span: i64) -> [Action; 2] {
    let by = if random.random() { -HOUR } else { HOUR };
    [Action::Step(wrong, by, span), Action::Kill(minority(wrong, random, nodes), span, false)]
}

/// As many others as a majority can do without.
fn minority(wrong: Machine, random: &mut SmallRng, nodes: &[Machine]) -> Vec<Machine> {
    let mut away = others(wrong, nodes);
    let from = random.random_range(0..away.len());
    away.rotate_left(from);
    away.truncate((nodes.len() - 1) / 2);
    away
}

/// Mostly one machine, sometimes any others with it, and sometimes all.
fn set(random: &mut SmallRng, nodes: &[Machine]) -> Vec<Machine> {
    let any = random.random_range(1..=nodes.len());
    let count = [1, 1, 1, any, nodes.len()][random.random_range(0..5)];
    let mut set = nodes.to_vec();
    set.shuffle(random);
    set.truncate(count);
    set
}

/// One direction between two nodes, or from one node to all others.
fn one_way(random: &mut SmallRng, from: Machine, nodes: &[Machine]) -> Vec<(Machine, Machine)> {
    let mut others = others(from, nodes);
    let inward = random.random_range(0..2) == 0;
    if random.random_range(0..3) > 0 && !others.is_empty() {
        others = vec![others[random.random_range(0..others.len())]];
    }
    others.into_iter().map(|other| if inward { (other, from) } else { (from, other) }).collect()
}

/// Both directions: two nodes, a node and all others, or a node and all clients.
fn two_way(random: &mut SmallRng, one: Machine, nodes: &[Machine]) -> Vec<(Machine, Machine)> {
    let others = others(one, nodes);
    match random.random_range(0..3) {
        0 if !others.is_empty() => both(one, [others[random.random_range(0..others.len())]]),
        1 => both(one, others),
        _ => both(one, [CLIENTS]),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::SeedableRng;

    use super::*;

    #[test]
    fn any_machines_may_die_together() {
        let mut random = SmallRng::seed_from_u64(1);
        let mut draw = || set(&mut random, &[0, 2, 5, 7]).into_iter().collect();
        let sets: BTreeSet<BTreeSet<Machine>> = (0..10_000).map(|_| draw()).collect();
        assert_eq!(sets.len(), 15, "every set of four but the empty one");
    }

    #[test]
    fn a_link_that_flaps_holds_in_between() {
        let cuts = flap(&[(0, 1)], &mut SmallRng::seed_from_u64(1));
        let span = |(at, action): &(i64, Action)| match action {
            Action::Cut(_, away) => (*at, at + away),
            other => panic!("{other:?} is no cut"),
        };
        let spans: Vec<(i64, i64)> = cuts.iter().map(span).collect();
        assert!(spans.len() >= 5 && spans.windows(2).all(|two| two[0].1 < two[1].0), "{spans:?}");
    }
}
