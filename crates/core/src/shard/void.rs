//! The four ways in which a charge stops being refundable.
//!
//! | after the charge | recorded in | a refund | a settlement |
//! |---|---|---|---|
//! | its key was reset | a [reset record](super::keys::resets) | does nothing | charges only the overrun |
//! | its key's algorithm, window or rate changed | the key's state, or else its assignment, plan or policy | does nothing | charges only the overrun |
//! | its key was [erased](super::billing::erase) | a tombstone | does nothing | does nothing |
//! | it was an early grant that a forfeit replaced | the [escrow's](super::escrow) lost spans | does nothing | does nothing |
//!
//! Units that a reservation still holds have not been charged yet, so they are never void. Nor is a charge
//! that a [recorded total](crate::limit::UsageRecord) still has.

use super::Shard;
use super::keys::resolved::ResolvedLimit;
use crate::answer::Receipt;
use crate::ids::Position;
use crate::limit::State;
use crate::units::Stamp;

impl Shard {
    /// Returns whether the charge with `receipt`, made `at` that time to a key that now has `state`, is void.
    pub(super) fn is_void(&self, resolved: &ResolvedLimit, state: &State, receipt: Position, at: Stamp) -> bool {
        let was_reset = self.keys.resets().position(resolved.key).is_some_and(|reset| receipt < reset);
        let has_new_pace = match state.annotations().and_then(|annotated| annotated.void) {
            Some(void) => receipt < void.position || at < void.stamp,
            None => receipt < self.keys.installed.void_before(resolved.policy_index, self.keys.member(resolved)),
        };
        was_reset || has_new_pace
    }

    /// Returns whether the receipt is that of an early grant that was never committed.
    pub(super) fn is_lost(&self, receipt: Position, at: Stamp) -> bool {
        if crate::planted!(RefundsLostGrant) {
            return false;
        }
        receipt.place >= Receipt::UNLOGGED && self.escrow.lost.iter().any(|&(after, before)| after < at && at < before)
    }
}
