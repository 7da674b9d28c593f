//! Forfeits, which charge the escrow to every key of a policy in place of the early grants that a crash may have lost.
//!
//! A forfeit visits no key. It takes one of three forms:
//!
//! | keys | form |
//! |---|---|
//! | in the table | it ends a [`generation`], and a key is charged when it is next used or swept |
//! | without state | it charges the policy's [`default_state`]. Assigned keys replay the [`plan_history`] instead |
//! | with a caller's limit, which the shard does not know | it adds to a [fraction](crate::limit::ForfeitedFraction) that each check counts as used |
//!
//! [`charge`] applies them, and [`shortfall`] measures their effect.

mod charge;
pub(super) mod default_state;
pub(super) mod generation;
pub(super) mod plan_history;
pub(crate) mod shortfall;
