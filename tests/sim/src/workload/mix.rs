//! The kinds of workload and the policy options that a run can use.

/// The mix of calls that the clients make.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Workload {
    /// Every kind of call.
    Mixed,
    /// Mostly checks that are denied. A partitioned leader then has no entries in flight, which would keep it from
    /// denying without the log.
    Denials,
    /// Mostly peeks, for the same reason.
    Peeks,
    /// Infrequent checks that would be granted soon after a denial. The result then depends on whether a late frame or
    /// its retry is executed.
    Sparse,
    /// Checks spread over more keys than the shards can hold.
    ManyKeys,
    /// One client floods a shard with keys and log entries until it is refused, while the others use a few keys.
    Flood,
    /// Checks of one quota, often enough to keep its escrow open.
    Steady,
    /// Checks on one shard each, with a deadline of 1 s, whose latency is judged.
    Timed,
    /// Like `Timed`, with the clients' default deadline of 50 ms.
    DefaultDeadline,
}

/// The options that a run's policies get.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OptionMix {
    /// Whether policies have an escrow.
    pub escrow: bool,
    /// Whether the run has additional policies with leases, and clients that make their keys hot.
    pub leases: bool,
    /// Whether the run has additional policies with calendars, callers' limits, blocks and concurrency, clients that
    /// adjust keys and renew permits, and an operator who sets overrides.
    pub operations: bool,
    /// Whether the run has the additional policies of [`flood`](super::flood).
    pub floods: bool,
    /// Whether the run has the additional policies of [`quotas`](super::quotas).
    pub quotas: bool,
    /// Whether the run has the policies and customers of [`billing`](super::billing).
    pub billing: bool,
    /// Whether it has the prepaid ones, whose policies have credits.
    pub credits: bool,
    /// Whether the run has the policies, instances and customers of [`service`](super::service).
    pub service: bool,
}
