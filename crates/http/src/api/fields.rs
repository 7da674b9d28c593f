//! The members of the bodies that check and correct limits. `billing` shares some, and has its own.

use quorate_core::caps::{KEY_BYTES, LIMITS_PER_CHECK, POLICY_NAME_BYTES, POLICY_NAME_PUNCTUATION, UNITS};

use super::caps;
use super::schema::{Field, Schema, Type, optional, required};

pub(super) const NAME: Schema = Schema::word(POLICY_NAME_BYTES, POLICY_NAME_PUNCTUATION);
pub(super) const AMOUNT: Schema = Schema::integer(0, UNITS);
const OFF_BY_DEFAULT: Schema = Schema::BOOL.with(r#"{"default": false}"#);
const FLOOR_TEXT: Schema = Schema::parsed(r"^((100|[0-9]{1,2}(\.[0-9]{1,4})?)%|[0-9]{1,12})$");

pub(super) const POLICY: Field = required("policy", NAME.named("Policy").about("The name of a policy."));
pub(super) const KEY: Field = required(
    "key",
    Schema::text(KEY_BYTES).named("Key").about(
        "The subject of the policy, such as a user: at most 1024 bytes of UTF-8. A {tag} in it selects the shard.",
    ),
);
pub(super) const POLICY_AND_KEY: Schema = Schema::object("KeyRequest", &[POLICY, KEY]);

pub(super) const COST: Field = optional(
    "cost",
    AMOUNT.named("Cost").about("The units to charge. A cost of 0 is always allowed.").with(r#"{"default": 1}"#),
);
pub(super) const LIMIT: Field = optional(
    "limit",
    AMOUNT.named("CallerLimit").about("The size of the limit, if the policy has caller_limit = true."),
);
pub(super) const WINDOW: Field = optional(
    "window_ms",
    Schema::integer(1, caps::WINDOW_MS).named("CallerWindow").about(
        "The length of the key's window if this call starts one, up to the policy's. It needs caller_window = true.",
    ),
);
pub(super) const LEAVE: Field = optional(
    "leave",
    Schema::of(Type::OneOf(&[AMOUNT, FLOOR_TEXT])).named("Leave").about(
        "A floor: the cost is granted only if this much more would be too. It is in units, or a percentage of the \
         key's limit or capacity. A leaky bucket refuses it.",
    ),
);
pub(super) const FIXED: Field = optional(
    "fixed",
    OFF_BY_DEFAULT
        .named("Fixed")
        .about("Whether the limit is charged as by a check. The settlement leaves it alone, and a refund undoes it."),
);

/// Lists the members of one limit, followed by `$more`.
macro_rules! limit_fields {
    ($($more:expr),*) => {
        &[POLICY, KEY, COST, LIMIT, WINDOW, LEAVE, $($more),*]
    };
}
pub(super) use limit_fields;

/// Replaces the members of a single limit.
pub(super) const LIMITS: Field = optional("limits", limits(&Schema::object("Limit", limit_fields![])).named("Limits"));
pub(super) const RESERVED_LIMITS: Field =
    optional("limits", limits(&Schema::object("ReservedLimit", limit_fields![FIXED])));

const fn limits(limit: &'static Schema) -> Schema {
    Schema::array(limit, LIMITS_PER_CHECK).about("Limits that must all allow the request. Duplicates are merged.")
}

pub(super) const MAX_DELAY: Field = optional(
    "max_delay_ms",
    Schema::integer(0, caps::DELAY_MS).named("MaxDelay").about("For a leaky bucket, the longest acceptable delay."),
);
pub(super) const REFUNDABLE: Field =
    optional("refundable", OFF_BY_DEFAULT.about("Whether a grant comes with a handle for /v1/refund."));
pub(super) const RESERVATION_TTL: Field = optional(
    "ttl_ms",
    Schema::integer(1, caps::RESERVATION_MS)
        .about("The time allowed for settling. After it, the whole cost counts as used.")
        .with(r#"{"default": 60000}"#),
);
pub(super) const ACTUAL: Field = required(
    "actual",
    Schema::of(Type::OneOf(&[
        AMOUNT,
        Schema::array(&AMOUNT, LIMITS_PER_CHECK),
        Schema::of(Type::Map { values: &AMOUNT, max: LIMITS_PER_CHECK }),
    ]))
    .about(
        "The units used: an object with an amount for each policy whose limit is not fixed, or an array with one for \
         each of the reservation's limits, with or without the fixed ones. A single amount applies to all that are not \
         fixed. If it is not 0 and their reserved costs differ, the answer is 409, and the handle stays usable.",
    ),
);
pub(super) const ADJUSTMENT: Field = required(
    "units",
    Schema::integer(-UNITS.cast_signed(), UNITS).about("The units to charge, or to give back if negative."),
);
pub(super) const BLOCK_DURATION: Field = required(
    "duration_ms",
    Schema::integer(0, caps::WINDOW_MS).about("The length of the block. More than an hour needs the operator role."),
);
pub(super) const HANDLE: Field = required(
    "handle",
    Schema::word(caps::HANDLE_BYTES, "-_")
        .named("Handle")
        .about("The right to correct one grant. Only the principal that got it can use it."),
);

pub(super) const REQUEST_ID: Field = optional(
    "request_id",
    Schema::text(caps::IDEMPOTENCY_KEY_BYTES).named("RequestId").about(
        "Makes the call safe to repeat: a repeat gets the first answer. At most 255 bytes. It belongs to the caller \
         and to the key of the first limit, or its {tag}. It excludes Idempotency-Key.",
    ),
);
pub(super) const REQUEST_TTL: Field = optional(
    "request_ttl_ms",
    Schema::integer(caps::REQUEST_TTL_MS.start().cast_signed(), *caps::REQUEST_TTL_MS.end())
        .named("RequestTtl")
        .about("The time for which the answer to the request ID is kept; 10 minutes if absent."),
)
.needs(&REQUEST_ID);
pub(super) const RETRY: Field = optional(
    "retry",
    Schema::BOOL.named("Retry").about(
        "Whether an earlier attempt with this request ID may still arrive. A denial is then stored too, so that the \
         late attempt is not charged.",
    ),
)
.needs(&REQUEST_ID);
pub(super) const ATTEMPT: Field =
    required("attempt", Schema::parsed("^[0-9a-fA-F]{1,16}$").about("The value of the call's header Quorate-Attempt."));
