//! The limits and timeouts of the process, its rules and its outbound connections.

use std::time::Duration;

pub(crate) use quorate_http::caps::{CLOSE_TIMEOUT, CONNECTIONS, LONGEST_SETTING, RELOAD_INTERVAL};

/// The time between looks at the parts that decide the gateway's health.
pub(crate) const HEALTH_INTERVAL: Duration = Duration::from_millis(50);
/// The time that `quorate-gateway healthcheck` waits for its answer.
pub(crate) const HEALTHCHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// The time after which the gateway first says why it has not reached the cluster.
pub(crate) const CONNECT_REPORT_DELAY: Duration = Duration::from_secs(1);
/// The time between further such reports.
pub(crate) const CONNECT_REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// The rules in a rules file.
pub(crate) const RULES: usize = 1024;
/// The pairs of values that are compared to find rules that an earlier one hides.
pub(crate) const RULE_COMPARISONS: usize = 1 << 20;
/// The size of a policy file, as in the CLI.
pub(crate) const POLICY_FILE_BYTES: u64 = 16 << 20;
/// The entries of one list in a rules file.
pub(crate) const LIST_ENTRIES: usize = 256;
/// The parts of a rule's key.
pub(crate) const KEY_PARTS: usize = 4;
/// The size of a pattern in a rules file, and of a forwarded host.
pub(crate) const PATTERN_BYTES: usize = 512;
/// The size of a forwarded path, without its query.
pub(crate) const PATH_BYTES: usize = 8 << 10;

/// The time that a connection to an xDS server or a collector of traces may take to open, and an export to finish.
pub(crate) const OUTBOUND_TIMEOUT: Duration = Duration::from_secs(10);
/// The time between two pings of such a server. By default, gRPC servers close a connection that pings within 5 minutes.
pub(crate) const OUTBOUND_PING_INTERVAL: Duration = Duration::from_secs(310);
/// The spans that may wait for export. The SDK allocates the whole queue at its start, at about 370 bytes for each.
pub(crate) const QUEUED_SPANS: u64 = 100_000;
/// The time for which rules may lack their policies before the health check fails.
pub(crate) const MISSING_POLICY_GRACE: Duration = Duration::from_secs(3);
