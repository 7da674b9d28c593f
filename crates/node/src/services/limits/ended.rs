//! Finds out whether a repeated grant has been refunded, settled or has expired, and what stays charged.
//!
//! Each shard sends the state of the grant's follow-up along with the stored answer. Only the keys that a split has since
//! separated from that answer take another round trip.
//!
//! Invariant: a reservation is reported as expired only if the follow-up that [decides](super::corrections) for its
//! handle is still empty when its own shard's time has reached the expiry. The others must be empty too: a backup saves each
//! shard at its own time, so after a restore they may hold a correction that the deciding one lacks.

use quorate_proto::v1;
use quorate_proto::v1::ended::Cause;
use tonic::Status;

use super::multi_shard::Outcome;
use super::sharded::{ChargeKind, Decided, Part, ShardedCheck};
use crate::services::forward::errors::{charged, mismatch};
use crate::services::forward::{Outgoing, ServiceCall};
use crate::services::node_command::range_from_wire;

impl ServiceCall {
    /// Returns how the grant with this `decision` has ended, or `None` if it stands or the shards cannot tell.
    pub(super) async fn ended(
        &self,
        check: &ShardedCheck,
        outcomes: &[Outcome],
        decision: &v1::CheckResponse,
    ) -> Result<Option<v1::Ended>, Status> {
        if !outcomes.iter().filter_map(Outcome::decided).any(|decided| decided.replayed) {
            return Ok(None);
        }
        let charged = decision.limits.iter().map(|limit| if limit.charged { limit.cost } else { 0 });
        let mut ended = v1::Ended { charged: charged.collect(), ..Default::default() };
        for (number, (part, decided, grant)) in self.grants(check, outcomes).into_iter().enumerate() {
            let mut pending: Vec<&v1::HashedCharge> = grant.charges.iter().collect();
            while decided.replayed
                && let Some(first) = pending.first()
            {
                let Some(state) = self.grant_state(decided, &grant, first.ring_hash).await? else { return Ok(None) };
                let is_deciding = number == 0 && pending.len() == grant.charges.len();
                let range = range_from_wire(state.range);
                let charges: Vec<_> = pending.extract_if(.., |charge| range.contains(charge.ring_hash)).collect();
                let units = match (state.cause(), state.charged.as_ref()) {
                    (Cause::Unspecified, _) => {
                        if is_deciding && has_expired(check.kind, decided, &state) {
                            ended.set_cause(Cause::Expired);
                        } else if ended.cause() == Cause::Expired && state.until_us.is_none() {
                            return Ok(None);
                        }
                        continue;
                    }
                    (_, Some(charged)) => charged.units.clone(),
                    (Cause::Refunded, None) => vec![0; charges.len()],
                    (_, None) => return Ok(None),
                };
                ended.cause = state.cause;
                for (charge, units) in charges.into_iter().zip(units) {
                    let (limit, _) = part.answers(decided).nth(charge.index as usize).ok_or_else(mismatch)?;
                    let is_same =
                        |it: &v1::LimitAnswer| it.policy == limit.request.policy && it.key == limit.request.key;
                    ended.charged[decision.limits.iter().position(is_same).ok_or_else(mismatch)?] = charge.kept + units;
                }
            }
        }
        Ok((ended.cause() != Cause::Unspecified).then_some(ended))
    }

    /// Returns the parts of a granted check that have charged something, oldest first. A denial has none.
    pub(super) fn grants<'a>(
        &self,
        check: &'a ShardedCheck,
        outcomes: &'a [Outcome],
    ) -> Vec<(&'a Part, &'a Decided, v1::Grant)> {
        if !outcomes.iter().all(Outcome::is_allowed) {
            return Vec::new();
        }
        let parts = check.parts.iter().zip(outcomes.iter().filter_map(Outcome::decided));
        let mut grants: Vec<_> = parts
            .filter_map(|(part, decided)| Some((part, decided, part.grant(&self.state, decided, |_| true)?)))
            .collect();
        grants.sort_by_key(|(_, decided, _)| decided.receipt.stamp);
        grants
    }

    /// Returns the state of a replayed `grant` in a range that contains `hash`, unless a leader is too old to report it.
    pub(super) async fn grant_state(
        &self,
        decided: &Decided,
        grant: &v1::Grant,
        hash: u64,
    ) -> Result<Option<Box<v1::GrantState>>, Status> {
        if decided.grant_state.as_ref().is_none_or(|state| range_from_wire(state.range).contains(hash)) {
            return Ok(decided.grant_state.clone());
        }
        let asked = Box::pin(self.send(hash, Outgoing::state_of(grant.receipt))).await;
        let Some(state) = asked.map_err(|status| charged(status, true))?.grant_state else { return Ok(None) };
        if state.until_us.is_none() && decided.claim_until.is_some_and(|until| until.0 <= state.now_us) {
            return Err(charged(Status::unavailable("the stored answer has just expired; repeat the call"), true));
        }
        Ok(Some(state))
    }
}

/// Returns whether an uncorrected part is a reservation that its shard would no longer settle.
fn has_expired(kind: ChargeKind, decided: &Decided, state: &v1::GrantState) -> bool {
    let ChargeKind::Reserve { ttl, .. } = kind else { return false };
    state.until_us.is_some() && decided.receipt.stamp.saturating_add(ttl).0 <= state.now_us
}
