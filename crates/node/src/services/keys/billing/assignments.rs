//! Changes the plans of keys, and audits that. `Assign` and `Unassign` are forms of `Change`.

use quorate_core::reasons::Reason;
use quorate_core::{Answer, Assign, ChangeTime, PlanChange, Shard, Stamp};
use quorate_proto::convert::keys::plan_changes;
use quorate_proto::convert::{plan_change_from_wire, preview_to_wire, refusal_to_wire, subscription_to_wire};
use quorate_proto::v1::{self, ErrorCode, keys_call};
use tonic::Status;

use crate::auth::{Action, Scope};
use crate::services::forward::{Changed, Served, ServiceCall, ShardLeader};
use crate::services::ingress::error;
use crate::services::keys::batch::{Audited, Batch, Written, all_or_error};
use crate::services::keys::invalid;
use crate::services::node_command::ensure_owned;

impl Batch for v1::PlanChangeRequest {
    type Change = v1::PlanChangeResult;
    const NOUN: &str = "assignments";

    fn keys(&self) -> Vec<&str> {
        self.changes.iter().map(|wire| wire.key.as_str()).collect()
    }

    fn part(&self, indexes: &[usize]) -> keys_call::Call {
        let changes = indexes.iter().map(|at| self.changes[*at].clone()).collect();
        keys_call::Call::Change(v1::PlanChangeRequest { changes, ..*self })
    }

    fn outcome(reply: &v1::KeysReply, nth: usize) -> Option<Result<v1::PlanChangeResult, &v1::Error>> {
        let outcome = reply.assigned.get(nth)?;
        outcome.error.as_ref().map(Err).or_else(|| outcome.result.clone().map(Ok))
    }
}

impl ServiceCall {
    pub(in crate::services::keys) async fn assign(
        self,
        request: impl Into<v1::PlanChangeRequest>,
    ) -> Result<v1::PlanAssignResponse, Status> {
        self.change_plans(request.into()).await.map(Into::into)
    }

    pub(in crate::services::keys) async fn change_plans(
        mut self,
        request: v1::PlanChangeRequest,
    ) -> Result<v1::PlanChangeResponse, Status> {
        let changes = plan_changes(&request)?;
        self.permit_plans(request.changes.iter().filter_map(|wire| wire.plan.as_deref()).collect()).await?;
        let mut written = self.write(&request).await?;
        for result in written.iter_mut().filter_map(|one| one.change.as_mut().ok()) {
            self.hide_foreign_warnings(result);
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
    pub(in crate::services::keys) fn hide_foreign_warnings(&self, result: &mut v1::PlanChangeResult) {
        let scope = self.access.scope();
        result.warnings.retain(|warning| warning.policy.is_empty() || scope.covers(&warning.policy));
    }
}

impl ShardLeader<'_> {
    /// Serves the form that a node of release 0.7.0 forwards, in which an assignment without a plan is a removal.
    pub(crate) async fn assign(&self, request: v1::PlanAssignRequest) -> Served {
        let mut request = v1::PlanChangeRequest::from(request);
        for change in &mut request.changes {
            change.plan.take_if(|plan| plan.is_empty());
        }
        self.change_plans(&request).await
    }

    pub(crate) async fn change_plans(&self, request: &v1::PlanChangeRequest) -> Served {
        let mut commands = Vec::new();
        for wire in &request.changes {
            let change = plan_change_from_wire(wire).map_err(invalid)?;
            let command = Assign::new(&self.state.ring_secret(), &self.state.table_secret(), change);
            commands.push(command.with_top_up(request.top_up && wire.plan.is_some()));
        }
        self.assign_all(commands, request.dry_run).await
    }

    /// Foresees each of `changes`, and executes those that store something.
    pub(in crate::services::keys) async fn assign_all(&self, changes: Vec<Assign>, is_dry_run: bool) -> Served {
        let reader = self.reader();
        // A change that is skipped or only foreseen is judged at the shard's time, which must be recent.
        self.tick().await?;
        let policies = reader.policies();
        let patterns = self.request.patterns.as_slice();
        let may_leave = Scope::new(patterns).plan_filter(&policies);
        let (mut results, mut commands) = (Vec::new(), Vec::new());
        for (place, command) in (0..).zip(changes) {
            let command = command.with_patterns(patterns);
            let foreseen = self.read(|view| {
                let preview = || preview_to_wire(view.shard, view.now, &command).map_err(|it| refusal_to_wire(&it));
                Ok(ensure_may_change(view.shard, &command, &may_leave).and_then(|()| preview()))
            })?;
            if !is_dry_run && foreseen.as_ref().is_ok_and(|(_, stores)| *stores || self.request.is_resend) {
                commands.push((place, command.clone().into()));
            }
            results.push((command, foreseen.map(|(result, _)| result)));
        }
        for Changed { place, answer, is_new } in self.change_once(commands).await? {
            let Some((command, outcome)) = results.get_mut(place) else { continue };
            let Ok(result) = outcome else { continue };
            // The handler of a sync must start again even if it was an earlier attempt that was refused.
            let is_refused_sync = command.as_sync().is_some() && matches!(answer, Answer::Refused(_));
            let answer = (is_new || is_refused_sync).then_some(answer);
            result.ignored = matches!(&answer, Some(Answer::Refused(it)) if it.reason() == Some(Reason::StaleChange));
            // Another attempt, another change or the end of a period may have come between the preview and the commit.
            // If a split has taken the key since the commit, the shard has nothing newer than the preview.
            let hash = command.ring_hash();
            let foreseen = if result.ignored { &result.previous } else { &result.current };
            let committed = || {
                self.read(|view| match view.shard.arc().contains(hash) {
                    true => Ok(Some(subscription_to_wire(&view.shard.billing().subscription(view.now, command)))),
                    false => Ok(foreseen.clone()),
                })
            };
            let was_scheduled = result.previous.as_ref().is_some_and(|previous| previous.scheduled.is_some());
            let depends_on_time = was_scheduled || command.change().has_options() || command.as_sync().is_some();
            match answer {
                Some(Answer::Refused(refusal)) if !result.ignored => *outcome = Err(refusal_to_wire(&refusal)),
                None | Some(Answer::Refused(_)) => {
                    result.current = committed()?;
                    result.previous.clone_from(&result.current);
                }
                Some(_) if depends_on_time => result.current = committed()?,
                Some(_) => {}
            }
        }
        let assigned = results.into_iter().map(|(_, result)| outcome(result)).collect();
        Ok(v1::KeysReply { assigned, ..Default::default() })
    }
}

/// Fails unless the shard owns the key of `command`, and `may_leave` accepts its present and its scheduled plan.
pub(super) fn ensure_may_change(shard: &Shard, command: &Assign, may_leave: impl Fn(&str) -> bool) -> Served<()> {
    ensure_owned(shard, Some(command.ring_hash()))?;
    if !shard.billing().subscription(shard.stamp(), command).plans().all(may_leave) {
        let problem = format!("permission denied: key {:?} has a plan outside your policy patterns", command.key());
        return Err(error(ErrorCode::Forbidden, problem));
    }
    Ok(())
}

fn outcome(result: Served<v1::PlanChangeResult>) -> v1::AssignmentOutcome {
    match result {
        Ok(result) => {
            let previous = result.previous.as_ref().and_then(|previous| previous.assignment.clone());
            v1::AssignmentOutcome { previous, result: Some(result), error: None }
        }
        Err(error) => v1::AssignmentOutcome { error: Some(error), ..Default::default() },
    }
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
