//! The plan of a run: cluster parameters and a weight for each kind of fault, all drawn from the seed.

use std::time::Duration;

use quorate_node::caps::{MEMORY_BYTES_PER_KEY, PEER_SILENCE_TIMEOUT};
use quorate_node::settings::{self, RaftSettings, Settings};
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;

use crate::clock::STOPPED_DRIFT;
use crate::net::{MachineId, NetworkProfile};
use crate::world::{CLIENT_MACHINE, Options, SHARDS};

/// One hour in microseconds, the size of a clock step.
const HOUR: i64 = 3_600_000_000;
/// The number of keys that a shard can hold in a run with too little memory.
const SMALL_TABLE_KEYS: u64 = 20;
/// The capacity of a shard's command queue in a run with short queues. It equals the number of checks that the final
/// client sends at once.
const SHORT_QUEUE: usize = 24;

/// A fault to inject, the end of a fault, or an operator action. Durations are in microseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Starts the machine if it is down and should run a node.
    Start(MachineId),
    /// Kills the machines for about the given duration. If the flag is set, they also lose power.
    Kill(Vec<MachineId>, i64, bool),
    /// Pauses the machine for the given duration.
    Pause(MachineId, i64),
    /// Resumes a paused machine.
    Resume(MachineId),
    /// Blocks the `(from, to)` links for the given duration.
    Cut(Vec<(MachineId, MachineId)>, i64),
    /// Undoes one cut of each `(from, to)` link.
    Heal(Vec<(MachineId, MachineId)>),
    /// Cuts and heals the links repeatedly.
    Flap(Vec<(MachineId, MachineId)>),
    /// Rejects other nodes' calls to the machine for the given duration. Its own calls still get responses.
    Firewall(MachineId, i64),
    /// Removes the machine's firewall.
    RemoveFirewall(MachineId),
    /// Offsets the machine's wall clock by the first value, for the duration in the second.
    StepClock(MachineId, i64, i64),
    /// Makes the machine's wall clock gain the first value in microseconds per second, for the duration in the second.
    DriftClock(MachineId, i64, i64),
    /// Sets the machine's wall clock to the correct time.
    FixClock(MachineId),
    /// Steps the machine's clock and restarts its node while a minority of the nodes, which could outvote that clock,
    /// is paused.
    RestartWithWrongClock(MachineId),
    /// Steps the machine's clock and kills a minority of the nodes, which could outvote that clock, for the whole fault
    /// phase.
    WrongClockWithoutMinority(MachineId),
    /// Applies the network profile for the given duration, or indefinitely if that is 0.
    SetNetwork(NetworkProfile, i64),
    /// Sets the disk's maximum latency for the given duration, or indefinitely if that is 0.
    SlowDisk(MachineId, Duration, i64),
    /// The operator changes one policy.
    ChangePolicy,
    /// Cuts a leader off from one follower, and later from the rest while one of them restarts, so that two nodes may
    /// believe that they lead.
    StaleLeader(MachineId),
    /// Makes the node transfer its leaderships, and blocks all messages from other nodes to it for the given duration.
    TransferAndIsolate(MachineId, i64),
    /// Delays the node's responses to clients while it transfers its leaderships to nodes with slow disks.
    LateResponses(MachineId),
    /// Makes the node transfer the leadership of every shard that it leads.
    TransferLeadership(MachineId),
    /// The operator adds, removes or replaces a node, or starts a rolling restart.
    ChangeNodes,
    /// The operator moves a replica or transfers a leadership.
    ChangePlacement,
    /// The operator takes a backup.
    Backup,
    /// Limits the disk's free space to the given number of bytes, for the given duration.
    LimitDiskSpace(MachineId, u64, i64),
    /// Removes the limit on the disk's free space.
    FreeDiskSpace(MachineId),
    /// Makes one fsync fail, after the given number have succeeded.
    FailSync(MachineId, u64),
    /// Makes reads of the files in the directory fail for the given duration.
    FailReads(MachineId, &'static str, i64),
    /// Ends the disk's read errors.
    RestoreReads(MachineId),
    /// Stops the machine for the given duration and corrupts a file on its disk.
    CorruptFile(MachineId, i64),
    /// Destroys the machine's disk, if the cluster can tolerate that. The operator then replaces the node.
    LoseDisk(MachineId),
    /// Simulates a power loss on copies of all disks and checks what survives.
    CheckDurability,
}

