//! Answers the part of a call that concerns this node: as the leader of a shard, or from its own key tracking.
//!
//! Reads come from the leader's applied state, so they lack the early grants of the last 100 ms.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_core::Assign;
use quorate_core::{
    Answer, CommandResult, Cursor, Fingerprint, KeyStatus, Micros, PolicyId, Resize, Shard, ShardCommand, ShardId,
    Stamp, reasons,
};
use quorate_proto::convert::subscription_to_wire;
use quorate_proto::convert::{key_report_to_wire, override_from_wire, override_to_wire, pack_answers, refusal_to_wire};
use quorate_proto::v1::keys_call::Call;
use quorate_proto::v1::{self, ErrorCode};
use tokio::sync::mpsc;

use super::Forwarder;
use super::local_erase::ensure_swept;
use super::resend::{Attempt, Changed};
use super::time::time_of;
use crate::auth::Scope;
use crate::caps;
use crate::control::ControlState;
use crate::sequencer::{Failure, Reply};
use crate::services::errors::JOINING;
use crate::services::ingress::{ShardHandle, error, upgrading};
use crate::services::node_command::{self, ensure_owned, lost_permits_of, range_to_wire};

impl Forwarder {
    /// Answers a request from this node or another.
    pub(crate) async fn serve(&self, request: v1::KeysCall) -> v1::KeysReply {
        let failed = |error| v1::KeysReply { error: Some(error), ..v1::KeysReply::default() };
        self.try_serve(request).await.unwrap_or_else(failed)
    }

