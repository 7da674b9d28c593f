//! The routes under `/v1/plans/`.

use quorate_core::{Assignment, NextPlan, PlanChange, PlanSync, Revision};
use serde_json::Value;

use super::{ANCHOR, BillingCall, DRY_RUN, PAGE, PLAN, anchor, call};
use crate::api::call::{Call, Route};
use crate::api::fields::{KEY, NAME};
use crate::api::json::{Member, Members};
use crate::api::problem::Problem;
use crate::api::schema::{Field, IdempotencyKey, Operation, Schema, Success, optional, required};
use crate::api::times;
use crate::api::times::ReadAnchor;

const AT: Field = required(
    "at",
    times::INSTANT_OR_PERIOD_END.named("At").about(
        "When the change takes effect: an instant, or the end of the key's billing period. Default: now, as for an \
         instant in the past.",
    ),
);
const END_PERIOD: Field = optional(
    "end_period",
    Schema::BOOL
        .named("EndPeriod")
        .about("Whether the key's running calendar windows end when the change takes effect."),
);
const AS_OF: Field = optional(
    "as_of",
    times::INSTANT.named("AsOf").about(
        "The time of the event in the billing system, at most a day ahead. A change that is older than the key's last \
         one is ignored.",
    ),
);
const PLAN_OR_NONE: Field = required(
    "plan",
    NAME.named("PlanOrNone").about("The name of a plan, or null for none.").with(r#"{"type": ["string", "null"]}"#),
);
const NEXT: Field = optional(
    "next",
    Schema::object("NextPlan", &[PLAN_OR_NONE, AT, ANCHOR]).about(
        "The next change. If its time has passed, it is the present state. Prefer an instant to period-end, which \
         moves if the sync is repeated later.",
    ),
);
const READ_REVISION: Field = optional(
    "revision",
    Schema::parsed("^[0-9a-fA-F]{32}$")
        .named("Revision")
        .about("Opaque. It is valid for an hour, or until the key's next sync, assignment or removal."),
);
const UPCOMING: Field =
    optional("upcoming", Schema::BOOL.about("Also list the keys that are only scheduled to get the plan."));

pub(in crate::api) const ASSIGN: Route = Route {
    path: "/v1/plans/assign",
    is_batched: false,
    operation: Operation {
        id: "assignPlan",
        summary: "Assign a key to a plan",
        description: "Replaces the key's plan and anchor. The key keeps its usage, unless end_period is set. Needs the \
                      role billing or operator. It is safe to repeat.",
        example: r#"{"key": "acme", "plan": "pro", "anchor": "2026-03-15T10:22:00Z"}"#,
        idempotency_key: IdempotencyKey::NamesChange,
        success: Success::new("Assigned", "The change is made, scheduled or ignored."),
    },
    body: Schema::object("AssignRequest", &[KEY, PLAN, ANCHOR, AT.optional(), END_PERIOD, AS_OF]),
    decode: |body| {
        let assignment = Assignment::new(body.text("key")?, body.text("plan")?);
        let ReadAnchor { anchor, warning } = anchor(body)?;
        change_plan(body, PlanChange::assign(assignment.with_anchor(anchor)), warning)
    },
};

pub(in crate::api) const UNASSIGN: Route = Route {
    path: "/v1/plans/unassign",
    is_batched: false,
    operation: Operation {
        id: "unassignPlan",
        summary: "End a key's assignment",
        description: "Needs the role billing or operator. It is safe to repeat.",
        example: r#"{"key": "acme"}"#,
        idempotency_key: IdempotencyKey::NamesChange,
        success: Success::new("Assigned", "The change is made, scheduled or ignored."),
    },
    body: Schema::object("UnassignRequest", &[KEY, AT.optional(), END_PERIOD, AS_OF]),
    decode: |body| {
        let key = body.text("key")?;
        change_plan(body, PlanChange::unassign(key), None)
    },
};

pub(in crate::api) const UNSCHEDULE: Route = Route {
    path: "/v1/plans/unschedule",
    is_batched: false,
    operation: Operation {
        id: "unschedulePlan",
        summary: "Remove a key's scheduled change",
        description: "Needs the role billing or operator. It is safe to repeat.",
        example: r#"{"key": "acme"}"#,
        idempotency_key: IdempotencyKey::NamesChange,
        success: Success::new("Assigned", "The key has no scheduled change, unless the call is ignored."),
    },
    body: Schema::object("UnscheduleRequest", &[KEY, AS_OF]),
    decode: |body| {
        let key = body.text("key")?;
        change_plan(body, PlanChange::unschedule(key), None)
    },
};

pub(in crate::api) const REVISION: Route = Route {
    path: "/v1/plans/revision",
    is_batched: false,
    operation: Operation {
        id: "planRevision",
        summary: "Get a key's revision",
        description: "Get it before reading the subscription from the billing system, and pass it to the sync. Needs \
                      the role billing or operator.",
        example: r#"{"key": "acme"}"#,
        idempotency_key: IdempotencyKey::Unused,
        success: Success::new("KeyRevision", "The revision."),
    },
    body: Schema::object("RevisionRequest", &[KEY]),
    decode: |body| call(BillingCall::Revision { key: body.text("key")? }),
};

pub(in crate::api) const SYNC: Route = Route {
    path: "/v1/plans/sync",
    is_batched: false,
    operation: Operation {
        id: "syncPlan",
        summary: "Set the whole state of a key's subscription",
        description: "Replaces the assignment and the scheduled change together. An omitted anchor is kept. After 409 \
                      stale_revision, get a new revision and read the subscription again. Needs the role billing or \
                      operator.",
        example: r#"{"key": "acme", "plan": "pro", "anchor": "2026-03-15T10:22:00Z",
                     "next": {"plan": null, "at": "2026-04-15T10:22:00Z"}}"#,
        idempotency_key: IdempotencyKey::NamesChange,
        success: Success::new("Assigned", "The key has that state, unless this is a dry run."),
    },
    body: Schema::object("SyncRequest", &[KEY, PLAN_OR_NONE, ANCHOR, NEXT, READ_REVISION, DRY_RUN]),
    decode: sync_plan,
};