/// A category of fault. The plan gives each category a weight, and draws an [`Action`] within the category.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FaultKind {
    Kill,
    PowerLoss,
    Pause,
    CutOneWay,
    CutTwoWay,
    Flap,
    Firewall,
    Clock,
    Network,
    SlowDisk,
    StaleLeader,
    LateResponses,
    Policy,
    Nodes,
    Placement,
    Backup,
    FullDisk,
    FailingDisk,
    Corruption,
}

impl FaultKind {
    const ALL: [FaultKind; 19] = [
        FaultKind::Kill,
        FaultKind::PowerLoss,
        FaultKind::Pause,
        FaultKind::CutOneWay,
        FaultKind::CutTwoWay,
        FaultKind::Flap,
        FaultKind::Firewall,
        FaultKind::Clock,
        FaultKind::Network,
        FaultKind::SlowDisk,
        FaultKind::StaleLeader,
        FaultKind::LateResponses,
        FaultKind::Policy,
        FaultKind::Nodes,
        FaultKind::Placement,
        FaultKind::Backup,
        FaultKind::FullDisk,
        FaultKind::FailingDisk,
        FaultKind::Corruption,
    ];
}

/// A scenario that a run focuses on. Repeating one kind of fault reaches rare interleavings that a random mix would
/// seldom hit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Theme {
    /// A random mix of all kinds of fault
    Any,
    /// A partitioned leader still believes that it leads while another is elected
    Usurpers,
    /// Frames arrive late, after the client has already retried them
    LateFrames,
    /// Nodes are added, removed, replaced and restarted
    Nodes,
    /// Policies change while leaders are partitioned
    Policies,
    /// Files on disk are corrupted
    Rot,
    /// A long run with few faults
    Peace,
    /// A node restarts while one clock is wrong and no majority of clocks agrees
    Clocks,
    /// The clients use more keys than the nodes have memory for
    Crowds,
    /// One clock is wrong, and another node is down until its clock samples have expired
    Absence,
    /// One node at a time rejects incoming calls, for long enough that it notices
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

    /// Returns the theme's fixed weight for each kind of fault, or `None` if the weights are random.
    fn weights(self) -> Option<[u32; FaultKind::ALL.len()]> {
        let kinds: &[(FaultKind, u32)] = match self {
            Theme::Any => return None,
            Theme::Usurpers => &[(FaultKind::StaleLeader, 4), (FaultKind::CutTwoWay, 1)],
            Theme::LateFrames => &[(FaultKind::Network, 5), (FaultKind::CutTwoWay, 1), (FaultKind::LateResponses, 3)],
            Theme::Nodes => {
                &[(FaultKind::Nodes, 8), (FaultKind::Placement, 2), (FaultKind::Kill, 1), (FaultKind::CutTwoWay, 1)]
            }
            Theme::Policies => {
                &[(FaultKind::Policy, 4), (FaultKind::CutOneWay, 2), (FaultKind::CutTwoWay, 2), (FaultKind::Pause, 2)]
            }
            Theme::Rot => &[(FaultKind::Corruption, 4), (FaultKind::Kill, 1), (FaultKind::Nodes, 1)],
            Theme::Peace => {
                &[(FaultKind::Kill, 1), (FaultKind::Placement, 1), (FaultKind::Policy, 1), (FaultKind::Backup, 1)]
            }
            Theme::Clocks | Theme::Absence => &[(FaultKind::Clock, 1)],
            Theme::Crowds => {
                &[(FaultKind::Kill, 2), (FaultKind::CutTwoWay, 2), (FaultKind::Policy, 2), (FaultKind::Placement, 1)]
            }
            Theme::Firewalls => &[(FaultKind::Firewall, 4), (FaultKind::Kill, 1), (FaultKind::Placement, 1)],
        };
        Some(FaultKind::ALL.map(|kind| kinds.iter().find(|(of, _)| *of == kind).map_or(0, |(_, weight)| *weight)))
    }

    /// Returns the factor by which the theme lengthens the fault phase.
    fn duration_factor(self) -> i64 {
        if matches!(self, Theme::Usurpers | Theme::Nodes | Theme::Peace | Theme::Firewalls) { 2 } else { 1 }
    }

    fn workload(self) -> Workload {
        match self {
            Theme::Usurpers => Workload::Denials,
            Theme::LateFrames => Workload::Sparse,
            Theme::Crowds => Workload::ManyKeys,
            _ => Workload::Mixed,
        }
    }
}

