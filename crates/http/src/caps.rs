//! The limits and timeouts of the listeners, and of the files that are reloaded.

use std::time::Duration;

/// The size of a request's line and headers.
pub(crate) const HEADER_BYTES: usize = 64 << 10;
/// The number of headers of an HTTP/1 request.
pub(crate) const HEADERS: usize = 256;
/// The concurrent requests of one HTTP/2 connection.
pub(crate) const STREAMS: u32 = 1024;
/// The requests of one HTTP/2 connection that may be reset before the server has read them, as those that time out during a
/// pause are. More than this at once, or in each [`UNREAD_RESETS_WINDOW`], are a flood, which closes the connection.
pub const UNREAD_RESETS: usize = 8_192;
/// The time in which a connection regains that many.
pub const UNREAD_RESETS_WINDOW: Duration = Duration::from_secs(10);
/// The concurrent requests of one listener. One address gets at most half.
pub(crate) const REQUESTS: usize = 16_384;
/// The memory of one listener's unfinished request bodies, apart from the first [`SMALL_BODY_BYTES`] of each.
pub(crate) const UNFINISHED_BODY_BYTES: usize = 64 << 20;
/// The size of a body that is always accepted.
pub(crate) const SMALL_BODY_BYTES: usize = 4 << 10;
/// The connections of the debug listener, and of the Prometheus listener.
pub(crate) const DEBUG_CONNECTIONS: usize = 64;
/// The default number of connections of the HTTP listener, and of the gRPC listener.
pub const CONNECTIONS: u32 = 8192;
/// The open files that are kept for the cluster, the configuration and the debug listeners.
pub(crate) const RESERVED_FILES: u64 = 384;
/// The connections that the kernel queues until they are accepted.
pub(crate) const BACKLOG: u32 = 4096;

/// The time for a TLS handshake, and then for the headers of a connection's first request.
pub(crate) const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The time for a request's body.
pub(crate) const BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// The time that an HTTP connection may go without a request. Proxies close theirs sooner, so they never race with it.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(150);
/// The time for which a stopping server keeps an idle HTTP/1 connection, so that its next response can announce the end.
pub(crate) const LAST_REQUEST_WAIT: Duration = Duration::from_millis(500);
/// The time that a closing connection gets to send its last response.
pub(crate) const LINGER_TIMEOUT: Duration = Duration::from_secs(1);
/// The time between the HTTP/2 pings that find dead peers.
pub(crate) const PING_INTERVAL: Duration = Duration::from_secs(300);
/// The pause after a failed `accept`, which usually means that the process is out of files.
pub(crate) const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The longest duration that a setting may state.
pub const LONGEST_SETTING: Duration = Duration::from_secs(366 * 86_400);

/// The time that the clients get at exit to return their leases.
pub const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The shortest time between two log lines about the same kind of failed request.
pub(crate) const LOG_INTERVAL: Duration = Duration::from_secs(1);
/// The size of a rules file or a PEM file.
pub const FILE_BYTES: u64 = 1 << 20;
/// The time between reads of those files.
pub const RELOAD_INTERVAL: Duration = Duration::from_millis(500);
/// The time that the requests in flight get to finish when a node stops.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// The bytes of log lines that may wait for the reader of standard error.
pub(crate) const STDERR_QUEUE_BYTES: usize = 1 << 20;
/// The time for which a process that exits or panics waits for that reader to take a line.
pub(crate) const STDERR_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// The most times that it does so. A service manager allows a node 30 s for its whole stop.
pub(crate) const STDERR_FLUSH_ROUNDS: u32 = 15;
/// The longest time for which a writer waits for room in that queue.
pub(crate) const STDERR_STALL_TIMEOUT: Duration = Duration::from_secs(2);

/// The time for which a port remembers the calls that it has not served.
pub(crate) const UNSERVED_WINDOW: Duration = Duration::from_secs(45);
/// The time for which a reason must go on before it is reported.
pub(crate) const UNSERVED_MIN_DURATION: Duration = Duration::from_secs(10);
/// The longest pause within one run of a reason.
pub(crate) const UNSERVED_MAX_GAP: Duration = Duration::from_secs(15);
/// The shortest pause that ends a run.
pub(crate) const UNSERVED_MIN_SILENCE: Duration = Duration::from_secs(4);
/// The share of the calls from which a reason that a busy cluster always has is reported.
pub(crate) const UNSERVED_PERCENT: u64 = 1;
/// The most characters of an error that a finding quotes.
pub(crate) const UNSERVED_EXAMPLE_CHARS: usize = 200;
/// The shortest time between two warnings about callers on other machines that are refused.
pub(crate) const REMOTE_REFUSAL_LOG_INTERVAL: Duration = Duration::from_secs(60);
