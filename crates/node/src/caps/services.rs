//! Limits and timeouts of the client-facing gRPC services.

use std::time::Duration;

use quorate_core::Micros;

use super::admin::STATUS_TIMEOUT;
use super::transport::{LINK_PING_INTERVAL, LINK_PING_TIMEOUT};

/// Maximum number of unanswered frames per stream. At the limit, the node stops reading from the stream.
pub(crate) const FRAMES_IN_FLIGHT: usize = 1024;
/// Default and maximum timeout of a frame.
pub(crate) const FRAME_TIMEOUT: Micros = Micros(30_000_000);
/// Number of recent seconds for which a node remembers whether it has met its callers' deadlines.
pub(crate) const DEADLINE_WINDOW_SECONDS: i64 = 30;
/// The deadline that a node assumes for clients of which it has seen only probes: their default.
pub(crate) const ASSUMED_DEADLINE: Duration = Duration::from_secs(1);
/// A second is bad if at least this percentage of its commands miss their deadlines.
pub(crate) const MISSED_DEADLINES_PERCENT: u64 = 10;
/// A node reports missed deadlines after this many bad seconds in the window, until this many good ones in a row.
pub(crate) const MISSED_DEADLINES_SECONDS: usize = 5;
/// A commit waits for about this many turns of the nodes' schedulers.
pub(crate) const SCHEDULER_TURNS_PER_COMMIT: u32 = 4;
/// Topology changes within this time are sent to subscribers as one update.
pub(crate) const TOPOLOGY_DEBOUNCE: Duration = Duration::from_millis(10);
/// The work of sending one topology update, besides its policies. The unit is the work of sending one policy.
pub(crate) const TOPOLOGY_UPDATE_WORK: usize = 64;
/// The work that the topology streams do before other tasks run, which takes about half a millisecond.
pub(crate) const TOPOLOGY_WORK_PER_TURN: usize = 2_048;
/// Interval at which a node refreshes the number of connected clients.
pub(crate) const CLIENT_COUNT_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of different sets of policy patterns by which clients are counted. The clients with any further set
/// count under every policy.
pub(crate) const CLIENT_GROUPS: usize = 256;
/// A cluster-wide client count that reaches a node this long after a client connected is certain to include that
/// client.
pub(crate) const CLIENT_COUNT_MAX_LAG: Duration = Duration::from_secs(6);
/// Longest time from one node receiving the cluster-wide client count until the clients of all nodes have received it.
pub(crate) const CLIENT_COUNT_PROPAGATION_DELAY: Duration = Duration::from_secs(3);
/// Maximum size of the note in a false-positive report.
pub(crate) const REPORT_NOTE_BYTES: usize = 1_024;
/// Mean interval between log lines about false-positive reports, once a burst is used up.
pub(crate) const REPORT_LOG_INTERVAL: Duration = Duration::from_secs(1);
/// The false-positive reports that are logged at once.
pub(crate) const REPORT_LOG_BURST: u32 = 100;
/// Maximum size of a gRPC message from or to a client.
pub(crate) const CLIENT_MESSAGE_BYTES: usize = 4 << 20;

const _: () = assert!(
    CLIENT_COUNT_MAX_LAG.as_millis()
        > STATUS_TIMEOUT.as_millis() + LINK_PING_INTERVAL.as_millis() + LINK_PING_TIMEOUT.as_millis()
);
const _: () = assert!(
    CLIENT_COUNT_PROPAGATION_DELAY.as_millis()
        > STATUS_TIMEOUT.as_millis() + CLIENT_COUNT_INTERVAL.as_millis() + TOPOLOGY_DEBOUNCE.as_millis()
);