/// The mix of calls that the clients make.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Workload {
    /// Every kind of call.
    Mixed,
    /// Mostly checks that are denied. A partitioned leader then has no entries in flight, which would keep it from
    /// denying without the log.
    Denials,
    /// Infrequent checks that would be granted soon after a denial. The result then depends on whether a late frame or
    /// its retry is executed.
    Sparse,
    /// Checks spread over more keys than the shards can hold.
    ManyKeys,
}

/// The configuration and fault mix of one run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The initial number of nodes.
    pub nodes: usize,
    /// The requested number of replicas per shard, or 0 for the default.
    pub replicas: u32,
    /// The duration of the fault phase, in microseconds.
    pub fault_duration: i64,
    /// Whether the cluster is first filled with many keys, to make snapshots large.
    pub large: bool,
    /// Whether some leaders are attacked right after their election.
    pub attack_new_leaders: bool,
    /// The scenario that the run focuses on.
    theme: Theme,
    /// The mix of calls that the clients make.
    pub workload: Workload,
    /// The Raft timeouts.
    pub raft: RaftSettings,
    /// The log's sync mode. `Interval` is used only in runs without power loss or fsync failures, because only there
    /// must it lose nothing.
    pub sync: settings::Sync,
    /// The capacity of each shard's command queue.
    pub queue: usize,
    /// The minimum and maximum interval between two strikes, in microseconds.
    strike_interval: (i64, i64),
    /// The weight of each kind of fault, in the order of `FaultKind::ALL`.
    weights: [u32; FaultKind::ALL.len()],
    /// Whether clients are replaced by new ones during the run.
    replace_clients: bool,
}

