//! The `Plans` gRPC service, and its listings of plans and their keys.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_proto::convert::keys::{check_plans, list_plans, page_size};
use quorate_proto::v1::{self, keys_call, plans_server};
use tonic::{Request, Status};

use crate::services::admin::Cluster;
use crate::services::admin::catch_up::Freshness;
use crate::services::forward::{Served, ServiceCall, ShardLeader};
use crate::services::keys::paging::Remaining;
use crate::services::keys::{Keys, Reply};

#[tonic::async_trait]
impl<C: Cluster> plans_server::Plans for Keys<C> {
    async fn assign(&self, request: Request<v1::PlanAssignRequest>) -> Reply<v1::PlanAssignResponse> {
        self.forwarder.handle_change(request, ServiceCall::assign).await
    }

    async fn unassign(&self, request: Request<v1::PlanUnassignRequest>) -> Reply<v1::PlanAssignResponse> {
        self.forwarder.handle_change(request, ServiceCall::assign).await
    }

    async fn change(&self, request: Request<v1::PlanChangeRequest>) -> Reply<v1::PlanChangeResponse> {
        self.forwarder.handle_change(request, ServiceCall::change_plans).await
    }

    async fn revision(&self, request: Request<v1::PlanRevisionRequest>) -> Reply<v1::PlanRevisionResponse> {
        // A repeat makes no revision stale, so it needs no record.
        self.forwarder.handle(request, ServiceCall::plan_revision).await
    }

    async fn sync(&self, request: Request<v1::PlanSyncRequest>) -> Reply<v1::PlanChangeResult> {
        self.forwarder.handle_change(request, ServiceCall::sync_plan).await
    }

    async fn list(&self, request: Request<v1::PlanListRequest>) -> Reply<v1::PlanListResponse> {
        self.forwarder.handle(request, |call, _| call.list_plans()).await
    }

    async fn members(&self, request: Request<v1::PlanMembersRequest>) -> Reply<v1::PlanMembersResponse> {
        self.forwarder.handle(request, ServiceCall::list_members).await
    }

    async fn usage_list(&self, request: Request<v1::UsageListRequest>) -> Reply<v1::UsageResponse> {
        self.forwarder.handle(request, ServiceCall::list_usage).await
    }

    async fn usage_get(&self, request: Request<v1::NamedKey>) -> Reply<v1::UsageResponse> {
        self.forwarder.handle(request, ServiceCall::get_usage).await
    }

    async fn credits_change(&self, request: Request<v1::CreditsChangeRequest>) -> Reply<v1::CreditsChangeResponse> {
        self.forwarder.handle_change(request, ServiceCall::change_credits).await
    }

    async fn credits_change_all(
        &self,
        request: Request<v1::CreditsChangeAllRequest>,
    ) -> Reply<v1::CreditsChangeAllResponse> {
        self.forwarder.handle_change(request, ServiceCall::change_all_credits).await
    }

    async fn credits_get(&self, request: Request<v1::NamedKey>) -> Reply<v1::KeyCredits> {
        self.forwarder.handle(request, ServiceCall::get_credits).await
    }

    async fn credits_list(&self, request: Request<v1::CreditsListRequest>) -> Reply<v1::CreditsListResponse> {
        self.forwarder.handle(request, ServiceCall::list_credits).await
    }

    async fn credits_export(&self, request: Request<v1::CreditsExportRequest>) -> Reply<v1::CreditsExportResponse> {
        self.forwarder.handle(request, ServiceCall::export_credits).await
    }

    async fn credits_recovery(
        &self,
        request: Request<v1::CreditsRecoveryRequest>,
    ) -> Reply<v1::CreditsRecoveryResponse> {
        self.forwarder.handle(request, ServiceCall::describe_recovery).await
    }
}

impl ServiceCall {
    /// Fails unless all of `names` exist, and the caller may use them.
    pub(in crate::services::keys) async fn permit_plans(&mut self, names: BTreeSet<&str>) -> Result<(), Status> {
        let names = Vec::from_iter(names);
        self.validated(|state| check_plans(state.policy_defs(), &names)).await?;
        let mut policies = names.iter().flat_map(|name| self.state.policy_defs().plan(name));
        policies.try_for_each(|(policy, _)| self.access.permit_policy(&policy.name))
    }

    /// Returns all plans, with the numbers of their assigned and scheduled keys.
    pub(in crate::services) async fn plans(&self) -> Result<Vec<v1::Plan>, Status> {
        let (mut remaining, mut plans) = (Remaining::from_token(b"")?, Vec::new());
        let ask = |_| self.request(keys_call::Call::PlanSizes(v1::PlanListRequest {}));
        while !remaining.is_empty() {
            plans.extend(self.page(&mut remaining, page_size(0), ask, |reply| (reply.plans, Bytes::new())).await?);
            plans = list_plans(self.state.policy_defs(), plans);
        }
        Ok(plans)
    }

    async fn list_plans(mut self) -> Result<v1::PlanListResponse, Status> {
        self.permit_plans(BTreeSet::new()).await?;
        if self.catch_up().await? == Freshness::Stale {
            self.label_stale();
        }
        let mut plans = self.plans().await?;
        let is_covered = self.access.scope().plan_filter(self.state.policy_defs());
        plans.retain(|plan| is_covered(&plan.name));
        Ok(v1::PlanListResponse { plans })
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
}

impl ShardLeader<'_> {
    pub(crate) async fn plan_sizes(&self) -> Served {
        let (plans, reply) = self.step(0, |view, _, _| Ok((view.plan_sizes(), Bytes::new()))).await?;
        Ok(v1::KeysReply { plans, ..reply })
    }

    pub(crate) async fn list_members(&self, request: &v1::PlanMembersRequest) -> Served {
        let step = self.step(request.page_size, |view, cursor, max| Ok(view.members(request, cursor, max)));
        let (subscriptions, reply) = step.await?;
        if request.with_scheduled {
            return Ok(v1::KeysReply { subscriptions, ..reply });
        }
        Ok(v1::KeysReply { members: subscriptions.into_iter().filter_map(|it| it.assignment).collect(), ..reply })
    }
}
