//! The categories of fault, and the themes that weight them.

use rand::RngExt as _;
use rand::rngs::SmallRng;

use crate::workload::mix::{OptionMix, Workload};

/// A category of fault. The plan gives each category a weight, and draws an `Action` within the category.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FaultKind {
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
    pub(super) const ALL: [FaultKind; 19] = [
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
    /// Nodes form the cluster from their settings, and rejoin it after losing their disks
    Forming,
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
    /// Leaders crash and stall while they grant early
    Escrow,
    /// Clients spend leases of hot keys, die and are suspended
    Leases,
    /// Leaderships move in an orderly way while leaders grant early
    HandOvers,
    /// Keys are overridden, adjusted and blocked, and permits are renewed, while leaders and policies change
    Operations,
    /// Three policies flood one shard's keys, logs, idempotency keys and handles, while the others must be served
    Floods,
    /// One node crashes 25 times while it leads, beside an idle and a busy quota
    CrashLoop,
    /// Backups are taken under idempotent load, and the calls are repeated in a restored cluster
    Restores,
    /// Shards split while nodes crash, join and leave, replicas move and backups are taken
    Splits,
    /// Customers compare their recorded totals with their answers, while plans change, shards split, clocks step and leaders fail
    Billing,
    /// Splits race with resent frames, settlements, a crash of all nodes and a move. No seed draws this theme
    SplitRaces,
    /// Shards split while they are full. No seed draws this theme
    FullSplits,
    /// One node or link has a lasting fault, and checks must be fast again after 15 s. No seed draws this theme
    Sick,
    /// A round trip between any two nodes takes 150 ms, and no check may fail. No seed draws this theme
    Distant,
    /// Customers buy, spend and lose credits, while totals become final, plans change and keys are erased. No seed draws this theme
    Credits,
    /// Customers repeat orders at three instances of a service, and each bill must equal what was served. No seed draws this theme
    Service,
    /// An operator's command meets a lasting fault, and must be refused exactly if it would stop service. No seed draws this theme
    Commands,
    /// Most nodes are too slow for the default deadline, and their status must name the cause. No seed draws this theme
    Slow,
    /// An operator's command meets two lasting faults, and must leave the service no worse. No seed draws this theme
    Pairs,
}

impl Theme {
    pub(super) fn draw(random: &mut SmallRng) -> Theme {
        match random.random_range(0..40) {
            0..6 => Theme::Usurpers,
            6..8 => Theme::Billing,
            8..12 => Theme::LateFrames,
            12..14 => Theme::Nodes,
            14..16 => Theme::Policies,
            16 => Theme::Rot,
            17 => Theme::Peace,
            18 => Theme::Clocks,
            19..21 => Theme::Crowds,
            21 => Theme::Absence,
            22 => Theme::Firewalls,
            23..25 => Theme::Escrow,
            25 => Theme::Leases,
            26 => Theme::HandOvers,
            27..29 => Theme::Operations,
            29 => Theme::Floods,
            30 => Theme::CrashLoop,
            31 => Theme::Restores,
            32..34 => Theme::Splits,
            38..40 => Theme::Forming,
            _ => Theme::Any,
        }
    }

