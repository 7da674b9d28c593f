//! The routes for billing and support, and the members that several of them have.

pub(in crate::api) mod credits;
pub(in crate::api) mod keys;
pub(in crate::api) mod overrides;
pub(in crate::api) mod plans;
pub(in crate::api) mod usage;

use super::BillingCall;
use crate::api::call::Call;
use crate::api::caps;
use crate::api::fields::NAME;
use crate::api::json::Members;
use crate::api::problem::Problem;
use crate::api::schema::{Field, Schema, optional, required};
use crate::api::times::{self, ReadAnchor};

const PLAN: Field = required("plan", NAME.named("PlanName").about("The name of a plan."));
const ANCHOR: Field = optional(
    "anchor",
    times::ANCHOR.named("NewAnchor").about(
        "The subscription's original billing anchor, not the start of its current period, which a short month may have \
         moved.",
    ),
);
const PAGE: Field = optional(
    "page",
    Schema::word(caps::PAGE_TOKEN_BYTES, "-_")
        .named("Page")
        .about("The position in a listing. A response has next_page unless it is the last, even if it has no items."),
);
const DRY_RUN: Field =
    optional("dry_run", Schema::BOOL.named("DryRun").about("Whether to report the effect, and change nothing."));

#[allow(clippy::unnecessary_wraps, reason = "it ends the decoding of a route")]
fn call(call: BillingCall) -> Result<Call, Problem> {
    Ok(Call::Billing(Box::new(call)))
}

fn anchor(body: &mut Members) -> Result<ReadAnchor, Problem> {
    Ok(body.optional("anchor").map(|anchor| anchor.time(times::anchor)).transpose()?.unwrap_or_default())
}
