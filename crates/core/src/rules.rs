//! The rules that have changed between shard versions.
//!
//! A node serves only versions that have all rules up to [`ShardVersion::SERVING`]. It still replays the entries of older
//! ones, and must decide them as their leader did. So no rule and no branch on it may be removed.

use crate::version::ShardVersion;

/// The rules by which a shard of some version decides.
///
/// ```
/// use quorate_core::ShardVersion;
/// assert!(ShardVersion::NEWEST.rules().shares && !ShardVersion::FIRST.rules().shares);
/// ```
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Rules {
    /// Owners get [shares](crate::MemoryShare) of the memory, corrections have reserved space, and the escrow opens per policy.
    pub shares: bool,
    /// A key keeps its forfeited fraction when its window changes.
    pub key_forfeits: bool,
    /// The shard has request IDs, compact records, a quota for denials, and bounds that follow use.
    pub request_ids: bool,
    /// The shard has scheduled changes of plans, closing windows, and totals that follow their charges.
    pub subscriptions: bool,
    /// The shard logs by how much its time is behind the cluster clock.
    pub time_lag: bool,
    /// The cut of a bound evicts keys of unenforced policies.
    pub evicting_cuts: bool,
    /// A follow-up lasts as long as its grant's answer, and records what stays charged.
    pub ended_grants: bool,
    /// The shard has credits, `keep_usage`, and the lifting of blocks.
    pub credits: bool,
    /// The shard's denials state a block, a floor or open reservations as their reason.
    pub denial_reasons: bool,
    /// The shard's budgets of bytes grow beyond 256 MiB.
    pub large_budgets: bool,
    /// A new anchor of a plan or policy voids no charge of a key that has its own.
    pub anchored_refunds: bool,
    /// A key's boundary of void charges survives overrides, plans and adjustments.
    pub kept_boundaries: bool,
    /// The sweep after a split takes longer in a large shard, instead of going faster.
    pub paced_splits: bool,
    /// A rollback differs from a refund.
    pub rollbacks: bool,
    /// The record of a request ID knows the attempts that hold its grant.
    pub holders: bool,
    /// The shard has partial voids, 1,024 live lots, and wallets that know the order of their charges.
    pub partial_voids: bool,
    /// A negative adjustment states what it gave back.
    pub stated_returns: bool,
    /// Totals that only `keep_usage` keeps give way to a key's next one.
    pub yielding_totals: bool,
    /// The shard bounds the sweep by its work, and sums the digests of a bucket's reservations.
    pub bounded_steps: bool,
    /// A key's boundary of void charges outlasts those from before its policy's capacity was lowered.
    pub lowered_capacities: bool,
    /// A key with its policy's anchor keeps its refunds when its plan starts or stops naming the policy.
    pub equal_anchors: bool,
    /// A period outlasts its plan, only a later anchor starts another, and a change that names no anchor keeps it.
    pub lasting_periods: bool,
    /// A total names a plan that covered its units.
    pub covering_plans: bool,
    /// A reset that would clear recorded units must be forced.
    pub guarded_resets: bool,
    /// An override belongs to a plan, and only lowers under another.
    pub planned_overrides: bool,
    /// A key gets its own count back after an override that has an end and changes its window.
    pub counts_set_aside: bool,
    /// A forfeit spares the keys that recover more slowly than their policy, if the escrow was opened under this rule.
    pub spared_slow_keys: bool,
    /// A block applies to an unlimited key.
    pub unlimited_blocks: bool,
}

impl ShardVersion {
    /// Returns the rules of this version.
    #[inline]
    pub const fn rules(self) -> Rules {
        let version = self.get();
        Rules {
            shares: version >= 4,
            key_forfeits: version >= 5,
            request_ids: version >= 5,
            subscriptions: version >= 5,
            time_lag: version >= 6,
            evicting_cuts: version >= 6,
            ended_grants: version >= 6,
            credits: version >= 6,
            denial_reasons: version >= 6,
            large_budgets: version >= 6,
            anchored_refunds: version >= 6,
            kept_boundaries: version >= 6,
            paced_splits: version >= 6,
            rollbacks: version >= 7,
            holders: version >= 7,
            partial_voids: version >= 7,
            stated_returns: version >= 7,
            yielding_totals: version >= 7,
            bounded_steps: version >= 7,
            lowered_capacities: version >= 7,
            equal_anchors: version >= 8,
            lasting_periods: version >= 9,
            covering_plans: version >= 9,
            guarded_resets: version >= 9,
            planned_overrides: version >= 9,
            counts_set_aside: version >= 9,
            spared_slow_keys: version >= 9,
            unlimited_blocks: version >= 9,
        }
    }
}
