//! The texts of [`Refusal::Invalid`](crate::Refusal::Invalid) for [commands](crate::ShardCommand). Compare a refusal
//! with these constants, because their wording may change.

use crate::version::ShardVersion;

/// A check brings a limit for a policy without `caller_limit`.
pub const NO_CALLER_LIMIT: &str =
    "the policy does not take a limit from the caller; set caller_limit = true in the policy, or leave the limit out";
/// A caller's limit is above what the algorithm allows.
pub const CALLER_LIMIT_RANGE: &str = "a caller's limit must be at most 10^12, or 100000 for a sliding_log";
/// The list of callers' limits is not as long as the check's list of limits.
pub const CALLER_LIMIT_COUNT: &str = "a check with callers' limits must have one entry for each of its limits";
/// A call brings a window for a policy without `caller_window`.
pub const NO_CALLER_WINDOW: &str = "the policy does not take a window from the caller; set caller_window = true in \
                                    the policy, or leave the window out";
/// A caller's window is too short, or longer than the policy's.
pub const CALLER_WINDOW_RANGE: &str = "a caller's window must be at least 1ms, and at most the policy's window";
/// A limit of a leaky bucket has a floor.
pub(crate) const NO_FLOOR: &str = "a leaky_bucket has no floor; remove leave, or use a token_bucket";
/// A reservation names a key twice, and only once as fixed.
pub(crate) const PARTLY_FIXED: &str =
    "a reservation names a key twice, once as fixed and once not; mark both or neither";
/// A block is negative or too long.
pub(crate) const BLOCK_RANGE: &str = "a block must last from 0 to 366d";
/// The policy's algorithm cannot be adjusted.
pub const NOT_ADJUSTABLE: &str =
    "a leaky_bucket or a concurrency limit cannot be adjusted; reset the key, or give it an override";
/// An adjustment is larger than the largest cost.
pub const ADJUSTMENT_RANGE: &str = "an adjustment must be -10^12 to 10^12 units";
/// An adjustment would take a sliding log beyond what it retains.
pub const LOG_OVERFLOW: &str =
    "the adjustment would take the sliding_log above 200000 units; adjust by less, or use a sliding_counter";
/// An override is invalid under the installed policy.
pub const OVERRIDE: &str =
    "the override does not suit the policy; set only numbers that its algorithm has, within the bounds of a policy";
/// The shard has [`caps::OVERRIDES`](crate::caps::OVERRIDES) overrides.
pub const TOO_MANY_OVERRIDES: &str = "the shard has the maximum of 250000 overrides; remove some, or use plans";
/// A lease is requested for a key with an override or a plan.
pub const LEASE_OVERRIDDEN: &str = "a key with an override or a plan cannot be leased; send ordinary checks";
/// The shard's version has no operations.
pub const NEEDS_UPGRADE: &str = "the operation needs cluster version 3; run `quorate cluster upgrade`";
/// The command needs a later version than the shard's, which has operations.
pub const NEEDS_SHARES: &str = "the operation needs cluster version 4; run `quorate cluster upgrade`";
/// An idempotency key is repeated with another digest.
pub const KEY_REUSED: &str =
    "the idempotency key or request ID was already used for another request; use a new one for each request";
/// An idempotency key is used at or after the time in its [`Retention::KeyUntil`](crate::Retention::KeyUntil).
pub const KEY_EXPIRED: &str = "the idempotency key has just expired; sending it again counts as a new request";
/// The caller's share of the shard's memory for idempotency keys is full.
pub const KEYS_FULL: &str = "the caller has used its share of the shard's memory budget for idempotency keys and \
                             request IDs, and nothing was charged; retry later, or see `quorate cluster health`";
/// The records of the caller's denied calls have used their quota.
pub const DENIALS_FULL: &str = "the call would be denied, but the caller's stored denials fill their quarter of its \
                                memory; nothing was charged, and calls within their limits go on. A denial is stored for \
                                an idempotency key, a request ID with `retry`, or keys on several shards";