    async fn try_serve(&self, request: v1::KeysCall) -> Result<v1::KeysReply, v1::Error> {
        let state = self.cluster.state().ok_or_else(|| error(ErrorCode::Unavailable, JOINING))?;
        let attempt = Attempt { id: request.change_id.clone(), is_resend: request.is_resend };
        let v1::KeysCall { shard, policy_version, budget_us, call, also_policies, ring_hash, patterns, cursor, .. } =
            request;
        let (shard, budget) = (ShardId(shard), Micros(budget_us.clamp(1, caps::FRAME_TIMEOUT.0 as u64) as i64));
        let led = || {
            let handle = self.ingress.led_shard(shard)?;
            if handle.sequencer.reader().policies().version().0 < policy_version {
                return Err(error(
                    ErrorCode::PoliciesBehind,
                    format!("{shard} lacks the newest policies; retry shortly"),
                ));
            }
            handle.sequencer.reader().read(|shard| ensure_owned(shard, ring_hash)).transpose()?;
            Ok(handle)
        };
        let hot_keys = || {
            self.ingress.hot_keys().follow_policies(state.policy_defs().version(), || state.policy_defs().clone());
            self.ingress.hot_keys()
        };
        let mut reply = v1::KeysReply::default();
        match call.ok_or_else(|| error(ErrorCode::Invalid, "this node does not know the call; upgrade it"))? {
            Call::Frame(frame) => {
                led()?;
                let (to, replies) = mpsc::unbounded_channel();
                self.ingress.submit(&v1::Frame { shard: shard.0, budget_us: budget.0 as u64, ..frame }, None, &to)?;
                let answers = self.answers(shard, replies, budget).await?;
                if answers.iter().any(|result| result.answer.is_moved()) {
                    return Err(error(ErrorCode::WrongShard, reasons::MOVED));
                }
                reply.answers = pack_answers(0, shard, &answers).into_vec();
            }
            Call::Relayed(relayed) => reply.answers = Box::pin(self.serve_relayed(relayed, budget)).await,
            Call::Command(command) => reply = self.run_command(&*led()?, command, ring_hash, budget).await?,
            Call::Time(request) => reply = self.serve_time(&*led()?, request, budget).await?,
            Call::Resize(resize) => self.resize(&*led()?, resize, budget).await?,
            Call::Permits(grant) => {
                let handle = led()?;
                let now = time_of(&handle)?.stamp;
                let lost =
                    |shard: &Shard| ensure_owned(shard, ring_hash).and_then(|()| lost_permits_of(shard, now, &grant));
                reply.lost_permits = read(&handle, lost)??;
                if !handle.sequencer.reader().has_lease() {
                    return Err(error(ErrorCode::Unavailable, "the leader cannot confirm that it still leads"));
                }
            }
            Call::Overrides(request) => {
                reply.changes = self.change_overrides(&state, led()?, request, &attempt, budget).await?
            }
            Call::List(request) => {
                let now = time_of(&*led()?)?.stamp;
                let (page, range) = read(&*led()?, |shard| (list(shard, now, &request), shard.arc()))?;
                (reply.page, reply.current_range) = (Some(page), Some(range_to_wire(range)));
            }
            Call::Explain(request) => {
                let now = time_of(&*led()?)?.stamp;
                let explain = |shard: &Shard| {
                    ensure_owned(shard, ring_hash).map(|()| explain(shard, &state, now, &request, &also_policies))
                };
                reply.explanation = Some(read(&*led()?, explain)??);
            }
            Call::Assign(request) => {
                reply.assigned =
                    self.change_plans(&state, &*led()?, as_changes(request), &patterns, &attempt, budget).await?;
            }
            Call::Change(request) => {
                reply.assigned = self.change_plans(&state, &*led()?, request, &patterns, &attempt, budget).await?;
            }
            Call::Revision(request) => {
                reply.revision =
                    Box::pin(self.read_revision(&state, &*led()?, &request.key, &patterns, budget)).await?;
            }
            Call::SyncPlan(request) => {
                reply.assigned =
                    Box::pin(self.sync_plan(&state, &*led()?, &request, &patterns, &attempt, budget)).await?;
            }
            Call::Members(request) => reply = self.members(&*led()?, &request, &cursor, budget).await?,
            Call::PlanSizes(_) => reply = self.plan_sizes(&*led()?, budget).await?,
            Call::Usage(request) => reply = self.list_usage(&state, &*led()?, &request, &cursor, budget).await?,
            Call::KeyUsage(request) => reply.usage = self.key_usage(&state, &*led()?, &request, budget).await?,
            Call::Credit(request) => {
                reply.credited = self.change_credits(&state, &*led()?, &request, &attempt, budget).await?;
            }
            Call::KeyCredits(request) => reply = self.key_credits(&state, &*led()?, &request, budget).await?,
            Call::Balances(request) => reply = self.balances(&*led()?, &request, &cursor, budget).await?,
            Call::Unblock(request) => {
                let handle = led()?;
                let policy = existing_policy(&handle.sequencer.reader().policies(), &request.policy)?;
                let command = ShardCommand::unblock(policy, fingerprint(&state, policy, &request.key));
                let answer = self.change_one(&handle, command, &attempt, budget).await?;
                reply.unblocked = Some(v1::UnblockResponse { was_blocked: matches!(answer, Answer::Undone(1)) });
            }
            Call::Erase(request) => {
                reply = Box::pin(self.erase(&state, &*led()?, &request, &patterns, &attempt, budget)).await?;
            }
            Call::Swept(hash) => ensure_swept(&*led()?, hash)?,
            Call::Forget(key) => {
                let (scope, secret) = (Scope::new(&patterns), state.table_secret());
                let policies = state.policy_defs().iter().filter(|policy| scope.covers(&policy.name));
                hot_keys()
                    .forget(&policies.map(|policy| (policy.id, secret.hash(policy.id, key.as_bytes()))).collect());
            }
            Call::HotKeys(request) => {
                let policy = state.policy_defs().named(&request.policy);
                if policy.is_none() && !request.policy.is_empty() {
                    return Err(error(ErrorCode::PoliciesBehind, "this node lacks the newest policies; retry shortly"));
                }
                let (now, window) = (self.ingress.now(), Micros(request.window_us));
                let mut summary = hot_keys().summary(now, window, policy.map(|policy| policy.id));
                summary.trim(caps::HOT_KEY_REPORT_BYTES);
                reply.hot_keys = Some(summary.to_wire());
            }
            Call::Denials(request) => {
                let secret = state.table_secret();
                reply.denials = hot_keys().denials(|policy| secret.hash(policy, request.key.as_bytes()));
            }
        }
        Ok(reply)
    }

    /// Executes a command of the `Limits` service.
    async fn run_command(
        &self,
        handle: &ShardHandle,
        mut command: v1::NodeCommand,
        home: Option<u64>,
        budget: Micros,
    ) -> Result<v1::KeysReply, v1::Error> {
        let shard = handle.sequencer.shard();
        if handle.sequencer.reader().version() < quorate_core::ShardVersion::ESCROW {
            return Err(upgrading(shard));
        }
        self.convert_end(handle, &mut command)?;
        let record = node_command::Record::of(&command, home, shard, handle.sequencer.reader().version())?;
        let (to, replies) = mpsc::unbounded_channel();
        match &command.command {
            Some(v1::node_command::Command::Frame(frame)) => {
                let frame = v1::Frame { shard: shard.0, budget_us: budget.0 as u64, ..frame.clone() };
                self.ingress.submit_once(&frame, record, &to)?;
            }
            other => {
                let commands = record.wrap(node_command::unpack_correction(other.as_ref())?)?;
                self.ingress.submit_own(handle, commands, budget, to);
            }
        }
        let results = self.answers(shard, replies, budget).await?;
        read(handle, |shard| node_command::reply(shard, &command, home, &results))?
    }

