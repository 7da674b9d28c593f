//! Limits and lifetimes of the `Limits` service.

use std::time::Duration;

use quorate_core::Micros;
use quorate_proto::convert::limits;

/// Maximum size of a request, in bytes.
pub(crate) const LIMITS_MESSAGE_BYTES: usize = 64 << 10;
/// Lifetime of a check's handle. It is short, because a shard remembers a spent handle until it expires.
pub(crate) const REFUND_HANDLE_TTL: Micros = limits::REFUND_HANDLE_TTL;
/// The time that a shard remembers the answer to a release.
pub(crate) const RELEASE_RECORD_TTL: Micros = Micros(600_000_000);
/// The time by which the records of a call's steps outlive its idempotency key, so that a call in progress can finish.
pub(crate) const STEP_RECORD_GRACE: Micros = Micros(60_000_000);
/// The time that a node tries to refund the parts of a check that was not granted, after the call's deadline.
pub(crate) const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(20);
/// The time that a node tries to move the records of a denied call to their quota.
pub(crate) const RECLASSIFY_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of times that a check on several shards is started under one idempotency key.
pub(crate) const CHECK_ROUNDS: u8 = 8;

const _: () =
    assert!(super::admin::ADMIN_TIMEOUT.as_micros() + ROLLBACK_TIMEOUT.as_micros() < STEP_RECORD_GRACE.0 as u128);
