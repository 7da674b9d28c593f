//! The openraft configuration, which is the same for all groups.

use std::sync::Arc;
use std::time::Duration;

use openraft::{Config, SnapshotPolicy};

use crate::caps;
use crate::settings::RaftSettings;

/// Builds the openraft configuration of every group from the node's settings.
///
/// # Errors
///
/// Returns a description of the problem if the timing settings are inconsistent.
pub(crate) fn config(cluster: &str, settings: &RaftSettings) -> Result<Arc<Config>, String> {
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let (heartbeat, min, max) =
        (millis(settings.heartbeat), millis(settings.election_min), millis(settings.election_max));
    let config = Config {
        cluster_name: cluster.to_owned(),
        heartbeat_interval: heartbeat,
        // An acknowledged append replaces a heartbeat, so heartbeats are at most two intervals apart.
        heartbeat_min_interval: Some(heartbeat),
        election_timeout_min: min,
        election_timeout_max: max,
        // A restarted leader would otherwise campaign at once, without a pre-vote, and could disturb its successor.
        enable_leader_restore: Some(false),
        enable_pre_vote: Some(true),
        // Regardless of this node's `log.sync`, a follower may lose acknowledged entries from the end of its log: it
        // may sync at intervals, or mistake corruption for a torn write. Without this option, the leader would never
        // resend those entries in this term, nor any later ones.
        allow_log_reversion: Some(true),
        quorum_loss_probe_interval: Some(2 * max),
        install_snapshot_timeout: millis(caps::SNAPSHOT_TRANSFER_TIMEOUT),
        max_payload_entries: caps::APPEND_ENTRIES,
        // `Group::run_compaction` triggers snapshots instead, based on the log's size.
        snapshot_policy: SnapshotPolicy::Never,
        // `Group::run_compaction` also purges the log, after each snapshot.
        max_in_snapshot_log_to_keep: u64::MAX,
        purge_batch_size: caps::PURGE_BATCH_ENTRIES,
        ..Config::default()
    };
    config.validate().map(Arc::new).map_err(|error| format!("the raft timing settings are inconsistent: {error}"))
}

/// Returns the longest round trip between nodes with which `settings` work. A pre-vote must return within the minimum
/// election timeout, and a heartbeat within half of the maximum; a third of each is left for other delays.
pub(crate) fn supported_round_trip(settings: &RaftSettings) -> Duration {
    (settings.election_min * 2 / 3).min(settings.election_max / 3).min(caps::ROUND_TRIP_MAX)
}
