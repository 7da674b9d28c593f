//! Limits and timeouts for starting a node, creating a cluster and joining one.

use std::time::Duration;

/// Maximum size of a settings file. A file with every setting and generous comments is far smaller.
pub(crate) const SETTINGS_BYTES: u64 = 1 << 20;
/// Number of shards for which a starting node estimates its memory and open files, before it knows its cluster's.
pub(crate) const SHARDS_ASSUMED: u32 = 12;
/// Default number of replicas per shard, once the cluster has that many nodes.
pub(crate) const DEFAULT_REPLICAS: u32 = 3;
/// Timeout of each call to a prospective member: the one that asks for its identity and the one that assigns its
/// membership.
pub(crate) const JOIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which a node outside any cluster remembers that a cluster's members called it as one of their own. Well
/// above the maximum reconnect backoff.
pub(crate) const MISDIRECTED_CALL_TTL: Duration = Duration::from_secs(30);
/// Timeout for creating a cluster.
pub(crate) const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(8);
/// Maximum size of the member file, which records the node and cluster that a data directory belongs to.
pub(crate) const MEMBER_FILE_BYTES: u64 = 64 << 10;
/// Delay between a node's attempts to join a cluster.
pub(crate) const JOIN_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Delay before a node with `initial_members` repeats a join that the cluster refused.
pub(crate) const JOIN_REFUSED_RETRY_DELAY: Duration = Duration::from_secs(5);
/// Delay between the rounds in which a node with `initial_members` asks the others who they are.
pub(crate) const FORM_SURVEY_INTERVAL: Duration = Duration::from_millis(250);
/// Time for which all initial members must answer, without a sign of an existing cluster, before they bootstrap one.
pub(crate) const FORM_QUIET_PERIOD: Duration = Duration::from_secs(4);
/// Time that an initial member leaves to the coordinator before it helps to initialize the cluster.
pub(crate) const FORM_TAKEOVER_DELAY: Duration = Duration::from_secs(2);
/// Delay between a later member's checks of whether it must announce its cluster to the initial members.
pub(crate) const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of members' addresses that a node outside any cluster remembers.
pub(crate) const CONTACTS: usize = 4 * quorate_core::caps::NODES;
/// Maximum size of the file with those addresses.
pub(crate) const CONTACTS_FILE_BYTES: u64 = 512 * CONTACTS as u64;
/// Delay between the checks of whether a member that has started is ready.
pub(crate) const READINESS_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Interval at which a waiting node repeats the reason in its log.
pub(crate) const WAIT_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of different reasons that it logs within that interval.
pub(crate) const WAIT_LOG_LINES: usize = 16;
/// Timeout of `quorated healthcheck` for connecting, and for each read.
pub(crate) const HEALTHCHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum size of the response that `quorated healthcheck` reads.
pub(crate) const HEALTHCHECK_RESPONSE_BYTES: u64 = 64 << 10;

// A member that has just lost contact with the initial members announces itself twice within the quiet period.
const _: () =
    assert!(FORM_QUIET_PERIOD.as_secs() >= 2 * (ANNOUNCE_INTERVAL.as_secs() + super::STATUS_TIMEOUT.as_secs()));
