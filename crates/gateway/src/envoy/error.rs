//! The reasons why a call gets no decision.

use quorate_http::api::reason_of;
use quorate_http::unserved::Reason;

use super::caps;

/// A failed call. As in envoyproxy/ratelimit, each is the gRPC status `UNKNOWN`, or HTTP 400.
#[derive(Debug, thiserror::Error)]
pub(super) enum CallError {
    #[error(
        "descriptor {0} has the entry quorate_reservation, so it needs the unchanged `reservation` of a response's dynamic metadata, and no negative hits"
    )]
    BadSettlement(usize),
    #[error("a rule reserves, but the service has no client for that; give it one with Rls::with_limits")]
    NoLimits,
    #[error("rate limit domain must not be empty")]
    NoDomain,
    #[error("rate limit descriptor list must not be empty")]
    NoDescriptors,
    #[error("no rate limit configuration loaded")]
    NoConfig,
    #[error("the request has {0} descriptors; at most {max} are allowed", max = caps::DESCRIPTORS)]
    TooManyDescriptors(usize),
    #[error("descriptors[{0}] has more than {max} entries", max = caps::ENTRIES)]
    TooManyEntries(usize),
    #[error("the limit of descriptors[{0}] has no known unit")]
    NoUnit(usize),
    #[error(
        "the gateway is overloaded: {} descriptors are in progress; no price was charged",
        caps::DESCRIPTORS_IN_STEPS
    )]
    Overloaded,
    #[error(transparent)]
    Cluster(#[from] quorate_client::Error),
    #[error("the call was interrupted and may have been charged: {0}")]
    Interrupted(#[from] tokio::task::JoinError),
}

impl CallError {
    pub(super) fn reason(&self) -> Reason {
        match self {
            CallError::BadSettlement(_)
            | CallError::NoDomain
            | CallError::NoDescriptors
            | CallError::TooManyDescriptors(_)
            | CallError::TooManyEntries(_)
            | CallError::NoUnit(_) => Reason::Invalid,
            CallError::NoConfig => Reason::NoRules,
            CallError::Overloaded => Reason::Overloaded,
            CallError::Cluster(error) => reason_of(error),
            CallError::NoLimits | CallError::Interrupted(_) => Reason::Internal,
        }
    }
}
