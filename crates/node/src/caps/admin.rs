//! Limits and timeouts of the admin service, including backups.

use std::time::Duration;

/// Maximum size of an admin request. Large enough for all policies of a cluster.
pub(crate) const ADMIN_MESSAGE_BYTES: usize = 8 << 20;
/// Timeout for a policy change to commit and reach every shard. Shorter than the client's timeout for admin calls.
pub(crate) const ADMIN_TIMEOUT: Duration = Duration::from_secs(8);
/// Delay before retrying a call to the control group or polling a lagging shard again.
pub(crate) const ADMIN_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Timeout of a request that a node forwards to the control group's leader.
pub(crate) const FORWARD_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of a status request to another node.
pub(crate) const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of `Monitoring` calls for which a node collects reports at the same time. Further calls wait.
pub(crate) const MONITORING_COLLECTIONS: usize = 8;
/// Maximum number of invalid policies described in one error. The rest are only counted.
pub(crate) const MAX_REPORTED_PROBLEMS: usize = 20;
/// Time that a backup waits, per group, for a snapshot that includes every acknowledged write.
pub(crate) const BACKUP_SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(300);
/// Time that a backup waits for a majority of a group's replicas to respond.
pub(crate) const BACKUP_QUORUM_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay between a backup's attempts to get a group's snapshot.
pub(crate) const BACKUP_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Timeout for one replica to respond to a backup's snapshot request. It is short because a replica with a hung disk
/// never responds, and is asked once per group.
pub(crate) const BACKUP_REPLICA_TIMEOUT: Duration = Duration::from_secs(3);
/// Approximate size of one message in a backup stream.
pub(crate) const BACKUP_CHUNK_BYTES: usize = 256 << 10;
/// Maximum number of messages buffered for the receiver of a backup.
pub(crate) const BACKUP_BUFFERED_CHUNKS: usize = 4;
/// Slots for concurrent backups on one node. An address may hold no more slots than it leaves free, so this allows one
/// backup per address and two in total.
pub(crate) const BACKUP_SLOTS: usize = 3;

const _: () = assert!(
    quorate_core::caps::POLICIES
        * (quorate_core::caps::POLICY_NAME_BYTES + quorate_core::caps::DESCRIPTION_BYTES + 128)
        <= ADMIN_MESSAGE_BYTES
);
const _: () = assert!(FORWARD_TIMEOUT.as_millis() < ADMIN_TIMEOUT.as_millis());
