//! The routes under `/v1/usage/`.

use quorate_client::admin::UsageQuery;
use quorate_core::Portion;

use super::{BillingCall, PAGE, PLAN, call};
use crate::api::call::{Route, policy_and_key};
use crate::api::fields::{POLICY, POLICY_AND_KEY};
use crate::api::schema::{Field, IdempotencyKey, Operation, Schema, Success, optional};

const ENDED: Field = optional("ended", Schema::BOOL.about("List ended windows instead of running ones."));
const OVER_PERCENT: Field =
    optional("over_percent", Schema::integer(0, 100_000).about("List only usage of at least this share of the limit."));

pub(in crate::api) const LIST_USAGE: Route = Route {
    path: "/v1/usage/list",
    is_batched: false,
    operation: Operation {
        id: "listUsage",
        summary: "List recorded usage",
        description: "The policy must have record_usage. Each key is on one page. Needs the role billing, viewer or \
                      operator.",
        example: r#"{"policy": "monthly", "over_percent": 80}"#,
        idempotency_key: IdempotencyKey::Unused,
        success: Success::new("Usage", "One page."),
    },
    body: Schema::object("UsageRequest", &[POLICY, ENDED, OVER_PERCENT, PLAN.optional(), PAGE]),
    decode: |body| {
        let mut query = UsageQuery::new(body.text("policy")?);
        query.ended = body.flag("ended")?;
        query.over = body.number("over_percent")?.map(|percent| Portion::Ppm(percent as u32 * 10_000));
        query.plan = body.optional_text("plan")?;
        call(BillingCall::ListUsage { query, page: body.optional_text("page")? })
    },
};

pub(in crate::api) const GET_USAGE: Route = Route {
    path: "/v1/usage/get",
    is_batched: false,
    operation: Operation {
        id: "getUsage",
        summary: "Read one key's recorded usage",
        description: "The policy must have record_usage. Needs the role billing, viewer or operator.",
        example: r#"{"policy": "monthly", "key": "acme"}"#,
        idempotency_key: IdempotencyKey::Unused,
        success: Success::new("Usage", "The ended and closing windows, oldest first, and then the running one."),
    },
    body: POLICY_AND_KEY,
    decode: |body| policy_and_key(body).and_then(|(policy, key)| call(BillingCall::GetUsage { policy, key })),
};
