//! The `Plans` gRPC service: assignments, credits and recorded usage, which live in the shards that own their keys.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_proto::convert::numbers_to_wire;
use quorate_proto::v1::{self, keys_call, plans_server};
use tonic::{Request, Response, Status};

use super::paging::{Remaining, page_size};
use super::{Keys, check_key};
use crate::control::{ControlState, Feature};
use crate::services::admin::Cluster;
use crate::services::forward::{Call, Repeat, policy_named, require_feature};

type Reply<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl<C: Cluster> plans_server::Plans for Keys<C> {
    async fn assign(&self, request: Request<v1::PlanAssignRequest>) -> Reply<v1::PlanAssignResponse> {
        self.forwarder.handle_change(request, Call::assign).await
    }

    async fn unassign(&self, request: Request<v1::PlanUnassignRequest>) -> Reply<v1::PlanAssignResponse> {
        self.forwarder.handle_change(request, Call::unassign).await
    }

    async fn change(&self, request: Request<v1::PlanChangeRequest>) -> Reply<v1::PlanChangeResponse> {
        self.forwarder.handle_change(request, Call::change_plans).await
    }

    async fn revision(&self, request: Request<v1::PlanRevisionRequest>) -> Reply<v1::PlanRevisionResponse> {
        self.forwarder.handle(request, Call::plan_revision).await
    }

    async fn sync(&self, request: Request<v1::PlanSyncRequest>) -> Reply<v1::PlanChangeResult> {
        self.forwarder.handle_change(request, Call::sync_plan).await
    }

    async fn list(&self, request: Request<v1::PlanListRequest>) -> Reply<v1::PlanListResponse> {
        self.forwarder.handle(request, |call, _| call.list_plans()).await
    }

    async fn members(&self, request: Request<v1::PlanMembersRequest>) -> Reply<v1::PlanMembersResponse> {
        self.forwarder.handle(request, Call::list_members).await
    }

    async fn usage_list(&self, request: Request<v1::UsageListRequest>) -> Reply<v1::UsageResponse> {
        self.forwarder.handle(request, Call::list_usage).await
    }

    async fn usage_get(&self, request: Request<v1::NamedKey>) -> Reply<v1::UsageResponse> {
        self.forwarder.handle(request, Call::get_usage).await
    }

    async fn credits_change(&self, request: Request<v1::CreditsChangeRequest>) -> Reply<v1::CreditsChangeResponse> {
        self.forwarder.handle_change(request, Call::change_credits).await
    }

    async fn credits_get(&self, request: Request<v1::NamedKey>) -> Reply<v1::KeyCredits> {
        self.forwarder.handle(request, Call::get_credits).await
    }

    async fn credits_list(&self, request: Request<v1::CreditsListRequest>) -> Reply<v1::CreditsListResponse> {
        self.forwarder.handle(request, Call::list_credits).await
    }
}

impl Call {
    /// Fails unless the cluster has plans, all of `names` exist, and the caller may use them.
    pub(super) async fn permit_plans(&mut self, names: BTreeSet<&str>) -> Result<(), Status> {
        self.validated(|state| ensure_plans(state, &names)).await?;
        let mut policies = names.iter().flat_map(|name| self.state.policy_defs().plan(name));
        policies.try_for_each(|(policy, _)| self.access.permit_policy(&policy.name))
    }

    /// Returns the numbers of assigned and of scheduled keys, for each plan that has any.
    pub(in crate::services) async fn plan_sizes(&self) -> Result<BTreeMap<String, (u64, u64)>, Status> {
        let (mut remaining, mut sizes) = (Remaining::from_token(b"")?, BTreeMap::new());
        let ask = |_| self.request(keys_call::Call::PlanSizes(v1::PlanListRequest {}));
        while !remaining.is_empty() {
            for plan in self.page(&mut remaining, page_size(0), ask, |reply| (reply.plans, Bytes::new())).await? {
                let (keys, scheduled) = sizes.entry(plan.name).or_insert((0, 0));
                *keys += plan.keys;
                *scheduled += plan.scheduled_keys;
            }
        }
        Ok(sizes)
    }

    async fn list_plans(mut self) -> Result<v1::PlanListResponse, Status> {
        self.permit_plans(BTreeSet::new()).await?;
        self.catch_up().await?;
        let (sizes, policies) = (self.plan_sizes().await?, self.state.policy_defs());
        let is_covered = self.access.scope().plan_filter(policies);
        let mut names = policies.plans();
        names.extend(sizes.keys().map(String::as_str));
        let plans = names.into_iter().filter(|name| is_covered(name)).map(|name| v1::Plan {
            name: name.to_owned(),
            limits: policies.plan(name).map(|(policy, it)| (policy.name.clone(), numbers_to_wire(it))).collect(),
            keys: sizes.get(name).map_or(0, |(keys, _)| *keys),
            scheduled_keys: sizes.get(name).map_or(0, |(_, scheduled)| *scheduled),
        });
        Ok(v1::PlanListResponse { plans: plans.collect() })
    }

