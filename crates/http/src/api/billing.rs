//! The routes of a billing service: plans, overrides, usage and unblocking. Each is safe to repeat.

use std::num::NonZero;
use std::time::Duration;

use quorate_client::admin::{Admin, KeyUsage, NewOverride, Plan, PlanChangeResult, UsageQuery};
use quorate_client::{Error, ErrorKind};
use quorate_core::caps::{DESCRIPTION_BYTES, KEY_BYTES, POLICY_NAME_BYTES, POLICY_NAME_PUNCTUATION, UNITS};
use quorate_core::{
    Assignment, CreditChange, Credited, Micros, Override, PlanChange, Portion, ScheduledChange, Subscription,
};
use serde_json::{Map, Value, json};

use super::call::{Call, Route, policy_and_key};
use super::json::{Member, Members};
use super::problem::{Code, Problem};
use super::times::{self, ReadAnchor};
use super::{caps, credits};

/// The longest `ttl_ms` of an override: 100 years.
const OVERRIDE_MS: u64 = 100 * caps::DELAY_MS;

pub(super) const ASSIGN: Route = Route {
    path: "/v1/plans/assign",
    members: &["key", "plan", "anchor", "at", "end_period", "as_of"],
    decode: |body| {
        let assignment = Assignment::new(body.required("key")?.text(KEY_BYTES)?, name(body.required("plan")?)?);
        let ReadAnchor { anchor, warning } = anchor(body)?;
        change_plan(body, PlanChange::assign(assignment.with_anchor(anchor)), warning)
    },
};
pub(super) const UNASSIGN: Route = Route {
    path: "/v1/plans/unassign",
    members: &["key", "at", "end_period", "as_of"],
    decode: |body| {
        let key = body.required("key")?.text(KEY_BYTES)?;
        change_plan(body, PlanChange::unassign(key), None)
    },
};
pub(super) const UNSCHEDULE: Route = Route {
    path: "/v1/plans/unschedule",
    members: &["key", "as_of"],
    decode: |body| {
        let key = body.required("key")?.text(KEY_BYTES)?;
        change_plan(body, PlanChange::unschedule(key), None)
    },
};
pub(super) const LIST_PLANS: Route =
    Route { path: "/v1/plans/list", members: &[], decode: |_| call(BillingCall::Plans) };
