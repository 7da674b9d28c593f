//! Answers `Top` and `Explain` by combining what several nodes know.

use std::cmp::Reverse;

use quorate_core::{Micros, PolicyId};
use quorate_proto::capabilities::Capabilities;
use quorate_proto::convert::keys::{ShardView, check_key};
use quorate_proto::v1::{self, ErrorCode, keys_call};
use tonic::Status;

use crate::caps;
use crate::control::ControlState;
use crate::hot_keys::{Counts, HotKeys, Summary};
use crate::services::admin::catch_up::Freshness;
use crate::services::forward::errors::mismatch;
use crate::services::forward::{Forwarder, Repeat, Served, ServiceCall, ShardLeader};
use crate::services::ingress::error;

impl ServiceCall {
    pub(super) async fn top(mut self, mut request: v1::TopRequest) -> Result<v1::TopResponse, Status> {
        let (window, longest) = (Micros(request.window_us), caps::HOT_KEY_MAX_WINDOW);
        if !(0..=longest.0).contains(&window.0) {
            return Err(Status::invalid_argument(format!(
                "the window is {window}; nodes keep counts for up to {longest}"
            )));
        }
        if request.count > caps::TOP_MAX_KEYS {
            let (count, max) = (request.count, caps::TOP_MAX_KEYS);
            return Err(Status::invalid_argument(format!("cannot name {count} keys; ask for at most {max}")));
        }
        let count = if request.count == 0 { caps::TOP_DEFAULT_KEYS } else { request.count } as usize;
        if window.0 == 0 {
            request.window_us = caps::HOT_KEY_DEFAULT_WINDOW.0;
        }
        let only = self.optional_policy(&request.policy).await?;
        let by_denials = request.denied;
        let nodes = self.state.members().map(|node| node.id).collect();
        let (replies, unreachable) = self.ask_each(nodes, self.request(keys_call::Call::HotKeys(request))).await;
        if Freshness::of_answers(replies.len(), replies.len() + unreachable.len()) == Freshness::Stale {
            self.label_stale();
        }

        let parts: Vec<Summary> =
            replies.iter().filter_map(|reply| reply.hot_keys.as_ref()).map(Summary::from_wire).collect();
        let (mut summary, policies) = (Summary::merge(&parts, only), self.state.policy_defs());
        let scope = self.access.scope();
        // Other nodes may not have received the newest policies yet.
        summary.retain(|policy| {
            policies.get(policy).is_some_and(|policy| policy.track_keys && scope.covers(&policy.name))
        });
        let rank =
            |counts: Counts| if by_denials { (counts.denials, counts.checks) } else { (counts.checks, counts.denials) };
        let mut keys: Vec<_> = summary.keys.iter().filter(|(_, key)| rank(key.counts).0 > 0).collect();
        keys.sort_by_key(|&((policy, _), key)| (Reverse(rank(key.counts)), *policy, &key.key));
        let name = |policy: PolicyId| policies.get(policy).map(|policy| policy.name.clone()).unwrap_or_default();
        let keys = keys.into_iter().take(count).map(|((policy, _), key)| v1::TopKey {
            policy: name(*policy),
            key: String::from_utf8_lossy(&key.key).into_owned(),
            checks: key.counts.checks,
            checks_error: key.error.checks,
            denials: key.counts.denials,
            denials_error: key.error.denials,
        });
        let total = summary.policies.values().fold(Counts::default(), |sum, policy| sum + policy.total);
        let untracked =
            policies.iter().filter(|policy| !policy.track_keys && only.is_none_or(|only| only == policy.id));
        Ok(v1::TopResponse {
            keys: keys.collect(),
            window_us: summary.window.0,
            checks: total.checks,
            denials: total.denials,
            unreachable,
            untracked: untracked.map(|policy| policy.name.clone()).filter(|name| scope.covers(name)).collect(),
            unnoticed: summary.policies.values().map(|policy| rank(policy.unlisted).0).max().unwrap_or(0),
        })
    }

