//! Changes the plans of keys, and audits that. `Assign` and `Unassign` are forms of `Change`.

use std::collections::BTreeSet;

use quorate_core::{ChangeTime, PlanChange, Stamp};
use quorate_proto::convert::plan_change_from_wire;
use quorate_proto::v1::{self, keys_call};
use tonic::Status;

use super::batch::{Audited, Batch, Written, all_or_error, check_count};
use super::check_key;
use crate::auth::Action;
use crate::control::Feature;
use crate::services::forward::{Attempt, Call, require_feature};

fn needs_version_5(request: &v1::PlanChangeRequest) -> bool {
    request.dry_run || request.changes.iter().any(|it| it.at.is_some() || it.end_period || it.as_of_us.is_some())
}

/// Returns the new assignment, whose plan is empty for a removal.
fn target(wire: &v1::PlanChange) -> v1::Assignment {
    v1::Assignment { key: wire.key.clone(), plan: wire.plan().to_owned(), anchor: wire.anchor }
}

impl Batch for v1::PlanChangeRequest {
    type Change = v1::PlanChangeResult;
    const NOUN: &str = "assignments";

    fn keys(&self) -> Vec<&str> {
        self.changes.iter().map(|wire| wire.key.as_str()).collect()
    }

    fn part(&self, indexes: &[usize]) -> keys_call::Call {
        let changes = indexes.iter().map(|at| &self.changes[*at]);
        if needs_version_5(self) {
            keys_call::Call::Change(v1::PlanChangeRequest { changes: changes.cloned().collect(), ..*self })
        } else {
            keys_call::Call::Assign(v1::PlanAssignRequest {
                assignments: changes.map(target).collect(),
                top_up: self.top_up,
            })
        }
    }

    fn outcome(reply: &v1::KeysReply, nth: usize) -> Option<Result<v1::PlanChangeResult, &v1::Error>> {
        let v1::AssignmentOutcome { previous, error, result } = reply.assigned.get(nth)?;
        let released = || v1::PlanChangeResult { previous: previous.clone().map(Into::into), ..Default::default() };
        Some(error.as_ref().map_or_else(|| Ok(result.clone().unwrap_or_else(released)), Err))
    }
}

impl Call {
    pub(super) async fn assign(
        self,
        request: v1::PlanAssignRequest,
        attempt: Attempt,
    ) -> Result<v1::PlanAssignResponse, Status> {
        let change = |v1::Assignment { key, plan, anchor }| v1::PlanChange {
            key,
            plan: Some(plan),
            anchor,
            ..Default::default()
        };
        let changes = request.assignments.into_iter().map(change).collect();
        self.change_plans(v1::PlanChangeRequest { changes, top_up: request.top_up, dry_run: false }, attempt)
            .await
            .map(previous)
    }

    pub(super) async fn unassign(
        self,
        request: v1::PlanUnassignRequest,
        attempt: Attempt,
    ) -> Result<v1::PlanAssignResponse, Status> {
        let changes = request.keys.into_iter().map(|key| v1::PlanChange { key, ..Default::default() }).collect();
        self.change_plans(v1::PlanChangeRequest { changes, ..Default::default() }, attempt).await.map(previous)
    }

    pub(super) async fn change_plans(
        mut self,
        request: v1::PlanChangeRequest,
        attempt: Attempt,
    ) -> Result<v1::PlanChangeResponse, Status> {
        let changes = decode(&request)?;
        self.permit_plans(request.changes.iter().filter_map(|wire| wire.plan.as_deref()).collect()).await?;
        if needs_version_5(&request) {
            self.validated(|state| require_feature(state, Feature::SUBSCRIPTIONS)).await?;
        }
        let mut written = self.write(&request, &attempt).await?;
        for (wire, one) in request.changes.iter().zip(&mut written) {
            let Ok(result) = &mut one.change else { continue };
            self.hide_foreign_warnings(result);
            // A leader of an earlier release reports only the previous assignment.
            let subscription = |assignment| v1::Subscription { key: wire.key.clone(), assignment, scheduled: None };
            result.previous.get_or_insert_with(|| subscription(None));
            result.current.get_or_insert_with(|| subscription(wire.plan.as_ref().map(|_| target(wire))));
        }
        if !request.dry_run {
            for action in [Action::PlanAssign, Action::PlanUnassign, Action::PlanUnschedule] {
                let own = changes.iter().zip(&written).filter(|(change, _)| action_of(change) == action);
                self.audit_changes(action, own.filter_map(|(change, one)| audited(change, one)));
            }
        }
        Ok(v1::PlanChangeResponse { results: all_or_error::<v1::PlanChangeRequest>(written, request.dry_run)? })
    }

