//! Slows the heartbeats of idle groups on a node that leads many, where they take most of the CPU time.
//!
//! An idle group's own heartbeat timer is turned off, and one task of the node triggers its heartbeats instead, a little
//! more than twice per vote timeout. The leader lease never lapses, so the next check takes no longer, and followers
//! detect a failed leader as soon as otherwise. They need not know of the slower rate.
//!
//! The margin for a late heartbeat is smaller, so the timer resumes as soon as any follower answers slowly or not at all.
//!
//! Invariant: every group whose timer is off is visited once per interval.

use std::collections::BTreeMap;
use std::time::Duration;

use openraft::Config;
use openraft::async_runtime::WatchReceiver as _;
use openraft::storage::RaftStateMachine;
use quorate_core::GroupId;
use tokio::time::{Instant, Interval, interval};

use super::Group;
use crate::caps;
use crate::raft::snapshots::SnapshotHandle;
use crate::raft::types::TypeConfig;

/// The groups take this many turns per interval, so that their heartbeats delay the checks of busy groups less.
const TURNS: u32 = 3;

/// Sends the heartbeats of a node's idle groups.
pub(crate) struct IdleHeartbeats {
    timer: Interval,
    turn: u32,
    /// The last index of each group that could be idle, and the time since which it could.
    quiet: BTreeMap<GroupId, (u64, Instant)>,
}

impl IdleHeartbeats {
    /// Returns `None` if the heartbeats of `config` are too far apart already.
    pub(crate) fn new(config: &Config) -> Option<IdleHeartbeats> {
        // openraft skips a heartbeat within one turn after a read's. Four turns and a prompt answer, an eighth of the vote
        // timeout, then add up to the three quarters for which the lease lasts.
        let turn = Duration::from_millis(config.election_timeout_max) * 5 / 32;
        let is_slower = turn >= Duration::from_millis(config.heartbeat_interval);
        is_slower.then(|| IdleHeartbeats { timer: interval(turn), turn: 0, quiet: BTreeMap::new() })
    }

    /// Waits for the next turn. Missed turns are made up at once.
    pub(crate) async fn next_turn(&mut self) {
        self.timer.tick().await;
        self.turn = (self.turn + 1) % TURNS;
    }

    /// If it is the turn of `group`, sends its heartbeat, or leaves that to its timer unless it is idle and `may_slow`.
    pub(crate) async fn visit<M>(&mut self, group: &Group<M>, may_slow: bool)
    where
        M: RaftStateMachine<TypeConfig, SnapshotData = SnapshotHandle>,
    {
        if group.id.0 % TURNS != self.turn {
            return;
        }
        let is_idle = self.observe(group.id, if may_slow { group.quiet_index() } else { None });
        let switches = group.raft.runtime_config();
        if switches.is_tick_enabled() == is_idle {
            switches.tick(!is_idle);
        }
        if is_idle {
            // This fails only if the group has stopped.
            let _ = group.raft.trigger().heartbeat().await;
        }
    }

    /// Returns whether `group` has been quiet at the same `index` for long enough.
    fn observe(&mut self, group: GroupId, index: Option<u64>) -> bool {
        let Some(index) = index else {
            self.quiet.remove(&group);
            return false;
        };
        let now = Instant::now();
        let (known, since) = self.quiet.entry(group).or_insert((index, now));
        if std::mem::replace(known, index) != index {
            *since = now;
        }
        now - *since >= caps::IDLE_GROUP_DELAY
    }
}

impl<M> Group<M>
where
    M: RaftStateMachine<TypeConfig, SnapshotData = SnapshotHandle>,
{
    /// Returns the last index of the log, if this node leads, has applied it, and all followers answer promptly.
    fn quiet_index(&self) -> Option<u64> {
        let leadership = *self.leadership.borrow();
        if !leadership.is_self {
            return None;
        }
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let applied = metrics.last_applied?.index();
        let mut followers = metrics.membership_config.nodes().map(|(node, _)| *node).filter(|node| *node != self.me);
        let are_prompt = followers.all(|node| self.lease.is_prompt(leadership.term, node));
        (are_prompt && metrics.last_log_index == Some(applied)).then_some(applied)
    }
}
