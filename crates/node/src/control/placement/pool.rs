//! Plans the bounds of all shards' budgets, which share each node's `memory.state_bytes` as one pool.
//!
//! ```text
//!  ├─ held ─────────┼ ⅛ ┼ minimum ┼─ part of the free memory, mostly in proportion to `held` ─┤ bound
//!  ├─ need ─────────────┤           one owner may hold 8/9 of a bound
//!  ├─ base ───────────────────────┤ but no more than the current bound
//! ```
//!
//! Each of a shard's nodes offers a bound, and the lowest counts. A node that is down counts too: see [`NodeSizes`].
//!
//! Each budget has an *entitlement*: the need of its enforced state, and its minimum. Keys of unenforced policies may
//! use all other memory, but are evicted, a step in each round, while a budget on their node lacks its entitlement.
//!
//! Invariants:
//! - If the bases on a node fit its pool, so do the bounds, and no bound is cut below its base except by eviction.
//! - If they do not, because a node was removed or its memory was lowered, a bound keeps what it holds and a little for
//!   small owners.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::{Bounds, Budget, NodeId, Resize, ShardId, ShardVersion};
use quorate_proto::v1;

use super::{CrashBackoff, Planner};
use crate::caps;
use crate::control::{ControlState, ShardInfo};

/// The bytes of the pool that one key counts. It takes 53, and a snapshot in progress copies the pages that change.
const KEY_BYTES: u64 = 75;
/// Sessions keep one of this many parts of a node's memory.
const SESSION_PARTS: u64 = 8;
/// A budget's minimum is one of this many parts of its shard's even share.
const MINIMUM_PARTS: u64 = 32;
/// The claim of each empty budget on the free memory, in sixteenths of its minimum.
const EMPTY_WEIGHTS: [u64; 4] = [10, 7, 3, 3];

/// The keys that a cut is planned to sample. The rest of the shard's sample allows for chance and for new keys.
const PLANNED_SAMPLE_KEYS: u64 = Resize::SAMPLED_KEYS / 4;

/// Whether a plan may count on the eviction of unenforced keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Eviction {
    #[default]
    Planned,
    Skipped,
}

/// The `memory.state_bytes` of each node, as far as the control group's leader knows it.
///
/// A node that is down keeps the size that it last reported. If it has not reported in this term, it gets the size that
/// its shards' bounds add up to, because the previous leader made those fit.
///
/// Such an *implied* size may be far too small, because other nodes may have limited those bounds. So it only keeps their sum
/// from growing. If it took memory from them, the next leader would imply a still smaller size.
#[derive(Debug, Default)]
pub(crate) struct NodeSizes {
    term: u64,
    bytes: BTreeMap<NodeId, u64>,
    implied: BTreeSet<NodeId>,
}

impl NodeSizes {
    fn observe(&mut self, planner: &Planner<'_>) {
        // A node may have changed its size under another leader.
        let term = planner.status.control.as_ref().map_or(self.term, |control| control.term);
        let mut sizes = NodeSizes { term, ..NodeSizes::default() };
        for node in planner.state.nodes.keys() {
            let reported = planner.reported_bytes(*node);
            let last = if term == self.term { self.bytes.get(node).copied() } else { None };
            let mut bytes = reported.or(last);
            let is_implied = reported.is_none() && (last.is_none() || self.implied.contains(node));
            // The first estimate may have missed the largest shard.
            if is_implied && (last.is_none() || planner.has_all_budgets(*node)) {
                bytes = last.max(planner.implied_bytes(*node));
            }
            let Some(bytes) = bytes else { continue };
            sizes.bytes.insert(*node, bytes);
            if is_implied {
                sizes.implied.insert(*node);
            }
        }
        *self = sizes;
    }
}

/// The new bounds of one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Change {
    pub(crate) shard: ShardId,
    pub(crate) current: [u64; 4],
    pub(crate) resize: Resize,
}