    /// Sets the bounds of a shard. Fails if they have changed since the sender read them.
    async fn resize(&self, handle: &ShardHandle, wire: v1::Resize, budget: Micros) -> Result<(), v1::Error> {
        let bounds =
            wire.bounds.try_into().map_err(|_| error(ErrorCode::Invalid, "expected one bound for each budget"))?;
        let (to, replies) = mpsc::unbounded_channel();
        self.ingress.submit_own(handle, vec![(0, Resize { generation: wire.generation, bounds }.into())], budget, to);
        match &self.answers(handle.sequencer.shard(), replies, budget).await?[..] {
            [CommandResult { answer: Answer::Undone(1), .. }] => Ok(()),
            _ => Err(error(ErrorCode::Invalid, "the shard's bounds have changed meanwhile")),
        }
    }

    /// Waits for the reply to a frame.
    pub(super) async fn answers(
        &self,
        shard: ShardId,
        mut replies: mpsc::UnboundedReceiver<Reply>,
        budget: Micros,
    ) -> Result<Vec<CommandResult>, v1::Error> {
        let reply = tokio::time::timeout(Duration::from_micros(budget.0 as u64), replies.recv()).await;
        let outcome = reply.ok().flatten().map_or(Err(Failure::Unknown), |reply| reply.outcome);
        outcome.map_err(|failure| self.ingress.failure_to_wire(shard, failure))
    }

    /// Sets the overrides of `request`, and removes those that have no numbers.
    async fn change_overrides(
        &self,
        state: &ControlState,
        handle: Arc<ShardHandle>,
        request: v1::OverrideSetRequest,
        attempt: &Attempt,
        budget: Micros,
    ) -> Result<Vec<v1::OverrideOutcome>, v1::Error> {
        let (shard, now, reader) = (handle.sequencer.shard(), time_of(&handle)?.stamp, handle.sequencer.reader());
        let has_anchor = |wire: &v1::KeyOverride| wire.numbers.is_some_and(|numbers| numbers.anchor.is_some());
        if handle.sequencer.reader().version() < quorate_core::ShardVersion::ESCROW
            || (reader.is_upgrading() && request.overrides.iter().any(has_anchor))
        {
            return Err(upgrading(shard));
        }
        let policies = reader.policies();
        let (mut outcomes, mut commands) = (Vec::new(), Vec::new());
        for (place, wire) in (0..).zip(request.overrides) {
            let policy = existing_policy(&policies, &wire.policy)?;
            let key = fingerprint(state, policy, &wire.key);
            let command = if wire.numbers.is_some() {
                let value =
                    override_from_wire(&wire).map_err(|problem| error(ErrorCode::Invalid, problem.to_string()))?;
                ShardCommand::SetOverride { policy, key, value: Arc::new(value), top_up: request.top_up }
            } else {
                ShardCommand::RemoveOverride { policy, key }
            };
            let status =
                |shard: &Shard| ensure_owned(shard, Some(key.ring)).map(|()| shard.key_status(now, policy, key));
            let previous = match read(&handle, status)? {
                Ok(status) => status.and_then(|status| status.overridden),
                Err(moved) => {
                    outcomes.push(v1::OverrideOutcome { change: None, error: Some(moved) });
                    continue;
                }
            };
            let previous = previous.map(|value| override_to_wire(&wire.policy, &value));
            let current = wire.numbers.is_some().then_some(wire);
            // Only the leader lease shows that the override is still what was read, and only the log stops another attempt.
            if !request.dry_run && (current != previous || !reader.has_lease() || attempt.is_resend) {
                commands.push((place, command));
            }
            let change = v1::OverrideChange { current, previous, given_back: 0 };
            outcomes.push(v1::OverrideOutcome { change: Some(change), error: None });
        }
        for Changed { place, answer, is_new } in self.change_once(&handle, commands, attempt, budget).await? {
            let Some(outcome) = outcomes.get_mut(place) else { continue };
            match (is_new.then_some(answer), &mut outcome.change) {
                (Some(Answer::Refused(refusal)), _) => outcome.error = Some(refusal_to_wire(&refusal)),
                (Some(Answer::Decision(decision)), Some(change)) => {
                    change.given_back = decision.limits.first().map_or(0, |limit| limit.cost.get());
                }
                (Some(Answer::Undone(0)), Some(change)) => change.previous = None,
                (None, Some(change)) => change.previous.clone_from(&change.current),
                _ => {}
            }
        }
        Ok(outcomes)
    }
}

