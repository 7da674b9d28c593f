//! Limits of the network server: connections, HTTP/2 settings, memory for open calls and the metrics endpoint.

use std::time::Duration;

use quorate_core::caps::NODES;

use super::admin::ADMIN_MESSAGE_BYTES;
use super::log::SNAPSHOT_BLOCK_BYTES;
use super::services::CLIENT_MESSAGE_BYTES;
use super::transport::{LINK_MESSAGES, PEER_CONNECT_TIMEOUT, PEER_MESSAGE_BYTES};

/// Maximum size of a gRPC message of any service.
pub(crate) const MAX_MESSAGE_BYTES: usize = PEER_MESSAGE_BYTES;
/// Memory budget for open calls, partly received messages and unread responses. Peer and admin calls share one budget
/// of this size; all other calls share a second one that is at least as large.
pub(crate) const CALL_BUDGET_BYTES: usize = 256 << 20;
/// Contribution of each allowed connection to the memory budget for client calls. Covers one client's frame stream, or
/// its share of the topology streams.
pub(crate) const CALL_BUDGET_BYTES_PER_CONNECTION: usize = 64 << 10;
/// Approximate memory that an open call uses until its response is complete.
pub(crate) const CALL_BYTES: usize = 16 << 10;
/// Approximate memory that an open call between nodes uses, including the responses or snapshot blocks buffered until
/// the peer reads them.
pub(crate) const PEER_CALL_BYTES: usize = CALL_BYTES + (LINK_MESSAGES + 1) * SNAPSHOT_BLOCK_BYTES;
/// Memory that the result for one limit uses until the client reads it.
pub(crate) const ANSWER_BYTES: usize = size_of::<quorate_core::CommandResult>();
/// Maximum number of concurrent HTTP/2 streams (open calls) per connection.
pub(crate) const STREAMS_PER_CONNECTION: u32 = 256;
/// HTTP/2 flow-control window of one stream.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 512 << 10;
/// HTTP/2 flow-control window of one connection. Each connection can use this much memory in addition to
/// [`CALL_BUDGET_BYTES`].
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = 1 << 20;
/// A framed connection is not read while this many bytes of answers are waiting to be written.
pub(crate) const FRAMED_UNSENT_BYTES: usize = 32 << 10;
/// Maximum number of frames that a framed connection submits before it writes the answers that are ready.
pub(crate) const FRAMED_READ_BATCH: usize = 32;
/// Maximum size of a call's metadata.
pub(crate) const HEADER_BYTES: u32 = 16 << 10;
/// Interval between keepalive pings on an idle connection.
pub(crate) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for the response to a keepalive ping.
pub(crate) const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time that a stopping node gives in-flight calls to finish.
pub(crate) const STOP_GRACE: Duration = Duration::from_millis(500);
/// Lowest allowed connection limit: enough for the other members and a few clients.
pub(crate) const CONNECTIONS_MIN: usize = 64;
/// Extra connections reserved for peer and admin calls, used once the connection limit is reached. Even if one address
/// holds half of them, one remains for every other node.
pub(crate) const RESERVED_CONNECTIONS: usize = 2 * NODES;
/// File descriptors that ordinary connections may not use, in addition to those of the log. They cover reserved
/// connections, snapshots, the control database and links to other nodes.
pub(crate) const RESERVED_FILES: usize = RESERVED_CONNECTIONS + 192;
/// Timeout for a new connection to send its preface, and for a framed one to send its headers.
pub(crate) const PREFACE_TIMEOUT: Duration = Duration::from_secs(5);
/// A gRPC call with a shorter deadline than this fails by its caller's mistake.
pub(crate) const HOPELESS_DEADLINE: Duration = Duration::from_millis(1);
/// Timeout for a reserved connection to make a peer or admin call. Equals the time that a peer waits for a connection.
pub(crate) const RESERVED_CONNECTION_TIMEOUT: Duration = PEER_CONNECT_TIMEOUT;
/// Time for which a reserved connection stays open after a client call on it was rejected, so that the client receives
/// the error.
pub(crate) const RESERVED_REJECTION_GRACE: Duration = Duration::from_millis(10);
/// Minimum interval between log lines about connections refused at the connection limit.
pub(crate) const CONNECTION_LIMIT_LOG_INTERVAL: Duration = Duration::from_secs(1);
/// Number of connections that the node accepts before it lets other tasks run, so that a wave of handshakes delays no check.
pub(crate) const ACCEPTS_PER_TURN: usize = 2;
/// Delay after `accept` fails.
pub(crate) const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(20);
/// Maximum number of concurrent connections to the metrics endpoint.
pub(crate) const SCRAPE_CONNECTIONS: usize = 16;
/// Timeout for a metrics scraper to send its request and read the response.
pub(crate) const SCRAPE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which the rendered metrics page is cached.
pub(crate) const SCRAPE_CACHE_TTL: Duration = Duration::from_secs(1);
/// Interval at which a busy node samples the CPU time of its serving thread, to find the longest step.
pub(crate) const STEP_SAMPLE_INTERVAL: Duration = Duration::from_millis(5);
/// A node is busy if that thread has used this much of a core over [`STEP_LOAD_INTERVAL`].
pub(crate) const STEP_BUSY_PERCENT: u32 = 3;
pub(crate) const STEP_LOAD_INTERVAL: Duration = Duration::from_millis(500);
/// The metric of the longest step covers at least this time, so that no scrape misses one.
pub(crate) const LONGEST_STEP_WINDOW: Duration = Duration::from_secs(60);

const _: () = assert!(STREAM_WINDOW_BYTES <= CONNECTION_WINDOW_BYTES);
// One address may use half of the memory budget, and the largest message must fit in that half.
const _: () = assert!(
    MAX_MESSAGE_BYTES + 5 < CALL_BUDGET_BYTES / 2
        && CLIENT_MESSAGE_BYTES <= MAX_MESSAGE_BYTES
        && ADMIN_MESSAGE_BYTES <= MAX_MESSAGE_BYTES
);