    async fn list_members(mut self, request: v1::PlanMembersRequest) -> Result<v1::PlanMembersResponse, Status> {
        self.permit_plans([&*request.plan].into_iter().filter(|plan| !plan.is_empty()).collect()).await?;
        let mut remaining = Remaining::from_token(request.page_token.as_bytes())?;
        let part =
            v1::PlanMembersRequest { page_size: page_size(request.page_size), page_token: String::new(), ..request };
        let is_covered = self.access.scope().plan_filter(self.state.policy_defs());
        let ask = |cursor| v1::KeysCall { cursor, ..self.request(keys_call::Call::Members(part.clone())) };
        let take = |mut reply: v1::KeysReply| {
            reply.subscriptions.extend(reply.members.into_iter().map(v1::Subscription::from));
            reply.subscriptions.retain_mut(|member| {
                member.assignment.take_if(|it| !is_covered(&it.plan));
                let shows = |next: &v1::ScheduledChange| {
                    next.assignment.as_ref().or(member.assignment.as_ref()).is_some_and(|it| is_covered(&it.plan))
                };
                member.scheduled.take_if(|next| !shows(next));
                member.assignment.is_some() || member.scheduled.is_some()
            });
            (reply.subscriptions, reply.next_cursor)
        };
        let subscriptions = self.page(&mut remaining, part.page_size, ask, take).await?;
        let mut response = v1::PlanMembersResponse { next_page_token: remaining.to_token(), ..Default::default() };
        if part.with_scheduled {
            response.subscriptions = subscriptions;
        } else {
            response.assignments = subscriptions.into_iter().filter_map(|member| member.assignment).collect();
        }
        Ok(response)
    }

    async fn list_usage(mut self, request: v1::UsageListRequest) -> Result<v1::UsageResponse, Status> {
        self.access.permit_policy(&request.policy)?;
        self.validated(|state| ensure_recorded(state, &request.policy)).await?;
        // Ended windows can name a plan that has been removed since.
        if !request.plan.is_empty() && !request.ended {
            self.validated(|state| ensure_plans(state, &BTreeSet::from([request.plan.as_str()]))).await?;
        }
        let mut remaining = Remaining::from_token(request.page_token.as_bytes())?;
        let part =
            v1::UsageListRequest { page_size: page_size(request.page_size), page_token: String::new(), ..request };
        let ask = |cursor| v1::KeysCall { cursor, ..self.request(keys_call::Call::Usage(part.clone())) };
        let mut usage =
            self.page(&mut remaining, part.page_size, ask, |reply| (reply.usage, reply.next_cursor)).await?;
        let closing = usage.extract_if(.., |window| window.closing).count() as u64;
        self.state.mark_incomplete(&part.policy, &mut usage);
        Ok(v1::UsageResponse { usage, next_page_token: remaining.to_token(), closing })
    }

    async fn get_usage(mut self, request: v1::NamedKey) -> Result<v1::UsageResponse, Status> {
        self.access.permit_policy(&request.policy)?;
        check_key(&request.key)?;
        self.validated(|state| ensure_recorded(state, &request.policy)).await?;
        let hash = self.hash_of(&request.key);
        let mut reply = self
            .ask_leader(hash, self.request(keys_call::Call::KeyUsage(request.clone())), Repeat::Allowed)
            .await
            .reply?;
        self.state.mark_incomplete(&request.policy, &mut reply.usage);
        Ok(v1::UsageResponse { usage: reply.usage, ..Default::default() })
    }
}

/// Fails unless the cluster has plans, and all of `names` exist.
fn ensure_plans(state: &ControlState, names: &BTreeSet<&str>) -> Result<(), Status> {
    require_feature(state, Feature::PLANS)?;
    names.difference(&state.policy_defs().plans()).next().map_or(Ok(()), |name| {
        let shown: String = name.chars().take(quorate_core::caps::POLICY_NAME_BYTES).collect();
        Err(Status::not_found(format!("no plan is named {shown:?}; `quorate plan ls` lists them")))
    })
}

fn ensure_recorded(state: &ControlState, name: &str) -> Result<(), Status> {
    require_feature(state, Feature::PLANS)?;
    if !policy_named(state, name)?.record_usage {
        return Err(Status::invalid_argument(format!(
            "policy {name:?} does not record usage; set record_usage = true in a fixed_window policy, or read one key \
             with `quorate explain`"
        )));
    }
    Ok(())
}
