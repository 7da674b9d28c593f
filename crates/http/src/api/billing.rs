//! The routes of a billing service: plans, overrides and usage. Each is safe to repeat.

use std::time::Duration;

use quorate_client::admin::{Admin, KeyUsage, NewOverride, Plan, UsageQuery};
use quorate_client::{Error, ErrorKind};
use quorate_core::caps::{DESCRIPTION_BYTES, KEY_BYTES, POLICY_NAME_BYTES, POLICY_NAME_PUNCTUATION, UNITS};
use quorate_core::{Assignment, Micros, Override, Portion};
use serde_json::{Map, Value, json};

use super::call::{Call, Route, policy_and_key};
use super::caps;
use super::json::{Member, Members};
use super::problem::{Code, Problem};

/// The longest `ttl_ms` of an override: 100 years.
const OVERRIDE_MS: u64 = 100 * caps::DELAY_MS;

pub(super) const ASSIGN: Route = Route {
    path: "/v1/plans/assign",
    members: &["key", "plan", "anchor"],
    decode: |body| {
        let assignment = Assignment::new(body.required("key")?.text(KEY_BYTES)?, name(body.required("plan")?)?);
        call(BillingCall::Assign(assignment.with_anchor(parsed(body, "anchor")?)))
    },
};
pub(super) const UNASSIGN: Route = Route {
    path: "/v1/plans/unassign",
    members: &["key"],
    decode: |body| call(BillingCall::Unassign(body.required("key")?.text(KEY_BYTES)?)),
};
pub(super) const LIST_PLANS: Route =
    Route { path: "/v1/plans/list", members: &[], decode: |_| call(BillingCall::Plans) };
pub(super) const LIST_MEMBERS: Route = Route {
    path: "/v1/plans/members",
    members: &["plan", "page"],
    decode: |body| call(BillingCall::Members { plan: body.optional("plan").map(name).transpose()?, page: page(body)? }),
};
pub(super) const SET_OVERRIDE: Route = Route {
    path: "/v1/overrides/set",
    members: &[
        "policy",
        "key",
        "limit",
        "window_ms",
        "anchor",
        "capacity",
        "refill",
        "queue",
        "rate",
        "unlimited",
        "ttl_ms",
        "reason",
    ],
    decode: set_override,
};
pub(super) const REMOVE_OVERRIDE: Route = Route {
    path: "/v1/overrides/remove",
    members: &["policy", "key"],
    decode: |body| policy_and_key(body).and_then(|(policy, key)| call(BillingCall::RemoveOverride { policy, key })),
};
pub(super) const LIST_USAGE: Route = Route {
    path: "/v1/usage/list",
    members: &["policy", "ended", "over_percent", "plan", "page"],
    decode: |body| {
        let mut query = UsageQuery::new(name(body.required("policy")?)?);
        query.ended = flag(body, "ended")?;
        query.over = body.number("over_percent", 0..=100_000)?.map(|percent| Portion::Ppm(percent as u32 * 10_000));
        query.plan = body.optional("plan").map(name).transpose()?;
        call(BillingCall::ListUsage { query, page: page(body)? })
    },
};
pub(super) const GET_USAGE: Route = Route {
    path: "/v1/usage/get",
    members: &["policy", "key"],
    decode: |body| policy_and_key(body).and_then(|(policy, key)| call(BillingCall::GetUsage { policy, key })),
};

#[derive(Debug)]
pub(super) enum BillingCall {
    Assign(Assignment),
    Unassign(String),
    Plans,
    Members { plan: Option<String>, page: Option<String> },
    SetOverride(NewOverride),
    RemoveOverride { policy: String, key: String },
    ListUsage { query: UsageQuery, page: Option<String> },
    GetUsage { policy: String, key: String },
}

#[allow(clippy::unnecessary_wraps, reason = "it ends the decoding of a route")]
fn call(call: BillingCall) -> Result<Call, Problem> {
    Ok(Call::Billing(Box::new(call)))
}

fn name(member: Member) -> Result<String, Problem> {
    member.word(POLICY_NAME_BYTES, POLICY_NAME_PUNCTUATION)
}

fn flag(body: &mut Members, name: &'static str) -> Result<bool, Problem> {
    Ok(body.optional(name).map(Member::bool).transpose()?.unwrap_or_default())
}

fn parsed<T: std::str::FromStr<Err: std::fmt::Display>>(
    body: &mut Members,
    name: &'static str,
) -> Result<Option<T>, Problem> {
    body.optional(name).map(|member| member.parsed(str::parse)).transpose()
}

fn page(body: &mut Members) -> Result<Option<String>, Problem> {
    body.optional("page").map(|page| page.word(caps::PAGE_TOKEN_BYTES, "-")).transpose()
}

