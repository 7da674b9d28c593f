//! Converts the messages about credits.

use quorate_core::{Answer, CreditChange, CreditLot, Credited, Expiry, KeyCredits, Stamp};

use super::{Malformed, refusal_to_wire};
use crate::v1;
use crate::v1::credits_change_request::{Action, Expiry as WireExpiry};

impl v1::CreditsChangeRequest {
    /// Returns the request for `change` under `policy`.
    pub fn new(policy: &str, change: CreditChange) -> Self {
        let expiry = match change.expiry {
            Expiry::At { instant, .. } => Some(WireExpiry::ExpiresUs(instant.0)),
            Expiry::PeriodEnd => Some(WireExpiry::PeriodEnd(true)),
            _ => None,
        };
        let action = Some(match (change.units, change.void_units) {
            (_, Some(units)) => Action::VoidUnits(units),
            (Some(units), None) => Action::Add(units),
            (None, None) => Action::Void(true),
        });
        Self { policy: policy.to_owned(), key: change.key, id: change.id, action, expiry }
    }

    /// Returns the requested change.
    ///
    /// # Errors
    /// Fails if the request neither adds nor voids.
    pub fn change(&self) -> Result<CreditChange, Malformed> {
        let change = match self.action {
            Some(Action::Add(units)) => CreditChange::add(&self.key, &self.id, units),
            Some(Action::Void(true)) => CreditChange::void(&self.key, &self.id),
            Some(Action::VoidUnits(units)) => CreditChange::partial_void(&self.key, &self.id, units),
            _ => return Err(Malformed::new("action", "missing; set add, void or void_units")),
        };
        Ok(match self.expiry {
            Some(WireExpiry::ExpiresUs(at)) => change.expires(Stamp(at)),
            Some(WireExpiry::PeriodEnd(true)) => change.expires(Expiry::PeriodEnd),
            _ => change,
        })
    }
}

#[doc(hidden)]
impl From<&Answer> for v1::CreditsResult {
    fn from(answer: &Answer) -> Self {
        match answer {
            Answer::Refused(refusal) => Self { refusal: Some(refusal_to_wire(refusal)), ..Self::default() },
            answer => Self { credited: answer.credited().map(Into::into), ..Self::default() },
        }
    }
}

impl From<Credited> for v1::CreditsChangeResponse {
    fn from(Credited { changed, units, balance, .. }: Credited) -> Self {
        Self { changed, units, balance }
    }
}

impl From<v1::CreditsChangeResponse> for Credited {
    fn from(wire: v1::CreditsChangeResponse) -> Self {
        let mut credited = Credited::default();
        credited.changed = wire.changed;
        credited.units = wire.units;
        credited.balance = wire.balance;
        credited
    }
}

impl From<KeyCredits> for v1::KeyCredits {
    fn from(KeyCredits { key, balance, lots, .. }: KeyCredits) -> Self {
        let lot = |CreditLot { id, units, left, lost, expires, voided_at, added_at, void_units, .. }| {
            let [expires_us, voided_at_us, added_at_us] = [expires, voided_at, added_at].map(|at| at.map(|at| at.0));
            v1::CreditLot { id, units, left, lost, expires_us, voided_at_us, added_at_us, void_units }
        };
        Self { key, balance, lots: lots.into_iter().map(lot).collect() }
    }
}

impl From<v1::KeyCredits> for KeyCredits {
    fn from(wire: v1::KeyCredits) -> Self {
        let mut credits = KeyCredits::default();
        credits.key = wire.key;
        credits.balance = wire.balance;
        credits.lots = wire.lots.into_iter().map(lot_from_wire).collect();
        credits
    }
}

fn lot_from_wire(wire: v1::CreditLot) -> CreditLot {
    let mut lot = CreditLot::default();
    lot.id = wire.id;
    lot.units = wire.units;
    lot.left = wire.left;
    lot.lost = wire.lost;
    lot.expires = wire.expires_us.map(Stamp);
    lot.voided_at = wire.voided_at_us.map(Stamp);
    lot.added_at = wire.added_at_us.map(Stamp);
    lot.void_units = wire.void_units;
    lot
}
