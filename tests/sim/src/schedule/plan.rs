//! The plan of a run: cluster parameters and a weight for each kind of fault, all drawn from the seed.

use std::time::Duration;

use quorate_node::internals::caps::MEMORY_BYTES_PER_KEY;
use quorate_node::internals::control::{COMMANDS_VERSION, SERVING_VERSION};
use quorate_node::internals::settings::{self, RaftSettings, Settings};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use super::action::Action;
use super::options::Options;
use super::scenarios::{HOUR, draw_victims, long_outage, one_way, two_way};
use super::sickness::Sickness;
use super::theme::{FaultKind, Theme};
use crate::common::layout::{MachineId, SHARDS};
use crate::environment::clock::STOPPED_DRIFT;
use crate::environment::net::NetworkProfile;
use crate::workload::flood;
use crate::workload::idempotent::CallMix;
use crate::workload::mix::{OptionMix, Workload};

/// The usual step of simulated time.
const TICK: Duration = Duration::from_millis(8);
/// The step in a run that judges latency. A message takes at least one step, and a relayed check takes six messages.
const FINE_TICK: Duration = Duration::from_millis(2);
/// The number of keys that a shard can hold in a run with too little memory.
const SMALL_TABLE_KEYS: u64 = 20;
/// The same in a run that splits full shards. The half of such a shard still has the bytes for one sliding log.
const SPLIT_TABLE_KEYS: u64 = 32;
/// The capacity of a shard's command queue in a run with short queues. It equals the number of checks that the final
/// client sends at once.
const SHORT_QUEUE: usize = 24;
/// The number of crashes in a crash loop.
const LOOP_CRASHES: i64 = 25;
/// The interval between them, in microseconds.
const LOOP_INTERVAL_US: i64 = 3_200_000;

