//! Measures the disk on request. An idle log does not sync, so its last measurement may be from before a fault.

use std::time::Duration;

use futures::future::join;
use quorate_core::GroupId;
use tokio::time::{Instant, timeout};

use super::RunningMember;
use crate::caps;
use crate::disk::Files;
use crate::mutex::locked;
use crate::raft::snapshots;

impl RunningMember {
    /// Returns the time that a sync of the log takes, apart from single stalls.
    pub(in crate::node) fn sync_latency(&self) -> Duration {
        self.log.sustained_sync_latency().max(self.probed_sync().unwrap_or_default())
    }

    fn probed_sync(&self) -> Option<Duration> {
        let (at, took) = (*locked(&self.last_probe))?;
        (at.elapsed() < caps::DISK_PROBE_TTL).then_some(took)
    }

    /// Samples the free space. Syncs the log until it is fast once, or [`caps::DISK_PROBE_TIMEOUT`] has passed, and keeps
    /// the best time.
    pub(in crate::node) async fn probe_disk(&self) {
        let space = async {
            let sample =
                |files: &dyn Files| Ok((files.space()?, snapshots::transient_bytes(files).unwrap_or_default()));
            if let Ok((space, transient)) = self.env.disk.run(sample).await {
                locked(&self.disk_guard).record_space(space, transient);
            }
        };
        let (log, mut best) = (self.log.group(GroupId::CONTROL), caps::DISK_PROBE_TIMEOUT);
        let syncs = async {
            for _ in 0..caps::EVIDENCE_SAMPLES {
                // The last space of a full disk is needed for purging, so only what is queued anyway is waited for.
                let has_space = locked(&self.disk_guard).has_space();
                if has_space {
                    self.log.probe_sync();
                }
                if log.flush().await.is_err() {
                    break;
                }
                best = best.min(self.log.latest_sync_latency());
                if best < caps::EVIDENCE_FAST {
                    break;
                }
            }
        };
        let _ = timeout(caps::DISK_PROBE_TIMEOUT, join(syncs, space)).await;
        *locked(&self.last_probe) = Some((Instant::now(), best));
    }
}
