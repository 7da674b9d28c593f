//! The time that each kind of call may take.
//!
//! A check that fails closed can only be refused if it gives up, so by default it waits out an election. One that a fallback
//! can decide waits out a burst.

use std::time::Duration;

use tokio::time::Instant;

use super::Dispatcher;
use crate::caps;
use crate::local::fallback::FallbackOptions;
use crate::types::check_spec::CheckSpec;

/// The deadlines of the checks that set none.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Deadlines {
    pub(crate) with_fallback: Duration,
    pub(crate) fail_closed: Duration,
}

impl Deadlines {
    pub(crate) fn response_timeouts(self) -> Deadlines {
        let [with_fallback, fail_closed] = [self.with_fallback, self.fail_closed].map(response_timeout);
        Deadlines { with_fallback, fail_closed }
    }
}

impl Dispatcher {
    /// Returns the deadline for a check or a reservation that starts at `now`, and notes in `spec` if it is the longer
    /// default. `custom` is the caller's own deadline, if any.
    #[inline]
    pub(crate) fn check_deadline(
        &self,
        spec: &mut CheckSpec<'_>,
        options: FallbackOptions,
        now: Instant,
        custom: Option<Duration>,
    ) -> Instant {
        if let Some(custom) = custom {
            return now + response_timeout(custom);
        }
        spec.outwaits_election =
            self.fail_closed_deadline > self.deadline && !spec.shadow && !self.may_allow(spec, options);
        now + if spec.outwaits_election { self.fail_closed_deadline } else { self.deadline }
    }

    /// Returns the deadline for a refund, settlement or reset that starts now. `custom` is the caller's own, if any.
    pub(crate) fn operation_deadline(&self, custom: Option<Duration>) -> Instant {
        Instant::now() + custom.map_or(self.operation_timeout(), response_timeout)
    }

    pub(super) fn operation_timeout(&self) -> Duration {
        self.deadline.max(caps::OPERATION_TIMEOUT)
    }
}

/// Returns the part of `deadline` that the cluster has to respond in. The rest is a margin for waking the caller in
/// time.
pub(crate) fn response_timeout(deadline: Duration) -> Duration {
    let deadline = deadline.min(caps::DEADLINE_MAX);
    deadline - caps::WAKEUP_MARGIN.min(deadline / 8)
}
