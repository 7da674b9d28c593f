//! The command that adds or voids a lot of credits.

use super::ShardCommand;
use crate::answer::Answer;
use crate::ids::PolicyId;
use crate::key::Fingerprint;
use crate::units::Stamp;
use crate::{caps, reasons};

/// The time from which the units of a lot can no longer be spent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Expiry {
    /// The lot does not expire.
    #[default]
    Never,
    /// The end of the window that the key has when the lot is added.
    PeriodEnd,
    /// An instant. Convert a [`Stamp`] to get this.
    #[non_exhaustive]
    At {
        /// The instant.
        instant: Stamp,
    },
}

impl From<Stamp> for Expiry {
    fn from(instant: Stamp) -> Self {
        Expiry::At { instant }
    }
}

/// Adds a lot of credits to a key, or voids one. A repeat changes nothing.
///
/// ```
/// use quorate_core::{CreditChange, Expiry};
/// let gift = CreditChange::add("acme", "ticket-7", 1_000).expires(Expiry::PeriodEnd);
/// assert_eq!((gift.units, CreditChange::void("acme", "ticket-7").units), (Some(1_000), None));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CreditChange {
    /// The key's text.
    pub key: String,
    /// The lot's ID, such as that of its payment: 1 to 256 bytes.
    pub id: String,
    /// The units to add, from 1 to 10^12, or `None` to void the lot.
    pub units: Option<u64>,
    /// The expiry of an added lot.
    pub expiry: Expiry,
    /// The units that a partial void takes back in all.
    pub void_units: Option<u64>,
}

impl CreditChange {
    /// Adds a lot that does not expire.
    pub fn add(key: impl Into<String>, id: impl Into<String>, units: u64) -> Self {
        CreditChange { units: Some(units), ..Self::void(key, id) }
    }

    /// Ends a lot. If it has not been added yet, adding it will do nothing.
    pub fn void(key: impl Into<String>, id: impl Into<String>) -> Self {
        CreditChange { key: key.into(), id: id.into(), units: None, expiry: Expiry::Never, void_units: None }
    }

    /// Takes back `units` of a lot **in all**, as payment providers report refunds: the largest number received counts. It
    /// takes what the lot has left, and the rest from units that later return to it, so it never causes a debt. If the lot
    /// has not been added yet, that happens when it is.
    pub fn partial_void(key: impl Into<String>, id: impl Into<String>, units: u64) -> Self {
        CreditChange { void_units: Some(units), ..Self::void(key, id) }
    }

    /// Sets the lot's expiry.
    #[must_use]
    pub fn expires(self, expiry: impl Into<Expiry>) -> Self {
        CreditChange { expiry: expiry.into(), ..self }
    }

    /// Returns the reason why no shard accepts the change, if there is one.
    #[doc(hidden)]
    pub fn problem(&self) -> Option<&'static str> {
        if self.key.len() > caps::KEY_BYTES || !(1..=caps::LOT_ID_BYTES).contains(&self.id.len()) {
            return Some(reasons::LOT_ID);
        }
        if self.void_units.is_some_and(|units| self.units.is_some() || !(1..=caps::UNITS).contains(&units)) {
            return Some(reasons::VOID_UNITS);
        }
        self.units.is_some_and(|units| !(1..=caps::UNITS).contains(&units)).then_some(reasons::LOT_UNITS)
    }
}

/// A [`CreditChange`] under one policy. [`ShardCommand::credit`] creates it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Credit {
    /// The policy, which must have `credits`.
    pub policy: PolicyId,
    /// The fingerprint of the change's key.
    pub key: Fingerprint,
    /// The change.
    pub change: CreditChange,
}

impl ShardCommand {
    /// Returns a [`Credit`](Self::Credit).
    pub fn credit(policy: PolicyId, key: Fingerprint, change: CreditChange) -> ShardCommand {
        Self::Credit(Box::new(Credit { policy, key, change }))
    }
}

/// The result of a [`CreditChange`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Credited {
    /// False for a repeat, for an add whose ID was voided, for a void of an expired lot, and for a partial void that is no
    /// larger than an earlier one.
    pub changed: bool,
    /// The units by which an add has raised the balance, or a void has lowered it.
    pub units: u64,
    /// The key's balance afterwards. It is negative if the key has a debt.
    pub balance: i64,
}

impl Answer {
    /// Returns the result of a [`Credit`](ShardCommand::Credit) with this answer, unless it was refused.
    pub fn credited(&self) -> Option<Credited> {
        let Answer::Decision(decision) = self else { return None };
        let limit = decision.limits.first()?;
        Some(Credited { changed: limit.charged, units: limit.used(), balance: limit.credits()? })
    }
}
