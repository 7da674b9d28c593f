//! Capabilities: the protocol additions that a caller understands, and the view of the policies that follows from them.
//!
//! A caller lists its capabilities in the request metadata [`HEADER`]. A policy that uses a [`Feature`] which the caller
//! lacks is replaced by a *placeholder policy*: it has the same ID and name, uses only basic fields, and never allows more
//! than the real policy. The shard's leader still decides every check by the real policy. An option such as `escrow` does
//! not change the limit, so it is only left out.
//!
//! To add an algorithm, a field or an enum value to [`v1::Policy`], add a row to [`FEATURES`] and its capability to
//! [`CURRENT`].

#[cfg(test)]
mod tests;

use quorate_core::caps;
use tonic::metadata::MetadataMap;

pub use crate::convert::features::{CURRENT, FEATURES, Feature};
use crate::v1;

/// Metadata key whose value is a comma-separated list of the caller's capabilities. It may be repeated.
pub const HEADER: &str = "quorate-capabilities";

/// A name that one call adds to [`HEADER`] if its types cannot hold a policy's options. It withdraws the capabilities
/// for all options.
pub const WITHOUT_OPTIONS: &str = "without-options";

/// The start of a placeholder policy's description, which tells an operator that the parameters are not the real ones.
pub const STAND_IN_PREFIX: &str = "[stand-in: upgrade this client or tool to see the real policy] ";

/// Maximum number of names that are read from one request. Further names are ignored, as unknown ones are.
const MAX_NAMES: usize = 256;

/// The capabilities of one caller.
///
/// ```
/// use quorate_proto::capabilities::{CURRENT, Capabilities, HEADER};
/// let mut metadata = tonic::metadata::MetadataMap::new();
/// assert!(Capabilities::of(&metadata).is_empty());
/// metadata.insert(HEADER, CURRENT.parse().unwrap());
/// assert!(!Capabilities::of(&metadata).is_empty());
/// ```
#[derive(Clone, Debug)]
pub struct Capabilities {
    /// The announced names that this build knows.
    names: Vec<&'static str>,
    features: &'static [Feature],
}

impl Capabilities {
    /// Returns the capabilities that a request announces. Malformed values and unknown names are ignored.
    pub fn of(metadata: &MetadataMap) -> Capabilities {
        let values = metadata.get_all(HEADER).into_iter().filter_map(|value| value.to_str().ok());
        Capabilities::named(values.flat_map(|value| value.split(',')))
    }

    /// Returns the capabilities with these names. Unknown names are ignored.
    pub fn named<'a>(names: impl IntoIterator<Item = &'a str>) -> Capabilities {
        let announced: Vec<&str> = names.into_iter().take(MAX_NAMES).collect();
        let known = |name: &str| CURRENT.split(',').find(|known| known.eq_ignore_ascii_case(name.trim()));
        let mut names: Vec<_> = announced.iter().copied().filter_map(known).collect();
        if announced.iter().any(|name| name.trim().eq_ignore_ascii_case(WITHOUT_OPTIONS)) {
            let is_option = |name| FEATURES.iter().any(|row| row.capability == Some(name));
            names.retain(|name| !is_option(*name));
        }
        names.sort_unstable();
        names.dedup();
        Capabilities { names, features: FEATURES }
    }

    /// Returns the capabilities of this build.
    pub fn current() -> Capabilities {
        Capabilities { names: CURRENT.split(',').collect(), features: FEATURES }
    }

    /// Returns whether the caller announces no capability.
    pub fn is_empty(&self) -> bool {
        self.names.is_empty()
    }

    /// Returns the caller's capabilities for the features that a cluster at `cluster_version` can store.
    pub fn usable_at(&self, cluster_version: u32) -> impl Iterator<Item = &'static str> {
        let allowed = self.features.iter().filter(move |feature| feature.cluster_version <= cluster_version);
        allowed.filter_map(|feature| feature.capability).filter(|name| self.names.contains(name))
    }

    /// Returns the first feature of `policy` that the caller lacks.
    pub fn missing_for(&self, policy: &v1::Policy) -> Option<&'static Feature> {
        self.lacked().find(|feature| feature.is_used_by(policy))
    }

    /// Returns `policy` without the options that the caller lacks, or its placeholder if the caller cannot read it.
    pub fn adapt(&self, mut policy: v1::Policy) -> v1::Policy {
        let mut is_placeholder = false;
        for feature in self.lacked() {
            if feature.is_used_by(&policy) {
                (feature.remove)(&mut policy);
                is_placeholder |= feature.needs_placeholder;
                // Nothing is known about a feature without a capability, so no fallback is safe.
                if feature.capability.is_none() {
                    fail_closed(&mut policy);
                }
            }
        }
        if !is_placeholder {
            return policy;
        }
        // A local decision would follow the placeholder's parameters instead of the real ones.
        if policy.on_unavailable() == v1::OnUnavailable::Local {
            fail_closed(&mut policy);
        }
        policy.description.insert_str(0, STAND_IN_PREFIX);
        policy.description.truncate(policy.description.floor_char_boundary(caps::DESCRIPTION_BYTES));
        policy
    }

    /// Returns `set` with each policy [adapted](Self::adapt) to the caller.
    pub fn adapt_set(&self, set: v1::PolicySet) -> v1::PolicySet {
        v1::PolicySet { policies: set.policies.into_iter().map(|policy| self.adapt(policy)).collect(), ..set }
    }

    fn lacked(&self) -> impl Iterator<Item = &'static Feature> {
        self.features.iter().filter(|feature| feature.capability.is_none_or(|name| !self.names.contains(&name)))
    }
}

fn fail_closed(policy: &mut v1::Policy) {
    policy.set_on_unavailable(v1::OnUnavailable::FailClosed);
    policy.share_ppm = None;
}
