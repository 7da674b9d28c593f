//! The API of earlier releases, as a facade over the current one.

#![allow(deprecated, missing_docs)]

pub(crate) mod admin;
#[cfg(feature = "testing")]
mod testing;

#[doc(hidden)]
#[deprecated(note = "renamed to `Micros`")]
pub use quorate_core::Micros as Span;
#[doc(hidden)]
pub use quorate_core::{Algorithm, Policy, PolicyOptions, PolicySet, PolicySpec};
use quorate_proto::v1;

use crate::admin::ClusterStatus;
use crate::builder::ClientBuilder;
#[doc(hidden)]
#[deprecated(note = "renamed to `InFlightGuard`")]
pub use crate::local::in_flight::InFlightGuard as Place;
#[doc(hidden)]
#[deprecated(note = "renamed to `InFlightLimit`")]
pub use crate::local::in_flight::InFlightLimit as Ceiling;
#[doc(hidden)]
#[deprecated(note = "renamed to `CheckSpec`")]
pub use crate::types::check_spec::CheckSpec as Question;

impl crate::Client {
    /// Omits the options, and reports a concurrency limit as a sliding log and a calendar window by its nominal length.
    #[doc(hidden)]
    #[deprecated(note = "use `policy_defs`, which returns whole policies")]
    pub fn policies(&self) -> PolicySet {
        PolicySet::clone(self.policy_defs().stored())
    }
}

impl ClientBuilder {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `identify_as_node`")]
    pub fn of_node(self) -> Self {
        self.identify_as_node()
    }
}

impl ClusterStatus {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `from_proto`")]
    pub fn of(status: v1::ClusterStatusResponse) -> Self {
        Self::from_proto(status)
    }
}