    pub(super) async fn explain(
        mut self,
        request: v1::ExplainRequest,
        caller: Capabilities,
    ) -> Result<v1::ExplainResponse, Status> {
        check_key(&request.key)?;
        self.optional_policy(&request.policy).await?;
        let (hash, shard) = (self.hash_of(&request.key), self.shard_of(&request.key)?);
        // Each of the shard's nodes may have been its leader.
        let for_denials = self.request(keys_call::Call::Denials(request.clone()));
        let (replies, unreachable) = self.ask_each(shard.holders().collect(), for_denials).await;
        let denials: Vec<v1::KeyDenials> = replies.into_iter().flat_map(|reply| reply.denials).collect();

        let also_policies = denials.iter().map(|denials| denials.policy).collect();
        let for_state = v1::KeysCall { also_policies, ..self.request(keys_call::Call::Explain(request)) };
        let reply = self.ask_leader(hash, for_state, Repeat::Allowed).await.reply?;
        let mut explanation = v1::ExplainResponse { unreachable, ..reply.explanation.ok_or_else(mismatch)? };
        let scope = self.access.scope();
        explanation.policies.retain(|report| report.policy.as_ref().is_none_or(|policy| scope.covers(&policy.name)));
        let sees_plan = !scope.is_limited() || explanation.policies.iter().any(|report| report.assignment.is_some());
        let is_covered = scope.plan_filter(self.state.policy_defs());
        explanation.scheduled.take_if(|next| !next.assignment.as_ref().map_or(sees_plan, |it| is_covered(&it.plan)));
        for report in &mut explanation.policies {
            let policy = report.policy.take().ok_or_else(mismatch)?;
            for remembered in denials.iter().filter(|denials| denials.policy == policy.id) {
                report.denials += remembered.count;
                report.recent_denials.extend(&remembered.recent);
            }
            report.recent_denials.sort_by_key(|denial| Reverse(denial.stamp_us));
            report.recent_denials.truncate(caps::RECENT_DENIALS_PER_KEY);
            report.policy = Some(caller.adapt(policy));
        }
        explanation.policies.sort_by_cached_key(|report| report.policy.as_ref().map(|policy| policy.name.clone()));
        Ok(explanation)
    }
}

impl ShardLeader<'_> {
    pub(crate) fn explain(&self, request: &v1::ExplainRequest) -> Served {
        let now = self.time()?.stamp;
        self.read_key(&request.key, |view| {
            let explanation = ShardView { now, ..view }.explain(request, &self.request.also_policies);
            Ok(v1::KeysReply { explanation: Some(explanation), ..Default::default() })
        })
    }
}

impl Forwarder {
    pub(crate) fn count_hot_keys(&self, state: &ControlState, request: &v1::TopRequest) -> Served {
        let policy = state.policy_defs().named(&request.policy).map(|policy| policy.id);
        if policy.is_none() && !request.policy.is_empty() {
            return Err(error(ErrorCode::PoliciesBehind, "this node lacks the newest policies; retry shortly"));
        }
        let mut summary = self.hot_keys(state).summary(self.ingress.now(), Micros(request.window_us), policy);
        summary.trim(caps::HOT_KEY_REPORT_BYTES);
        Ok(v1::KeysReply { hot_keys: Some(summary.to_wire()), ..Default::default() })
    }

    pub(crate) fn denials(&self, state: &ControlState, key: &str) -> v1::KeysReply {
        let denials = self.hot_keys(state).denials(|policy| state.table_secret().hash(policy, key.as_bytes()));
        v1::KeysReply { denials, ..Default::default() }
    }

    /// Returns this node's key tracking, updated to the policies of `state`.
    pub(super) fn hot_keys(&self, state: &ControlState) -> &HotKeys {
        self.ingress.hot_keys().follow_policies(state.policy_defs().version(), || state.policy_defs().clone());
        self.ingress.hot_keys()
    }
}