    /// Drops the warnings about policies outside the caller's patterns.
    pub(super) fn hide_foreign_warnings(&self, result: &mut v1::PlanChangeResult) {
        let scope = self.access.scope();
        result.warnings.retain(|warning| warning.policy.is_empty() || scope.covers(&warning.policy));
    }
}

fn previous(response: v1::PlanChangeResponse) -> v1::PlanAssignResponse {
    let change = |it: v1::PlanChangeResult| v1::AssignmentChange { previous: it.previous.and_then(|it| it.assignment) };
    v1::PlanAssignResponse { changes: response.results.into_iter().map(change).collect() }
}

/// Checks the number of changes, their keys and their options.
fn decode(request: &v1::PlanChangeRequest) -> Result<Vec<PlanChange>, Status> {
    check_count(request.changes.len(), "keys")?;
    let mut seen = BTreeSet::new();
    let mut changes = Vec::new();
    for wire in &request.changes {
        check_key(&wire.key)?;
        let invalid =
            |problem: &str| Status::invalid_argument(format!("invalid assignment of key {:?}: {problem}", wire.key));
        changes.push(plan_change_from_wire(wire).map_err(|problem| invalid(&problem.to_string()))?);
        if !seen.insert(&wire.key) {
            return Err(invalid("it appears twice in the request; keep one"));
        }
    }
    Ok(changes)
}

fn action_of(change: &PlanChange) -> Action {
    match change.assignment() {
        Some(_) => Action::PlanAssign,
        None if change.at == ChangeTime::Never => Action::PlanUnschedule,
        None => Action::PlanUnassign,
    }
}

/// Returns the audit entry of a change, unless it is known to have changed nothing.
fn audited<'a>(change: &'a PlanChange, one: &'a Written<v1::PlanChangeResult>) -> Option<Audited<'a>> {
    let result = one.change.as_ref().ok();
    if !one.had_lost_attempt && result.is_none_or(|result| result.previous == result.current) {
        return None;
    }
    let before = result.and_then(|result| result.previous.as_ref());
    let old = before.and_then(|it| it.assignment.as_ref()).map(|it| &*it.plan);
    let new = change.assignment().map(|it| &*it.plan);
    let was_scheduled = before.and_then(|it| it.scheduled.as_ref());
    let scheduled = result.and_then(|result| result.current.as_ref()?.scheduled.as_ref());
    let details = [
        old.filter(|old| new.is_some_and(|new| new != *old)).map(|old| format!("from {old}")),
        change.assignment().and_then(|it| it.anchor).map(|anchor| format!("anchor {anchor}")),
        scheduled.filter(|_| change.at != ChangeTime::Now).map(|next| format!("at {}", time(Stamp(next.at_us)))),
        change.end_period.then(|| "ends the period".to_owned()),
        change.as_of.map(|as_of| format!("as of {}", time(as_of))),
        was_scheduled
            .filter(|_| scheduled.is_none())
            .map(|it| format!("drops the change for {}", time(Stamp(it.at_us)))),
    ];
    Some(Audited {
        target: new.or(old).or_else(|| Some(&*was_scheduled?.assignment.as_ref()?.plan)).unwrap_or_default(),
        key: change.key(),
        detail: details.into_iter().flatten().collect::<Vec<_>>().join(", "),
        is_confirmed: result.is_some(),
    })
}

pub(super) fn time(stamp: Stamp) -> String {
    quorate_tls::format_time(stamp.0 / 1_000_000)
}
