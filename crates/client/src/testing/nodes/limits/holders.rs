//! Follows the attempts of request IDs: their holds, their give-ups, and the IDs that they have moved on from.

use std::collections::{HashMap, HashSet};

use quorate_core::{Micros, Stamp, reasons};
use quorate_proto::convert::limits::{self, StoredAnswer};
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
        match attempts.given_up.contains(&(identity.name.clone(), attempt.number)) {
            true => Err(invalid(reasons::GIVEN_UP)),
            false => Ok(()),
        }
    }

    /// Makes a repeat hold the stored answer at `index`. Fails if it must move on.
    pub(super) fn hold(&mut self, identity: &Identity, index: usize) -> Result<(), Status> {
        let ended = self.ended(index);
        let (now, charged) = (self.clock.stamp(), &mut self.records.charges[index]);
        let is_abandoned = charged.holders.as_ref().is_some_and(HashSet::is_empty);
        match (&mut charged.holders, identity.attempt) {
            _ if is_abandoned => {}
            (Some(holders), Some(attempt)) => drop(holders.insert(attempt.number)),
            (holders, _) => *holders = None,
        }
        let stored = if charged.is_granted() {
            StoredAnswer::Grant { ended: ended.as_ref(), is_abandoned }
        } else {
            let mut denied = charged.parts.iter().filter(|part| !part.decision.allowed);
            StoredAnswer::Denial {
                is_finished: charged.parts.iter().map(|part| part.orders.len()).sum::<usize>() == charged.limits.len(),
                has_lapsed: denied.all(|part| limits::has_lapsed(&part.decision, &part.receipt, now)),
            }
        };
        if limits::moves_on(identity.attempt.unwrap_or_default(), stored) {
            Err(self.supersede(identity))
        } else {
            Ok(())
        }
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
