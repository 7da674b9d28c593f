//! The routes that unblock, explain and erase a key, and report its denial as wrong.

use quorate_client::admin::Admin;

use super::{BillingCall, DRY_RUN, call};
use crate::api::call::{Route, policy_and_key};
use crate::api::fields::{KEY, POLICY, POLICY_AND_KEY};
use crate::api::schema::{Field, IdempotencyKey, Operation, Schema, Success, optional};

const FORCE: Field = optional("force", Schema::BOOL.about("Whether to discard recorded totals and a balance too."));
const NOTE: Field =
    optional("note", Schema::text(Admin::NOTE_BYTES).about("Text for the node's log, in at most 512 bytes of UTF-8."));

pub(in crate::api) const UNBLOCK: Route = Route {
    path: "/v1/unblock",
    is_batched: false,
    operation: Operation {
        id: "unblock",
        summary: "Lift a key's block",
        description: "Its usage stays. Needs the right to reset.",
        example: r#"{"policy": "login", "key": "alice"}"#,
        idempotency_key: IdempotencyKey::NamesChange,
        success: Success::new("Unblocked", "The key has no block."),
    },
    body: POLICY_AND_KEY,
    decode: |body| policy_and_key(body).and_then(|(policy, key)| call(BillingCall::Unblock { policy, key })),
};

pub(in crate::api) const EXPLAIN: Route = Route {
    path: "/v1/explain",
    is_batched: false,
    operation: Operation {
        id: "explain",
        summary: "Show a key's numbers, usage and recent denials",
        description: "Reports the given policy, or each one under which the cluster knows the key. Nothing is charged. \
                      Needs the role billing, viewer or operator.",
        example: r#"{"key": "acme"}"#,
        idempotency_key: IdempotencyKey::Unused,
        success: Success::new("Explanation", "The report."),
    },
    body: Schema::object("ExplainRequest", &[KEY, POLICY.optional()]),
    decode: |body| {
        let key = body.text("key")?;
        call(BillingCall::Explain { key, policy: body.optional_text("policy")? })
    },
};

pub(in crate::api) const ERASE: Route = Route {
    path: "/v1/erase",
    is_batched: false,
    operation: Operation {
        id: "erase",
        summary: "Remove all that the cluster holds under a key",
        description: "Without force, a key with recorded totals or a balance gets 409 needs_force. Needs the role \
                      billing or operator.",
        example: r#"{"key": "acme", "dry_run": true}"#,
        idempotency_key: IdempotencyKey::NamesChange,
        success: Success::new("Erasure", "The data that this attempt removed, or that force would remove."),
    },
    body: Schema::object("EraseRequest", &[KEY, FORCE, DRY_RUN]),
    decode: |body| {
        let key = body.text("key")?;
        call(BillingCall::Erase { key, force: body.flag("force")?, dry_run: body.flag("dry_run")? })
    },
};

pub(in crate::api) const FALSE_POSITIVE: Route = Route {
    path: "/v1/false-positive",
    is_batched: false,
    operation: Operation {
        id: "reportFalsePositive",
        summary: "Report that a policy has denied a key wrongly",
        description: "A node counts the report, and logs the key and the note. No limit changes. Needs the role client \
                      or operator. Idempotency-Key is ignored: a repeat counts again.",
        example: r#"{"policy": "login", "key": "alice", "note": "case 4711"}"#,
        idempotency_key: IdempotencyKey::Unused,
        success: Success::new("Reported", "The report is counted."),
    },
    body: Schema::object("FalsePositiveRequest", &[POLICY, KEY, NOTE]),
    decode: |body| {
        let (policy, key) = policy_and_key(body)?;
        call(BillingCall::FalsePositive { policy, key, note: body.optional_text("note")?.unwrap_or_default() })
    },
};
