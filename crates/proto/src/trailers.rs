//! The trailers that refine the status of a failed call.

/// The key of the trailer that marks a failed call that may have changed something.
pub const MAY_HAVE_CHARGED: &str = "quorate-may-have-charged";
/// The key of the trailer whose value is one of the constants below.
pub const REASON: &str = "quorate-reason";

/// The idempotency key was used for a different request.
pub const KEY_REUSED: &str = "key_reused";
/// The handle is damaged, of another kind, or not the caller's.
pub const INVALID_HANDLE: &str = "invalid_handle";
/// The handle has expired.
pub const HANDLE_EXPIRED: &str = "handle_expired";
/// The handle was used for a different request.
pub const HANDLE_SPENT: &str = "handle_spent";
/// The shard cannot remember another idempotency key or handle now.
pub const IDEMPOTENCY_FULL: &str = "idempotency_full";
/// The shard has no capacity for the limit's key.
pub const TABLE_FULL: &str = "table_full";
/// The cost exceeds the policy's `max_cost`.
pub const COST_ABOVE_MAX: &str = "cost_above_max";
/// The cluster version is too low for the call.
pub const UNSUPPORTED: &str = "unsupported";
/// The revision of a sync is out of date.
pub const STALE_REVISION: &str = "stale_revision";
/// The key that is to be erased or reset has recorded totals or a balance.
pub const NEEDS_FORCE: &str = "needs_force";
/// The call must be sent with its request ID's successor.
pub const SUPERSEDED: &str = "superseded";
/// The nodes' reports show that the change would make the service worse. A node of an earlier release may accept it, so
/// the caller must ask no other.
pub const HARMFUL: &str = "harmful";

/// The response header, with the value `true`, of an answer that was stored for an earlier call.
pub const REPLAYED: &str = "quorate-replayed";

/// The response header, with the value `true`, of a read that may lack recent changes, because the node could not catch
/// up with the control group. Another node may have a newer answer.
pub const STALE: &str = "quorate-stale";

/// The response header, with the value `true`, of a cluster that serves request IDs.
pub const REQUEST_IDS: &str = "quorate-request-ids";

/// The request header that all attempts of one change of plans or overrides share.
pub const CHANGE_ID: &str = "quorate-change-id";
/// The request header, with the value `true`, of an attempt that an earlier one with its [`CHANGE_ID`] may still follow.
pub const RESEND: &str = "quorate-resend";

/// The request header, with the value `true`, of a caller that remembers the outcomes of its earlier attempts. An error
/// then describes only this attempt, even if the request ID has `retry`.
pub const ATTEMPT_ONLY: &str = "quorate-attempt-only";

/// Rewrites the `message` of an attempt that changed nothing, for a call whose earlier attempt may have been charged.
#[doc(hidden)]
pub fn after_earlier_attempt(message: &str) -> String {
    let message = message.replace("nothing was charged", "this attempt charged nothing");
    let message = message.replace("nothing was changed", "this attempt changed nothing");
    format!("{message}; an earlier attempt with the request ID may have been charged")
}
