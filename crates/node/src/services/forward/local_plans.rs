//! Answers the part of a call of `Plans` that concerns a shard which this node leads.
//!
//! Invariant: usage is read at the shard's own time, never at a clock's. So no command can still be charged to a window
//! that is reported as ended.

use bytes::Bytes;
use quorate_core::reasons::Reason;
use quorate_core::{
    Answer, Assign, Cursor, Fingerprint, Micros, Page, PolicyDef, Shard, ShardCommand, ShardVersion, WindowUsage,
};
use quorate_proto::convert::{assignment_to_wire, refusal_to_wire, selects_usage};
use quorate_proto::convert::{plan_change_from_wire, preview_to_wire, subscription_to_wire};
use quorate_proto::v1::{self, ErrorCode};
use tokio::sync::mpsc;

use super::Forwarder;
use super::local::{fingerprint, read};
use super::resend::{Attempt, Changed};
use crate::auth::Scope;
use crate::caps;
use crate::control::ControlState;
use crate::services::ingress::{ShardHandle, error, upgrading};
use crate::services::node_command::{ensure_owned, range_to_wire};

impl Forwarder {
    /// Makes the changes of `request`. `patterns` are the caller's.
    pub(super) async fn change_plans(
        &self,
        state: &ControlState,
        handle: &ShardHandle,
        request: v1::PlanChangeRequest,
        patterns: &[String],
        attempt: &Attempt,
        budget: Micros,
    ) -> Result<Vec<v1::AssignmentOutcome>, v1::Error> {
        let mut commands = Vec::new();
        for wire in &request.changes {
            let change = plan_change_from_wire(wire).map_err(|it| error(ErrorCode::Invalid, it.to_string()))?;
            let command = Assign::new(&state.ring_secret(), &state.table_secret(), change);
            commands.push(command.with_top_up(request.top_up && wire.plan.is_some()));
        }
        let results = self.assign_all(handle, commands, request.dry_run, patterns, attempt, budget).await?;
        Ok(results.into_iter().map(outcome).collect())
    }

    /// Like [`change_plans`](Self::change_plans), for one sync. Its refusal fails the call.
    pub(super) async fn sync_plan(
        &self,
        state: &ControlState,
        handle: &ShardHandle,
        request: &v1::PlanSyncRequest,
        patterns: &[String],
        attempt: &Attempt,
        budget: Micros,
    ) -> Result<Vec<v1::AssignmentOutcome>, v1::Error> {
        if handle.sequencer.reader().version() < ShardVersion::SYNC {
            return Err(upgrading(handle.sequencer.shard()));
        }
        let sync = request.sync().map_err(|it| error(ErrorCode::Invalid, it.to_string()))?;
        let command =
            Assign::sync(&state.ring_secret(), &state.table_secret(), &request.key, sync).with_top_up(request.top_up);
        let results = self.assign_all(handle, vec![command], request.dry_run, patterns, attempt, budget).await?;
        results.into_iter().map(|result| result.map(|result| outcome(Ok(result)))).collect()
    }

    pub(super) async fn read_revision(
        &self,
        state: &ControlState,
        handle: &ShardHandle,
        key: &str,
        patterns: &[String],
        budget: Micros,
    ) -> Result<Option<v1::PlanRevisionResponse>, v1::Error> {
        let command = Assign::read_revision(&state.ring_secret(), &state.table_secret(), key);
        if !patterns.is_empty() {
            self.confirm_leadership(handle, true, budget).await?;
            read(handle, |shard| {
                ensure_may_change(shard, &command, Scope::new(patterns).plan_filter(shard.policy_defs()))
            })??;
        }
        // A repeat makes no revision stale, so it needs no record.
        let answer = self.change_one(handle, command.into(), &Attempt::default(), budget).await?;
        Ok(answer.revision().map(|revision| v1::PlanRevisionResponse { revision: revision.to_string() }))
    }

