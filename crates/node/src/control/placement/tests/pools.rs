//! Tests of the plan for the memory pool.

use std::ops::Range;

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
    generations: [u64; 3],
    /// The shards whose replicas report their budgets.
    reporting: Range<usize>,
    /// The control group's term.
    term: u64,
    sizes: pool::NodeSizes,
    eviction: pool::Eviction,
}

/// Returns the budgets of a shard before its first resize.
fn first_budgets(state_bytes: u64) -> [v1::BudgetStatus; 4] {
    let first = memory::bounds(state_bytes, 3);
    let keys = pool::keys_beside(first, state_bytes / 3);
    let bounds = [keys, first.log_bytes, first.session_bytes, first.session_bytes];
    bounds.map(|bound| v1::BudgetStatus { bound, ..Default::default() })
}

impl Pooled {
    fn new(state_bytes: u64) -> Pooled {
        let mut pooled = Pooled {
            cluster: model(3, 3),
            state_bytes: vec![state_bytes; 4],
            budgets: [first_budgets(state_bytes); 3],
            generations: [0; 3],
            reporting: 0..3,
            term: 1,
            sizes: pool::NodeSizes::default(),
            eviction: pool::Eviction::Planned,
        };
        assert!(pooled.bounds_bytes() <= state_bytes / 8 * 7 + 3, "the first bounds fit the pool");
        pooled.cluster.settle();
        assert!(pooled.plan() && !pooled.plan());
        pooled
    }

    fn status(&self) -> v1::ClusterStatusResponse {
        let mut status = self.cluster.status();
        status.control = Some(v1::ShardStatus { term: self.term, ..Default::default() });
        for (node, state_bytes) in status.nodes.iter_mut().zip(&self.state_bytes) {
            node.state_bytes = if node.reachable { *state_bytes } else { 0 };
            for replica in node.replicas.iter_mut().filter(|replica| replica.shard > 0) {
                let at = replica.shard as usize - 1;
                if self.reporting.contains(&at) {
                    replica.budgets = self.budgets[at].into();
                    replica.bounds_generation = self.generations[at];
                    replica.keys = replica.budgets[0].held;
                }
            }
        }
        status
    }

    /// Makes the changes that are due. Returns whether there were any.
    fn plan(&mut self) -> bool {
        let changes = pool::next(&self.cluster.state, &self.status(), &mut self.sizes, self.eviction);
        for change in &changes {
            for (budget, bound) in self.budgets[change.shard.0 as usize - 1].iter_mut().zip(change.resize.bounds) {
                let evicted = budget.held.saturating_sub(Budget::one_owner(bound)).min(budget.evictable);
                budget.held -= evicted;
                budget.evictable -= evicted;
                budget.bound = bound;
            }
        }
        self.generations = [1; 3];
        !changes.is_empty()
    }

