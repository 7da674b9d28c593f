//! Limits and timeouts of the links between nodes.

use std::time::Duration;

use quorate_core::caps::SHARDS;

use super::log::LOG_READ_BYTES;

/// Maximum number of calls queued for a link. Further calls are rejected.
pub(crate) const LINK_QUEUE_CALLS: usize = 8192;
/// Maximum number of messages buffered for a stream between nodes.
pub(crate) const LINK_MESSAGES: usize = 4;
/// Size at which a message between nodes takes no more calls. A single call may be larger.
pub(crate) const LINK_MESSAGE_BYTES: usize = 4 << 20;
/// Maximum number of calls in one message between nodes.
pub const LINK_MESSAGE_CALLS: usize = 1024;
/// Maximum number of calls from one peer that are handled concurrently; further calls wait in the peer's stream. Large
/// enough that unanswered heartbeats cannot block other calls, even if the peer leads every shard.
pub(crate) const LINK_IN_FLIGHT: usize = 64 << 10;
/// Maximum size of a message between nodes. Larger messages are not decoded.
pub(crate) const PEER_MESSAGE_BYTES: usize = 32 << 20;
/// Timeout for connecting to another node.
pub(crate) const PEER_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between pings on an idle link.
pub(crate) const LINK_PING_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for the response to a ping on a link.
pub(crate) const LINK_PING_TIMEOUT: Duration = Duration::from_secs(2);
/// The keepalive interval of a link that uses the framing. Two and a half of them equal a ping's interval and timeout.
pub(crate) const LINK_KEEPALIVE_INTERVAL: Duration = Duration::from_millis(1_600);
/// Timeout for opening a link's framed connection. Calls wait meanwhile, and afterward the link stays on gRPC.
pub(crate) const LINK_FRAMING_TIMEOUT: Duration = Duration::from_millis(250);
/// Initial backoff after a failed attempt to connect to another node.
pub(crate) const RECONNECT_MIN_BACKOFF: Duration = Duration::from_millis(50);
/// Maximum backoff between attempts to connect to another node.
pub(crate) const RECONNECT_MAX_BACKOFF: Duration = Duration::from_millis(500);
/// Timeout of an `AppendEntries` call.
pub const APPEND_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of a vote request, unless the minimum election timeout is longer. The voter syncs before it responds.
pub(crate) const VOTE_TIMEOUT: Duration = APPEND_TIMEOUT;
/// Maximum number of concurrent `AppendEntries` calls from one group to one node.
pub(crate) const APPENDS_IN_FLIGHT: usize = 16;
/// Maximum total size of the `AppendEntries` calls in flight to one node, over all groups. A single call may be larger.
///
/// Urgent calls queue behind these in the same stream, so this much must be sendable in a fraction of an election
/// timeout. The receiver also holds about this much of timed-out calls for groups that are not processing them.
pub(crate) const APPEND_BYTES: u32 = 4 << 20;
/// A link is busy with a backlog while this many of [`APPEND_BYTES`] are in flight.
pub(crate) const BACKLOG_BYTES: u32 = 256 << 10;
/// An `AppendEntries` call up to this size is sent even if its caller has stopped waiting, because a late heartbeat is
/// still useful to the follower.
pub(crate) const SMALL_APPEND_BYTES: usize = 1 << 10;
/// Maximum number of entries in one `AppendEntries` call. [`LOG_READ_BYTES`] bounds their size.
pub(crate) const APPEND_ENTRIES: u64 = 512;
/// The commit index sent to a shard's followers advances once per this many entries.
pub(crate) const COMMIT_UPDATE_ENTRIES: u64 = 8;
/// Timeout for another node to take the next block of a snapshot, or to install it after the last.
pub(crate) const SNAPSHOT_TRANSFER_TIMEOUT: Duration = Duration::from_secs(600);
/// Timeout for the next block of a snapshot transfer. Pings cannot replace it: a node with a hung disk still answers
/// them.
pub(crate) const SNAPSHOT_BLOCK_TIMEOUT: Duration = Duration::from_secs(30);

const _: () = assert!(LOG_READ_BYTES + quorate_core::caps::BATCH_BYTES + LINK_MESSAGE_BYTES < PEER_MESSAGE_BYTES);
const _: () = assert!(LOG_READ_BYTES < APPEND_BYTES as usize);
// Assumes ten heartbeats per second and shard.
const _: () = assert!(LINK_IN_FLIGHT > 10 * APPEND_TIMEOUT.as_secs() as usize * SHARDS as usize);
