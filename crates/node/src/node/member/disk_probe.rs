//! Measures the disk on request. An idle log does not sync, so its last measurement may be from before a fault.

use std::time::Duration;

use quorate_core::GroupId;
use tokio::time::{Instant, timeout};

use super::RunningMember;
use crate::caps;
use crate::mutex::locked;

impl RunningMember {
    /// Returns the time that a sync of the log takes, apart from single stalls.
    pub(in crate::node) fn sync_latency(&self) -> Duration {
        self.log.sustained_sync_latency().max(self.probed_sync().unwrap_or_default())
    }

    fn probed_sync(&self) -> Option<Duration> {
        let (at, took) = (*locked(&self.last_probe))?;
        (at.elapsed() < caps::DISK_PROBE_TTL).then_some(took)
    }

    /// Syncs the log until it is fast once, or [`caps::DISK_PROBE_TIMEOUT`] has passed, and keeps the best time.
    pub(in crate::node) async fn probe_disk(&self) {
        // The last space of a full disk is needed for purging.
        if self.probed_sync().is_some() || !locked(&self.disk_guard).has_space() {
            return;
        }
        let (log, mut best) = (self.log.group(GroupId::CONTROL), caps::DISK_PROBE_TIMEOUT);
        let probes = async {
            for _ in 0..caps::DISK_PROBES {
                self.log.probe_sync();
                if log.flush().await.is_err() {
                    break;
                }
                best = best.min(self.log.latest_sync_latency());
                if best < caps::DISK_PROBE_FAST {
                    break;
                }
            }
        };
        let _ = timeout(caps::DISK_PROBE_TIMEOUT, probes).await;
        *locked(&self.last_probe) = Some((Instant::now(), best));
    }
}
