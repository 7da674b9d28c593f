//! The kinds of workload and the policy options that a run can use.

/// The mix of calls that the clients make.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Workload {
    /// Every kind of call.
    Mixed,
    /// Mostly checks that are denied. A partitioned leader then has no entries in flight, which would keep it from
    /// denying without the log.
    Denials,
    /// Infrequent checks that would be granted soon after a denial. The result then depends on whether a late frame or
    /// its retry is executed.
    Sparse,
    /// Checks spread over more keys than the shards can hold.
    ManyKeys,
}

/// The options that a run's policies get once the cluster version allows them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OptionMix {
    /// Whether policies have an escrow.
    pub escrow: bool,
    /// Whether the run has additional policies with leases, and clients that make their keys hot.
    pub leases: bool,
    /// Whether the run has additional policies with calendars, callers' limits, blocks and concurrency, clients that
    /// adjust keys and renew permits, and an operator who sets overrides.
    pub operations: bool,
    /// Whether shards evict keys. Policies that allow eviction then get no escrow: the checkers recognize an evicted key
    /// by its full allowance, which it does not have after a forfeit.
    pub evicts: bool,
}

impl OptionMix {
    /// Returns whether the run uses any option.
    pub fn is_any(self) -> bool {
        self.escrow || self.leases || self.operations
    }
}
