//! Intervals and thresholds for comparing a node with its peers, and for routing around broken links.

use std::time::Duration;

/// Interval at which a node probes its peers. It is no multiple of 100 ms, the usual period of CPU quotas.
pub(crate) const PROBE_INTERVAL: Duration = Duration::from_millis(210);
/// Timeout of a probe.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of recent probes, and of recent timers, that count.
pub(crate) const PROBE_SAMPLES: usize = 24;
/// The time that these samples cover.
pub(crate) const PROBE_WINDOW: Duration = PROBE_INTERVAL.saturating_mul(PROBE_SAMPLES as u32);
/// Time for which a peer's observations are used. Over a lossy link, new ones can take seconds.
pub(crate) const OBSERVATIONS_TTL: Duration = Duration::from_secs(10);
/// A fit node that hears from no peer for this long discards their observations, because they may all be down.
pub(crate) const PEERS_SILENT_TIMEOUT: Duration = Duration::from_millis(2_500);
/// A symptom must last this long, because nodes that all become slow do not notice it at the same moment.
pub(crate) const SYMPTOM_DELAY: Duration = Duration::from_millis(1_500);
/// A delay stands out if it exceeds this multiple of the peers' delay, plus [`OUTLIER_MARGIN`].
pub(crate) const OUTLIER_FACTOR: u32 = 3;
pub(crate) const OUTLIER_MARGIN: Duration = Duration::from_millis(30);
/// One leader is faster than another if its checks take this much less time.
pub(crate) const LATENCY_MARGIN: Duration = Duration::from_millis(15);
/// A link counts as broken if the way through a third node is faster by this much.
pub(crate) const DETOUR_MARGIN: Duration = Duration::from_millis(100);
/// A node that uses this percentage of the CPU time that its peers may use is busy, not starved.
pub(crate) const BUSY_PERCENT: u32 = 20;
/// A probe waits for up to this many turns of a busy node's scheduler, where a timer waits for one.
pub(crate) const SCHEDULER_TURNS_PER_PROBE: u32 = 8;
/// Time for which a node receives no leaderships after it was first unfit. It doubles with each relapse.
pub(crate) const FIRST_PROBATION: Duration = Duration::from_secs(10);
/// Interval at which an unfit node tries to transfer the leaderships that it has.
pub(crate) const UNFIT_TRANSFER_INTERVAL: Duration = Duration::from_secs(1);
/// The longest round trip between nodes that any settings support. Connections and probes have fixed timeouts.
pub(crate) const ROUND_TRIP_MAX: Duration = Duration::from_millis(500);
/// A forwarded call that has had no reply for this long looks for a new leader. Another node is asked at this interval.
pub(crate) const FORWARD_STALL_TIMEOUT: Duration = Duration::from_millis(200);
/// Interval at which such a call asks this node's own replica.
pub(crate) const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Number of a follower's latest acknowledgments of entries from which its leader judges its speed.
pub(crate) const ACKNOWLEDGMENT_SAMPLES: usize = 8;
/// Time for which such an acknowledgment counts.
pub(crate) const ACKNOWLEDGMENT_TTL: quorate_core::Micros = quorate_core::Micros(10_000_000);
/// A follower that has acknowledged no entry for this long is as slow as that wait.
pub(crate) const ACKNOWLEDGMENT_STALL: quorate_core::Micros = quorate_core::Micros(2_000_000);
/// Longest measurement of a disk before a drain, removal or move. A disk that completes no sync within it counts as hung.
pub(crate) const DISK_PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Most samples of a disk or a link before such a command, so that a single stall does not count.
pub(crate) const EVIDENCE_SAMPLES: usize = 3;
/// A sample that is faster than this ends the measurement.
pub(crate) const EVIDENCE_FAST: Duration = Duration::from_millis(10);
/// Timeout of a call that asks another node for such a measurement.
pub(crate) const EVIDENCE_TIMEOUT: Duration = DISK_PROBE_TIMEOUT.saturating_add(ROUND_TRIP_MAX);
/// Time after which that call is also sent through other nodes.
pub(crate) const EVIDENCE_HEDGE_DELAY: Duration = Duration::from_millis(250);
/// Most nodes through which it is sent.
pub(crate) const EVIDENCE_RELAYS: usize = 3;
/// Time in which the other nodes elect a leader that calls this one, if they run while it cannot call them.
pub(crate) const EVIDENCE_ELECTION_TIME: Duration = Duration::from_secs(2);
/// Interval at which a command that waits for its turn asks the node that has it.
pub(crate) const TURN_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time for which a node's status reports the measurement of its disk.
pub(crate) const DISK_PROBE_TTL: Duration = Duration::from_secs(4);
