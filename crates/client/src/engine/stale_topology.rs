//! Decides when the topology watch should switch to another node.
//!
//! There are two reasons to switch. A shard's leader may have stopped responding, and another node may know its
//! successor. Or the watched node may be partitioned or out of disk space: it then keeps serving its stale topology,
//! and only the responses of other nodes reveal that a newer one exists.
//!
//! Switches back off exponentially while they do not help, so that a cluster that is merely slow is not flooded with
//! topology requests.

use std::time::Duration;

use quorate_core::{Epoch, PolicyVersion};
use quorate_proto::v1;
use tokio::time::Instant;

use crate::caps;
use crate::queue::routes::Routes;

#[derive(Debug, Default)]
pub(super) struct StaleTopologyDetector {
    last_switch: Option<Instant>,
    switches: u32,
    /// The topology epoch and policy version that the client has.
    known: (Epoch, PolicyVersion),
    /// The time at which `known` counts as stale, unless something newer arrives first.
    stale_at: Option<Instant>,
    /// How often an unknown policy has started the timer. The name may simply be wrong, in which case no node has it.
    misses: u32,
}

impl StaleTopologyDetector {
    /// Records the routes from the latest topology update.
    pub(super) fn on_routes(&mut self, routes: &Routes) {
        let known = (routes.topology.epoch, routes.policies.set.version());
        if std::mem::replace(&mut self.known, known) != known {
            (self.stale_at, self.misses) = (None, 0);
        }
    }

    /// Starts the timer if `answer` shows that the responding node has a newer topology or policy set.
    pub(super) fn on_response(&mut self, answer: &v1::FrameAnswer, timeout: Duration) {
        let (epoch, policies) = self.known;
        let error_epoch = answer.error.as_ref().map_or(0, |error| error.epoch);
        if answer.policy_version > policies.0 || error_epoch > epoch.0 {
            self.mark_stale_after(timeout);
        }
    }

    /// Starts the timer because a caller waited for an unknown policy that did not arrive.
    pub(super) fn report_missing_policy(&mut self) {
        if self.stale_at.is_none() {
            self.mark_stale_after(caps::MISSING_POLICY_TIMEOUT * (1 << self.misses.min(4)));
            self.misses += 1;
        }
    }

    fn mark_stale_after(&mut self, timeout: Duration) {
        let at = Instant::now() + timeout;
        self.stale_at = Some(self.stale_at.map_or(at, |before| before.min(at)));
    }

    /// Returns the time at which the known topology will count as stale, if the timer is running.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.stale_at
    }

    /// Returns whether the timer has expired, and clears it if so.
    pub(super) fn is_stale(&mut self, now: Instant) -> bool {
        self.stale_at.take_if(|at| *at <= now).is_some()
    }

    /// Returns whether the backoff since the last switch has passed, and records a switch if so.
    pub(super) fn may_switch(&mut self, now: Instant) -> bool {
        let Some(last_switch) = self.last_switch else {
            self.last_switch = Some(now);
            return true;
        };
        let backoff = caps::STALL_TIMEOUT * (1 << self.switches.min(4));
        if now < last_switch + backoff {
            return false;
        }
        self.switches = if now < last_switch + 2 * backoff { self.switches + 1 } else { 0 };
        self.last_switch = Some(now);
        true
    }
}