fn set_override(body: &mut Members) -> Result<Call, Problem> {
    let (policy, key) = policy_and_key(body)?;
    let mut value = Override::new(key);
    value.limit = body.number("limit", 0..=UNITS)?;
    value.window = body.number("window_ms", 1..=caps::DELAY_MS)?.map(|ms| Micros(ms.cast_signed() * 1_000));
    value.anchor = parsed(body, "anchor")?;
    (value.capacity, value.refill) = (body.number("capacity", 0..=UNITS)?, parsed(body, "refill")?);
    (value.queue, value.rate) = (body.number("queue", 0..=UNITS)?, parsed(body, "rate")?);
    value.unlimited = flag(body, "unlimited")?;
    value.reason =
        body.optional("reason").map(|reason| reason.text(DESCRIPTION_BYTES)).transpose()?.unwrap_or_default();
    let mut new = NewOverride::of(policy, value);
    new.lifetime = body.number("ttl_ms", 1..=OVERRIDE_MS)?.map(Duration::from_millis);
    call(BillingCall::SetOverride(new))
}

impl BillingCall {
    /// Makes the call, and returns the response's body.
    pub(super) async fn execute(self, admin: &Admin) -> Result<Value, Problem> {
        let names_plan = matches!(self, BillingCall::Assign(_) | BillingCall::Members { .. });
        self.send(admin).await.map(without_nulls).map_err(|error| {
            let mut problem = Problem::from(&error);
            problem.code = match error.kind() {
                ErrorKind::NotFound if names_plan => Code::UnknownPlan,
                ErrorKind::NotFound => Code::UnknownPolicy,
                ErrorKind::Conflict => Code::Unsupported,
                _ => problem.code,
            };
            problem
        })
    }

    async fn send(self, admin: &Admin) -> Result<Value, Error> {
        Ok(match self {
            Self::Assign(new) => json!({ "previous": admin.plan_assign(new).await?.as_ref().map(assignment) }),
            Self::Unassign(key) => json!({ "previous": admin.plan_unassign(&key).await?.as_ref().map(assignment) }),
            Self::Plans => json!({ "plans": Value::from_iter(admin.plan_list().await?.iter().map(plan)) }),
            Self::Members { plan, page } => {
                let page = admin.plan_members(plan.as_deref(), page.as_deref()).await?;
                json!({ "members": Value::from_iter(page.items.iter().map(assignment)), "next_page": page.next })
            }
            Self::SetOverride(new) => {
                let change = admin.override_set(new).await?;
                let expires = change.current.until.map(|until| until.0 / 1_000);
                json!({ "replaced": change.previous.is_some(), "expires_at_ms": expires })
            }
            Self::RemoveOverride { policy, key } => json!({ "removed": admin.override_remove(&policy, &key).await? }),
            Self::ListUsage { query, page } => {
                let page = admin.usage_list(&query, page.as_deref()).await?;
                json!({ "usage": Value::from_iter(page.items.iter().map(usage)), "next_page": page.next })
            }
            Self::GetUsage { policy, key } => {
                json!({ "usage": Value::from_iter(admin.usage_get(&policy, &key).await?.iter().map(usage)) })
            }
        })
    }
}

fn without_nulls(value: Value) -> Value {
    match value {
        Value::Object(members) => {
            let present = members.into_iter().filter(|(_, value)| !value.is_null());
            present.map(|(name, value)| (name, without_nulls(value))).collect()
        }
        Value::Array(elements) => elements.into_iter().map(without_nulls).collect(),
        other => other,
    }
}

fn assignment(assignment: &Assignment) -> Value {
    let anchor = assignment.anchor.map(|anchor| anchor.to_string());
    json!({ "key": *assignment.key, "plan": *assignment.plan, "anchor": anchor })
}

fn plan(plan: &Plan) -> Value {
    let numbers = |numbers: &Override| {
        json!({
            "limit": numbers.limit,
            "window_ms": numbers.window.map(|window| window.0 / 1_000),
            "anchor": numbers.anchor.map(|anchor| anchor.to_string()),
            "capacity": numbers.capacity,
            "refill": numbers.refill.map(|rate| rate.to_string()),
            "queue": numbers.queue,
            "rate": numbers.rate.map(|rate| rate.to_string()),
            "unlimited": numbers.unlimited.then_some(true),
        })
    };
    let limits: Map<String, Value> = plan.limits.iter().map(|(policy, it)| (policy.clone(), numbers(it))).collect();
    json!({ "name": plan.name, "keys": plan.keys, "limits": limits })
}

fn usage(KeyUsage { key, plan, start, end, used, limit, ended, incomplete, .. }: &KeyUsage) -> Value {
    let [start, end] =
        [start, end].map(|at| jiff::Timestamp::from_microsecond(at.0).unwrap_or(jiff::Timestamp::MAX).to_string());
    json!({
        "key": key, "plan": plan, "start": start, "end": end, "used": used, "limit": limit, "ended": ended,
        "incomplete": incomplete.then_some(true),
    })
}
