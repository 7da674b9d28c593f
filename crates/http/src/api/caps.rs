//! Limits and timeouts of the HTTP API. The bounds of keys, names and costs are those of `quorate_core::caps`.

use std::time::Duration;

/// Maximum size of a request body.
pub(super) const BODY_BYTES: usize = 64 << 10;
/// Maximum number of calls in one batch.
pub(super) const BATCH_CALLS: usize = 64;
/// Maximum number of calls that all batches have in progress.
pub(super) const BATCHED_CALLS: usize = 16_384;
/// Maximum length of a bearer token.
pub(super) const TOKEN_BYTES: usize = 1024;
/// Maximum length of an idempotency key, without its quotes and escapes.
pub(super) const IDEMPOTENCY_KEY_BYTES: usize = 255;
/// Maximum length of a handle.
pub(super) const HANDLE_BYTES: usize = 4096;
/// Maximum magnitude of `below`: the largest integer that JavaScript keeps exact.
pub(super) const BALANCE: i64 = (1 << 53) - 1;
/// Maximum `max_delay_ms`: 366 days, the longest period of a policy.
pub(super) const DELAY_MS: u64 = quorate_core::caps::SPAN_MAX_US as u64 / 1_000;
/// Maximum `ttl_ms` of a reservation.
pub(super) const RESERVATION_MS: u64 = quorate_core::caps::RESERVATION.0 as u64 / 1_000;
/// Maximum number of characters of an unknown member's name that an error repeats.
pub(super) const QUOTED_CHARS: usize = 40;

/// Maximum number of tokens that have a batching client. The checks of further tokens are sent one by one.
pub(super) const CLIENTS: usize = 128;
/// Maximum number of concurrent calls that open connections of their own: those about plans, overrides and usage, and
/// resets by tokens that have no batching client.
pub(super) const TEMPORARY_CLIENTS: usize = 16;
/// Time for which a call about plans, overrides or usage waits for one of [`TEMPORARY_CLIENTS`].
pub(super) const BILLING_QUEUE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum length of a time, an anchor, a rate or a revision.
pub(super) const PARSED_BYTES: usize = 64;
/// Maximum length of a page token.
pub(super) const PAGE_TOKEN_BYTES: usize = 32 << 10;
/// Time without a request after which a token's client is closed.
pub(super) const CLIENT_IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// Pause between two verifications of a token that has a client.
pub(super) const VERIFY_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout of a token's verification.
pub(super) const VERIFY_TIMEOUT: Duration = Duration::from_secs(2);
/// Minimum deadline of a check whose client still has to connect.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The `Retry-After` of a 503.
pub(super) const RETRY_AFTER_SECONDS: u64 = 1;

// A revocation takes effect within 5 s.
const _: () = assert!(VERIFY_INTERVAL.as_millis() + 2 * VERIFY_TIMEOUT.as_millis() <= 5_000);
/// The longest window that a caller may supply, in milliseconds.
pub(super) const WINDOW_MS: u64 = quorate_core::caps::SPAN_MAX_US as u64 / 1_000;

/// The range of `request_ttl_ms`.
pub(super) const REQUEST_TTL_MS: std::ops::RangeInclusive<u64> = {
    use quorate_core::caps::REQUEST_TTL;
    REQUEST_TTL.start().0 as u64 / 1000..=REQUEST_TTL.end().0 as u64 / 1000
};
/// Maximum number of lots in one import. With keys and IDs of a usual length, they fit into [`BODY_BYTES`].
pub(super) const IMPORTED_LOTS: usize = 500;
