//! The rebalancer's part in the memory pool: it sends the [planned](pool) bounds to the shards' leaders.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::join_all;
use quorate_core::{Budget, BudgetStatus, Resize, ShardId};
use quorate_proto::v1;
use tokio::time::{Instant, sleep_until};

use super::Node;
use crate::caps;
use crate::control::ControlState;
use crate::control::placement::pool::{self, Change, Eviction, NodeSizes};
use crate::services::Cluster as _;

/// The rebalancer's memory of the budgets.
#[derive(Default)]
pub(super) struct Resizer {
    /// The use in the last round, by node, shard and budget.
    held: BTreeMap<(u64, u32, usize), u64>,
    sizes: NodeSizes,
    eviction: Eviction,
}

/// Returns whether a budget that held `before` has since used a quarter of what one owner could still take.
fn is_filling(before: u64, held: u64, bound: u64) -> bool {
    held.saturating_sub(before) > Budget::one_owner(bound).saturating_sub(before) / 4
}

impl Resizer {
    /// Changes the bounds that need it. Returns whether the next round should come soon.
    pub(super) async fn advance(
        &mut self,
        node: &Node,
        state: &Arc<ControlState>,
        status: &v1::ClusterStatusResponse,
    ) -> bool {
        let changes = pool::next(state, status, &mut self.sizes, self.eviction);
        let is_busy = self.observe(status) || !changes.is_empty();
        let (mut cuts, mut increases) = (Vec::new(), Vec::new());
        for Change { shard, current, mut resize } in changes {
            let lower = std::array::from_fn(|at| current[at].min(resize.bounds[at]));
            if lower != current || lower == resize.bounds {
                cuts.push((shard, Resize { bounds: lower, ..resize }));
                resize.generation += 1;
            }
            if lower != resize.bounds {
                increases.push((shard, resize));
            }
        }
        let has_cut = send(node, state, cuts).await;
        // A shard can evict less than it reports if keys have overrides. Its refusal must not hold up every increase.
        self.eviction = match self.eviction {
            Eviction::Planned if !has_cut => Eviction::Skipped,
            _ => Eviction::Planned,
        };
        has_cut && send(node, state, increases).await && is_busy
    }

    /// Returns whether a budget has filled quickly since the last round.
    fn observe(&mut self, status: &v1::ClusterStatusResponse) -> bool {
        let (last, mut has_filled) = (std::mem::take(&mut self.held), false);
        for replica in status.shards.iter().flat_map(|shard| &shard.replicas) {
            for (at, budget) in replica.budgets.iter().enumerate() {
                let key = (replica.node, replica.shard, at);
                has_filled |= last.get(&key).is_some_and(|before| is_filling(*before, budget.held, budget.bound));
                self.held.insert(key, budget.held);
            }
        }
        has_filled
    }
}

/// Returns whether all `resizes` took effect.
async fn send(node: &Node, state: &Arc<ControlState>, resizes: Vec<(ShardId, Resize)>) -> bool {
    let keys = &node.keys();
    let sent = resizes.into_iter().map(|(shard, resize)| async move {
        let result = keys.resize(Arc::clone(state), state.shard(shard)?.arc.start, resize).await;
        result
            .inspect_err(|status| tracing::debug!(%shard, problem = status.message(), "cannot change a shard's bounds"))
            .ok()
    });
    join_all(sent).await.iter().all(Option::is_some)
}

/// Sleeps for `pause`. The control group's leader returns early if a budget of one of its replicas fills quickly, or
/// is being swept after a split.
pub(super) async fn sleep(node: &Weak<Node>, pause: Duration) {
    let read = || Some(node.upgrade().filter(|node| node.leadership().is_self)?.member()?.budgets());
    let end = Instant::now() + pause;
    let Some(before) = read() else { return sleep_until(end).await };
    let has_moved = |(before, now): (&BudgetStatus, BudgetStatus)| {
        is_filling(before.held, now.held, now.bound) || before.foreign.abs_diff(now.foreign) > now.bound / 32
    };
    while Instant::now() < end {
        sleep_until(end.min(Instant::now() + caps::REBALANCE_ACTIVE_INTERVAL)).await;
        if before.iter().zip(read().unwrap_or_default()).any(has_moved) {
            return;
        }
    }
}
