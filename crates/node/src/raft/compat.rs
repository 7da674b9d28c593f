//! Names from release 0.1.0.

#[doc(hidden)]
pub mod lease {
    renamed! { crate::raft::leader_lease::LeaderLease as Lease; }
}

pub(super) mod for_runtime {
    renamed! { crate::raft::runtime::align_timers as wake_together; }
}