/// One budget of one shard, in bytes of the pool.
#[derive(Clone, Copy, Default)]
struct Demand {
    /// The part of the bound that is outside the pool: the other side of a split, and the floor of tiny record budgets.
    exempt: u64,
    held: u64,
    need: u64,
    bound: u64,
    base: u64,
    /// The bytes that the base would add if no size were implied. Only the nodes of known size keep them.
    reserve: u64,
    minimum: u64,
    weight: u64,
    /// The bytes held beyond the bound.
    excess: u64,
    /// The bytes by which the base is below the entitlement.
    shortfall: u64,
    /// The bytes of the base above the entitlement that one cut can free.
    reclaimable: u64,
}

impl Demand {
    /// Reads the `status` of a shard whose even share of the memory is `share`.
    fn new(budget: Budget, status: &v1::BudgetStatus, share: u64) -> Demand {
        let [held, bound, foreign] = [status.held, status.bound, status.foreign].map(|amount| amount * unit(budget));
        let floor = record_floor(budget, share);
        let (exempt, minimum) = (Budget::bound_for(foreign) + floor, share / MINIMUM_PARTS);
        let excess = held.saturating_sub(bound);
        let (need, bound) = (Budget::bound_for(held).saturating_sub(exempt), bound.saturating_sub(exempt));
        let held = held.saturating_sub(exempt).min(bound);
        let base = bound.clamp(minimum, need + minimum);
        let weight = held + minimum * EMPTY_WEIGHTS[budget as usize] / 16;
        Demand { exempt, held, need, bound, base, minimum, weight, excess, ..Demand::default() }
    }

    /// Compares the base with the entitlement, in a shard with `keys` keys that can evict `evictable` of `budget`, and
    /// hold `cap` of it.
    fn with_eviction(self, budget: Budget, evictable: u64, keys: u64, cap: u64) -> Demand {
        let evictable = evictable * unit(budget);
        let cap = (cap * unit(budget)).saturating_sub(self.exempt);
        let entitlement = self.need.saturating_sub(Budget::bound_for(evictable)) + self.minimum;
        let step = scale(evictable, PLANNED_SAMPLE_KEYS, keys.max(PLANNED_SAMPLE_KEYS));
        let shortfall = entitlement.min(cap).saturating_sub(self.base);
        Demand { shortfall, reclaimable: self.base.saturating_sub(entitlement).min(step), ..self }
    }

    /// Reserves as much of the current bound as the minimum of `share` would.
    fn with_reserve(self, share: u64) -> Demand {
        Demand { reserve: self.bound.min(self.need + share / MINIMUM_PARTS).saturating_sub(self.base), ..self }
    }

    /// Returns whether a change to `target` is a step of an eviction that should not wait, however small it is.
    fn is_urgent(&self, target: u64, is_overcommitted: bool) -> bool {
        let gains = self.shortfall > self.minimum / 3 && target > self.bound + KEY_BYTES;
        gains || (is_overcommitted && self.reclaimable > 0 && target + KEY_BYTES < self.bound)
    }

    /// Returns whether a change to `target` is worth a log entry, which also pauses the shard's early grants.
    fn is_worth(&self, target: u64, is_overcommitted: bool) -> bool {
        let step = KEY_BYTES.max(self.minimum / 16);
        let headroom = self.bound.saturating_sub(self.need);
        target > self.bound + step.max(headroom / 2) || (is_overcommitted && target + step < self.bound)
    }
}

/// The sums of the demands on one node.
#[derive(Default)]
struct Pool {
    /// The bytes that the plan can divide.
    bytes: u64,
    is_implied: bool,
    held: u64,
    bounds: u64,
    bases: u64,
    weights: u64,
    shortfalls: u64,
    reclaimable: u64,
    /// The cuts that the offers would make, and the increases that all nodes of a shard accept.
    cuts: u64,
    increases: u64,
}

impl Pool {
    fn base(&self, demand: &Demand) -> u64 {
        demand.base + if self.is_implied { 0 } else { demand.reserve }
    }

    fn add(&mut self, demand: &Demand) {
        self.bytes = self.bytes.saturating_sub(demand.excess);
        self.held += demand.held;
        self.bounds += demand.bound;
        self.bases += self.base(demand);
        self.weights += demand.weight;
        self.shortfalls += demand.shortfall;
        self.reclaimable += demand.reclaimable;
    }