/// The configuration and fault mix of one run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The initial number of nodes.
    pub nodes: usize,
    /// The requested number of replicas per shard, or 0 for the default.
    pub replicas: u32,
    /// The step by which simulated time advances.
    pub tick: Duration,
    /// The network while it has no fault.
    pub network: NetworkProfile,
    /// The lasting fault that replaces the random ones.
    pub sickness: Option<Sickness>,
    /// The duration of the fault phase, or of the judged part of a lasting fault, in microseconds.
    pub fault_duration: i64,
    /// Whether the cluster is first filled with many keys, to make snapshots large.
    pub large: bool,
    /// Whether some leaders are attacked right after their election.
    pub attack_new_leaders: bool,
    /// The scenario that the run focuses on.
    theme: Theme,
    /// Whether the nodes have the setting `rejoin`.
    pub rejoins: bool,
    /// Whether the operator splits shards, and the cluster may do so by itself.
    pub splits: bool,
    /// The nodes' `spread_leaders`.
    pub spread_leaders: bool,
    /// The nodes' `repair_after_ms`, if it is short enough to take effect in the run.
    pub repair_after: Option<Duration>,
    /// The mix of calls that the clients make.
    pub workload: Workload,
    /// The options that the policies get.
    pub mix: OptionMix,
    /// The release on which the nodes start, as the cluster version that it supports.
    pub release: u32,
    /// The step of all clocks with which the fault phase starts, in microseconds.
    pub common_step: Option<i64>,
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
    /// Whether a run with credits has so little memory that one wallet fills a shard.
    fills_with_wallets: bool,
    /// Whether the fault phase starts with an outage that outlasts the service's refunds.
    pub outlasts_refunds: bool,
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
        if theme == Theme::CrashLoop {
            // A single node needs no help to lead again.
            nodes = if nodes < 3 { 1 } else { 3 };
        } else if theme == Theme::SplitRaces {
            // A move needs a node that lacks the shard.
            nodes = 4;
        } else if matches!(theme, Theme::Sick | Theme::Distant | Theme::Commands | Theme::Pairs | Theme::Slow) {
            nodes = if nodes <= 3 { 3 } else { 5 };
        } else if matches!(theme, Theme::Credits | Theme::Service) {
            nodes = if nodes <= 5 { 3 } else { 4 };
        } else if theme != Theme::Any {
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
            Theme::CrashLoop => (LOOP_INTERVAL_US - 100_000, LOOP_INTERVAL_US),
            // Leave time for orders to be served between the faults.
            Theme::Service => (300_000, 4_000_000),
            _ => (50_000, strike_interval),
        };
        let replicas = if theme == Theme::Any { [0, 0, 0, 0, 1, 5][random.random_range(0..6)] } else { 0 };
        let drawn = random.random_range(15_000_000..30_000_000) * theme.duration_factor();
        let drawn = match theme {
            Theme::CrashLoop => LOOP_CRASHES * LOOP_INTERVAL_US,
            // The random faults only follow the splits that these themes are about.
            Theme::SplitRaces => 2_000_000,
            Theme::FullSplits => 8_000_000,
            Theme::Sick | Theme::Distant => random.random_range(10_000_000..15_000_000),
            Theme::Commands => 8_000_000,
            Theme::Slow => 30_000_000,
            // The day and the minute end 14 s into the run, during the faults.
            Theme::Credits => 12_000_000,
            // The random faults must not add up to an outage that outlasts a give-up.
            Theme::Service => 18_000_000,
            _ => drawn,
        };
        let attack_new_leaders = random.random_range(0..4) == 0
            && !matches!(theme, Theme::Absence | Theme::HandOvers | Theme::CrashLoop | Theme::SplitRaces);
        let strikes =
            |kind: FaultKind| FaultKind::ALL.iter().zip(weights).any(|(of, weight)| *of == kind && weight > 0);
        let may_lose_unsynced = attack_new_leaders || strikes(FaultKind::PowerLoss) || strikes(FaultKind::FailingDisk);
        let at_intervals = random.random::<bool>() && !may_lose_unsynced;
        // A log that is never compacted only becomes noticeably large with many keys and a long run.
        let large_one_in = if theme == Theme::Peace { 2 } else { 10 };
        // One machine is down while the keys are loaded, so every shard must tolerate the loss of a node.
        let large = random.random_range(0..large_one_in) == 0 && nodes >= 3 && replicas != 1;
        let large = large
            && !matches!(
                theme,
                Theme::Billing
                    | Theme::Credits
                    | Theme::Service
                    | Theme::Crowds
                    | Theme::Floods
                    | Theme::CrashLoop
                    | Theme::SplitRaces
                    | Theme::FullSplits
            );
        // Odd seeds are upgraded: from the previous version, or from one that no node serves.
        let release = match options.seed % 4 {
            1 => SERVING_VERSION - 1,
            3 => COMMANDS_VERSION - 1,
            _ => COMMANDS_VERSION,
        };
        let has_short_queue =
            random.random_range(0..3) == 0 && !large && !matches!(theme, Theme::Floods | Theme::Service);
        let plan = Plan {
            nodes,
            tick: TICK,
            network: NetworkProfile::HEALTHY,
            sickness: matches!(theme, Theme::Sick | Theme::Commands).then(|| Sickness::of(options.seed)),
            replicas: if replicas as usize <= nodes { replicas } else { 0 },
            theme,
            rejoins: theme == Theme::Forming && !options.seed.is_multiple_of(7),
            splits: matches!(
                theme,
                Theme::Billing
                    | Theme::Credits
                    | Theme::Service
                    | Theme::Splits
                    | Theme::SplitRaces
                    | Theme::FullSplits
            ) || (options.seed.is_multiple_of(3)
                && !matches!(theme, Theme::Crowds | Theme::Floods | Theme::CrashLoop | Theme::Absence)),
            spread_leaders: options.seed % 11 < 5,
            repair_after: (options.seed % 5 < 3).then(|| Duration::from_secs(1 + 2 * (options.seed % 5))),
            workload: match theme.workload() {
                Workload::Denials if options.seed.is_multiple_of(5) => Workload::Peeks,
                workload => workload,
            },
            mix: theme.draw_options(&mut SmallRng::seed_from_u64(!options.seed)),
            release,
            common_step: match (theme, options.seed % 8) {
                (Theme::Billing, 0 | 2 | 4) => Some(HOUR / 3),
                (Theme::Billing, 6 | 7) => Some(-HOUR / 3),
                _ => None,
            },
            raft,
            sync: if at_intervals { settings::Sync::Interval } else { settings::Sync::Always },
            fault_duration: options.fault_duration.map_or(drawn, |lasts| lasts.as_micros() as i64),
            large,
            queue: if has_short_queue { SHORT_QUEUE } else { defaults.checks.queue },
            attack_new_leaders,
            strike_interval,
            weights,
            replace_clients: random.random_range(0..2) == 0 || theme == Theme::Leases,
            fills_with_wallets: theme == Theme::Credits && options.seed.is_multiple_of(3),
            outlasts_refunds: theme == Theme::Service && options.seed.is_multiple_of(20),
        };
        if plan.is_timed() { plan.on_healthy_cluster(random) } else { plan }
    }

    /// Returns the plan with a fast network, the newest release, default settings and no other disturbance.
    fn on_healthy_cluster(self, random: &mut SmallRng) -> Plan {
        Plan {
            tick: FINE_TICK,
            network: NetworkProfile::FAST,
            replicas: if self.nodes == 5 && random.random() { 5 } else { 0 },
            release: COMMANDS_VERSION,
            sync: settings::Sync::Always,
            queue: Settings::in_dir("/").checks.queue,
            repair_after: None,
            large: false,
            splits: false,
            attack_new_leaders: false,
            replace_clients: false,
            ..self
        }
    }

    /// Returns whether the run judges the latency of checks, and so has no random faults.
    pub fn is_timed(&self) -> bool {
        matches!(self.workload, Workload::Timed | Workload::DefaultDeadline)
    }

    /// Returns whether all nodes are far from each other.
    pub fn is_distant(&self) -> bool {
        self.theme == Theme::Distant
    }

    /// Returns whether an operator's command meets lasting faults.
    pub fn tries_command(&self) -> bool {
        matches!(self.theme, Theme::Commands | Theme::Pairs)
    }

    /// Returns whether most nodes become too slow for the clients' deadline.
    pub fn slows_cluster(&self) -> bool {
        self.theme == Theme::Slow
    }

    /// Returns whether the nodes have `initial_members`, so that no operator initializes the cluster.
    pub fn forms_itself(&self) -> bool {
        self.theme == Theme::Forming
    }

    /// Returns whether the fault phase starts with the directed races against splits.
    pub fn races_splits(&self) -> bool {
        self.theme == Theme::SplitRaces
    }

    /// Returns whether the fault phase starts with the split of a full shard.
    pub fn splits_full_shards(&self) -> bool {
        self.theme == Theme::FullSplits
    }

    /// Returns the memory budget for a node's shard state, in bytes, or `None` for the default.
    pub fn state_bytes(&self) -> Option<u64> {
        let keys = match self.workload {
            Workload::ManyKeys if self.splits_full_shards() => SPLIT_TABLE_KEYS,
            Workload::ManyKeys => SMALL_TABLE_KEYS,
            Workload::Flood => flood::TABLE_KEYS,
            _ if self.fills_with_wallets => SPLIT_TABLE_KEYS,
            _ => return None,
        };
        Some(u64::from(SHARDS) * keys * MEMORY_BYTES_PER_KEY)
    }

    /// Returns the mix of the idempotent calls, or `None` if the run makes none.
    pub fn idempotent_calls(&self) -> Option<CallMix> {
        let max_requests = if self.mix.floods { flood::MAX_OTHER_REQUESTS } else { usize::MAX };
        let mix = CallMix { permits: self.mix.operations, max_requests };
        (self.mix.operations || (self.state_bytes().is_some() && !self.mix.credits)).then_some(mix)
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
        let split_one_in = if matches!(self.theme, Theme::Splits | Theme::FullSplits) { 2 } else { 6 };
        if self.splits && random.random_range(0..split_one_in) == 0 {
            return Action::Split(random.random() && self.theme != Theme::HandOvers);
        }
        let mut draw = random.random_range(0..self.weights.iter().sum::<u32>());
        let kind = self.weights.iter().position(|weight| {
            let is_chosen = draw < *weight;
            draw = draw.saturating_sub(*weight);
            is_chosen
        });
        let machine_id = nodes[random.random_range(0..nodes.len())];
        let short = random.random_range(20_000..1_500_000);
        let long = random.random_range(500_000..6_000_000);
        let cut = if random.random_range(0..10) == 0 { long_outage(random) } else { short.max(long / 2) };
        match FaultKind::ALL[kind.unwrap_or(0)] {
            FaultKind::Kill if self.theme == Theme::CrashLoop => Action::KillAsLeader(nodes[0], short / 4),
            FaultKind::Kill if self.theme == Theme::Service && random.random_range(0..3) == 0 => {
                Action::Kill(nodes.to_vec(), long / 2 + short, false)
            }
            FaultKind::Kill => Action::Kill(draw_victims(random, nodes), short, false),
            FaultKind::PowerLoss => Action::Kill(draw_victims(random, nodes), short, true),
            FaultKind::Pause => Action::Pause(machine_id, if random.random_range(0..3) == 0 { long } else { short }),
            FaultKind::CutOneWay => Action::Cut(one_way(random, machine_id, nodes), cut),
            FaultKind::CutTwoWay => Action::Cut(two_way(random, machine_id, nodes), cut),
            FaultKind::Flap => Action::Flap(two_way(random, machine_id, nodes)),
            FaultKind::Firewall => Action::Firewall(machine_id, long_outage(random)),
            FaultKind::Clock if self.theme == Theme::Clocks => Action::RestartWithWrongClock(machine_id),
            FaultKind::Clock if self.theme == Theme::Billing && random.random() => {
                Action::RestartWithWrongClock(machine_id)
            }
            FaultKind::Clock if self.theme == Theme::Absence => Action::WrongClockWithoutMinority(machine_id),
            FaultKind::Clock => {
                let sign: i64 = if random.random_range(0..2) == 0 { 1 } else { -1 };
                match random.random_range(0..3) {
                    0 => Action::StepClock(machine_id, sign * HOUR, long * 2),
                    1 => Action::DriftClock(machine_id, sign * random.random_range(10_000..100_000), long * 2),
                    _ => Action::DriftClock(machine_id, STOPPED_DRIFT, long * 2),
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
            FaultKind::SlowDisk => {
                Action::SlowDisk(machine_id, Duration::from_millis(random.random_range(10..300)), long)
            }
            FaultKind::StaleLeader if random.random_range(0..5) == 0 => {
                Action::TransferAndIsolate(machine_id, long / 2)
            }
            FaultKind::StaleLeader => Action::StaleLeader(machine_id),
            FaultKind::LateResponses => Action::LateResponses(machine_id),
            FaultKind::Policy => Action::ChangePolicy,
            FaultKind::Nodes if self.forms_itself() && random.random() => Action::LoseDisk(machine_id),
            FaultKind::Nodes => Action::ChangeNodes,
            FaultKind::Placement => Action::ChangePlacement,
            FaultKind::Backup => Action::Backup,
            FaultKind::FullDisk => Action::LimitDiskSpace(machine_id, random.random_range(0..200_000), long),
            FaultKind::FailingDisk => match random.random_range(0..4) {
                0 => Action::FailReads(machine_id, "log/", long),
                1 => Action::FailReads(machine_id, "snapshots/", long),
                _ => Action::FailSync(machine_id, random.random_range(0..40)),
            },
            FaultKind::Corruption => Action::CorruptFile(machine_id, short),
        }
    }
}