/// A session's frame has a request ID that the shard has answered before.
pub(crate) const REPEATED: &str = "the request ID has a stored answer; get it from the service quorate.v1.Requests";
/// An attempt arrives after its give-up.
#[doc(hidden)]
pub const GIVEN_UP: &str = "the attempt has been given up, and nothing was charged; use a new number for each call";
/// An attempt that moves on finds its request ID superseded.
#[doc(hidden)]
pub const SUPERSEDED: &str =
    "the request ID's answer no longer stands, and nothing was charged; send the call with the ID's successor";
/// The command needs version 5.
const NEEDS_REQUEST_IDS: &str = "the operation needs cluster version 5; run `quorate cluster upgrade`";
/// A handle is used again with another digest.
pub const HANDLE_SPENT: &str = "the handle was already used for another request; a handle works once";
/// A handle is used at or after its expiry.
pub const HANDLE_EXPIRED: &str = "the handle has expired; its charge can no longer be changed";
/// The caller's share of the shard's memory for handles is full.
pub const HANDLES_FULL: &str = "the caller has used its share of the shard's memory budget for handles, and nothing \
                                was changed; use a shorter ttl, retry later, or see `quorate cluster health`";
/// A split has given one of the command's keys to another shard.
pub const MOVED: &str = "a split has moved the key to another shard, and nothing was changed; refresh the topology";
/// A node has corrected the keys of a grant that this shard owns, but could not confirm that for the others.
pub const PARTLY_CORRECTED: &str =
    "a split has divided the keys of the grant, and the other shard has not answered yet; resend the frame";
/// No installed policy has the plan of an assignment.
pub const UNKNOWN_PLAN: &str = "there is no such plan; list the plans, or apply this one first";
/// The shard has [`caps::ASSIGNMENTS_PER_TAG`](crate::caps::ASSIGNMENTS_PER_TAG) assigned keys with the key's tag.
pub const TOO_MANY_ASSIGNMENTS: &str =
    "1000 keys with the same {tag} are already assigned to plans, which is the maximum; use keys without that tag";
/// A change of a plan is older than the key's last one.
pub(crate) const STALE_CHANGE: &str = "the change is ignored, because the key has had a change with a later as_of";
/// A sync has a revision that is out of date.
pub const STALE_REVISION: &str = "the revision is not the key's present one, or was read over an hour ago; get a \
                                  new revision, read the subscription again, and repeat the sync";
/// An erasure without `force` finds recorded totals or a balance.
pub const ERASE_NEEDS_FORCE: &str =
    "the key has recorded totals or a balance, and nothing was erased; invoice them first, and then erase with force";
/// A reset without `force` finds a recorded total.
pub const RESET_NEEDS_FORCE: &str = "a reset would take the key's recorded usage off its invoice, so nothing was changed. To \
    give units back, use `quorate adjust`; to allow more in this period, `quorate override set --until reset`; to lift a \
    block, `quorate unblock`. To discard the usage, force the reset";
/// The `as_of` of a change is too far in the future.
pub(crate) const AS_OF_AHEAD: &str = "as_of is more than a day ahead of the cluster's time; give the time of the event, not that at which it takes effect";
/// A change is for the end of a period that the key does not have.
pub(crate) const NO_PERIOD: &str = "period-end needs a billing period, but neither the key's plan nor the new one names a policy with a calendar; give an instant";
/// An assignment's key is too long, or its secret is not that of the earlier ones.
pub(crate) const ASSIGNMENT: &str = "the assignment's key is too long, or belongs to another cluster";
/// A lot is added or voided under a policy without `credits`.
pub(crate) const NO_CREDITS: &str = "the policy has no credits; set credits = true in it";
/// A lot's ID or key is empty or too long.
pub(crate) const LOT_ID: &str = "the ID of a lot must have 1 to 256 bytes, and its key at most 1024";
/// A lot's units are out of range.
pub(crate) const LOT_UNITS: &str = "a lot must have 1 to 10^12 units; to take credits away, void their lot";
/// The units of a partial void are out of range, or come with an add.
pub(crate) const VOID_UNITS: &str =
    "a partial void takes back 1 to 10^12 units, and adds none; leave them out to void the whole lot";
