//! The actions that a fault schedule consists of.

use std::time::Duration;

use crate::common::layout::MachineId;
use crate::environment::net::{Impairment, NetworkProfile};

/// A fault to inject, the end of a fault, or an operator action. Durations are in microseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Starts the machine if it is down and should run a node.
    Start(MachineId),
    /// Kills the machines for about the given duration. If the flag is set, they also lose power.
    Kill(Vec<MachineId>, i64, bool),
    /// Moves every shard's leadership to the machine, and kills it for about the given duration once it grants early.
    KillAsLeader(MachineId, i64),
    /// Pauses the machine for the given duration.
    Pause(MachineId, i64),
    /// Resumes a paused machine.
    Resume(MachineId),
    /// Suspends the machine of the clients for the given duration. Its clock keeps running.
    SuspendClients(i64),
    /// Resumes the machine of the clients.
    ResumeClients,
    /// Blocks the `(from, to)` links for the given duration.
    Cut(Vec<(MachineId, MachineId)>, i64),
    /// Undoes one cut of each `(from, to)` link.
    Heal(Vec<(MachineId, MachineId)>),
    /// Cuts and heals the links repeatedly.
    Flap(Vec<(MachineId, MachineId)>),
    /// Rejects other nodes' calls to the machine for the given duration. Its own calls still get responses.
    Firewall(MachineId, i64),
    /// Makes the machine's calls to other nodes fail for the given duration. It still answers theirs.
    BlockOutgoingCalls(MachineId, i64),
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
    /// Makes every job of the disk take the given time.
    DelayDisk(MachineId, Duration),
    /// Ends all faults of the disk.
    HealDisk(MachineId),
    /// Sets or removes the impairment of the `(from, to)` links.
    Impair(Vec<(MachineId, MachineId)>, Option<Impairment>),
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
    /// The operator splits a shard. If the flag is set, a fault follows at once.
    Split(bool),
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

impl Action {
    /// Returns whether the action is part of a fault that can end a leadership or fail a proposal. Crashes are not
    /// covered: the restart that follows one looks like that of a drained node.
    pub fn disturbs_leaders(&self) -> bool {
        !matches!(
            self,
            Action::Start(_)
                | Action::SuspendClients(_)
                | Action::ResumeClients
                | Action::ChangePolicy
                | Action::Split(_)
                | Action::TransferLeadership(_)
                | Action::LoseDisk(_)
                | Action::CheckDurability
        )
    }
}