    /// Foresees each of `changes`, and executes those that store something.
    async fn assign_all(
        &self,
        handle: &ShardHandle,
        changes: Vec<Assign>,
        is_dry_run: bool,
        patterns: &[String],
        attempt: &Attempt,
        budget: Micros,
    ) -> Result<Vec<Result<v1::PlanChangeResult, v1::Error>>, v1::Error> {
        let (shard, reader) = (handle.sequencer.shard(), handle.sequencer.reader());
        if reader.is_upgrading() {
            return Err(upgrading(shard));
        }
        // A change that is skipped or only foreseen is judged at the shard's time, which must be recent.
        self.confirm_leadership(handle, true, budget).await?;
        let policies = reader.policies();
        let may_leave = Scope::new(patterns).plan_filter(&policies);
        let logged_patterns = if reader.version() >= ShardVersion::SCOPED_REMOVALS { patterns } else { &[] };
        let (mut results, mut commands) = (Vec::new(), Vec::new());
        for (place, command) in (0..).zip(changes) {
            let command = command.with_patterns(logged_patterns);
            let foreseen = read(handle, |shard| {
                ensure_may_change(shard, &command, &may_leave)?;
                preview_to_wire(shard, shard.stamp(), &command).map_err(|refusal| refusal_to_wire(&refusal))
            })?;
            if !is_dry_run && foreseen.as_ref().is_ok_and(|(_, stores)| *stores || attempt.is_resend) {
                commands.push((place, command.clone().into()));
            }
            results.push((command, foreseen.map(|(result, _)| result)));
        }
        for Changed { place, answer, is_new } in self.change_once(handle, commands, attempt, budget).await? {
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
                read(handle, |shard| match shard.arc().contains(hash) {
                    true => Some(subscription_to_wire(&shard.subscription(shard.stamp(), command))),
                    false => foreseen.clone(),
                })
            };
            let was_scheduled = result.previous.as_ref().is_some_and(|previous| previous.scheduled.is_some());
            match answer {
                Some(Answer::Refused(refusal)) if !result.ignored => *outcome = Err(refusal_to_wire(&refusal)),
                None | Some(Answer::Refused(_)) => {
                    result.current = committed()?;
                    result.previous.clone_from(&result.current);
                }
                Some(_) if command.change().has_options() || was_scheduled => result.current = committed()?,
                Some(_) => {}
            }
        }
        Ok(results.into_iter().map(|(_, result)| result).collect())
    }

    pub(super) async fn members(
        &self,
        handle: &ShardHandle,
        request: &v1::PlanMembersRequest,
        cursor: &[u8],
        budget: Micros,
    ) -> Result<v1::KeysReply, v1::Error> {
        self.confirm_leadership(handle, cursor.is_empty(), budget).await?;
        let plan = Some(&*request.plan).filter(|plan| !plan.is_empty());
        let (from, max) = (Cursor::from_bytes(cursor).unwrap_or_default(), step_size(request.page_size));
        if request.with_scheduled {
            let (page, reply) = read(handle, |shard| with_position(shard, shard.subscriptions(plan, from, max)))?;
            return Ok(v1::KeysReply { subscriptions: page.iter().map(subscription_to_wire).collect(), ..reply });
        }
        let (page, reply) = read(handle, |shard| with_position(shard, shard.assignments(plan, from, max)))?;
        Ok(v1::KeysReply { members: page.iter().map(assignment_to_wire).collect(), ..reply })
    }

    pub(super) async fn plan_sizes(&self, handle: &ShardHandle, budget: Micros) -> Result<v1::KeysReply, v1::Error> {
        self.confirm_leadership(handle, true, budget).await?;
        let plan = |name: &str, keys, scheduled_keys| v1::Plan {
            name: name.to_owned(),
            keys,
            scheduled_keys,
            ..Default::default()
        };
        read(handle, |shard| {
            let assigned = shard.plan_sizes().map(|(name, keys)| plan(name, keys, 0));
            let plans = assigned.chain(shard.scheduled_plan_sizes().map(|(name, keys)| plan(name, 0, keys))).collect();
            v1::KeysReply { plans, current_range: Some(range_to_wire(shard.arc())), ..Default::default() }
        })
    }

    pub(super) async fn list_usage(
        &self,
        state: &ControlState,
        handle: &ShardHandle,
        request: &v1::UsageListRequest,
        cursor: &[u8],
        budget: Micros,
    ) -> Result<v1::KeysReply, v1::Error> {
        let from = Cursor::from_bytes(cursor);
        self.confirm_leadership(handle, from.is_none(), budget).await?;
        let ((page, reply), has_credits) = read(handle, |shard| {
            let (policy, max) = (recording_policy(shard, &request.policy)?, step_size(request.page_size));
            let mut page = shard.recorded_usage(shard.stamp(), policy.id, from.unwrap_or_default(), max);
            let key = |text: &[u8]| Fingerprint::new(&state.ring_secret(), &state.table_secret(), policy.id, text);
            page.items.retain(|window| selects_usage(request, shard, shard.stamp(), policy, window, key));
            Ok((with_position(shard, page), policy.credits))
        })??;
        Ok(v1::KeysReply { usage: page.iter().map(|window| usage_to_wire(window, has_credits)).collect(), ..reply })
    }

    pub(super) async fn key_usage(
        &self,
        state: &ControlState,
        handle: &ShardHandle,
        request: &v1::NamedKey,
        budget: Micros,
    ) -> Result<Vec<v1::WindowUsage>, v1::Error> {
        self.confirm_leadership(handle, true, budget).await?;
        read(handle, |shard| {
            let policy = recording_policy(shard, &request.policy)?;
            let key = fingerprint(state, policy.id, &request.key);
            ensure_owned(shard, Some(key.ring))?;
            let windows = shard.key_usage(shard.stamp(), policy.id, key, request.key.as_bytes());
            Ok(windows.iter().flatten().map(|window| usage_to_wire(window, policy.credits)).collect())
        })?
    }

    /// Makes sure that the applied state has every command that was answered before this call. With `advances_time`, or
    /// without the leader lease, that takes a commit, which also brings the shard's time up to the present.
    pub(super) async fn confirm_leadership(
        &self,
        handle: &ShardHandle,
        advances_time: bool,
        budget: Micros,
    ) -> Result<(), v1::Error> {
        if advances_time || !handle.sequencer.reader().has_lease() {
            let (to, replies) = mpsc::unbounded_channel();
            self.ingress.submit_own(handle, vec![(0, ShardCommand::Tick)], budget, to);
            self.answers(handle.sequencer.shard(), replies, budget).await?;
        }
        Ok(())
    }
}