impl Plan {
    /// Draws a plan. Values that are set in `options` override the drawn ones.
    pub fn draw(random: &mut SmallRng, options: &Options) -> Plan {
        let mut weights = [0; FaultKind::ALL.len()];
        weights.iter_mut().for_each(|weight| *weight = [0, 1, 1, 3, 6][random.random_range(0..5)]);
        if weights.iter().all(|weight| *weight == 0) {
            weights = [1; FaultKind::ALL.len()];
        }
        let theme = Theme::draw(random);
        let theme = options.theme.unwrap_or(theme);
        let weights = theme.weights().unwrap_or(weights);
        let (defaults, max_nodes) = (Settings::in_dir("/"), 6 + (options.seed % 2) as usize);
        let (mut nodes, mut raft) = ([1, 2, 3, 3, 3, 3, 3, 4, 5, max_nodes][random.random_range(0..10)], defaults.raft);
        if theme == Theme::Usurpers {
            // Longer election timeouts widen the window in which a stale leader can do harm.
            let times = random.random_range(1..4);
            (raft.election_min, raft.election_max) = (raft.election_min * times, raft.election_max * times);
        }
        if theme != Theme::Any {
            nodes = nodes.clamp(3, if matches!(theme, Theme::Usurpers | Theme::Absence) { 3 } else { 5 });
        }
        let nodes = options.nodes.unwrap_or(nodes);
        let (election_timeout, strike_interval) =
            (raft.election_max.as_micros() as i64, random.random_range(600_000..3_000_000));
        let strike_interval = match theme {
            // Leave time for a new leader to be elected and accepted before the next strike.
            Theme::Usurpers => (election_timeout * 2, election_timeout * 6),
            Theme::Peace => (2_000_000, 8_000_000),
            // Leave time for all nodes to resume and for the clock to be corrected.
            Theme::Clocks => (6_000_000, 9_000_000),
            Theme::Firewalls => (4_000_000, 14_000_000),
            // The first strike lasts until the end, so no second one is needed.
            Theme::Absence => (HOUR, 2 * HOUR),
            _ => (50_000, strike_interval),
        };
        let replicas = if theme == Theme::Any { [0, 0, 0, 0, 1, 5][random.random_range(0..6)] } else { 0 };
        let drawn = random.random_range(15_000_000..30_000_000) * theme.duration_factor();
        let attack_new_leaders = random.random_range(0..4) == 0 && theme != Theme::Absence;
        let strikes =
            |kind: FaultKind| FaultKind::ALL.iter().zip(weights).any(|(of, weight)| *of == kind && weight > 0);
        let may_lose_unsynced = attack_new_leaders || strikes(FaultKind::PowerLoss) || strikes(FaultKind::FailingDisk);
        let at_intervals = random.random::<bool>() && !may_lose_unsynced;
        // A log that is never compacted only becomes noticeably large with many keys and a long run.
        let large_one_in = if theme == Theme::Peace { 2 } else { 10 };
        // One machine is down while the keys are loaded, so every shard must tolerate the loss of a node.
        let large = random.random_range(0..large_one_in) == 0 && nodes >= 3 && replicas != 1 && theme != Theme::Crowds;
        Plan {
            nodes,
            replicas: if replicas as usize <= nodes { replicas } else { 0 },
            theme,
            workload: theme.workload(),
            raft,
            sync: if at_intervals { settings::Sync::Interval } else { settings::Sync::Always },
            fault_duration: options.fault_duration.map_or(drawn, |lasts| lasts.as_micros() as i64),
            large,
            queue: if random.random_range(0..3) == 0 && !large { SHORT_QUEUE } else { defaults.checks.queue },
            attack_new_leaders,
            strike_interval,
            weights,
            replace_clients: random.random_range(0..2) == 0,
        }
    }

    /// Returns the memory budget for a node's shard state, in bytes, or `None` for the default.
    pub fn state_bytes(&self) -> Option<u64> {
        (self.workload == Workload::ManyKeys).then_some(u64::from(SHARDS) * SMALL_TABLE_KEYS * MEMORY_BYTES_PER_KEY)
    }

    /// Draws the interval until the next strike, in microseconds.
    pub fn next_interval(&self, random: &mut SmallRng) -> i64 {
        random.random_range(self.strike_interval.0..self.strike_interval.1)
    }

    /// Draws the lifetimes of the successive clients that run under one client index.
    pub fn lifetimes(&self, random: &mut SmallRng) -> Vec<Duration> {
        let mut lifetimes = Vec::new();
        if self.replace_clients {
            lifetimes.extend((0..3).map(|_| Duration::from_millis(random.random_range(500..9_000))));
        }
        lifetimes.push(Duration::from_secs(600));
        lifetimes
    }

