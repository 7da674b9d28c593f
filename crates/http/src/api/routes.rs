//! The table of all routes but the batch, and the routes that check and correct limits.
//!
//! `openapi.json` is generated from it: after a change, run `QUORATE_BLESS=1 cargo test --workspace --lib openapi`.

use std::time::Duration;

use super::billing::routes::{credits, keys, overrides, plans, usage};
use super::call::{Call, Kind, Route, check_kind, decide, give_up, policy_and_key, refund, reservation_kind, settle};
use super::fields::*;
use super::schema::{IdempotencyKey, Operation, Schema, Success, optional};

pub(super) static ROUTES: &[Route] = &[
    CHECK,
    PEEK,
    REFUND,
    GIVE_UP,
    RESERVE,
    SETTLE,
    ADJUST,
    BLOCK,
    RESET,
    TAKE_PERMIT,
    RENEW_PERMIT,
    RELEASE_PERMIT,
    plans::ASSIGN,
    plans::UNASSIGN,
    plans::UNSCHEDULE,
    plans::REVISION,
    plans::SYNC,
    plans::LIST_PLANS,
    plans::LIST_MEMBERS,
    overrides::SET_OVERRIDE,
    overrides::REMOVE_OVERRIDE,
    overrides::LIST_OVERRIDES,
    usage::LIST_USAGE,
    usage::GET_USAGE,
    keys::UNBLOCK,
    keys::EXPLAIN,
    keys::ERASE,
    keys::FALSE_POSITIVE,
    credits::ADD_CREDITS,
    credits::IMPORT_CREDITS,
    credits::VOID_CREDITS,
    credits::GET_CREDITS,
    credits::LIST_CREDITS,
];

/// Returns the routes that a batch may call.
pub(super) fn batched() -> impl Iterator<Item = &'static Route> {
    ROUTES.iter().filter(|route| route.is_batched)
}

const CHECK: Route = Route {
    path: "/v1/check",
    is_batched: true,
    operation: Operation {
        id: "check",
        summary: "Check and charge one or several limits",
        description: "Either all limits are charged, or none. Unless the check is refundable, the policy's \
                      on_unavailable setting decides during an outage.",
        example: r#"{"policy": "per-user", "key": "alice"}"#,
        idempotency_key: IdempotencyKey::Replays,
        success: Success::new("Decision", "The request is allowed."),
    },
    body: Schema::object("CheckRequest", limit_fields![LIMITS, MAX_DELAY, REFUNDABLE, REQUEST_ID, REQUEST_TTL, RETRY]),
    decode: |body| check_kind(body).and_then(|kind| decide(body, kind)),
};

const PEEK: Route = Route {
    path: "/v1/peek",
    is_batched: true,
    operation: Operation {
        id: "peek",
        summary: "Read a decision without charging",
        description: "The status is 200 whether or not a check would be allowed. Only a cost above the policy's \
                      max_cost gets 429.",
        example: r#"{"policy": "per-user", "key": "alice"}"#,
        idempotency_key: IdempotencyKey::Ignored,
        success: Success::new("Decision", "The decision that a check would get."),
    },
    body: Schema::object("LimitsRequest", limit_fields![LIMITS, MAX_DELAY]),
    decode: |body| decide(body, Kind::Peek),
};

const REFUND: Route = Route {
    path: "/v1/refund",
    is_batched: true,
    operation: Operation {
        id: "refund",
        summary: "Undo a check or a reservation",
        description: "A handle works once. A repeat gets the first answer.",
        example: r#"{"handle": "the-handle-of-a-grant"}"#,
        idempotency_key: IdempotencyKey::Replays,
        success: Success::new("Corrected", "The charge is undone."),
    },
    body: Schema::object("RefundRequest", &[HANDLE.optional(), optional("check", CHECK.body)])
        .about("A handle, or the body of a check that had a request_id and was not refundable.")
        .with(
            r#"{"minProperties": 1, "maxProperties": 1, "dependentSchemas": {"check": {"properties": {
                "check": {"required": ["request_id"], "properties": {"refundable": {"enum": [false]}}}
            }}}}"#,
        ),
    decode: refund,
};

const GIVE_UP: Route = Route {
    path: "/v1/give-up",
    is_batched: true,
    operation: Operation {
        id: "giveUp",
        summary: "Give up an attempt of a check or a reservation",
        description: "The grant of the request ID is refunded if no other attempt has received it, and this attempt is \
                      not charged if it arrives later. It is safe to repeat.",
        example: r#"{"attempt": "5f1d3c9a7b2e4d60", "check": {"policy": "per-user", "key": "alice", "request_id": "order-17"}}"#,
        idempotency_key: IdempotencyKey::Unused,
        success: Success::new("Corrected", "The attempt is given up."),
    },
    body: Schema::object("GiveUpRequest", &[ATTEMPT, optional("check", CHECK.body), optional("reserve", RESERVE.body)])
        .about("An attempt, and the body of the check or the reservation that it has sent.")
        .with(
            r#"{"minProperties": 2, "maxProperties": 2, "dependentSchemas": {
                "check": {"properties": {"check": {"required": ["request_id"]}}},
                "reserve": {"properties": {"reserve": {"required": ["request_id"]}}}
            }}"#,
        ),
    decode: give_up,
};

