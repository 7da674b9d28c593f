//! [`BillingCall`]: a decoded call, which is made through the caller's `Admin`.

use std::num::NonZero;

use quorate_client::admin::{Admin, CreditsQuery, NewOverride, UsageQuery};
use quorate_client::{Error, ErrorKind};
use quorate_core::{Assignment, CreditChange, Credited, PlanChange, PlanSync};
use serde_json::{Value, json};

use super::views;
use crate::api::problem::{Code, Problem};

/// Drops a key's cached denials under all policies, and its fallback's block under the given policy.
type Forget<'a> = &'a (dyn Fn(&str, &str) + Sync);

/// The policy to pass to [`Forget`] if no block has been lifted. No policy has this name.
const NO_POLICY: &str = "";

#[derive(Debug)]
pub(in crate::api) enum BillingCall {
    ChangePlan { change: PlanChange, warning: Option<Value> },
    Revision { key: String },
    SyncPlan { key: String, sync: PlanSync, dry_run: bool, warnings: Vec<Value> },
    Plans,
    Members { plan: Option<String>, upcoming: bool, page: Option<String> },
    SetOverride { new: NewOverride, warning: Option<Value> },
    RemoveOverride { policy: String, key: String },
    ListOverrides { policy: Option<String>, page: Option<String> },
    ListUsage { query: UsageQuery, page: Option<String> },
    GetUsage { policy: String, key: String },
    ChangeCredits { policy: String, change: CreditChange },
    ImportCredits { policy: String, lots: Vec<CreditChange> },
    GetCredits { policy: String, key: String },
    ListCredits { policy: String, below: Option<i64>, with_lots: bool, page: Option<String> },
    Unblock { policy: String, key: String },
    Explain { key: String, policy: Option<String> },
    Erase { key: String, force: bool, dry_run: bool },
    FalsePositive { policy: String, key: String, note: String },
}

/// Returns whether the nodes refused a call because they are in no cluster yet, or have no connection to spare. A feature
/// that the cluster lacks has another status.
fn is_node_unready(error: &(dyn std::error::Error + 'static)) -> bool {
    let status = error.downcast_ref::<tonic::Status>();
    status.is_some_and(|status| status.code() == tonic::Code::FailedPrecondition)
        || error.source().is_some_and(is_node_unready)
}

enum Failure {
    Call(Error),
    /// A call has succeeded, but not for all of its items.
    Refused(Problem),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::Call(error)
    }
}

/// Returns the results of an import, or the problem that names the lots which were refused.
fn all_added(results: Vec<Result<Credited, Error>>) -> Result<Vec<Credited>, Failure> {
    let refused = Vec::from_iter(results.iter().enumerate().filter_map(|(at, it)| Some((at, it.as_ref().err()?))));
    let Some((first, error)) = refused.first() else { return Ok(results.into_iter().flatten().collect()) };
    let places = Vec::from_iter(refused.iter().map(|(at, _)| at.to_string())).join(", ");
    let detail = format!("all lots were added but those at {places}; `lots[{first}]`: {error}");
    Err(Failure::Refused(Problem::partial(Problem::from(*error).code, detail)))
}

