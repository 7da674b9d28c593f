//! Operator calls about single keys: overrides, plans, credits, blocks, usage, erasure, the most active keys, and the
//! state of one key.
//!
//! Any node answers these for the whole cluster, through the `Keys` and `Plans` gRPC services.

mod changes;
mod credits;
mod erase;
mod explain;
mod false_positive;
mod overrides;
mod plans;
mod sync;
mod time;
mod top;
mod unblock;
mod usage;

pub use quorate_core::{CreditChange, CreditLot, Credited, ErasedPolicy, Expiry, KeyCredits};

pub use self::changes::{PlanChangeResult, PlanWarning};
pub use self::credits::CreditsQuery;
pub use self::erase::Erasure;
pub use self::explain::{Explanation, ForfeitReport, KeyReport, RecentDenial};
pub use self::false_positive::Reported;
pub use self::overrides::{KeyOverride, NewOverride, OverrideChange};
pub use self::plans::{Page, Plan};
pub use self::time::TimeAdvance;
pub use self::top::{TopKey, TopKeys, TopQuery};
pub use self::unblock::Unblocked;
pub use self::usage::{KeyUsage, UsageQuery};
