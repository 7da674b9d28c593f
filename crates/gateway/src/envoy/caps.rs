//! The limits and intervals of the rate limit service.

use std::time::Duration;

/// The maximum size of a request, as protobuf or as JSON.
pub(super) const REQUEST_BYTES: usize = 1 << 20;
/// The maximum number of descriptors in a request.
pub(super) const DESCRIPTORS: usize = 1024;
/// The maximum number of entries in a descriptor.
pub(super) const ENTRIES: usize = 256;
/// The maximum number of descriptors in all calls that are being charged in steps. Such calls outlive their callers.
pub(super) const DESCRIPTORS_IN_STEPS: usize = 64 * DESCRIPTORS;
/// The maximum number of characters that a message quotes from a file or a request.
pub(super) const QUOTED_CHARS: usize = 200;

/// The maximum size of all configuration files together.
pub(super) const CONFIG_BYTES: usize = 16 << 20;
/// The memory that loading any configuration may take. With the process's own, it stays below 100 MB.
pub(super) const CONFIG_MEMORY_BYTES: usize = 76_000_000;
/// The memory that loading may take for each byte of the files, if that is more.
pub(super) const CONFIG_MEMORY_PER_BYTE: usize = 36;
/// The maximum number of files and directories in the configuration.
pub(super) const CONFIG_ENTRIES: usize = 4096;
/// The maximum depth of directories in the configuration. It also ends a cycle of links.
pub(super) const DIRECTORY_DEPTH: usize = 16;
/// The maximum nesting of YAML, with aliases expanded. A level of rules takes two.
pub(super) const YAML_DEPTH: usize = 128;
/// The maximum size of all YAML with aliases expanded: its text, plus [`YAML_NODE_BYTES`] for each node.
pub(super) const YAML_EXPANDED_BYTES: usize = 128 << 20;
/// The size that a YAML node counts for, apart from its text.
pub(super) const YAML_NODE_BYTES: usize = 64;
/// The maximum number of mistakes, and of warnings, that are listed. Further ones are only counted.
pub(super) const REPORTED_PROBLEMS: usize = 1000;

/// The maximum number of metric names that are made from the values in requests.
pub(super) const VALUE_METRICS: usize = 10_000;
/// The maximum length of a rule's metric name.
pub(super) const METRIC_NAME_BYTES: usize = 256;

/// The time between two looks at the configuration files.
pub(super) const RELOAD_INTERVAL: Duration = Duration::from_millis(500);
/// The time that changed files must stay the same before they are loaded, so that a half-written set is not.
pub(super) const SETTLE_INTERVAL: Duration = Duration::from_millis(100);
/// The time between two looks at the client's policies while some are missing.
pub(super) const POLICY_WAIT_INTERVAL: Duration = Duration::from_millis(50);
/// The time between two looks at the client's policies otherwise, and between two attempts to create them.
pub(super) const POLICY_INTERVAL: Duration = Duration::from_secs(1);
/// The time between two attempts to create the policies if the cluster refuses the gateway's credentials.
pub(super) const POLICY_REFUSED_INTERVAL: Duration = Duration::from_secs(30);

/// The maximum number of reports and settlements that wait for the cluster: over 4,000 a second for 30 s.
pub(super) const QUEUED_REPORTS: usize = 131_072;
/// The maximum number of those that are being sent, or pause after a failure. More would flood a cluster that is recovering.
pub(super) const REPORT_ATTEMPTS: usize = 64;
/// The time after its first attempt for which a report or settlement is repeated.
pub(super) const REPORT_TIMEOUT: Duration = Duration::from_secs(120);
/// The longest time between two of its attempts.
pub(super) const REPORT_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The time for which the cluster recognizes a repeated report. It outlasts the last attempt, also if a shard's time is
/// catching up.
pub(super) const REPORT_REQUEST_TTL: Duration = Duration::from_secs(150);
/// The time for which a gateway that stops waits for its queue: an outage of 30 s, an election, and the sending.
pub(super) const REPORT_DRAIN_TIMEOUT: Duration = Duration::from_secs(45);
/// The time between two looks at the queue while the gateway stops.
pub(super) const REPORT_DRAIN_INTERVAL: Duration = Duration::from_millis(20);

/// The time for which a rule's reservation can be settled, unless the rule sets another.
pub(super) const RESERVATION_TTL: Duration = Duration::from_secs(300);
/// The time for which the cluster recognizes a resent reservation. It is the shortest that it allows.
pub(super) const RESERVATION_REQUEST_TTL: Duration = Duration::from_secs(10);
/// The time limit for the refund of a reservation, and for one attempt at a settlement or a queued report.
pub(super) const CORRECTION_TIMEOUT: Duration = Duration::from_secs(5);