    /// Fills `budget` on the first `shards` until it gets no more. Returns what it holds.
    fn flood(&mut self, budget: Budget, shards: usize) -> u64 {
        for _ in 0..1000 {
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

    /// Fills `budget` of all shards with state of a shadow policy.
    fn flood_in_shadow(&mut self, budget: Budget) {
        self.flood(budget, 3);
        for status in self.budgets.iter_mut().map(|budgets| &mut budgets[budget as usize]) {
            status.evictable = status.held;
        }
    }

    /// Returns the smallest bound of all shards but the first, in bytes, with keys rounded up.
    fn least_quiet_bound(&self) -> u64 {
        let least = |[keys, others @ ..]: &[v1::BudgetStatus; 4]| {
            others.iter().map(|it| it.bound).fold(75 * (keys.bound + 1), u64::min)
        };
        least(&self.budgets[1]).min(least(&self.budgets[2]))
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
fn records_of_three_shards_reach_the_cap_of_the_cluster_version() {
    for (version, state_mib, cap_mib) in [(5, 1024, 256), (6, 6144, 1536)] {
        let mut pooled = Pooled::new(state_mib * MIB);
        pooled.cluster.state.cluster_version = version;
        assert_eq!(pooled.flood(Budget::IdempotencyKeys, 3), 3 * (cap_mib * MIB * 8 / 9));
    }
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

#[test]
fn unenforced_state_gives_way_to_other_budgets() {
    for (shadow, mib) in [(Budget::Keys, 96), (Budget::LogBytes, 96), (Budget::Keys, 960)] {
        let mut pooled = Pooled::new(mib * MIB);
        pooled.flood_in_shadow(shadow);
        assert!(!pooled.plan(), "nothing is evicted until the memory is needed");
        assert_eq!(pooled.flood(Budget::IdempotencyKeys, 3) * 100 / (mib * MIB), 69, "{shadow:?}, {mib} MiB");
        assert!(pooled.bounds_bytes() <= mib * MIB / 8 * 7);
    }
}

#[test]
fn one_round_evicts_a_bounded_step_or_nothing_if_eviction_is_skipped() {
    for (eviction, evicted) in [(pool::Eviction::Planned, 1..=8192), (pool::Eviction::Skipped, 0..=0)] {
        let mut pooled = Pooled { eviction, ..Pooled::new(960 * MIB) };
        pooled.flood_in_shadow(Budget::Keys);
        let before = pooled.budgets[0][0].held;
        pooled.budgets.iter_mut().for_each(|budgets| budgets[2].held = budgets[2].bound * 8 / 9);
        pooled.plan();
        assert!(evicted.contains(&(before - pooled.budgets[0][0].held)), "{eviction:?}");
    }
}

#[test]
fn unenforced_state_is_evicted_until_it_fits_memory_that_was_lowered() {
    let mut pooled = Pooled::new(96 * MIB);
    pooled.flood_in_shadow(Budget::Keys);
    pooled.state_bytes[1] = 48 * MIB;
    assert!((0..100).any(|_| !pooled.plan()));
    assert_eq!(pooled.bounds_bytes().div_ceil(MIB), 42);
}

#[test]
fn node_that_is_down_limits_its_shards_under_any_control_leader() {
    for (mib, term) in [(16, 1), (16, 2), (48, 2), (128, 2)] {
        let mut pooled = Pooled::new(128 * MIB);
        pooled.state_bytes[2] = mib * MIB;
        pooled.plan();
        pooled.cluster.kill(NodeId(3));
        pooled.term = term;
        assert!(!pooled.plan());
        assert_eq!(pooled.flood(Budget::LogBytes, 3) * 100 / (mib * MIB), 69, "{mib} MiB, term {term}");
    }
}

#[test]
fn quiet_shards_of_a_node_that_is_down_keep_their_minimum_beside_a_flood() {
    for state_bytes in [96 * MIB, 1024 * MIB] {
        let mut pooled = Pooled { cluster: model(3, 4), ..Pooled::new(state_bytes) };
        pooled.cluster.settle();
        pooled.plan();
        pooled.flood(Budget::Keys, 1);
        let flooded = &pooled.cluster.state.shards[0];
        let down = (1..=4).map(NodeId).find(|node| !flooded.replicas.contains(node)).unwrap();
        pooled.cluster.kill(down);
        for term in 2..12 {
            pooled.term = term;
            pooled.flood(Budget::Keys, 1);
            let (least, minimum) = (pooled.least_quiet_bound(), state_bytes / 3 / 32);
            assert!(least >= minimum, "term {term}: {least} of {minimum} bytes");
        }
    }
}

#[test]
fn quiet_shards_keep_their_minimum_if_a_size_is_implied_before_the_flooded_shard_is_planned() {
    let mut pooled = Pooled::new(96 * MIB);
    pooled.flood(Budget::Keys, 1);
    pooled.budgets[0] = first_budgets(96 * MIB);
    pooled.budgets[0][0].held = pooled.budgets[0][0].bound * 8 / 9;
    pooled.generations[0] = 0;
    let before = pooled.bounds_bytes();
    pooled.cluster.kill(NodeId(3));
    pooled.term = 2;
    assert!(pooled.plan());
    assert!(pooled.least_quiet_bound() >= before / 3 / 32, "{} of {before} bytes", pooled.least_quiet_bound());
    assert!(pooled.bounds_bytes() <= before + 3 * 75);
}

#[test]
fn quiet_shards_keep_their_minimum_if_a_size_is_implied_before_the_flooded_shard_reports() {
    let mut pooled = Pooled::new(96 * MIB);
    pooled.flood(Budget::Keys, 1);
    pooled.cluster.kill(NodeId(3));
    pooled.term = 2;
    for first in [1, 0] {
        pooled.reporting = first..3;
        pooled.plan();
    }
    pooled.flood(Budget::Keys, 1);
    assert!(pooled.least_quiet_bound() >= MIB, "{}", pooled.least_quiet_bound());
}

#[test]
fn size_from_an_earlier_term_is_not_trusted() {
    let sizes = Pooled::new(128 * MIB).sizes;
    let mut pooled = Pooled { sizes, term: 3, ..Pooled::new(48 * MIB) };
    pooled.state_bytes.fill(128 * MIB);
    pooled.cluster.kill(NodeId(3));
    assert_eq!(pooled.flood(Budget::LogBytes, 3) / MIB, 33);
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

#[test]
fn replacement_needs_the_memory_for_the_enforced_state() {
    let fits = |flood: fn(&mut Pooled), heir_bytes| {
        let mut pooled = Pooled::new(64 * MIB);
        flood(&mut pooled);
        pooled.cluster.join(4);
        pooled.state_bytes[3] = heir_bytes;
        let (status, mut state) = (pooled.status(), pooled.cluster.state.clone());
        let moved = headroom::ensure_move_fits(&state, &status, ShardId(1), NodeId(4)).is_ok();
        state.apply(ControlCommand::RemoveNode { node: NodeId(3), heir: Some(NodeId(4)), undo: false });
        (moved, headroom::ensure_removal_fits(&state, &status, NodeId(3)).is_ok())
    };
    let enforced: fn(&mut Pooled) = |pooled| _ = pooled.flood(Budget::Keys, 3);
    assert_eq!([64, 32, 8].map(|mib| fits(enforced, mib * MIB)), [(true, true), (true, false), (false, false)]);
    assert_eq!(fits(|pooled| pooled.flood_in_shadow(Budget::Keys), 8 * MIB), (true, true));
    assert_eq!(fits(|_| {}, 8 * MIB), (true, true));
}

#[test]
fn waiting_removal_gives_nothing_to_a_small_node_unless_the_old_one_is_down() {
    let mut pooled = Pooled::new(64 * MIB);
    pooled.flood(Budget::Keys, 3);
    pooled.cluster.state.apply(ControlCommand::RemoveNode { node: NodeId(3), heir: None, undo: false });
    pooled.cluster.join(4);
    let moves = |pooled: &Pooled| {
        let steps = next(&pooled.cluster.state, &pooled.status());
        steps.iter().any(|step| matches!(step, Step::Agree(ControlCommand::PlaceShard(..))))
    };
    assert!(moves(&pooled));
    pooled.state_bytes[3] = 8 * MIB;
    assert!(!moves(&pooled));
    pooled.cluster.kill(NodeId(3));
    assert!(moves(&pooled));
}

#[test]
fn shard_without_a_report_is_not_balanced_onto_a_small_node() {
    let mut pooled = Pooled::new(64 * MIB);
    pooled.flood(Budget::Keys, 3);
    pooled.cluster.join(4);
    (pooled.state_bytes[3], pooled.reporting) = (8 * MIB, 0..1);
    let steps = next(&pooled.cluster.state, &pooled.status());
    assert!(!steps.iter().any(|step| matches!(step, Step::Agree(ControlCommand::PlaceShard(..)))), "{steps:?}");
}
