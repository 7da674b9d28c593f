//! The routes for billing and support, and the decoding of their bodies.

use std::time::Duration;

use quorate_client::admin::{NewOverride, UsageQuery};
use quorate_core::caps::{
    DESCRIPTION_BYTES, KEY_BYTES, LOT_ID_BYTES, POLICY_NAME_BYTES, POLICY_NAME_PUNCTUATION, UNITS,
};
use quorate_core::{Assignment, CreditChange, Micros, NextPlan, Override, PlanChange, PlanSync, Portion, Revision};
use serde_json::Value;

use super::execute::BillingCall;
use crate::api::call::{Call, Route, policy_and_key};
use crate::api::caps;
use crate::api::json::{Member, Members};
use crate::api::problem::Problem;
use crate::api::times::{self, ReadAnchor};

/// The longest `ttl_ms` of an override: 100 years.
const OVERRIDE_MS: u64 = 100 * caps::DELAY_MS;

pub(in crate::api) const ASSIGN: Route = Route {
    path: "/v1/plans/assign",
    is_batched: false,
    members: &["key", "plan", "anchor", "at", "end_period", "as_of"],
    decode: |body| {
        let assignment = Assignment::new(body.required("key")?.text(KEY_BYTES)?, name(body.required("plan")?)?);
        let ReadAnchor { anchor, warning } = anchor(body)?;
        change_plan(body, PlanChange::assign(assignment.with_anchor(anchor)), warning)
    },
};
pub(in crate::api) const UNASSIGN: Route = Route {
    path: "/v1/plans/unassign",
    is_batched: false,
    members: &["key", "at", "end_period", "as_of"],
    decode: |body| {
        let key = body.required("key")?.text(KEY_BYTES)?;
        change_plan(body, PlanChange::unassign(key), None)
    },
};
pub(in crate::api) const UNSCHEDULE: Route = Route {
    path: "/v1/plans/unschedule",
    is_batched: false,
    members: &["key", "as_of"],
    decode: |body| {
        let key = body.required("key")?.text(KEY_BYTES)?;
        change_plan(body, PlanChange::unschedule(key), None)
    },
};
pub(in crate::api) const REVISION: Route = Route {
    path: "/v1/plans/revision",
    is_batched: false,
    members: &["key"],
    decode: |body| call(BillingCall::Revision { key: body.required("key")?.text(KEY_BYTES)? }),
};
pub(in crate::api) const SYNC: Route = Route {
    path: "/v1/plans/sync",
    is_batched: false,
    members: &["key", "plan", "anchor", "next", "revision", "dry_run"],
    decode: sync_plan,
};
pub(in crate::api) const LIST_PLANS: Route =
    Route { path: "/v1/plans/list", is_batched: false, members: &[], decode: |_| call(BillingCall::Plans) };
