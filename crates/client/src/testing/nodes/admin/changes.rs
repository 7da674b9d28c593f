//! The admin calls that write. A call with many keys is validated as a whole, and then goes on after a shard's refusal.

use quorate_core::{Assign, Erase, ShardCommand};
use quorate_proto::convert::{keys, preview_to_wire};
use quorate_proto::{trailers, v1};

use super::{AdminCall, RING, Reply, TABLE, mismatch, reasons, refused};

impl AdminCall<'_> {
    /// Sets the overrides of `request`, and removes those that have no numbers.
    pub(super) fn change_overrides(&mut self, request: &v1::OverrideSetRequest) -> Reply<v1::OverrideSetResponse> {
        let mut overrides = request.clone().merged().overrides;
        keys::check_overrides(&overrides, |_| Ok(()))?;
        for wire in overrides.iter_mut().filter(|wire| wire.numbers.is_some()) {
            if let Some(lifetime) = wire.lifetime_us.take() {
                wire.until_us = Some(self.state.clock.stamp().0.saturating_add(lifetime));
            }
            keys::check_override(&self.state.policies, wire)?;
        }
        let changes = Vec::from_iter(overrides.into_iter().map(|wire| self.change_override(wire, request)));
        Ok(v1::OverrideSetResponse { changes: changes.into_iter().collect::<Reply<_>>()? })
    }

    fn change_override(&mut self, wire: v1::KeyOverride, all: &v1::OverrideSetRequest) -> Reply<v1::OverrideChange> {
        let policy = keys::policy_named(&self.state.policies, &wire.policy)?.id;
        let key = wire.key.clone();
        let preview = self.owner(&key)?.preview_override(policy, wire, all.top_up);
        let (command, mut change) = preview.map_err(|_| mismatch())?;
        if !all.dry_run && (change.current != change.previous || self.is_resend) {
            match self.change_once(&key, command)? {
                (answer, true) => keys::complete_override(&mut change, &answer),
                (_, false) => change.previous.clone_from(&change.current),
            }
        }
        Ok(change)
    }

    pub(super) fn change_plans(&mut self, request: &v1::PlanChangeRequest) -> Reply<v1::PlanChangeResponse> {
        let changes = keys::plan_changes(request)?;
        let plans = Vec::from_iter(request.changes.iter().filter_map(|wire| wire.plan.as_deref()));
        keys::check_plans(&self.state.policies, &plans)?;
        let results = Vec::from_iter(changes.into_iter().map(|change| {
            let top_up = request.top_up && change.assignment().is_some();
            self.assign(&Assign::new(&RING, &TABLE, change).with_top_up(top_up), request.dry_run)
        }));
        Ok(v1::PlanChangeResponse { results: results.into_iter().collect::<Reply<_>>()? })
    }

    pub(super) fn sync_plan(&mut self, request: &v1::PlanSyncRequest) -> Reply<v1::PlanChangeResult> {
        let sync = keys::plan_sync(request)?;
        let next = sync.next.as_ref().and_then(|next| next.plan.as_deref());
        keys::check_plans(&self.state.policies, &Vec::from_iter(sync.plan.as_deref().into_iter().chain(next)))?;
        let command = Assign::sync(&RING, &TABLE, &request.key, sync).with_top_up(request.top_up);
        match self.assign(&command, request.dry_run)? {
            result if result.ignored => Err(keys::refused(trailers::STALE_REVISION, reasons::STALE_REVISION)),
            result => Ok(result),
        }
    }

    fn assign(&mut self, command: &Assign, is_dry_run: bool) -> Reply<v1::PlanChangeResult> {
        let view = self.owner(command.key())?;
        let (mut result, stores) = preview_to_wire(view.shard, view.now, command).map_err(refused)?;
        if !is_dry_run && (stores || self.is_resend) {
            match self.change_once(command.key(), command.clone().into()) {
                Ok((_, false)) => (result.current, result.ignored) = (result.previous.clone(), false),
                Err(status) if !result.ignored => return Err(status),
                _ => {}
            }
        }
        Ok(result)
    }

    pub(super) fn read_revision(&mut self, request: &v1::PlanRevisionRequest) -> Reply<v1::PlanRevisionResponse> {
        let shard = self.owner(&request.key)?.shard.id();
        let (answer, _) = self.apply(shard, Assign::read_revision(&RING, &TABLE, &request.key).into())?;
        Ok(v1::PlanRevisionResponse { revision: answer.revision().ok_or_else(mismatch)?.to_string() })
    }

    pub(super) fn change_credits(&mut self, request: &v1::CreditsChangeRequest) -> Reply<v1::CreditsChangeResponse> {
        let change = keys::credit_change(request)?;
        let policy = keys::policy_with_credits(&self.state.policies, &request.policy)?.id;
        let key = self.owner(&request.key)?.fingerprint(policy, &request.key);
        let (answer, _) = self.change_once(&request.key, ShardCommand::credit(policy, key, change))?;
        answer.credited().map(Into::into).ok_or_else(mismatch)
    }

    pub(super) fn change_all_credits(
        &mut self,
        request: &v1::CreditsChangeAllRequest,
    ) -> Reply<v1::CreditsChangeAllResponse> {
        let changes = keys::credit_changes(request)?;
        let policy = keys::policy_with_credits(&self.state.policies, &request.policy)?.id;
        let mut results = Vec::new();
        for (wire, change) in request.changes.iter().zip(changes) {
            let key = self.owner(&wire.key)?.fingerprint(policy, &wire.key);
            results.push(match self.apply(self.state.shard_of(&wire.key), ShardCommand::credit(policy, key, change)) {
                Ok((answer, _)) => (&answer).into(),
                Err(status) if status.code() == tonic::Code::InvalidArgument => {
                    let refusal = v1::Error { message: status.message().to_owned(), ..v1::Error::default() };
                    v1::CreditsResult { refusal: Some(refusal), ..Default::default() }
                }
                Err(status) => return Err(status),
            });
        }
        Ok(v1::CreditsChangeAllResponse { results })
    }

    pub(super) fn unblock(&mut self, request: &v1::NamedKey) -> Reply<v1::UnblockResponse> {
        let policy = keys::policy_named(&self.state.policies, &request.policy)?.id;
        let key = self.owner(&request.key)?.fingerprint(policy, &request.key);
        let (answer, _) = self.change_once(&request.key, ShardCommand::unblock(policy, key))?;
        Ok(v1::UnblockResponse { was_blocked: answer.was_present() })
    }

    pub(super) fn erase(&mut self, request: &v1::EraseRequest) -> Reply<v1::EraseResponse> {
        let view = self.owner(&request.key)?;
        let command = Erase::new(&RING, &TABLE, &request.key).with_force(request.force);
        let erased = view.shard.billing().erasure(view.now, &command).map_err(refused)?;
        let is_new = request.dry_run || self.change_once(&request.key, command.into())?.1;
        Ok(if is_new { erased.into() } else { v1::EraseResponse::default() })
    }
}