    fn offer(&self, demand: &Demand) -> u64 {
        let Demand { exempt, held, minimum, weight, shortfall, reclaimable, .. } = *demand;
        let base = self.base(demand);
        let least = base - reclaimable;
        if let Some(available) = self.bytes.checked_sub(self.bases - self.reclaimable) {
            // Entitlements come before unenforced keys, and those before the headroom of all budgets.
            let restored = self.shortfalls.min(self.reclaimable).min(available);
            let kept = self.reclaimable.min(available - restored);
            let free = available - restored - kept;
            return least
                + scale(restored, shortfall, self.shortfalls)
                + scale(kept, reclaimable, self.reclaimable)
                + scale(free, weight, self.weights);
        }
        let unused = scale(base - held, self.bytes.saturating_sub(self.held), self.bases - self.held);
        // A shard refuses a cut that leaves half as much.
        least.min(held + unused.max(minimum / 2).max((exempt + held) / 16))
    }

    /// Like [`offer`](Self::offer), but a pool of implied size cuts no more than the increases need.
    fn final_offer(&self, demand: &Demand) -> u64 {
        let offer = self.offer(demand);
        if !self.is_implied {
            return offer;
        }
        let needed = (self.bounds + self.increases).saturating_sub(self.bytes);
        offer + scale(demand.bound.saturating_sub(offer), self.cuts.saturating_sub(needed), self.cuts)
    }
}

fn scale(amount: u64, part: u64, whole: u64) -> u64 {
    (u128::from(amount) * u128::from(part) / u128::from(whole.max(1))) as u64
}

/// Returns the bytes of the pool that one unit of `budget` counts.
pub(crate) fn unit(budget: Budget) -> u64 {
    if budget == Budget::Keys { KEY_BYTES } else { 1 }
}

/// Returns the most of `budget` that one shard of this cluster may hold.
fn cap(state: &ControlState, budget: Budget) -> u64 {
    budget.cap_at(ShardVersion::for_cluster(state.cluster_version))
}

fn pool_bytes(state_bytes: u64) -> u64 {
    state_bytes - state_bytes / SESSION_PARTS
}

/// Returns the bytes that a budget of records gets beyond the pool, so that it is usable however small that is.
fn record_floor(budget: Budget, share: u64) -> u64 {
    let has_records = matches!(budget, Budget::IdempotencyKeys | Budget::Handles);
    if has_records { caps::SESSION_MIN_BYTES.saturating_sub(share / SESSION_PARTS) } else { 0 }
}

/// Returns the part of the ring that `node` holds, including the replicas that are moving.
fn weight_on(state: &ControlState, node: NodeId) -> u64 {
    state.shards_of(node).map(ShardInfo::weight).sum()
}

/// Returns the keys that fit the pool of a shard with `share` bytes, beside the `fixed` bounds of its other budgets.
pub(crate) fn keys_beside(fixed: Bounds, share: u64) -> u64 {
    let records = 2 * (fixed.session_bytes - record_floor(Budget::Handles, share));
    (pool_bytes(share) - fixed.log_bytes - records) / KEY_BYTES
}

/// Sets the `ceiling` of the budgets in the status of `node`.
pub(crate) fn add_ceilings(state: &ControlState, node: NodeId, state_bytes: u64, replicas: &mut [v1::ReplicaStatus]) {
    let whole = weight_on(state, node);
    for replica in replicas {
        let weight = state.shard(ShardId(replica.shard)).map_or(0, ShardInfo::weight);
        let share = scale(state_bytes, weight, whole.max(weight));
        let most = pool_bytes(share) - 3 * (share / MINIMUM_PARTS);
        for (budget, status) in Budget::ALL.into_iter().zip(&mut replica.budgets) {
            status.ceiling = ((most + record_floor(budget, share)) / unit(budget)).min(cap(state, budget));
        }
    }
}

