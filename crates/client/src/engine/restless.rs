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
use crate::routes::Routes;

#[derive(Debug, Default)]
pub(super) struct Restless {
    last: Option<Instant>,
    moves: u32,
    /// The topology epoch and policy version that the client has.
    known: (Epoch, PolicyVersion),
    /// The time at which `known` counts as stale, unless something newer arrives first.
    doubted: Option<Instant>,
    /// How often an unknown policy has started the timer. The name may simply be wrong, in which case no node has it.
    misses: u32,
}

impl Restless {
    /// Records the routes from the latest topology update.
    pub(super) fn follow(&mut self, routes: &Routes) {
        let known = (routes.topology.epoch, routes.policies.set.version);
        if std::mem::replace(&mut self.known, known) != known {
            (self.doubted, self.misses) = (None, 0);
        }
    }

    /// Starts the timer if `answer` shows that the responding node has a newer topology or policy set.
    pub(super) fn hear(&mut self, answer: &v1::FrameAnswer) {
        let (epoch, policies) = self.known;
        let told = answer.error.as_ref().map_or(0, |error| error.epoch);
        if answer.policy_version > policies.0 || told > epoch.0 {
            self.doubt(caps::PATIENCE);
        }
    }

    /// Starts the timer because a caller waited for an unknown policy that did not arrive.
    pub(super) fn miss_policy(&mut self) {
        if self.doubted.is_none() {
            self.doubt(caps::POLICY_PATIENCE * (1 << self.misses.min(4)));
            self.misses += 1;
        }
    }

    fn doubt(&mut self, patience: Duration) {
        let due = Instant::now() + patience;
        self.doubted = Some(self.doubted.map_or(due, |before| before.min(due)));
    }

    /// Returns the time at which the known topology will count as stale, if the timer is running.
    pub(super) fn due(&self) -> Option<Instant> {
        self.doubted
    }

    /// Returns whether the timer has expired, and clears it if so.
    pub(super) fn is_out_of_date(&mut self, now: Instant) -> bool {
        self.doubted.take_if(|due| *due <= now).is_some()
    }

    /// Returns whether the backoff since the last switch has passed, and records a switch if so.
    pub(super) fn may_move_on(&mut self, now: Instant) -> bool {
        let Some(last) = self.last else {
            self.last = Some(now);
            return true;
        };
        let calm = caps::PATIENCE * (1 << self.moves.min(4));
        if now < last + calm {
            return false;
        }
        self.moves = if now < last + 2 * calm { self.moves + 1 } else { 0 };
        self.last = Some(now);
        true
    }
}