    /// Draws the next fault to inject. `nodes` lists the machines that should run a node.
    pub fn next_action(&self, random: &mut SmallRng, nodes: &[MachineId]) -> Action {
        let mut draw = random.random_range(0..self.weights.iter().sum::<u32>());
        let kind = self.weights.iter().position(|weight| {
            let here = draw < *weight;
            draw = draw.saturating_sub(*weight);
            here
        });
        let here = nodes[random.random_range(0..nodes.len())];
        let short = random.random_range(20_000..1_500_000);
        let long = random.random_range(500_000..6_000_000);
        let cut = if random.random_range(0..10) == 0 { long_outage(random) } else { short.max(long / 2) };
        match FaultKind::ALL[kind.unwrap_or(0)] {
            FaultKind::Kill => Action::Kill(draw_victims(random, nodes), short, false),
            FaultKind::PowerLoss => Action::Kill(draw_victims(random, nodes), short, true),
            FaultKind::Pause => Action::Pause(here, if random.random_range(0..3) == 0 { long } else { short }),
            FaultKind::CutOneWay => Action::Cut(one_way(random, here, nodes), cut),
            FaultKind::CutTwoWay => Action::Cut(two_way(random, here, nodes), cut),
            FaultKind::Flap => Action::Flap(two_way(random, here, nodes)),
            FaultKind::Firewall => Action::Firewall(here, long_outage(random)),
            FaultKind::Clock if self.theme == Theme::Clocks => Action::RestartWithWrongClock(here),
            FaultKind::Clock if self.theme == Theme::Absence => Action::WrongClockWithoutMinority(here),
            FaultKind::Clock => {
                let sign: i64 = if random.random_range(0..2) == 0 { 1 } else { -1 };
                match random.random_range(0..3) {
                    0 => Action::StepClock(here, sign * HOUR, long * 2),
                    1 => Action::DriftClock(here, sign * random.random_range(10_000..100_000), long * 2),
                    _ => Action::DriftClock(here, STOPPED_DRIFT, long * 2),
                }
            }
            FaultKind::Network => {
                let up_to = |most: u32, random: &mut SmallRng| random.random_range(0..most);
                let profile = NetworkProfile {
                    loss_ppm: up_to(60_000, random),
                    duplicate_ppm: up_to(60_000, random),
                    delay_ppm: up_to(200_000, random),
                    max_extra_delay: random.random_range(1_000..700_000),
                    ..NetworkProfile::HEALTHY
                };
                Action::SetNetwork(profile, long)
            }
            FaultKind::SlowDisk => Action::SlowDisk(here, Duration::from_millis(random.random_range(10..300)), long),
            FaultKind::StaleLeader if random.random_range(0..5) == 0 => Action::TransferAndIsolate(here, long / 2),
            FaultKind::StaleLeader => Action::StaleLeader(here),
            FaultKind::LateResponses => Action::LateResponses(here),
            FaultKind::Policy => Action::ChangePolicy,
            FaultKind::Nodes => Action::ChangeNodes,
            FaultKind::Placement => Action::ChangePlacement,
            FaultKind::Backup => Action::Backup,
            FaultKind::FullDisk => Action::LimitDiskSpace(here, random.random_range(0..200_000), long),
            FaultKind::FailingDisk => match random.random_range(0..4) {
                0 => Action::FailReads(here, "log/", long),
                1 => Action::FailReads(here, "snapshots/", long),
                _ => Action::FailSync(here, random.random_range(0..40)),
            },
            FaultKind::Corruption => Action::CorruptFile(here, short),
        }
    }
}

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
fn both_directions(one: MachineId, others: impl IntoIterator<Item = MachineId>) -> Vec<(MachineId, MachineId)> {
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
    all.extend(down.into_iter().map(|here| (0, Action::Pause(here, duration))));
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
fn draw_victims(random: &mut SmallRng, nodes: &[MachineId]) -> Vec<MachineId> {
    let any = random.random_range(1..=nodes.len());
    let count = [1, 1, 1, any, nodes.len()][random.random_range(0..5)];
    let mut set = nodes.to_vec();
    set.shuffle(random);
    set.truncate(count);
    set
}

/// Draws a one-way partition, inbound or outbound, between `from` and one other node or all other nodes.
fn one_way(random: &mut SmallRng, from: MachineId, nodes: &[MachineId]) -> Vec<(MachineId, MachineId)> {
    let mut others = others(from, nodes);
    let inward = random.random_range(0..2) == 0;
    if random.random_range(0..3) > 0 && !others.is_empty() {
        others = vec![others[random.random_range(0..others.len())]];
    }
    others.into_iter().map(|other| if inward { (other, from) } else { (from, other) }).collect()
}

/// Draws a two-way partition between `one` and another node, all other nodes, or the clients.
fn two_way(random: &mut SmallRng, one: MachineId, nodes: &[MachineId]) -> Vec<(MachineId, MachineId)> {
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

    use rand::SeedableRng;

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
