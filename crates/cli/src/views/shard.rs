//! The output of the `quorate shard` commands and of `quorate cluster transfer-leader`, `advance-time` and `reshard`.

use serde::Serialize;

use crate::human;
use crate::output::View;
use crate::views::cluster::{ShardView, shards_table};

/// The output of `cluster advance-time`.
#[derive(Debug, Serialize)]
pub(crate) struct TimeAdvanceView {
    pub(crate) shards: u32,
    pub(crate) longest_us: u64,
}

impl View for TimeAdvanceView {
    fn table(&self) -> String {
        let longest = human::duration(self.longest_us);
        match self.shards {
            0 => "no shard is behind the cluster clock\n".to_owned(),
            1 => format!("advanced the time of 1 shard by {longest}\n"),
            shards => format!("advanced the time of {shards} shards by up to {longest}\n"),
        }
    }
}

/// The output of `shard ls`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct ShardsView {
    /// The control group, shown as shard 0.
    pub(crate) control: Option<ShardView>,
    /// The shards, sorted by ID.
    pub(crate) shards: Vec<ShardView>,
}

impl View for ShardsView {
    fn table(&self) -> String {
        shards_table(self.control.iter().chain(&self.shards))
    }
}

/// The output of `shard move`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct MoveView {
    /// The shard's ID.
    pub(crate) shard: u32,
    /// The ID of the source node.
    pub(crate) from: u64,
    /// The ID of the destination node.
    pub(crate) to: u64,
    /// True if the move has completed.
    pub(crate) done: bool,
    /// The latest progress message, if `--wait` expired.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) waits_for: Option<String>,
}

impl View for MoveView {
    fn table(&self) -> String {
        let MoveView { shard, from, to, done, .. } = self;
        let how = if *done { "has moved" } else { "is moving" };
        format!("shard {shard} {how} from n{from} to n{to}\n")
    }
}

/// The output of `shard split`.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct SplitView {
    pub(crate) shard: u32,
    pub(crate) new_shard: u32,
}

impl View for SplitView {
    fn table(&self) -> String {
        format!("shard {} has given half of its keys to the new shard {}\n", self.shard, self.new_shard)
    }
}

/// The output of `cluster reshard`.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct ReshardView {
    pub(crate) previous_shards: usize,
    pub(crate) shards: usize,
}

impl View for ReshardView {
    fn table(&self) -> String {
        match *self {
            Self { previous_shards, shards } if previous_shards == shards => {
                format!("nothing to change: the shard count is already {shards}\n")
            }
            Self { previous_shards, shards } => format!("raised the shard count from {previous_shards} to {shards}\n"),
        }
    }
}

/// The output of `cluster transfer-leader`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct LeaderView {
    /// The shard's ID, or 0 for the control group.
    pub(crate) shard: u32,
    /// The node ID of the new leader.
    pub(crate) leader: u64,
}

impl View for LeaderView {
    fn table(&self) -> String {
        match self.shard {
            0 => format!("n{} leads the control group\n", self.leader),
            shard => format!("n{} leads shard {shard}\n", self.leader),
        }
    }
}
