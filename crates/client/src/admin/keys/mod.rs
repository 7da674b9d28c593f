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
#[cfg(feature = "testing")]
pub(crate) use self::sync::read_and_sync;
pub use self::time::TimeAdvance;
pub use self::top::{TopKey, TopKeys, TopQuery};
pub use self::unblock::Unblocked;
pub use self::usage::{KeyUsage, UsageQuery};
use crate::error::{Error, ErrorKind};

/// Explains the error of a call that no node implements, and passes any other error on.
pub(super) fn on_old_nodes(error: Error) -> Error {
    if !is_unimplemented(&error) {
        return error;
    }
    let text = "the nodes run an older release, which does not know this call; upgrade every node, then run \
                `quorate cluster upgrade`";
    Error::new(ErrorKind::Conflict, text).caused_by(error)
}

fn is_unimplemented(error: &Error) -> bool {
    let status = std::error::Error::source(error).and_then(|source| source.downcast_ref::<tonic::Status>());
    status.is_some_and(|status| status.code() == tonic::Code::Unimplemented)
}