impl BillingCall {
    /// Makes the call, and returns the response's body. Calls `forget` after a change that may end a denial.
    pub(in crate::api) async fn execute(self, admin: &Admin, forget: Forget<'_>) -> Result<Value, Problem> {
        let names_plan = matches!(self, Self::ChangePlan { .. } | Self::SyncPlan { .. } | Self::Members { .. });
        self.send(admin, forget).await.map(views::without_nulls).map_err(|failure| {
            let error = match failure {
                Failure::Call(error) => error,
                Failure::Refused(problem) => return problem,
            };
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

    async fn send(self, admin: &Admin, forget: Forget<'_>) -> Result<Value, Failure> {
        Ok(match self {
            Self::ChangePlan { change, warning } => {
                let is_ordered = change.as_of.is_some();
                let result = admin.plan_change(change).await?;
                forget(NO_POLICY, &result.current.key);
                views::plan_change(&result, is_ordered, warning)
            }
            Self::Revision { key } => json!({ "revision": admin.plan_revision(&key).await?.to_string() }),
            Self::SyncPlan { key, sync, dry_run: true, warnings } => {
                views::plan_change(&admin.plan_sync_preview(&key, sync).await?, false, warnings)
            }
            Self::SyncPlan { key, sync, dry_run: false, warnings } => {
                let result = admin.plan_sync(&key, sync).await?;
                forget(NO_POLICY, &key);
                views::plan_change(&result, false, warnings)
            }
            Self::Plans => json!({ "plans": Value::from_iter(admin.plan_list().await?.iter().map(views::plan)) }),
            Self::Members { plan, upcoming, page } => {
                let mut page = admin.plan_subscriptions(plan.as_deref(), page.as_deref()).await?;
                let is_listed = |now: &Assignment| plan.as_deref().is_none_or(|plan| *plan == *now.plan);
                page.items.retain(|one| upcoming || one.assignment.as_ref().is_some_and(is_listed));
                json!({ "members": Value::from_iter(page.items.iter().map(views::member)), "next_page": page.next })
            }
            Self::SetOverride { new, warning } => {
                let change = admin.override_set(new).await?;
                forget(NO_POLICY, &change.current.key);
                let expires = change.current.until.map(|until| until.0 / 1_000);
                let warnings = warning.map(|warning| [warning]);
                json!({ "replaced": change.previous.is_some(), "expires_at_ms": expires, "warnings": warnings })
            }
            Self::RemoveOverride { policy, key } => {
                let removed = admin.override_remove(&policy, &key).await?;
                forget(NO_POLICY, &key);
                json!({ "removed": removed })
            }
            Self::ListOverrides { policy, page } => {
                let page = admin.override_page(policy.as_deref(), page.as_deref()).await?;
                let rows = page.items.iter().map(|one| views::key_override(&one.policy, &one.value));
                json!({ "overrides": Value::from_iter(rows), "next_page": page.next })
            }
            Self::ListUsage { query, page } => {
                let page = admin.usage_list(&query, page.as_deref()).await?;
                let rows = Value::from_iter(page.items.iter().map(views::usage));
                json!({ "usage": rows, "closing": NonZero::new(page.closing), "next_page": page.next })
            }
            Self::GetUsage { policy, key } => {
                json!({ "usage": Value::from_iter(admin.usage_get(&policy, &key).await?.iter().map(views::usage)) })
            }
            Self::ChangeCredits { policy, change } => {
                let credited_key = change.units.is_some().then(|| change.key.clone());
                let credited = admin.credits_change(&policy, change).await?;
                if let Some(key) = credited_key {
                    forget(&policy, &key);
                }
                views::credited(credited)
            }
            Self::ImportCredits { policy, lots } => {
                let results = admin.credits_change_all(&policy, lots.clone()).await?;
                lots.iter().for_each(|lot| forget(&policy, &lot.key));
                json!({ "results": Value::from_iter(all_added(results)?.into_iter().map(views::credited)) })
            }
            Self::GetCredits { policy, key } => views::balance_and_lots(&admin.credits_get(&policy, &key).await?),
            Self::ListCredits { policy, below, with_lots, page } => {
                let mut query = CreditsQuery::new(policy);
                query.below = below;
                query.with_lots = with_lots;
                let page = admin.credits_query(&query, page.as_deref()).await?;
                let view = if with_lots { views::balance_and_lots } else { views::balance };
                json!({ "balances": Value::from_iter(page.items.iter().map(view)), "next_page": page.next })
            }
            Self::Unblock { policy, key } => {
                let was_blocked = admin.unblock(&policy, &key).await?.was_blocked;
                forget(&policy, &key);
                json!({ "was_blocked": was_blocked })
            }
            Self::FalsePositive { policy, key, note } => {
                admin.report_false_positive(&policy, &key, &note).await?;
                json!({ "counted": true })
            }
            Self::Explain { key, policy } => views::explanation(&admin.explain(&key, policy.as_deref()).await?),
            Self::Erase { key, dry_run: true, .. } => views::erasure(&admin.erase_preview(&key).await?),
            Self::Erase { key, force, dry_run: false } => {
                let erasure = if force { admin.erase_forced(&key).await? } else { admin.erase(&key).await? };
                forget(NO_POLICY, &key);
                for erased in &erasure.policies {
                    forget(&erased.policy, &key);
                }
                views::erasure(&erasure)
            }
        })
    }
}