/// Fails unless the shard owns the key of `command`, and `may_leave` accepts its present and its scheduled plan.
fn ensure_may_change(shard: &Shard, command: &Assign, may_leave: impl Fn(&str) -> bool) -> Result<(), v1::Error> {
    ensure_owned(shard, Some(command.ring_hash()))?;
    if !shard.subscription(shard.stamp(), command).plans().all(may_leave) {
        let problem = format!("permission denied: key {:?} has a plan outside your policy patterns", command.key());
        return Err(error(ErrorCode::Forbidden, problem));
    }
    Ok(())
}

fn outcome(result: Result<v1::PlanChangeResult, v1::Error>) -> v1::AssignmentOutcome {
    match result {
        Ok(result) => {
            let previous = result.previous.as_ref().and_then(|previous| previous.assignment.clone());
            v1::AssignmentOutcome { previous, result: Some(result), error: None }
        }
        Err(error) => v1::AssignmentOutcome { error: Some(error), ..Default::default() },
    }
}

pub(super) fn step_size(page_size: u32) -> usize {
    caps::LISTING_STEP_KEYS.min(page_size as usize)
}

/// Returns the items of `page`, and a reply that says where the listing continues.
pub(super) fn with_position<T>(shard: &Shard, page: Page<T>) -> (Vec<T>, v1::KeysReply) {
    let next_cursor = page.next.map_or_else(Bytes::new, |next| Bytes::copy_from_slice(&next.to_bytes()));
    (page.items, v1::KeysReply { next_cursor, current_range: Some(range_to_wire(shard.arc())), ..Default::default() })
}

fn recording_policy<'s>(shard: &'s Shard, name: &str) -> Result<&'s PolicyDef, v1::Error> {
    let policy = shard.policy_defs().named(name).filter(|policy| policy.record_usage);
    policy.ok_or_else(|| error(ErrorCode::Invalid, format!("policy {name:?} has just stopped recording usage")))
}

fn usage_to_wire(window: &WindowUsage, has_credits: bool) -> v1::WindowUsage {
    v1::WindowUsage {
        key: String::from_utf8_lossy(&window.key).into_owned(),
        plan: window.plan.as_deref().unwrap_or_default().to_owned(),
        start_us: window.start.0,
        end_us: window.end.0,
        used: window.used,
        limit: window.limit,
        ended: window.has_ended,
        incomplete: false,
        closing: window.is_closing,
        from_credits: (has_credits || window.from_credits > 0).then_some(window.from_credits),
    }
}
