//! The `Plans` gRPC service: assignments and recorded usage, which live in the shards that own their keys.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_proto::convert::{assignment_from_wire, numbers_to_wire};
use quorate_proto::v1::{self, keys_call, plans_server};
use tonic::{Request, Response, Status};

use super::batch::{Audited, Batch, all_or_error, check_count};
use super::paging::{Remaining, page_size};
use super::{Keys, check_key};
use crate::auth::Action;
use crate::control::{ControlState, Feature};
use crate::services::admin::Cluster;
use crate::services::forward::{Call, Repeat, policy_named, require_feature};

type Reply<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl<C: Cluster> plans_server::Plans for Keys<C> {
    async fn assign(&self, request: Request<v1::PlanAssignRequest>) -> Reply<v1::PlanAssignResponse> {
        self.forwarder.handle(request, Call::assign).await
    }

    async fn unassign(&self, request: Request<v1::PlanUnassignRequest>) -> Reply<v1::PlanAssignResponse> {
        self.forwarder.handle(request, Call::unassign).await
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
}

impl Batch for v1::PlanAssignRequest {
    type Change = v1::AssignmentChange;
    const NOUN: &str = "assignments";

    fn keys(&self) -> Vec<&str> {
        self.assignments.iter().map(|wire| wire.key.as_str()).collect()
    }

    fn part(&self, indexes: &[usize]) -> keys_call::Call {
        let assignments = indexes.iter().map(|at| self.assignments[*at].clone()).collect();
        keys_call::Call::Assign(v1::PlanAssignRequest { assignments, top_up: self.top_up })
    }

    fn outcome(reply: &v1::KeysReply, nth: usize) -> Option<Result<v1::AssignmentChange, &v1::Error>> {
        let v1::AssignmentOutcome { previous, error } = reply.assigned.get(nth)?;
        Some(error.as_ref().map_or_else(|| Ok(v1::AssignmentChange { previous: previous.clone() }), Err))
    }
}

impl Call {
    async fn assign(mut self, request: v1::PlanAssignRequest) -> Result<v1::PlanAssignResponse, Status> {
        check_assignments(&request)?;
        self.permit_plans(request.assignments.iter().map(|wire| wire.plan.as_str()).collect()).await?;
        self.write_assignments(request, Action::PlanAssign).await
    }

    async fn unassign(mut self, request: v1::PlanUnassignRequest) -> Result<v1::PlanAssignResponse, Status> {
        let assignments = request.keys.into_iter().map(|key| v1::Assignment { key, ..Default::default() }).collect();
        let request = v1::PlanAssignRequest { assignments, top_up: false };
        check_assignments(&request)?;
        self.permit_plans(BTreeSet::new()).await?;
        self.write_assignments(request, Action::PlanUnassign).await
    }

    /// Fails unless the cluster has plans, all of `names` exist, and the caller may use them.
    async fn permit_plans(&mut self, names: BTreeSet<&str>) -> Result<(), Status> {
        self.validated(|state| ensure_plans(state, &names)).await?;
        let mut policies = names.iter().flat_map(|name| self.state.policy_defs().plan(name));
        policies.try_for_each(|(policy, _)| self.access.permit_policy(&policy.name))
    }

    async fn write_assignments(
        &mut self,
        request: v1::PlanAssignRequest,
        action: Action,
    ) -> Result<v1::PlanAssignResponse, Status> {
        let written = self.write(&request).await?;
        let changed = request.assignments.iter().zip(&written).filter_map(|(wire, one)| {
            let previous = one.change.as_ref().ok().and_then(|change| change.previous.as_ref());
            let current = Some(wire).filter(|wire| !wire.plan.is_empty());
            let anchor = assignment_from_wire(wire).ok()?.anchor.map(|anchor| format!("anchor {anchor}"));
            let left =
                current.and(previous).filter(|old| old.plan != wire.plan).map(|old| format!("from {}", old.plan));
            (one.had_lost_attempt || (one.change.is_ok() && current != previous)).then(|| Audited {
                target: current.or(previous).map_or("", |it| &it.plan),
                key: &wire.key,
                detail: left.into_iter().chain(anchor).collect::<Vec<_>>().join(", "),
                is_confirmed: one.change.is_ok(),
            })
        });
        self.audit_changes(action, changed);
        Ok(v1::PlanAssignResponse { changes: all_or_error::<v1::PlanAssignRequest>(written, false)? })
    }

    /// Returns the number of keys of each plan that has any.
    pub(in crate::services) async fn plan_sizes(&self) -> Result<BTreeMap<String, u64>, Status> {
        let (mut remaining, mut sizes) = (Remaining::from_token(b"")?, BTreeMap::new());
        let ask = |_| self.request(keys_call::Call::PlanSizes(v1::PlanListRequest {}));
        while !remaining.is_empty() {
            for plan in self.page(&mut remaining, page_size(0), ask, |reply| (reply.plans, Bytes::new())).await? {
                *sizes.entry(plan.name).or_default() += plan.keys;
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
            keys: sizes.get(name).copied().unwrap_or(0),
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
            reply.members.retain(|member| is_covered(&member.plan));
            (reply.members, reply.next_cursor)
        };
        let assignments = self.page(&mut remaining, part.page_size, ask, take).await?;
        Ok(v1::PlanMembersResponse { assignments, next_page_token: remaining.to_token() })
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
        let usage = self.page(&mut remaining, part.page_size, ask, |reply| (reply.usage, reply.next_cursor)).await?;
        Ok(v1::UsageResponse { usage: mark_gaps(&self.state, usage), next_page_token: remaining.to_token() })
    }

    async fn get_usage(mut self, request: v1::NamedKey) -> Result<v1::UsageResponse, Status> {
        self.access.permit_policy(&request.policy)?;
        check_key(&request.key)?;
        self.validated(|state| ensure_recorded(state, &request.policy)).await?;
        let hash = self.hash_of(&request.key);
        let reply =
            self.ask_leader(hash, self.request(keys_call::Call::KeyUsage(request)), Repeat::Allowed).await.reply?;
        Ok(v1::UsageResponse { usage: mark_gaps(&self.state, reply.usage), next_page_token: String::new() })
    }
}

/// Marks the windows that a restore may have taken usage from.
fn mark_gaps(state: &ControlState, mut usage: Vec<v1::WindowUsage>) -> Vec<v1::WindowUsage> {
    let gaps = state.gaps();
    for window in &mut usage {
        window.incomplete = gaps.iter().any(|gap| window.start_us < gap.end && gap.start < window.end_us);
    }
    usage
}

/// Fails unless the cluster has plans, and all of `names` exist.
fn ensure_plans(state: &ControlState, names: &BTreeSet<&str>) -> Result<(), Status> {
    require_feature(state, Feature::PLANS)?;
    names.difference(&state.policy_defs().plans()).next().map_or(Ok(()), |name| {
        let shown: String = name.chars().take(quorate_core::caps::POLICY_NAME_BYTES).collect();
        Err(Status::not_found(format!("no plan is named {shown:?}; `quorate plan ls` lists them")))
    })
}

/// Checks the number of assignments, their keys and their anchors.
fn check_assignments(request: &v1::PlanAssignRequest) -> Result<(), Status> {
    check_count(request.assignments.len(), "keys")?;
    let mut seen = BTreeSet::new();
    for wire in &request.assignments {
        check_key(&wire.key)?;
        let invalid =
            |problem: &str| Status::invalid_argument(format!("invalid assignment of key {:?}: {problem}", wire.key));
        assignment_from_wire(wire).map_err(|problem| invalid(&problem.to_string()))?;
        if !seen.insert(&wire.key) {
            return Err(invalid("it appears twice in the request; keep one"));
        }
    }
    Ok(())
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
