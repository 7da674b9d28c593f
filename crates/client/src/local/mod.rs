//! Decisions that the client makes without the cluster: cached denials, leases, the `on_unavailable` fallback, and the
//! in-flight limit.

pub(crate) mod denial_cache;
pub(crate) mod denied_keys;
pub(crate) mod fallback;
#[cfg(feature = "tower")]
pub(crate) mod guard_slots;
pub(crate) mod in_flight;
pub(crate) mod leases;
pub(crate) mod policy_file;
