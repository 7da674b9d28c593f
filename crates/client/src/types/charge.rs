//! [`Charge`]: a token for what a check charged. Refunding consumes the token, so nothing is refunded twice.

use std::sync::Arc;
use std::time::SystemTime;

use quorate_core::{Answer, CommandResult, Cost, Mark, PolicyId, Receipt, Stamp};
use quorate_proto::convert::ChargeRef;
use quorate_proto::v1;
use smallvec::SmallVec;

use super::decision::{Decision, LimitDecision};
use super::policies::ClusterTag;
use super::results::Handle;
use crate::time::to_micros;

/// The units that an allowed check charged. Pass it to [`Client::refund`](crate::Client::refund) to return them.
///
/// A charge is neither `Clone` nor `Copy`, so the compiler rejects a second refund:
///
/// ```compile_fail
/// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
/// let decision = client.check("per-user", "alice").await?;
/// client.refund(decision).await?;
/// client.refund(decision).await?; // use of moved value
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "a charge that is not refunded stays charged"]
pub struct Charge {
    /// One entry per shard that charged. Empty if nothing was charged.
    pub(crate) parts: Vec<ShardCharge>,
    /// If this is set, there are no `parts`.
    pub(crate) stored: Option<Arc<StoredCharge>>,
}

/// A charge that other processes can know of, so that the cluster must ensure that it is corrected once.
#[derive(Debug)]
pub(crate) enum StoredCharge {
    Check(v1::CheckWithId),
    Handle(Handle),
    /// An attempt's hold on the grant of its request ID. Its refund is a give-up.
    Hold(v1::GiveUpRequest),
    /// A unary check with neither a request ID nor a handle.
    Unrefundable,
}

impl StoredCharge {
    /// Returns the limits of the call. A handle does not show them.
    pub(crate) fn limits(&self) -> &[v1::CallerLimit] {
        use v1::give_up_request::Call;
        match self {
            StoredCharge::Check(check) | StoredCharge::Hold(v1::GiveUpRequest { call: Some(Call::Check(check)) }) => {
                check.call.as_ref().map_or(&[], |call| &call.limits)
            }
            StoredCharge::Hold(v1::GiveUpRequest { call: Some(Call::Reserve(reserve)) }) => {
                reserve.call.as_ref().map_or(&[], |call| &call.limits)
            }
            _ => &[],
        }
    }
}

/// The limits that one shard charged in one command.
#[derive(Clone, Debug)]
pub(crate) struct ShardCharge {
    /// The cluster that issued the receipt. Another cluster may have issued an identical one.
    pub(crate) cluster: ClusterTag,
    pub(crate) receipt: Receipt,
    pub(crate) items: Vec<LimitCharge>,
}

/// A copy of a key for its refund. Middleware makes one for each limit of each request, so a short one needs no allocation.
pub(crate) type ChargedKey = SmallVec<[u8; 24]>;

#[derive(Clone, Debug)]
pub(crate) struct LimitCharge {
    pub(crate) policy: PolicyId,
    pub(crate) key: ChargedKey,
    pub(crate) cost: Cost,
    /// Identifies the slot taken in a leaky bucket's queue. `None` for other algorithms.
    pub(crate) mark: Option<i128>,
    /// The time at which the limit has fully recovered from this charge, if nothing else is charged meanwhile.
    pub(crate) recovered_at: Stamp,
    /// Whether a lease granted the units. The receipt is then that of the whole reservation, so the refund must never
    /// reach the cluster.
    pub(crate) leased: bool,
}

impl Charge {
    pub(crate) const NONE: Charge = Charge { parts: Vec::new(), stored: None };

    /// Returns the charge of a [handle](crate::Reservation::handle), given its text. Any process of the same principal can
    /// refund it, and a repeat of the refund changes nothing.
    pub fn from_handle(text: impl Into<String>) -> Charge {
        let handle = Handle { text: text.into(), expires_at: SystemTime::UNIX_EPOCH };
        Charge { parts: Vec::new(), stored: Some(Arc::new(StoredCharge::Handle(handle))) }
    }

    /// Returns the receipt of each shard that charged. A charge with a request ID or a handle has none.
    pub fn receipts(&self) -> impl Iterator<Item = &Receipt> {
        self.parts.iter().map(|part| &part.receipt)
    }

    pub(crate) fn from_decision(decision: &Decision) -> Option<Charge> {
        if decision.charge_taken {
            return None;
        }
        if decision.stored.is_some() {
            return Some(Charge { parts: Vec::new(), stored: decision.stored.clone() });
        }
        let is_refundable = |at: usize| ((decision.held | decision.kept) >> at) & 1 == 0;
        Charge::of(decision.limits.iter().enumerate().filter(|(at, _)| is_refundable(*at)).map(|(_, one)| one))
    }