/// Returns the demands of a shard whose even share of the memory is `share`.
fn demands_of(state: &ControlState, report: &v1::ReplicaStatus, share: u64, eviction: Eviction) -> [Demand; 4] {
    Budget::ALL.map(|budget| {
        let status = &report.budgets[budget as usize];
        let demand = Demand::new(budget, status, share);
        // A shard's first resize evicts nothing.
        if eviction == Eviction::Skipped || report.bounds_generation == 0 {
            return demand;
        }
        demand.with_eviction(budget, status.evictable, report.keys, cap(state, budget))
    })
}

/// Returns the changes of bounds that are due. The caller must make all their cuts before any of their increases.
pub(crate) fn next(
    state: &ControlState,
    status: &v1::ClusterStatusResponse,
    known: &mut NodeSizes,
    eviction: Eviction,
) -> Vec<Change> {
    let backoff = CrashBackoff::default();
    let planner = Planner::new(state, status, &backoff);
    known.observe(&planner);
    let state_bytes = |node: &NodeId| known.bytes.get(node).copied().unwrap_or_else(|| planner.state_bytes(*node));
    let sizes: BTreeMap<NodeId, (u64, u64)> =
        state.nodes.keys().map(|node| (*node, (state_bytes(node), weight_on(state, *node)))).collect();
    let empty = |(node, (bytes, _)): (&NodeId, &(u64, u64))| {
        (*node, Pool { bytes: pool_bytes(*bytes), is_implied: known.implied.contains(node), ..Pool::default() })
    };
    let mut pools: BTreeMap<NodeId, Pool> = sizes.iter().map(empty).collect();
    let mut planned = Vec::new();
    for shard in &state.shards {
        let share_on = |node| sizes.get(&node).map(|(bytes, whole)| scale(*bytes, shard.weight(), *whole));
        let share = shard.holders().filter_map(share_on).min().unwrap_or_default();
        let known_share = shard.holders().filter(|node| !known.implied.contains(node)).filter_map(share_on).min();
        let report = planner.budgets_of(shard);
        let demands = report.map(|report| {
            demands_of(state, report, share, eviction).map(|demand| demand.with_reserve(known_share.unwrap_or(share)))
        });
        // Only a leader can change bounds, and the child of a pending split reports none.
        let can_change = planner.leader(shard.id).is_some() && !state.splits.is_splitting(shard.id);
        for node in shard.holders() {
            let pool = pools.entry(node).or_default();
            let fixed = match &demands {
                Some(demands) if can_change => {
                    demands.iter().for_each(|demand| pool.add(demand));
                    0
                }
                Some(demands) if report.is_some_and(|report| report.bounds_generation > 0) => {
                    demands.iter().map(|demand| demand.bound + demand.excess).sum()
                }
                _ => pool_bytes(share),
            };
            pool.bytes = pool.bytes.saturating_sub(fixed);
        }
        if can_change && let Some((report, demands)) = report.zip(demands) {
            planned.push((shard, report, demands));
        }
    }
    for (shard, _, demands) in &planned {
        for demand in demands {
            let lowest = shard.holders().map(|node| pools[&node].offer(demand)).min().unwrap_or_default();
            for node in shard.holders() {
                let pool = pools.entry(node).or_default();
                pool.cuts += demand.bound.saturating_sub(pool.offer(demand));
                pool.increases += lowest.saturating_sub(demand.bound);
            }
        }
    }
    let (mut changes, mut is_due) = (Vec::new(), false);
    for (shard, report, demands) in planned {
        let own_pools = || shard.holders().map(|node| &pools[&node]);
        let is_overcommitted = own_pools().any(|pool| pool.bounds > pool.bytes);
        let can_reclaim = own_pools().any(|pool| pool.reclaimable > 0);
        let bounds = Budget::ALL.map(|budget| {
            let demand = &demands[budget as usize];
            let offer = own_pools().map(|pool| pool.final_offer(demand)).min().unwrap_or(demand.bound);
            let bytes = (demand.exempt + offer).min(cap(state, budget) * unit(budget));
            let target = bytes.saturating_sub(demand.exempt);
            // Only a bound at the cap leads to a split.
            let reaches_cap = target < offer && demand.bound < target && 2 * demand.need > target;
            is_due |= reaches_cap || demand.is_worth(target, is_overcommitted);
            is_due |= can_reclaim && demand.is_urgent(target, is_overcommitted);
            bytes / unit(budget)
        });
        let (current, generation) = (std::array::from_fn(|at| report.budgets[at].bound), report.bounds_generation);
        is_due |= generation == 0;
        if generation == 0 || bounds != current {
            changes.push(Change { shard: shard.id, current, resize: Resize { generation, bounds } });
        }
    }
    if is_due { changes } else { Vec::new() }
}

