//! Tests of the plan for the memory pool.

use proptest::prelude::*;
use quorate_core::Budget;

use super::*;
use crate::memory;

const MIB: u64 = 1 << 20;

/// A cluster of three shards whose budgets each have one owner.
struct Pooled {
    cluster: ModelCluster,
    state_bytes: Vec<u64>,
    budgets: [[v1::BudgetStatus; 4]; 3],
    generation: u64,
}

impl Pooled {
    fn new(state_bytes: u64) -> Pooled {
        let first = memory::bounds(state_bytes, 3);
        let keys = pool::keys_beside(first, state_bytes / 3);
        let bounds = [keys, first.log_bytes, first.session_bytes, first.session_bytes];
        let budgets = [bounds.map(|bound| v1::BudgetStatus { bound, ..Default::default() }); 3];
        let mut pooled = Pooled { cluster: model(3, 3), state_bytes: vec![state_bytes; 4], budgets, generation: 0 };
        assert!(pooled.bounds_bytes() <= state_bytes / 8 * 7 + 3, "the first bounds fit the pool");
        pooled.cluster.settle();
        assert!(pooled.plan() && !pooled.plan());
        pooled
    }

    fn status(&self) -> v1::ClusterStatusResponse {
        let mut status = self.cluster.status();
        for (node, state_bytes) in status.nodes.iter_mut().zip(&self.state_bytes) {
            node.state_bytes = *state_bytes;
            for replica in node.replicas.iter_mut().filter(|replica| replica.shard > 0) {
                replica.budgets = self.budgets[replica.shard as usize - 1].into();
                replica.bounds_generation = self.generation;
            }
        }
        status
    }

    /// Makes the changes that are due. Returns whether there were any.
    fn plan(&mut self) -> bool {
        let changes = pool::next(&self.cluster.state, &self.status());
        for change in &changes {
            for (budget, bound) in self.budgets[change.shard.0 as usize - 1].iter_mut().zip(change.resize.bounds) {
                budget.bound = bound;
            }
        }
        self.generation = 1;
        !changes.is_empty()
    }

    /// Fills `budget` on the first `shards` until it gets no more. Returns what it holds.
    fn flood(&mut self, budget: Budget, shards: usize) -> u64 {
        for _ in 0..20 {
            let flooded = self.budgets[..shards].iter_mut().map(|budgets| &mut budgets[budget as usize]);
            let held = flooded
                .map(|status| {
                    status.held = status.bound * 8 / 9;
                    status.held
                })
                .sum();
            if !self.plan() {
                return held;
            }
        }
        panic!("the bounds keep changing");
    }

    fn bounds_bytes(&self) -> u64 {
        self.budgets
            .iter()
            .map(|[keys, others @ ..]| 75 * keys.bound + others.iter().map(|it| it.bound).sum::<u64>())
            .sum()
    }
}

#[test]
fn any_budget_grows_past_half_of_the_pool_and_leaves_the_others_their_minimum() {
    for (budget, shards) in Budget::ALL.into_iter().flat_map(|budget| [(budget, 1), (budget, 3)]) {
        let mut pooled = Pooled::new(96 * MIB);
        let held = pooled.flood(budget, shards);
        let least = if budget == Budget::Keys { 96 * MIB / 100 * 8 / 9 * shards as u64 / 3 } else { 0 };
        assert!(held >= least && held * if budget == Budget::Keys { 75 } else { 1 } > 48 * MIB, "{budget:?}: {held}");
        assert!(pooled.bounds_bytes() <= 84 * MIB);
        assert!(pooled.budgets[2][1..].iter().all(|other| other.bound >= MIB - 1));
    }
}

#[test]
fn gibibyte_lets_the_records_of_three_shards_reach_their_cap() {
    assert_eq!(Pooled::new(1024 * MIB).flood(Budget::IdempotencyKeys, 3), 3 * (256 * MIB * 8 / 9));
}

#[test]
fn memory_that_is_lowered_stops_the_large_owner_but_not_the_small_ones() {
    let mut pooled = Pooled::new(96 * MIB);
    pooled.flood(Budget::LogBytes, 3);
    pooled.state_bytes[1] = 48 * MIB;
    assert!(pooled.plan() && !pooled.plan());
    let [_, flooded, records, _] = pooled.budgets[0];
    assert_eq!([flooded.bound - flooded.held, records.bound].map(|bytes| bytes.div_ceil(1024)), [1423, 256]);
}

#[test]
fn replica_moves_only_to_a_node_that_has_the_memory() {
    let mut pooled = Pooled::new(96 * MIB);
    pooled.flood(Budget::LogBytes, 3);
    pooled.cluster.join(4);
    for (mib, moves) in [(24, 0), (32, 1)] {
        pooled.state_bytes[3] = mib * MIB;
        assert_eq!(next(&pooled.cluster.state, &pooled.status()).len(), moves);
    }
}

proptest! {
    #[test]
    fn bounds_fit_the_pool_and_no_cut_takes_what_an_owner_holds(
        loads in prop::collection::vec((0..3_usize, 0..4_usize, 0..=8_u64), 0..30),
    ) {
        let mut pooled = Pooled::new(96 * MIB);
        for (shard, budget, ninths) in loads {
            let status = &mut pooled.budgets[shard][budget];
            status.held = status.bound * ninths / 9;
            pooled.plan();
            prop_assert!(pooled.bounds_bytes() <= 84 * MIB + 3 * 75);
            prop_assert!(pooled.budgets.iter().flatten().all(|it| it.held <= it.bound * 8 / 9));
        }
    }
}
