//! The output of `quorate snapshot save` and `quorate snapshot inspect`.

use serde::Serialize;

use crate::human::{count, time};
use crate::output::{View, columns};
use crate::views::or_dash;

/// A summary of a verified backup file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct SnapshotView {
    pub(crate) cluster_id: String,
    pub(crate) cluster_name: String,
    /// The cluster's time when the backup started, in microseconds since the Unix epoch.
    pub(crate) saved_at_us: i64,
    /// The version of the `quorated` that produced the backup.
    pub(crate) version: String,
    pub(crate) bytes: u64,
    pub(crate) groups: Vec<GroupView>,
    /// The cluster version that a restored cluster starts at, or `None` if the file does not tell.
    pub(crate) cluster_version: Option<u32>,
}

/// One Raft group in a backup. Group 0 is the control group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct GroupView {
    pub(crate) group: u32,
    pub(crate) term: u64,
    /// The log index up to which the backup includes every charge.
    pub(crate) index: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) keys: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) stamp_us: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) policy_version: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) digest: Option<String>,
}

impl View for SnapshotView {
    fn table(&self) -> String {
        let version = match self.cluster_version {
            Some(version) => format!("{version}, which the quorated that restores it must support"),
            None => "unknown, because the control state is missing or unreadable".to_owned(),
        };
        let keys: u64 = self.groups.iter().filter_map(|group| group.keys).sum();
        let head = format!(
            "cluster  {} ({})\nsaved    {} by quorated {}\nformat   cluster version {version}\n\
             holds    {} keys, {} bytes; no corruption found\n\n",
            self.cluster_name,
            self.cluster_id,
            time(self.saved_at_us),
            self.version,
            count(keys),
            count(self.bytes)
        );
        let row = |group: &GroupView| {
            let name = if group.group == 0 { "control".to_owned() } else { format!("s{}", group.group) };
            [
                name,
                group.term.to_string(),
                count(group.index),
                or_dash(group.keys.map(count)),
                or_dash(group.policy_version.map(|version| version.to_string())),
                or_dash(group.stamp_us.map(time)),
            ]
        };
        let rows = self.groups.iter().map(row).collect();
        head + &columns(
            ["GROUP", "TERM", "INDEX", "KEYS", "POLICY SET", "TIME"],
            &["TERM", "INDEX", "KEYS", "POLICY SET"],
            rows,
        )
    }
}
