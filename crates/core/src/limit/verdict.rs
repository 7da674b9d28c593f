//! The results that every algorithm reports: a verdict on one request, and the status of the limit.

use crate::units::Micros;

/// The result of evaluating one limit in isolation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Verdict {
    pub(crate) allowed: bool,
    /// The wait until a denied request would be granted. `None` for a grant, or if waiting cannot help.
    pub(crate) retry_after: Option<Micros>,
    /// The queueing delay of a request that a leaky bucket granted.
    pub(crate) delay: Option<Micros>,
}

impl Verdict {
    pub(super) fn granted() -> Verdict {
        Verdict { allowed: true, retry_after: None, delay: None }
    }

    pub(super) fn denied(retry_after: Option<Micros>) -> Verdict {
        if crate::planted!(WaitTooShort) {
            return Verdict { allowed: false, retry_after: retry_after.map(|wait| Micros(wait.0 - 1)), delay: None };
        }
        Verdict { allowed: false, retry_after, delay: None }
    }
}

/// A limit's status at one time: its size, its remaining units, and the time until it has fully recovered.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LimitStatus {
    pub(crate) limit: u64,
    pub(crate) remaining: u64,
    pub(crate) reset_after: Micros,
}