    /// Returns the charge of those `limits` that were charged, if there are any.
    pub(crate) fn of<'a>(limits: impl Iterator<Item = &'a LimitDecision>) -> Option<Charge> {
        let mut parts: Vec<ShardCharge> = Vec::new();
        for one in limits.filter(|one| one.charged) {
            let recovered_at = one.receipt.stamp.saturating_add(to_micros(one.reset_after));
            let item = LimitCharge {
                policy: one.id,
                key: ChargedKey::from_slice(one.key.as_bytes()),
                cost: one.cost(),
                mark: one.mark,
                recovered_at,
                leased: one.leased,
            };
            match parts.iter_mut().find(|part| part.receipt == one.receipt) {
                Some(part) => part.items.push(item),
                None => parts.push(ShardCharge { cluster: one.cluster, receipt: one.receipt, items: vec![item] }),
            }
        }
        (!parts.is_empty()).then_some(Charge { parts, stored: None })
    }
}

/// Takes the decision's charge. The result is empty, and refunding it does nothing, if nothing was charged or the
/// charge was already taken.
impl From<Decision> for Charge {
    fn from(decision: Decision) -> Self {
        match decision.stored.as_deref() {
            // Its refund must fail, rather than seem to succeed.
            Some(StoredCharge::Unrefundable) => Charge { parts: Vec::new(), stored: decision.stored },
            _ => Charge::from_decision(&decision).unwrap_or(Charge::NONE),
        }
    }
}

impl Decision {
    /// Takes the charge out of the decision, to keep it for a later [`refund`](crate::Client::refund). Returns `None`
    /// if nothing was charged or the charge was already taken.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// let mut decision = client.check("per-user", "alice").await?;
    /// let charge = decision.take_charge();
    /// assert!(decision.take_charge().is_none());
    /// if let Some(charge) = charge {
    ///     client.refund(charge).await?;
    /// }
    /// # Ok(()) }
    /// # quorate_client::testing::example(f);
    /// ```
    pub fn take_charge(&mut self) -> Option<Charge> {
        let charge = Charge::from_decision(self);
        self.charge_taken = true;
        charge
    }

    /// Returns whether a permit holds the charge of the limit at the index `at`.
    pub(crate) fn is_held(&self, at: usize) -> bool {
        self.held != 0 && (self.held >> at) & 1 == 1
    }
}

impl ShardCharge {
    /// Returns the result of a refund that changed nothing.
    pub(crate) fn not_undone(&self) -> CommandResult {
        CommandResult { place: 0, receipt: self.receipt, answer: Answer::Undone(0) }
    }

    /// Returns whether none of this charge remains after `refund`. A limit that the refund did not change has normally
    /// recovered with time. The exception is a leaky bucket, which keeps a slot with others behind it until the slot
    /// expires.
    pub(crate) fn is_undone(&self, refund: &CommandResult) -> bool {
        let Answer::Undone(undone) = refund.answer else { return false };
        let may_stay = |item: &LimitCharge| {
            matches!(item.mark.map(Mark::decode), Some(Mark::Drains(_))) && refund.receipt.stamp < item.recovered_at
        };
        usize::from(undone) == self.items.len() || !self.items.iter().any(may_stay)
    }

    /// Returns whether this has the charge of `limit`.
    pub(crate) fn has(&self, limit: &LimitDecision) -> bool {
        self.receipt == limit.receipt
            && self.items.iter().any(|item| item.policy == limit.id && *item.key == *limit.key.as_bytes())
    }

    pub(crate) fn charges(&self) -> Vec<ChargeRef<'_>> {
        self.items
            .iter()
            .map(|item| ChargeRef { policy: item.policy, key: &item.key, cost: item.cost, mark: item.mark })
            .collect()
    }

    /// Returns the first of the charged keys, for routing. If a split has divided them, its shard forwards the others.
    pub(crate) fn key(&self) -> &[u8] {
        self.items.first().map_or(&[], |item| &item.key)
    }

    /// Returns the total length of the keys in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.items.iter().map(|item| item.key.len()).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leaky_bucket_slot_is_released_by_refund_or_expiry() {
        let (policy, cost) = (PolicyId(1), Cost::ONE);
        let item = |mark, recovered_at| LimitCharge {
            policy,
            key: ChargedKey::new(),
            cost,
            mark,
            recovered_at: Stamp(recovered_at),
            leased: false,
        };
        let items = vec![item(Some(7), 1_000), item(None, 9_000)];
        let part = ShardCharge { cluster: ClusterTag::default(), receipt: Receipt::default(), items };
        let is_undone = |at, answer| {
            let receipt = Receipt { stamp: Stamp(at), ..Receipt::default() };
            part.is_undone(&CommandResult { place: 0, receipt, answer })
        };
        assert!(is_undone(1, Answer::Undone(2)));
        assert!(!is_undone(999, Answer::Undone(1)), "the unexpired slot may be the limit that was not refunded");
        assert!(is_undone(1_000, Answer::Undone(0)), "the slot has expired");
        assert!(!is_undone(1_000, Answer::Done));
    }
}