pub(super) const LIST_MEMBERS: Route = Route {
    path: "/v1/plans/members",
    members: &["plan", "upcoming", "page"],
    decode: |body| {
        let plan = body.optional("plan").map(name).transpose()?;
        call(BillingCall::Members { plan, upcoming: flag(body, "upcoming")?, page: page(body)? })
    },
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
pub(super) const UNBLOCK: Route = Route {
    path: "/v1/unblock",
    members: &["policy", "key"],
    decode: |body| policy_and_key(body).and_then(|(policy, key)| call(BillingCall::Unblock { policy, key })),
};

#[derive(Debug)]
pub(super) enum BillingCall {
    ChangePlan { change: PlanChange, warning: Option<Value> },
    Plans,
    Members { plan: Option<String>, upcoming: bool, page: Option<String> },
    SetOverride { new: NewOverride, warning: Option<Value> },
    RemoveOverride { policy: String, key: String },
    ListUsage { query: UsageQuery, page: Option<String> },
    GetUsage { policy: String, key: String },
    ChangeCredits { policy: String, change: CreditChange },
    GetCredits { policy: String, key: String },
    ListCredits { policy: String, below: Option<i64>, page: Option<String> },
    Unblock { policy: String, key: String },
}

#[allow(clippy::unnecessary_wraps, reason = "it ends the decoding of a route")]
pub(super) fn call(call: BillingCall) -> Result<Call, Problem> {
    Ok(Call::Billing(Box::new(call)))
}

pub(super) fn name(member: Member) -> Result<String, Problem> {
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

pub(super) fn page(body: &mut Members) -> Result<Option<String>, Problem> {
    body.optional("page").map(|page| page.word(caps::PAGE_TOKEN_BYTES, "-")).transpose()
}

fn anchor(body: &mut Members) -> Result<ReadAnchor, Problem> {
    Ok(body.optional("anchor").map(|anchor| anchor.time(times::anchor)).transpose()?.unwrap_or_default())
}

/// Adds the options in `body` to `change`.
fn change_plan(body: &mut Members, mut change: PlanChange, warning: Option<Value>) -> Result<Call, Problem> {
    if let Some(at) = body.optional("at") {
        change.at = at.time(times::change_time)?;
    }
    change.end_period = flag(body, "end_period")?;
    change.as_of = body.optional("as_of").map(|as_of| as_of.time(times::instant)).transpose()?;
    call(BillingCall::ChangePlan { change, warning })
}

fn set_override(body: &mut Members) -> Result<Call, Problem> {
    let (policy, key) = policy_and_key(body)?;
    let mut value = Override::new(key);
    value.limit = body.number("limit", 0..=UNITS)?;
    value.window = body.number("window_ms", 1..=caps::DELAY_MS)?.map(|ms| Micros(ms.cast_signed() * 1_000));
    let ReadAnchor { anchor, warning } = anchor(body)?;
    value.anchor = anchor;
    (value.capacity, value.refill) = (body.number("capacity", 0..=UNITS)?, parsed(body, "refill")?);
    (value.queue, value.rate) = (body.number("queue", 0..=UNITS)?, parsed(body, "rate")?);
    value.unlimited = flag(body, "unlimited")?;
    value.reason =
        body.optional("reason").map(|reason| reason.text(DESCRIPTION_BYTES)).transpose()?.unwrap_or_default();
    let mut new = NewOverride::of(policy, value);
    new.lifetime = body.number("ttl_ms", 1..=OVERRIDE_MS)?.map(Duration::from_millis);
    call(BillingCall::SetOverride { new, warning })
}

/// Returns whether the nodes refused a call because they are in no cluster yet, or have no connection to spare. A feature
/// that the cluster lacks has another status.
fn is_node_unready(error: &(dyn std::error::Error + 'static)) -> bool {
    let status = error.downcast_ref::<tonic::Status>();
    status.is_some_and(|status| status.code() == tonic::Code::FailedPrecondition)
        || error.source().is_some_and(is_node_unready)
}

impl BillingCall {
    /// Returns the policy and key whose cached denials are stale once the call has succeeded.
    pub(super) fn stale_denials(&self) -> Option<(String, String)> {
        match self {
            Self::ChangeCredits { policy, change: CreditChange { key, units: Some(_), .. } }
            | Self::Unblock { policy, key } => Some((policy.clone(), key.clone())),
            _ => None,
        }
    }

    /// Makes the call, and returns the response's body.
    pub(super) async fn execute(self, admin: &Admin) -> Result<Value, Problem> {
        let names_plan = matches!(self, BillingCall::ChangePlan { .. } | BillingCall::Members { .. });
        self.send(admin).await.map(without_nulls).map_err(|error| {
            let mut problem = Problem::from(&error);
            problem.code = match error.kind() {
                ErrorKind::NotFound if names_plan => Code::UnknownPlan,
                ErrorKind::NotFound => Code::UnknownPolicy,
                ErrorKind::Conflict if is_node_unready(&error) => Code::Unavailable,
                ErrorKind::Conflict => Code::Unsupported,
                _ => problem.code,
            };
            problem
        })
    }

    async fn send(self, admin: &Admin) -> Result<Value, Error> {
        Ok(match self {
            Self::ChangePlan { change, warning } => {
                let is_ordered = change.as_of.is_some();
                let PlanChangeResult { previous, current, ignored, warnings, .. } = admin.plan_change(change).await?;
                let warnings =
                    warnings.iter().map(|it| json!({ "code": it.code, "policy": it.policy, "message": it.message }));
                let warnings: Vec<Value> = warnings.chain(warning).collect();
                json!({
                    "previous": previous.assignment.as_ref().map(assignment),
                    "scheduled": current.scheduled.as_ref().map(scheduled),
                    "ignored": (is_ordered || ignored).then_some(ignored),
                    "warnings": (!warnings.is_empty()).then_some(warnings),
                })
            }
            Self::Plans => json!({ "plans": Value::from_iter(admin.plan_list().await?.iter().map(plan)) }),
            Self::Members { plan, upcoming, page } => {
                let mut page = admin.plan_subscriptions(plan.as_deref(), page.as_deref()).await?;
                let is_listed = |now: &Assignment| plan.as_deref().is_none_or(|plan| *plan == *now.plan);
                page.items.retain(|one| upcoming || one.assignment.as_ref().is_some_and(is_listed));
                json!({ "members": Value::from_iter(page.items.iter().map(member)), "next_page": page.next })
            }
            Self::SetOverride { new, warning } => {
                let change = admin.override_set(new).await?;
                let expires = change.current.until.map(|until| until.0 / 1_000);
                let warnings = warning.map(|warning| [warning]);
                json!({ "replaced": change.previous.is_some(), "expires_at_ms": expires, "warnings": warnings })
            }
            Self::RemoveOverride { policy, key } => json!({ "removed": admin.override_remove(&policy, &key).await? }),
            Self::ListUsage { query, page } => {
                let page = admin.usage_list(&query, page.as_deref()).await?;
                let rows = Value::from_iter(page.items.iter().map(usage));
                json!({ "usage": rows, "closing": NonZero::new(page.closing), "next_page": page.next })
            }
            Self::GetUsage { policy, key } => {
                json!({ "usage": Value::from_iter(admin.usage_get(&policy, &key).await?.iter().map(usage)) })
            }
            Self::ChangeCredits { policy, change } => {
                let Credited { changed, units, balance, .. } = admin.credits_change(&policy, change).await?;
                json!({ "changed": changed, "units": units, "balance": balance })
            }
            Self::GetCredits { policy, key } => credits::balance_and_lots(&admin.credits_get(&policy, &key).await?),
            Self::ListCredits { policy, below, page } => {
                let page = admin.credits_list(&policy, below, page.as_deref()).await?;
                json!({ "balances": Value::from_iter(page.items.iter().map(credits::balance)), "next_page": page.next })
            }
            Self::Unblock { policy, key } => json!({ "was_blocked": admin.unblock(&policy, &key).await?.was_blocked }),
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

fn member(subscription: &Subscription) -> Value {
    let mut row = subscription.assignment.as_ref().map_or_else(|| json!({ "key": *subscription.key }), assignment);
    row["scheduled"] = subscription.scheduled.as_ref().map(scheduled).into();
    row
}

fn scheduled(change: &ScheduledChange) -> Value {
    let plan = change.assignment.as_ref().map(|next| &*next.plan);
    let anchor = change.assignment.as_ref().and_then(|next| next.anchor).map(|anchor| anchor.to_string());
    json!({ "at": times::format(change.at), "plan": plan, "anchor": anchor, "end_period": change.end_period })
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
    let scheduled_keys = NonZero::new(plan.scheduled_keys);
    json!({ "name": plan.name, "keys": plan.keys, "limits": limits, "scheduled_keys": scheduled_keys })
}

fn usage(row: &KeyUsage) -> Value {
    let KeyUsage { key, plan, start, end, used, limit, ended, closing, incomplete, from_credits, .. } = row;
    let [start, end] = [*start, *end].map(times::format);
    json!({
        "key": key, "plan": plan, "start": start, "end": end, "used": used, "limit": limit, "ended": ended,
        "incomplete": incomplete.then_some(true), "closing": closing.then_some(true), "from_credits": from_credits,
    })
}
