//! Customers whose usage is billed. Each keeps a [ledger](Account) of what it was told and of the totals that it read.
//!
//! A customer alone uses its key, in *steps*: one use and one operator's change at once, and then a read of its totals.
//!
//! Invariants, which let the [checker](crate::check::totals) demand an exact sum after every step:
//! - A call that can be repeated is repeated until its outcome is known. Any other unknown outcome ends the steps.
//! - A step adds only so many rows that it cannot push out one that has not been read as final.
//! - A *prepaid* customer, whose policies have credits, first adds a lot under each, so no later use may fail for memory.
//!   It gets no reset, after which no listing would show a total's credits, and no negative adjustment.
//! - An erasure is a step of its own, and the next one adds new lots. A customer asks for at most one, because a refusal
//!   leaves no record, so a late copy of the refused call could succeed after a later erasure.

mod changes;
mod charges;
mod customer;
mod door;
mod lots;
pub mod policies;

use std::ops::RangeInclusive;

use quorate_core::{CreditChange, PlanSync};
use quorate_proto::v1;

/// The ledger of one key under one policy.
#[derive(Debug)]
pub struct Account {
    /// The policy's name.
    pub policy: &'static str,
    /// The key.
    pub key: String,
    /// The steps, in order.
    pub steps: Vec<Step>,
}

impl Account {
    /// Returns the answers of all steps.
    pub fn answers(&self) -> impl Iterator<Item = &Told> {
        self.steps.iter().flat_map(|step| &step.told)
    }

    /// Returns the steps from the key's erasure on, or all if it had none.
    pub fn steps_since_erasure(&self) -> &[Step] {
        &self.steps[self.steps.iter().rposition(|step| step.erasure().is_some()).unwrap_or(0)..]
    }

    /// Returns whether the policy has credits.
    pub fn is_prepaid(&self) -> bool {
        policies::PREPAID.iter().any(|(name, _)| *name == self.policy)
    }
}

/// Concurrent calls, and the read that followed their answers.
#[derive(Debug, Default)]
pub struct Step {
    /// The answers.
    pub told: Vec<Told>,
    /// The key's final and closing windows, and then its running one.
    pub rows: Vec<v1::WindowUsage>,
    /// The key's balance and lots, if its policy has credits.
    pub credits: Option<v1::KeyCredits>,
}

impl Step {
    /// Returns the report of the erasure, if the step has erased the key.
    pub fn erasure(&self) -> Option<&v1::EraseResponse> {
        self.told.iter().find_map(|told| if let Told::Erased { report, .. } = told { report.as_deref() } else { None })
    }
}

/// The meaning of an answer for one account.
#[derive(Clone, Debug)]
pub enum Told {
    /// These units were granted. The time is unknown if an earlier round of the call may have charged them.
    Granted(i64, Option<i64>),
    /// A node denied a call, and its finished rollback has left these units charged.
    KeptByNode(i64),
    /// A client did so.
    KeptByClient(i64),
    /// The key was adjusted by these units.
    Adjusted(i64),
    /// A grant was refunded or settled.
    Corrected {
        /// The index of the grant's step.
        grant: usize,
        /// The actual cost less the granted one.
        units: i64,
        /// Whether the answer reports a change.
        is_applied: bool,
    },
    /// A handle was refused as expired, although it outlasts the run.
    Expired,
    /// A reset was answered.
    Cleared {
        /// The units that it has cleared.
        units: i64,
        /// Whether it lacked the `force` that clearing a total needs.
        is_guarded: bool,
    },
    /// A call may change the sum by any of these amounts, now or later.
    Unknown(RangeInclusive<i64>),
    /// This change of the plan has led to this subscription.
    Subscribed(v1::PlanChange, Box<v1::Subscription>),
    /// This sync has led to this subscription.
    Synced(Box<PlanSync>, Box<v1::Subscription>),
    /// A sync was answered, whose revision an acknowledged sync had used before.
    SyncedStale {
        /// Whether it was refused for that.
        is_refused: bool,
    },
    /// An erasure was answered.
    Erased {
        /// Whether it had `force`. If not, the key had a total that nothing can lower to 0.
        has_force: bool,
        /// The report, or `None` if it was refused for lack of `force`.
        report: Option<Box<v1::EraseResponse>>,
    },
    /// The step has neither used the key nor added or voided a lot.
    Idle,
    /// The override was set or removed. One without an end has this limit.
    Overridden(Option<u64>),
    /// A listing of the policy's final windows, or else of its running ones, had these rows of the key.
    Listed(bool, v1::UsageResponse),
    /// This add or void was acknowledged.
    Credited(CreditChange, v1::CreditsChangeResponse),
    /// A listing of the policy's balances had these for the key.
    Balances(Vec<i64>),
}
