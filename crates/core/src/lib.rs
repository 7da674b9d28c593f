//! One shard of Quorate as a pure state machine.
//!
//! The core does no I/O and is not async. It reads no clock, uses no randomness, uses no floating point in decisions,
//! and never exposes an unspecified iteration order. Applying a command cannot fail.
//!
//! Three terms recur in this crate:
//! - A key has *fully recovered* if its state is indistinguishable from that of a key that was never charged. The shard
//!   may then drop it.
//! - A charge is *void* if its key was reset, or its policy's algorithm, window or rate changed, after the charge was
//!   made. A void charge cannot be refunded.
//! - A rate is R units per period of P microseconds. Buckets measure time in *1/R microseconds*, which keeps their
//!   arithmetic in whole numbers.

mod amounts;
pub mod answer;
pub mod caps;
mod codec;
pub mod command;
mod digest;
mod entry;
mod floor;
pub mod ids;
mod invariant;
pub mod key;
mod lag;
mod limit;
#[cfg(feature = "planted")]
#[doc(hidden)]
pub mod planted;
pub mod policy;
pub mod reasons;
pub mod ring;
mod rules;
mod shard;
mod table;
pub mod text;
pub mod units;
mod varint;
mod version;

pub use amounts::{Amounts, AmountsError, ListedLimit};
pub use answer::mark::DenialReason;
pub use answer::{Answer, Applied, CommandResult, Decision, LimitAnswer, Mark, Receipt, Refusal};
pub use codec::DecodeError;
pub use codec::entry::EntryError;
pub use command::{Assign, Bounds, Charge, Check, CommandList, FrameId, Limit, Named, ShardCommand};
pub use command::{AttemptStep, Credit, CreditChange, Credited, Erase, Expiry, RecordClass, Resize, Rollback};
pub use command::{CheckCommand, CheckKind, IdempotencyKey, Idempotent, LimitOptions, RecordOptions, Retention};
pub use digest::Digest;
pub use entry::{ShardEntry, ShardStep, StepList};
pub use floor::Floor;
pub use ids::{Epoch, GroupId, Index, NodeId, PolicyId, PolicyVersion, Position, Sequence, SessionId, ShardId, Term};
pub use invariant::InvariantError;
pub use key::{Fingerprint, RingSecret, TableSecret};
pub use lag::TimeLag;
pub use policy::PolicyChange;
pub use policy::{AlgorithmDef, Calendar, FieldProblem, Mode, OnFull, OnUnavailable, Override, Period};
pub use policy::{Anchor, Assignment, InvalidAnchor, PlanLimit};
pub use policy::{ChangeTime, PlanChange, ScheduledChange, Subscription};
pub use policy::{InvalidRevision, NextPlan, PlanSync, Revision};
pub use policy::{PolicyDef, PolicyDefs, PolicyProblems, Portion, SettingValue};
pub use ring::{HashRange, Ring, RingError};
pub use rules::Rules;
pub use shard::billing::Billing;
pub use shard::billing::books::{KeyBooks, ResetTotal};
pub use shard::billing::credits::{CreditLot, KeyCredits};
pub use shard::billing::erase::{Erased, ErasedPolicy};
pub use shard::billing::listing::{Cursor, Page, WindowUsage};
pub use shard::billing::preview::{AssignPreview, OrderWarning};
pub use shard::budgets::BudgetStatus;
pub use shard::escrow::OpenEscrow;
pub use shard::forfeit::shortfall::ForfeitStatus;
pub use shard::idempotency::{FollowUp, IdempotencyUsage, StoredAnswers};
pub use shard::inspect::{Inspection, KeyStatus, OverridePage};
pub use shard::keys::shares::{Budget, MemoryShare, Owner};
#[doc(hidden)]
pub use shard::long_step::LongStep;
pub use shard::lookahead::{EarlyDecision, Lookahead, WaitReason};
pub use shard::recent_charges::RecentCharges;
pub use shard::snapshot::{CapturedState, SnapshotError, label_snapshot_for_backup, snapshot_range};
pub use shard::{Shard, Usage};
pub use units::{Cost, Micros, Rate, Stamp, UnitsError};
pub use version::ShardVersion;

/// Evaluates to whether the named fault from the `planted` module is enabled on this thread.
#[cfg(feature = "planted")]
#[doc(hidden)]
#[macro_export]
macro_rules! planted {
    ($fault:ident) => {
        $crate::planted::is($crate::planted::Planted::$fault)
    };
}

/// Evaluates to `false`: builds without the `planted` feature contain no planted faults.
#[cfg(not(feature = "planted"))]
#[doc(hidden)]
#[macro_export]
macro_rules! planted {
    ($fault:ident) => {
        false
    };
}