/// A lot's ID is repeated with other units.
pub(crate) const LOT_REUSED: &str = "the key already has a lot with this ID and other units; use a new ID for each lot";
/// A key has the most live lots with units.
pub(crate) const TOO_MANY_LOTS: &str =
    "the key has 1024 lots with units left, which is the maximum; add this one when one is spent, or void some";
/// The same below shard version 7.
pub(crate) const TOO_MANY_LOTS_AT_VERSION_6: &str =
    "the key has 64 lots with units left, which is the maximum; add this one when one is spent, or void some";
/// A key has the most IDs of lots.
pub(crate) const TOO_MANY_LOT_IDS: &str = "the key has 4096 IDs of lots, which is the maximum; an ID is kept until 40 days \
                                           after its lot is spent, so add fewer and larger lots";
/// An override changes the window under a policy with `credits`.
#[doc(hidden)]
pub const WINDOW_UNDER_CREDITS: &str =
    "under a policy with credits, an override cannot set a window, or an anchor that ends; assign a plan instead";
/// The command needs version 6.
const NEEDS_CREDITS: &str = "the operation needs cluster version 6; run `quorate cluster upgrade`";
/// The command needs version 7.
const NEEDS_HOLDERS: &str = "the operation needs cluster version 7; run `quorate cluster upgrade`";
/// The command needs version 9.
const NEEDS_PERIODS: &str = "the operation needs cluster version 9; run `quorate cluster upgrade`";

/// Returns the reason why a shard at `version` refuses a command of a later one.
#[doc(hidden)]
pub fn needs_upgrade(version: ShardVersion) -> &'static str {
    match version {
        ShardVersion::FIRST => NEEDS_UPGRADE,
        ShardVersion::V3 => NEEDS_SHARES,
        ShardVersion::V4 => NEEDS_REQUEST_IDS,
        ShardVersion::V5 => NEEDS_CREDITS,
        ShardVersion::V6 => NEEDS_HOLDERS,
        _ => NEEDS_PERIODS,
    }
}

/// Returns whether `message` has a refusal that correct callers get in ordinary use.
#[doc(hidden)]
pub fn is_routine(message: &str) -> bool {
    let of_repeats = [KEY_REUSED, KEY_EXPIRED, REPEATED, GIVEN_UP, SUPERSEDED, HANDLE_SPENT, HANDLE_EXPIRED];
    let of_changes = [MOVED, PARTLY_CORRECTED, LEASE_OVERRIDDEN, STALE_CHANGE, STALE_REVISION, RESET_NEEDS_FORCE];
    of_repeats.iter().chain(&of_changes).any(|text| message.contains(text))
}

/// A reason on which a node acts. [`Refusal`](crate::Refusal) cannot gain variants, so this is the one place that tells
/// them apart by their constants.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    Moved,
    PartlyCorrected,
    KeyReused,
    HandleSpent,
    HandleExpired,
    RecordsFull,
    StaleChange,
    Superseded,
    NeedsForce,
}

impl Reason {
    pub(crate) fn of(text: &str) -> Option<Reason> {
        Some(match text {
            MOVED => Reason::Moved,
            PARTLY_CORRECTED => Reason::PartlyCorrected,
            KEY_REUSED => Reason::KeyReused,
            HANDLE_SPENT => Reason::HandleSpent,
            HANDLE_EXPIRED => Reason::HandleExpired,
            KEYS_FULL | HANDLES_FULL | DENIALS_FULL => Reason::RecordsFull,
            STALE_CHANGE | STALE_REVISION => Reason::StaleChange,
            SUPERSEDED => Reason::Superseded,
            RESET_NEEDS_FORCE | ERASE_NEEDS_FORCE => Reason::NeedsForce,
            _ => return None,
        })
    }
}