pub(in crate::api) const LIST_MEMBERS: Route = Route {
    path: "/v1/plans/members",
    is_batched: false,
    members: &["plan", "upcoming", "page"],
    decode: |body| {
        let plan = body.optional("plan").map(name).transpose()?;
        call(BillingCall::Members { plan, upcoming: flag(body, "upcoming")?, page: page(body)? })
    },
};
pub(in crate::api) const SET_OVERRIDE: Route = Route {
    path: "/v1/overrides/set",
    is_batched: false,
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
pub(in crate::api) const REMOVE_OVERRIDE: Route = Route {
    path: "/v1/overrides/remove",
    is_batched: false,
    members: &["policy", "key"],
    decode: |body| policy_and_key(body).and_then(|(policy, key)| call(BillingCall::RemoveOverride { policy, key })),
};
pub(in crate::api) const LIST_OVERRIDES: Route = Route {
    path: "/v1/overrides/list",
    is_batched: false,
    members: &["policy", "page"],
    decode: |body| {
        call(BillingCall::ListOverrides { policy: body.optional("policy").map(name).transpose()?, page: page(body)? })
    },
};
pub(in crate::api) const LIST_USAGE: Route = Route {
    path: "/v1/usage/list",
    is_batched: false,
    members: &["policy", "ended", "over_percent", "plan", "page"],
    decode: |body| {
        let mut query = UsageQuery::new(name(body.required("policy")?)?);
        query.ended = flag(body, "ended")?;
        query.over = body.number("over_percent", 0..=100_000)?.map(|percent| Portion::Ppm(percent as u32 * 10_000));
        query.plan = body.optional("plan").map(name).transpose()?;
        call(BillingCall::ListUsage { query, page: page(body)? })
    },
};
pub(in crate::api) const GET_USAGE: Route = Route {
    path: "/v1/usage/get",
    is_batched: false,
    members: &["policy", "key"],
    decode: |body| policy_and_key(body).and_then(|(policy, key)| call(BillingCall::GetUsage { policy, key })),
};
pub(in crate::api) const UNBLOCK: Route = Route {
    path: "/v1/unblock",
    is_batched: false,
    members: &["policy", "key"],
    decode: |body| policy_and_key(body).and_then(|(policy, key)| call(BillingCall::Unblock { policy, key })),
};
pub(in crate::api) const EXPLAIN: Route = Route {
    path: "/v1/explain",
    is_batched: false,
    members: &["key", "policy"],
    decode: |body| {
        let key = body.required("key")?.text(KEY_BYTES)?;
        call(BillingCall::Explain { key, policy: body.optional("policy").map(name).transpose()? })
    },
};
pub(in crate::api) const ERASE: Route = Route {
    path: "/v1/erase",
    is_batched: false,
    members: &["key", "force", "dry_run"],
    decode: |body| {
        let key = body.required("key")?.text(KEY_BYTES)?;
        call(BillingCall::Erase { key, force: flag(body, "force")?, dry_run: flag(body, "dry_run")? })
    },
};
pub(in crate::api) const ADD_CREDITS: Route = Route {
    path: "/v1/credits/add",
    is_batched: false,
    members: &["policy", "key", "id", "units", "expires"],
    decode: |body| {
        let (policy, key) = policy_and_key(body)?;
        let id = body.required("id")?.text(LOT_ID_BYTES)?;
        let mut change = CreditChange::add(key, id, body.required("units")?.integer(1..=UNITS)?);
        if let Some(expires) = body.optional("expires") {
            change.expiry = expires.time(times::expiry)?;
        }
        call(BillingCall::ChangeCredits { policy, change })
    },
};
pub(in crate::api) const VOID_CREDITS: Route = Route {
    path: "/v1/credits/void",
    is_batched: false,
    members: &["policy", "key", "id"],
    decode: |body| {
        let (policy, key) = policy_and_key(body)?;
        let change = CreditChange::void(key, body.required("id")?.text(LOT_ID_BYTES)?);
        call(BillingCall::ChangeCredits { policy, change })
    },
};
pub(in crate::api) const GET_CREDITS: Route = Route {
    path: "/v1/credits/get",
    is_batched: false,
    members: &["policy", "key"],
    decode: |body| policy_and_key(body).and_then(|(policy, key)| call(BillingCall::GetCredits { policy, key })),
};
pub(in crate::api) const LIST_CREDITS: Route = Route {
    path: "/v1/credits/list",
    is_batched: false,
    members: &["policy", "below", "page"],
    decode: |body| {
        let policy = name(body.required("policy")?)?;
        let below = body.optional("below").map(|below| below.integer(-caps::BALANCE..=caps::BALANCE)).transpose()?;
        call(BillingCall::ListCredits { policy, below, page: page(body)? })
    },
};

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
    body.optional("page").map(|page| page.word(caps::PAGE_TOKEN_BYTES, "-_")).transpose()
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

fn sync_plan(body: &mut Members) -> Result<Call, Problem> {
    let key = body.required("key")?.text(KEY_BYTES)?;
    let plan = body.nullable("plan")?.map(name).transpose()?;
    let ReadAnchor { anchor, warning } = anchor(body)?;
    let mut warnings = Vec::from_iter(warning);
    let next = body.optional("next").map(|next| next_plan(next, &mut warnings)).transpose()?;
    let revision = parsed::<Revision>(body, "revision")?;
    let sync = PlanSync::new(plan.as_deref()).with_anchor(anchor).with_next(next).with_revision(revision);
    call(BillingCall::SyncPlan { key, sync, dry_run: flag(body, "dry_run")?, warnings })
}

fn next_plan(next: Member, warnings: &mut Vec<Value>) -> Result<NextPlan, Problem> {
    let mut next = next.object(&["plan", "at", "anchor"])?;
    let plan = next.nullable("plan")?.map(name).transpose()?;
    let at = next.required("at")?.time(times::change_time)?;
    let ReadAnchor { anchor, warning } = anchor(&mut next)?;
    warnings.extend(warning);
    Ok(NextPlan::new(plan.as_deref(), at).with_anchor(anchor))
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

#[cfg(test)]
mod tests {
    use quorate_core::{Anchor, Stamp};
    use serde_json::json;

    use super::*;

    #[test]
    fn sync_takes_null_for_no_plan_and_keeps_every_member() {
        let revision = "0123456789abcdef0123456789abcdef";
        let next = json!({ "plan": "pro", "at": 1_800_000_000, "anchor": "2026-03-15T11:22:00+01:00[Europe/Oslo]" });
        let body = json!({ "key": "acme", "plan": null, "anchor": 1_700_000_000, "next": next, "revision": revision });
        let Call::Billing(call) = SYNC.decode(body.to_string().as_bytes()).unwrap().0 else { panic!("another call") };
        let BillingCall::SyncPlan { key, sync, dry_run, warnings } = *call else { panic!("another call") };
        let next =
            NextPlan::new(Some("pro"), Stamp(1_800_000_000_000_000)).with_anchor(Anchor::new(1_773_570_120, true));
        let expected = PlanSync::new(None).with_anchor(Anchor::new(1_700_000_000, true)).with_next(next);
        assert_eq!(sync, expected.with_revision(revision.parse::<Revision>().unwrap()));
        assert_eq!((key.as_str(), dry_run, warnings.len()), ("acme", false, 1));
    }
}