    /// Returns the theme's fixed weight for each kind of fault, or `None` if the weights are random.
    pub(super) fn weights(self) -> Option<[u32; FaultKind::ALL.len()]> {
        let kinds: &[(FaultKind, u32)] = match self {
            Theme::Any => return None,
            Theme::Sick | Theme::Distant | Theme::Commands | Theme::Pairs | Theme::Slow => &[],
            Theme::Usurpers => &[(FaultKind::StaleLeader, 4), (FaultKind::CutTwoWay, 1)],
            Theme::LateFrames => &[(FaultKind::Network, 5), (FaultKind::CutTwoWay, 1), (FaultKind::LateResponses, 3)],
            Theme::Nodes => {
                &[(FaultKind::Nodes, 8), (FaultKind::Placement, 2), (FaultKind::Kill, 1), (FaultKind::CutTwoWay, 1)]
            }
            Theme::Forming => {
                &[(FaultKind::Nodes, 4), (FaultKind::Kill, 2), (FaultKind::CutTwoWay, 2), (FaultKind::Network, 1)]
            }
            Theme::Policies => {
                &[(FaultKind::Policy, 4), (FaultKind::CutOneWay, 2), (FaultKind::CutTwoWay, 2), (FaultKind::Pause, 2)]
            }
            Theme::Rot => &[(FaultKind::Corruption, 4), (FaultKind::Kill, 1), (FaultKind::Nodes, 1)],
            Theme::Peace => {
                &[(FaultKind::Kill, 1), (FaultKind::Placement, 1), (FaultKind::Policy, 1), (FaultKind::Backup, 1)]
            }
            Theme::Clocks | Theme::Absence => &[(FaultKind::Clock, 1)],
            Theme::Crowds | Theme::Floods => &[
                (FaultKind::Kill, 2),
                (FaultKind::CutTwoWay, 2),
                (FaultKind::Policy, 2),
                (FaultKind::Placement, 1),
                (FaultKind::Nodes, 1),
                (FaultKind::Backup, 1),
            ],
            Theme::CrashLoop => &[(FaultKind::Kill, 1)],
            Theme::Restores => &[
                (FaultKind::Backup, 5),
                (FaultKind::Kill, 1),
                (FaultKind::CutTwoWay, 1),
                (FaultKind::Policy, 1),
                (FaultKind::Nodes, 1),
            ],
            Theme::Splits => &[
                (FaultKind::Kill, 1),
                (FaultKind::PowerLoss, 2),
                (FaultKind::CutTwoWay, 1),
                (FaultKind::Policy, 1),
                (FaultKind::Nodes, 2),
                (FaultKind::Placement, 2),
                (FaultKind::Backup, 1),
            ],
            Theme::Billing | Theme::Credits => &[
                (FaultKind::Kill, 2),
                (FaultKind::PowerLoss, 1),
                (FaultKind::Pause, 1),
                (FaultKind::CutOneWay, 1),
                (FaultKind::CutTwoWay, 2),
                (FaultKind::Network, 1),
                (FaultKind::SlowDisk, 1),
                (FaultKind::Clock, 2),
                (FaultKind::Policy, 3),
                (FaultKind::Placement, 1),
            ],
            Theme::Service => &[
                (FaultKind::Kill, 4),
                (FaultKind::PowerLoss, 1),
                (FaultKind::Pause, 3),
                (FaultKind::CutOneWay, 1),
                (FaultKind::CutTwoWay, 2),
                (FaultKind::Network, 1),
                (FaultKind::SlowDisk, 1),
                (FaultKind::LateResponses, 2),
                (FaultKind::Placement, 1),
            ],
            Theme::SplitRaces => &[(FaultKind::Kill, 1), (FaultKind::CutTwoWay, 1)],
            Theme::FullSplits => {
                &[(FaultKind::Kill, 2), (FaultKind::CutTwoWay, 2), (FaultKind::Policy, 2), (FaultKind::Placement, 1)]
            }
            Theme::Firewalls => &[(FaultKind::Firewall, 4), (FaultKind::Kill, 1), (FaultKind::Placement, 1)],
            Theme::Escrow => &[
                (FaultKind::Kill, 3),
                (FaultKind::CutTwoWay, 3),
                (FaultKind::Pause, 1),
                (FaultKind::SlowDisk, 2),
                (FaultKind::Policy, 2),
                (FaultKind::Placement, 1),
            ],
            Theme::Leases => {
                &[(FaultKind::Kill, 1), (FaultKind::CutTwoWay, 2), (FaultKind::Network, 1), (FaultKind::Policy, 2)]
            }
            Theme::HandOvers => &[(FaultKind::Placement, 4), (FaultKind::Policy, 2), (FaultKind::Nodes, 1)],
            Theme::Operations => &[
                (FaultKind::Kill, 3),
                (FaultKind::CutTwoWay, 2),
                (FaultKind::Network, 1),
                (FaultKind::Policy, 3),
                (FaultKind::Placement, 1),
                (FaultKind::Backup, 1),
            ],
        };
        Some(FaultKind::ALL.map(|kind| kinds.iter().find(|(of, _)| *of == kind).map_or(0, |(_, weight)| *weight)))
    }

    /// Returns the factor by which the theme lengthens the fault phase.
    pub(super) fn duration_factor(self) -> i64 {
        if matches!(self, Theme::Usurpers | Theme::Nodes | Theme::Peace | Theme::Firewalls) { 2 } else { 1 }
    }

    /// Draws the options that the policies get.
    pub(super) fn draw_options(self, random: &mut SmallRng) -> OptionMix {
        let (escrow, leases) = match self {
            Theme::Escrow | Theme::HandOvers | Theme::CrashLoop => (true, false),
            Theme::Billing | Theme::Credits | Theme::Service | Theme::Commands | Theme::Pairs | Theme::Slow => {
                (false, false)
            }
            Theme::Sick | Theme::Distant => (random.random_range(0..4) == 0, false),
            Theme::Leases => (random.random(), true),
            _ => [(false, false), (true, false), (true, false), (true, true), (false, true)][random.random_range(0..5)],
        };
        let workload = self.workload();
        // The races need neither leases nor operations, which would slow them down.
        let is_mixed = workload == Workload::Mixed && self != Theme::SplitRaces;
        let operations =
            (random.random() && is_mixed) || matches!(self, Theme::Operations | Theme::Restores | Theme::Splits);
        let (floods, quotas) = (workload == Workload::Flood, workload == Workload::Steady);
        OptionMix {
            escrow,
            leases: leases && is_mixed,
            operations,
            floods,
            quotas,
            billing: self == Theme::Billing,
            credits: self == Theme::Credits,
            service: self == Theme::Service,
        }
    }

    pub(super) fn workload(self) -> Workload {
        match self {
            Theme::Usurpers => Workload::Denials,
            Theme::LateFrames | Theme::Billing | Theme::Credits | Theme::Service => Workload::Sparse,
            Theme::Crowds | Theme::FullSplits => Workload::ManyKeys,
            Theme::Floods => Workload::Flood,
            Theme::CrashLoop => Workload::Steady,
            Theme::Sick | Theme::Distant => Workload::Timed,
            Theme::Commands | Theme::Pairs | Theme::Slow => Workload::DefaultDeadline,
            _ => Workload::Mixed,
        }
    }
}
