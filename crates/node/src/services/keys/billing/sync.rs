//! Reads a key's revision, replaces its whole subscription, and audits that.

use quorate_core::{Assign, ChangeTime, PlanSync, reasons};
use quorate_proto::convert::keys::{check_key, plan_sync};
use quorate_proto::trailers;
use quorate_proto::v1::{self, keys_call};
use tonic::Status;

use super::assignments::{ensure_may_change, time};
use crate::auth::{Action, Scope};
use crate::services::forward::errors::refused;
use crate::services::forward::{Served, ServiceCall, ShardLeader};
use crate::services::keys::batch::Audited;
use crate::services::keys::invalid;

impl ServiceCall {
    pub(in crate::services::keys) async fn plan_revision(
        self,
        request: v1::PlanRevisionRequest,
    ) -> Result<v1::PlanRevisionResponse, Status> {
        check_key(&request.key)?;
        let call = keys_call::Call::Revision(request.clone());
        self.write_one(&request.key, call, |reply| reply.revision).await?.change
    }

    pub(in crate::services::keys) async fn sync_plan(
        mut self,
        request: v1::PlanSyncRequest,
    ) -> Result<v1::PlanChangeResult, Status> {
        let sync = plan_sync(&request)?;
        self.permit_plans(sync.plan.as_deref().into_iter().chain(next_plan(&sync)).collect()).await?;
        let call = keys_call::Call::SyncPlan(request.clone());
        let written = self.write_one(&request.key, call, |mut reply| reply.assigned.pop()?.result).await?;

        // An earlier attempt may have made the change, and the revision stale, through a node that stopped before its entry.
        let result = written.change.as_ref().ok();
        let may_have_changed =
            written.had_lost_attempt || result.is_some_and(|it| self.attempt.is_resend || it.previous != it.current);
        if may_have_changed && !request.dry_run {
            self.audit_changes(Action::PlanSync, [audited(&request.key, &sync, result)]);
        }
        let mut result = written.change?;
        if result.ignored {
            return Err(refused(trailers::STALE_REVISION, reasons::STALE_REVISION));
        }
        self.hide_foreign_warnings(&mut result);
        Ok(result)
    }
}

impl ShardLeader<'_> {
    pub(crate) async fn plan_revision(&self, key: &str) -> Served {
        let command = Assign::read_revision(&self.state.ring_secret(), &self.state.table_secret(), key);
        if !self.request.patterns.is_empty() {
            self.tick().await?;
            let scope = Scope::new(&self.request.patterns);
            self.read(|view| ensure_may_change(view.shard, &command, scope.plan_filter(view.shard.policy_defs())))?;
        }
        let answer = self.change_one(command.into()).await?;
        let revision = answer.revision().map(|revision| v1::PlanRevisionResponse { revision: revision.to_string() });
        Ok(v1::KeysReply { revision, ..Default::default() })
    }

    /// Like [`change_plans`](Self::change_plans), for one sync. Its refusal fails the call.
    pub(crate) async fn sync_plan(&self, request: &v1::PlanSyncRequest) -> Served {
        let sync = request.sync().map_err(invalid)?;
        let command = Assign::sync(&self.state.ring_secret(), &self.state.table_secret(), &request.key, sync);
        let mut reply = self.assign_all(vec![command.with_top_up(request.top_up)], request.dry_run).await?;
        let refusal = reply.assigned.first_mut().and_then(|outcome| outcome.error.take());
        refusal.map_or(Ok(reply), Err)
    }
}

fn next_plan(sync: &PlanSync) -> Option<&str> {
    sync.next.as_ref()?.plan.as_deref()
}

fn audited<'a>(key: &'a str, sync: &'a PlanSync, result: Option<&'a v1::PlanChangeResult>) -> Audited<'a> {
    let before = result.and_then(|result| result.previous.as_ref());
    let old = before.and_then(|it| it.assignment.as_ref()).map(|it| &*it.plan);
    let was_scheduled = before.and_then(|it| it.scheduled.as_ref());
    let new = sync.plan.as_deref();

    let mut details = Vec::from_iter(new.is_none().then(|| "no plan".to_owned()));
    details.extend(old.filter(|old| new != Some(*old)).map(|old| format!("from {old}")));
    details.extend(sync.anchor.map(|anchor| format!("anchor {anchor}")));
    if let Some(next) = &sync.next {
        let at = match next.at {
            ChangeTime::At { instant, .. } => time(instant),
            _ => "the period's end".to_owned(),
        };
        details.push(format!("then {} at {at}", next.plan.as_deref().unwrap_or("no plan")));
        details.extend(next.anchor.map(|anchor| format!("with anchor {anchor}")));
    } else if was_scheduled.is_some() {
        details.push("drops the scheduled change".to_owned());
    }
    let target = new.or(old).or(next_plan(sync)).or_else(|| Some(&*was_scheduled?.assignment.as_ref()?.plan));
    Audited {
        target: target.unwrap_or_default(),
        key,
        detail: details.join(", "),
        is_confirmed: result.is_some_and(|result| !result.ignored),
    }
}
