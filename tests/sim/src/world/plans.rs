//! The operator's assignments and exports of usage, through any running node while the clients make calls.

use std::time::Duration;

use quorate_node::internals::services::Cluster as _;
use quorate_proto::convert::plan_change_to_wire;
use quorate_proto::v1;
use quorate_proto::v1::plans_server::Plans as _;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use super::World;
use crate::environment::wire::with_capabilities;
use crate::workload::plans::{METERED, draw_shared_change};

/// The pause between two pages of an export, which lets failovers and splits happen within it.
const PAGE_INTERVAL: Duration = Duration::from_millis(300);

impl World {
    /// Sometimes changes an assignment or exports usage, if the run has operations. The choice depends only on the seed
    /// and the time.
    pub(super) fn use_plans(&mut self) {
        let random = &mut SmallRng::seed_from_u64(!(self.options.seed << 32) ^ self.now as u64);
        let is_due = self.plan.mix.operations && self.is_under_load();
        let Some((machine_id, node)) = self.random_node(random).filter(|_| is_due) else { return };
        let (observer, trace) = (self.shared.observer.clone(), self.shared.trace.clone());
        let (kind, top_up, mut random) = (random.random_range(0..12), random.random(), random.clone());
        self.machines[machine_id].spawn(async move {
            // A node's clock is simulated only on its own machine.
            let (plans, now_us) = (node.keys(), node.now().0);
            match kind {
                0..4 => {
                    let change = draw_shared_change(&mut random, now_us);
                    let request =
                        v1::PlanChangeRequest { changes: vec![plan_change_to_wire(&change)], top_up, dry_run: false };
                    let result = plans.change(with_capabilities(request)).await.map(drop).map_err(|it| it.code());
                    trace.line(format_args!("the operator makes {change:?}: {result:?}"));
                }
                4 => {
                    let (policy, mut rows) = (METERED.to_owned(), Vec::new());
                    let mut request = v1::UsageListRequest { policy, ended: true, page_size: 1, ..Default::default() };
                    while let Ok(page) = plans.usage_list(with_capabilities(request.clone())).await {
                        let v1::UsageResponse { usage, next_page_token, .. } = page.into_inner();
                        rows.extend(usage);
                        if next_page_token.is_empty() {
                            return observer.observations().exports.push(rows);
                        }
                        request.page_token = next_page_token;
                        tokio::time::sleep(PAGE_INTERVAL).await;
                    }
                }
                _ => {}
            }
        });
    }
}
