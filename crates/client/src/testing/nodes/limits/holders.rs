//! Follows the attempts of request IDs: their holds, their give-ups, and the IDs that they have moved on from.

use std::collections::{HashMap, HashSet};

use quorate_core::{Micros, Stamp, reasons};
use quorate_proto::convert::limits::{self, Repeat, StoredAnswer};
use quorate_proto::v1::give_up_request::Call;
use quorate_proto::{trailers, v1};
use tonic::Status;

use super::corrections::Correction;
use super::records::{Identity, Name, Stored};
use super::{Reply, invalid, refused, respond};
use crate::testing::nodes::state::ClusterState;

/// The state of attempts that outlasts the answers of their IDs.
#[derive(Default)]
pub(super) struct Attempts {
    pub(super) given_up: HashSet<(Name, u64)>,
    /// The time until which each ID leads to its successor.
    superseded: HashMap<Name, Stamp>,
}

impl ClusterState {
    /// Fails if the call's attempt has been given up, or must move on.
    pub(super) fn admit_attempt(&mut self, identity: &Identity) -> Result<(), Status> {
        let (attempts, now) = (&self.records.attempts, self.clock.stamp());
        let Some(attempt) = identity.attempt else { return Ok(()) };
        if attempt.moves_on && attempts.superseded.get(&identity.name).is_some_and(|until| now < *until) {
            return Err(self.supersede(identity));
        }
        let is_given_up = attempts.given_up.contains(&(identity.name.clone(), attempt.number));
        if is_given_up { Err(invalid(reasons::GIVEN_UP)) } else { Ok(()) }
    }

    /// Makes a repeat of `call` hold the stored answer at `index`, and returns its decision. Fails if it must move on.
    pub(super) fn hold(
        &mut self,
        identity: &Identity,
        index: usize,
        call: &v1::LimitsCheckRequest,
    ) -> Result<v1::CheckResponse, Status> {
        let mut decision = self.merge(&self.records.charges[index]);
        let ended = self.ended(index);
        let charged = &mut self.records.charges[index];
        let is_abandoned = charged.holders.as_ref().is_some_and(HashSet::is_empty);
        match (&mut charged.holders, identity.attempt) {
            _ if is_abandoned => {}
            (Some(holders), Some(attempt)) => drop(holders.insert(attempt.number)),
            (holders, _) => *holders = None,
        }
        let stored = if charged.is_granted() {
            StoredAnswer::Grant { ended: ended.as_ref(), is_abandoned }
        } else {
            StoredAnswer::Denial {
                is_finished: charged.parts.iter().flat_map(|it| &it.orders).count() == call.limits.len(),
            }
        };
        let peeked = match limits::treat_repeat(identity.attempt.unwrap_or_default(), stored) {
            Repeat::Replay => return Ok(decision),
            Repeat::MoveOn => return Err(self.supersede(identity)),
            Repeat::Peek => self.charge(&v1::LimitsCheckRequest { peek: true, ..call.clone() }, None).ok(),
            Repeat::ReplayAged => None,
        };
        let has_lapsed = limits::refresh_denial(&mut decision, peeked.map(|it| self.merge(&it)), self.clock.stamp());
        if has_lapsed { Err(self.supersede(identity)) } else { Ok(decision) }
    }

    fn supersede(&mut self, identity: &Identity) -> Status {
        let ttl = identity.until.0 - self.clock.stamp().0;
        self.records.attempts.superseded.insert(identity.name.clone(), identity.until.saturating_add(Micros(ttl / 2)));
        refused(trailers::SUPERSEDED, reasons::SUPERSEDED)
    }

    pub(super) fn give_up(&mut self, request: v1::GiveUpRequest) -> Reply {
        let identity = match request.call {
            Some(Call::Check(it)) => self.identify_check(&mut it.call.unwrap_or_default(), it.request)?,
            Some(Call::Reserve(it)) => self.identify_reservation(&mut it.call.unwrap_or_default(), it.request)?.0,
            None => None,
        };
        let Some(identity @ Identity { attempt: Some(v1::Attempt { number, .. }), .. }) = identity else {
            return Err(invalid("the give-up needs a check or a reservation, with its request ID and attempt"));
        };
        self.records.attempts.given_up.insert((identity.name.clone(), number));
        if let Ok(Some(Stored::Charge(index))) = self.recall(Some(&identity))
            && let Some(holders) = &mut self.records.charges[index].holders
            && holders.remove(&number)
            && holders.is_empty()
            && self.ended(index).is_none()
        {
            return self.spend(index, Correction::Refund);
        }
        Ok(respond(&v1::CorrectionResponse::default(), false))
    }
}
