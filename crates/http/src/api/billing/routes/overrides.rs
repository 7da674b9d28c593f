//! The routes under `/v1/overrides/`.

use quorate_client::admin::NewOverride;
use quorate_core::caps::DESCRIPTION_BYTES;
use quorate_core::{Micros, Override};

use super::{ANCHOR, BillingCall, PAGE, anchor, call};
use crate::api::call::{Call, Route, policy_and_key};
use crate::api::caps;
use crate::api::fields::{AMOUNT, KEY, POLICY, POLICY_AND_KEY};
use crate::api::json::Members;
use crate::api::problem::Problem;
use crate::api::schema::{Field, IdempotencyKey, Operation, Schema, Success, optional};
use crate::api::times::ReadAnchor;

/// The longest `ttl_ms` of an override: 100 years.
const OVERRIDE_MS: u64 = 100 * caps::DELAY_MS;

/// Matches every rate that a response can have, and the usual spellings.
const RATE_PATTERN: &str = concat!(
    r"^([0-9]{1,3}\.[0-9]?[1-9]/[smhd]|[1-9][0-9]{0,12}( ?/ ?| per )(",
    r"([1-9][0-9]{0,2} ?)?(d|w|(day|week)s?)|",
    r"([1-9][0-9]{0,3} ?)?(h|hours?)|([1-9][0-9]{0,5} ?)?(m|(min|minute)s?)|",
    r"([1-9][0-9]{0,7} ?)?(us|ms|s|(sec|second)s?)|",
    r"[0-9]{1,8}\.[0-9]{0,5}[1-9]s|[0-9]{1,3}\.[0-9]{0,2}[1-9]ms))$",
);
const RATE: Schema = Schema::parsed(RATE_PATTERN).named("Rate").about("Units per period, such as 100/s or 5/10m.");

const OVERRIDE_FIELDS: &[Field] = &[
    POLICY,
    KEY,
    optional("limit", AMOUNT.about("The limit of a window, a log or a concurrency limit.")),
    optional("window_ms", Schema::integer(1, caps::WINDOW_MS).about("The length of the window.")),
    ANCHOR,
    optional("capacity", AMOUNT.about("The capacity of a token bucket.")),
    optional("refill", RATE),
    optional("queue", AMOUNT.about("The queue size of a leaky bucket.")),
    optional("rate", RATE),
    optional(
        "unlimited",
        Schema::BOOL.about("Whether the key is not limited. It excludes all numbers but the anchor."),
    ),
    optional(
        "ttl_ms",
        Schema::integer(1, OVERRIDE_MS).about("The time after which the override ends. Default: never."),
    ),
    optional("reason", Schema::text(DESCRIPTION_BYTES).about("A note for people, in at most 1024 bytes of UTF-8.")),
];

pub(in crate::api) const SET_OVERRIDE: Route = Route {
    path: "/v1/overrides/set",
    is_batched: false,
    operation: Operation {
        id: "setOverride",
        summary: "Give one key other numbers",
        description: "Only the numbers of the policy's algorithm apply. Needs the role billing or operator. It is safe \
                      to repeat.",
        example: r#"{"policy": "monthly", "key": "acme", "limit": 5000}"#,
        idempotency_key: IdempotencyKey::NamesChange,
        success: Success::new("OverrideSet", "The override is set."),
    },
    body: Schema::object("OverrideRequest", OVERRIDE_FIELDS),
    decode: set_override,
};

pub(in crate::api) const REMOVE_OVERRIDE: Route = Route {
    path: "/v1/overrides/remove",
    is_batched: false,
    operation: Operation {
        id: "removeOverride",
        summary: "Remove a key's override",
        description: "Needs the role billing or operator. It is safe to repeat.",
        example: r#"{"policy": "monthly", "key": "acme"}"#,
        idempotency_key: IdempotencyKey::NamesChange,
        success: Success::new("OverrideRemoved", "The key has no override."),
    },
    body: POLICY_AND_KEY,
    decode: |body| policy_and_key(body).and_then(|(policy, key)| call(BillingCall::RemoveOverride { policy, key })),
};

pub(in crate::api) const LIST_OVERRIDES: Route = Route {
    path: "/v1/overrides/list",
    is_batched: false,
    operation: Operation {
        id: "listOverrides",
        summary: "List the overrides in force",
        description: "Returns one page of those of one policy or of all. Needs the role billing, viewer or operator.",
        example: r#"{"policy": "monthly"}"#,
        idempotency_key: IdempotencyKey::Unused,
        success: Success::new("Overrides", "One page of overrides, in no meaningful order."),
    },
    body: Schema::object("OverridesRequest", &[POLICY.optional(), PAGE]),
    decode: |body| {
        call(BillingCall::ListOverrides { policy: body.optional_text("policy")?, page: body.optional_text("page")? })
    },
};

fn set_override(body: &mut Members) -> Result<Call, Problem> {
    let (policy, key) = policy_and_key(body)?;
    let mut value = Override::new(key);
    value.limit = body.number("limit")?;
    value.window = body.number("window_ms")?.map(|ms| Micros(ms.cast_signed() * 1_000));
    let ReadAnchor { anchor, warning } = anchor(body)?;
    value.anchor = anchor;
    (value.capacity, value.refill) = (body.number("capacity")?, body.parsed("refill")?);
    (value.queue, value.rate) = (body.number("queue")?, body.parsed("rate")?);
    value.unlimited = body.flag("unlimited")?;
    value.reason = body.optional_text("reason")?.unwrap_or_default();
    let mut new = NewOverride::of(policy, value);
    new.lifetime = body.millis("ttl_ms")?;
    call(BillingCall::SetOverride { new, warning })
}
