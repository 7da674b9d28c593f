//! Billing: a key's usage totals and prepaid credits. Skip this folder unless a policy records usage or has credits.
//!
//! `record` holds a key's totals, and `total` keeps them in step with its usage. `lots` holds its prepaid units, `wallet`
//! what each total has taken from them or owes, and `credits` decides a check with them.

mod credits;
pub(crate) mod lots;
pub(super) mod record;
pub(super) mod total;
pub(crate) mod wallet;