const RESERVE: Route = Route {
    path: "/v1/reserve",
    is_batched: true,
    operation: Operation {
        id: "reserve",
        summary: "Charge an estimate",
        description: "All limits are reserved or none, also on different shards, under one handle. Settle or refund \
                      the handle within ttl_ms.",
        example: r#"{"policy": "per-user", "key": "alice", "cost": 20}"#,
        idempotency_key: IdempotencyKey::Replays,
        success: Success::new("Decision", "The request is allowed.").links(&["settle", "refund"]),
    },
    body: Schema::object(
        "ReserveRequest",
        limit_fields![FIXED, RESERVED_LIMITS, RESERVATION_TTL, REQUEST_ID, REQUEST_TTL, RETRY],
    ),
    decode: |body| reservation_kind(body).and_then(|kind| decide(body, kind)),
};

const SETTLE: Route = Route {
    path: "/v1/settle",
    is_batched: true,
    operation: Operation {
        id: "settle",
        summary: "Correct a reservation to the actual use",
        description: "A handle works once. A repeat with the same amounts gets the first answer.",
        example: r#"{"handle": "the-handle-of-a-grant", "actual": 12}"#,
        idempotency_key: IdempotencyKey::Replays,
        success: Success::new("Settled", "The reservation is settled."),
    },
    body: Schema::object("SettleRequest", &[HANDLE, ACTUAL]),
    decode: settle,
};

const ADJUST: Route = Route {
    path: "/v1/adjust",
    is_batched: true,
    operation: Operation {
        id: "adjust",
        summary: "Record usage afterwards, or give it back",
        description: "Nothing is checked, so the key can end up beyond its limit.",
        example: r#"{"policy": "per-user", "key": "alice", "units": 5}"#,
        idempotency_key: IdempotencyKey::Replays,
        success: Success::new("Adjusted", "The usage is recorded."),
    },
    body: Schema::object("AdjustRequest", &[POLICY, KEY, ADJUSTMENT, WINDOW, REQUEST_ID, REQUEST_TTL, RETRY]),
    decode: |body| {
        let (policy, key) = policy_and_key(body)?;
        Ok(Call::Adjust { policy, key, units: body.required("units")?.integer()?, window: body.millis("window_ms")? })
    },
};

const BLOCK: Route = Route {
    path: "/v1/block",
    is_batched: true,
    operation: Operation {
        id: "block",
        summary: "Block a key for a time",
        description: "Every cost above 0 is denied until the block ends. It never shortens a block, so it is safe to \
                      repeat, and Idempotency-Key is ignored.",
        example: r#"{"policy": "per-user", "key": "mallory", "duration_ms": 20000}"#,
        idempotency_key: IdempotencyKey::Unused,
        success: Success::new("Blocked", "The key is blocked."),
    },
    body: Schema::object("BlockRequest", &[POLICY, KEY, BLOCK_DURATION]),
    decode: |body| {
        let (policy, key) = policy_and_key(body)?;
        Ok(Call::Block { policy, key, duration: Duration::from_millis(body.required("duration_ms")?.integer()?) })
    },
};

const RESET: Route = Route {
    path: "/v1/reset",
    is_batched: true,
    operation: Operation {
        id: "reset",
        summary: "Lift a key's block and clear its usage",
        description: "Needs a token that was created with --allow-reset, or the operator role. An override stays. \
                      Without force, a key with recorded usage gets 409 needs_force. Idempotency-Key is ignored: a repeat resets the key again.",
        example: r#"{"policy": "login", "key": "alice"}"#,
        idempotency_key: IdempotencyKey::Unused,
        success: Success::new("Reset", "The key is reset."),
    },
    body: Schema::object(
        "ResetRequest",
        &[POLICY, KEY, optional("force", Schema::BOOL.about("Whether to take recorded usage off the invoice too."))],
    ),
    decode: |body| {
        let (policy, key) = policy_and_key(body)?;
        Ok(Call::Reset { policy, key, force: body.flag("force")? })
    },
};

const TAKE_PERMIT: Route = Route {
    path: "/v1/permits/take",
    is_batched: true,
    operation: Operation {
        id: "takePermit",
        summary: "Take a permit of a concurrency limit",
        description: "At least one policy must be a concurrency limit. The permit ends after the policy's ttl, unless \
                      it is renewed.",
        example: r#"{"policy": "exports", "key": "acme"}"#,
        idempotency_key: IdempotencyKey::Replays,
        success: Success::new("Decision", "The request is allowed.").links(&["renewPermit", "releasePermit"]),
    },
    body: Schema::object("PermitRequest", limit_fields![LIMITS, MAX_DELAY, REQUEST_ID, REQUEST_TTL, RETRY]),
    decode: |body| decide(body, Kind::Permit),
};

const RENEW_PERMIT: Route = Route {
    path: "/v1/permits/renew",
    is_batched: true,
    operation: Operation {
        id: "renewPermit",
        summary: "Restart the ttl of a permit",
        description: "A permit that has ended is not taken again.",
        example: r#"{"handle": "the-handle-of-a-grant"}"#,
        idempotency_key: IdempotencyKey::Replays,
        success: Success::new("Renewed", "The state of the permit."),
    },
    body: Schema::object("HandleRequest", &[HANDLE]),
    decode: |body| body.text("handle").map(Call::Renew),
};

const RELEASE_PERMIT: Route = Route {
    path: "/v1/permits/release",
    is_batched: true,
    operation: Operation {
        id: "releasePermit",
        summary: "Release a permit",
        description: "A repeat never releases another permit.",
        example: r#"{"handle": "the-handle-of-a-grant"}"#,
        idempotency_key: IdempotencyKey::Replays,
        success: Success::new("Released", "The permit is no longer held."),
    },
    body: RENEW_PERMIT.body,
    decode: |body| body.text("handle").map(Call::Release),
};