pub(in crate::api) const LIST_PLANS: Route = Route {
    path: "/v1/plans/list",
    is_batched: false,
    operation: Operation {
        id: "listPlans",
        summary: "List the plans",
        description: "Needs the role billing, viewer or operator.",
        example: "{}",
        idempotency_key: IdempotencyKey::Unused,
        success: Success::new("Plans", "The plans."),
    },
    body: Schema::object("PlansRequest", &[]),
    decode: |_| call(BillingCall::Plans),
};

pub(in crate::api) const LIST_MEMBERS: Route = Route {
    path: "/v1/plans/members",
    is_batched: false,
    operation: Operation {
        id: "listMembers",
        summary: "List assigned keys",
        description: "Needs the role billing, viewer or operator.",
        example: r#"{"plan": "pro"}"#,
        idempotency_key: IdempotencyKey::Unused,
        success: Success::new("Members", "One page."),
    },
    body: Schema::object("MembersRequest", &[PLAN.optional(), UPCOMING, PAGE]),
    decode: |body| {
        let plan = body.optional_text("plan")?;
        call(BillingCall::Members { plan, upcoming: body.flag("upcoming")?, page: body.optional_text("page")? })
    },
};

/// Adds the options in `body` to `change`.
fn change_plan(body: &mut Members, mut change: PlanChange, warning: Option<Value>) -> Result<Call, Problem> {
    if let Some(at) = body.optional("at") {
        change.at = at.time(times::change_time)?;
    }
    change.end_period = body.flag("end_period")?;
    change.as_of = body.optional("as_of").map(|as_of| as_of.time(times::instant)).transpose()?;
    call(BillingCall::ChangePlan { change, warning })
}

fn sync_plan(body: &mut Members) -> Result<Call, Problem> {
    let key = body.text("key")?;
    let plan = body.nullable("plan")?.map(Member::text).transpose()?;
    let ReadAnchor { anchor, warning } = anchor(body)?;
    let mut warnings = Vec::from_iter(warning);
    let next = body.optional("next").map(|next| next_plan(next, &mut warnings)).transpose()?;
    let revision = body.parsed::<Revision>("revision")?;
    let sync = PlanSync::new(plan.as_deref()).with_anchor(anchor).with_next(next).with_revision(revision);
    call(BillingCall::SyncPlan { key, sync, dry_run: body.flag("dry_run")?, warnings })
}

fn next_plan(next: Member, warnings: &mut Vec<Value>) -> Result<NextPlan, Problem> {
    let mut next = next.object()?;
    let plan = next.nullable("plan")?.map(Member::text).transpose()?;
    let at = next.required("at")?.time(times::change_time)?;
    let ReadAnchor { anchor, warning } = anchor(&mut next)?;
    warnings.extend(warning);
    Ok(NextPlan::new(plan.as_deref(), at).with_anchor(anchor))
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
