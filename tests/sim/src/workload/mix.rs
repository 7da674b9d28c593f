//! The kinds of workload that a run can use.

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