pub(super) fn read<R>(handle: &ShardHandle, read: impl FnOnce(&Shard) -> R) -> Result<R, v1::Error> {
    handle.sequencer.reader().read(read).ok_or_else(|| error(ErrorCode::Unavailable, "the replica cannot be read"))
}

fn policy_id(policies: &quorate_core::PolicyDefs, name: &str) -> Option<PolicyId> {
    policies.named(name).map(|policy| policy.id)
}

fn existing_policy(policies: &quorate_core::PolicyDefs, name: &str) -> Result<PolicyId, v1::Error> {
    policy_id(policies, name)
        .ok_or_else(|| error(ErrorCode::UnknownPolicy, format!("policy {name:?} has just been removed")))
}

pub(super) fn fingerprint(state: &ControlState, policy: PolicyId, key: &str) -> Fingerprint {
    Fingerprint::new(&state.ring_secret(), &state.table_secret(), policy, key.as_bytes())
}

/// Returns one page of a shard's overrides. Its tokens are the shard's cursors.
fn list(shard: &Shard, now: Stamp, request: &v1::OverrideListRequest) -> v1::OverrideListResponse {
    let policy = policy_id(shard.policy_defs(), &request.policy);
    if policy.is_none() && !request.policy.is_empty() {
        return v1::OverrideListResponse::default();
    }
    let from = Cursor::from_bytes(&request.page_token).unwrap_or_default();
    let page = shard.overrides(now, policy, from, (request.page_size as usize).min(caps::OVERRIDES_PER_CALL));
    let overrides = page.overrides.iter();
    let overrides =
        overrides.filter_map(|(id, value)| Some(override_to_wire(&shard.policy_defs().get(*id)?.name, value)));
    let next_page_token = page.next.map_or_else(Bytes::new, |next| Bytes::copy_from_slice(&next.to_bytes()));
    v1::OverrideListResponse { overrides: overrides.collect(), next_page_token }
}

/// Reports a key under the requested policy, or else under those that have state for it, those whose keys are short
/// after a forfeit, and those in `also`.
fn explain(
    shard: &Shard,
    state: &ControlState,
    now: Stamp,
    request: &v1::ExplainRequest,
    also: &[u32],
) -> v1::ExplainResponse {
    let now = now.max(shard.stamp());
    let key = |policy| fingerprint(state, policy, &request.key);
    let status = |policy| shard.key_status(now, policy, key(policy));
    let mut statuses: Vec<KeyStatus> = if request.policy.is_empty() {
        let all = shard.policy_defs().iter().filter_map(|policy| status(policy.id));
        let notable = all.filter(|status| {
            status.has_state
                || status.overridden.is_some()
                || status.assignment.is_some()
                || status.forfeit.is_some()
                || status.credits.is_some_and(|balance| balance != 0)
        });
        notable.chain(also.iter().copied().map(PolicyId).filter_map(status)).collect()
    } else {
        policy_id(shard.policy_defs(), &request.policy).and_then(status).into_iter().collect()
    };
    statuses.sort_by_key(|status| status.policy);
    statuses.dedup_by_key(|status| status.policy);
    let policies =
        statuses.iter().filter_map(|status| key_report_to_wire(shard, now, key(status.policy), status)).collect();
    let lookup = Assign::remove(&state.ring_secret(), &state.table_secret(), &*request.key);
    let scheduled = subscription_to_wire(&shard.subscription(now, &lookup)).scheduled;
    v1::ExplainResponse { policies, scheduled, shard: shard.id().0, stamp_us: now.0, unreachable: Vec::new() }
}

/// Converts the request of an earlier release, in which an assignment without a plan is a removal.
fn as_changes(request: v1::PlanAssignRequest) -> v1::PlanChangeRequest {
    let change = |v1::Assignment { key, plan, anchor }| v1::PlanChange {
        key,
        plan: (!plan.is_empty()).then_some(plan),
        anchor,
        ..Default::default()
    };
    v1::PlanChangeRequest {
        changes: request.assignments.into_iter().map(change).collect(),
        top_up: request.top_up,
        dry_run: false,
    }
}