impl Planner<'_> {
    fn reported_bytes(&self, node: NodeId) -> Option<u64> {
        self.nodes.get(&node).map(|status| status.state_bytes).filter(|bytes| *bytes > 0)
    }

    /// Returns the memory that `node` reports, or else that of the smallest node.
    pub(super) fn state_bytes(&self, node: NodeId) -> u64 {
        let smallest = || self.nodes.keys().filter_map(|other| self.reported_bytes(*other)).min();
        self.reported_bytes(node).or_else(smallest).unwrap_or(0)
    }

    /// Returns the least memory with which `node` has room for its shards' bounds, but no more than the largest node
    /// reports. Returns `None` if none of those shards has planned bounds.
    fn implied_bytes(&self, node: NodeId) -> Option<u64> {
        let reports = self.state.shards_of(node).filter_map(|shard| Some((shard.weight(), self.budgets_of(shard)?)));
        // The first bounds of the other shards count too. Those that are already planned may be the quiet ones.
        let reports: Vec<_> = reports.collect();
        if reports.iter().all(|(_, report)| report.bounds_generation == 0) {
            return None;
        }
        let whole = weight_on(self.state, node);
        let reported = reports.iter().map(|(weight, _)| weight).sum();
        let fits = |bytes| {
            let demands = reports.iter().flat_map(|(weight, report)| {
                demands_of(self.state, report, scale(bytes, *weight, whole), Eviction::Skipped)
            });
            demands.map(|demand| demand.bound + demand.excess).sum::<u64>() <= scale(pool_bytes(bytes), reported, whole)
        };
        // The part of the bounds that is outside the pool depends on the memory, so this takes a binary search.
        let mut low = 0;
        let mut high = self.nodes.keys().filter_map(|other| self.reported_bytes(*other)).max()?;
        while low < high {
            let middle = low + (high - low) / 2;
            if fits(middle) {
                high = middle;
            } else {
                low = middle + 1;
            }
        }
        Some(high)
    }

    /// Returns whether each shard of `node` has a report on its budgets.
    fn has_all_budgets(&self, node: NodeId) -> bool {
        self.state.shards_of(node).all(|shard| self.budgets_of(shard).is_some())
    }

    /// Returns the most recent report on the budgets of `shard`.
    pub(super) fn budgets_of(&self, shard: &ShardInfo) -> Option<&v1::ReplicaStatus> {
        let reports = shard.holders().filter_map(|node| self.replica(shard.id, node));
        reports.filter(|report| report.budgets.len() == Budget::ALL.len()).max_by_key(|report| report.applied_index)
    }

    /// Returns whether `node` would need at most `percent` of its pool with a replica of `shard`, or `None` if the shard
    /// has no pool.
    pub(super) fn fits_pool(&self, shard: &ShardInfo, node: NodeId, percent: u64) -> Option<bool> {
        self.budgets_of(shard)?;
        let state_bytes = self.state_bytes(node);
        let whole = weight_on(self.state, node) + shard.weight();
        let mut need = 0;
        for shard in self.state.shards_of(node).filter(|other| other.id != shard.id).chain([shard]) {
            let share = scale(state_bytes, shard.weight(), whole);
            let budgets =
                self.budgets_of(shard).into_iter().flat_map(|report| Budget::ALL.into_iter().zip(&report.budgets));
            let demands = budgets.map(|(budget, status)| Demand::new(budget, status, share));
            need += demands.map(|demand| demand.need.min(demand.bound) + demand.excess).sum::<u64>();
        }
        Some(need <= scale(pool_bytes(state_bytes), percent, 100))
    }
}
