//! The service's billing: it passes payments on to the cluster, and reads the recorded usage as its invoices would.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_core::{Assignment, CreditChange, PlanChange};
use quorate_node::internals::node::Node;
use quorate_proto::convert::plan_change_to_wire;
use quorate_proto::v1;
use quorate_proto::v1::plans_server::Plans as _;
use tokio::time::{sleep, timeout};
use tonic::{Response, Status};

use super::Order;
use super::policies::{CALLS, Gate, PAID_ORDERS, PAID_PLAN, UNITS};
use crate::environment::wire::with_capabilities;
use crate::workload::application::Application;

const CALL_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

impl Application {
    /// Tops up the wallet of the order's customer, or upgrades its plan.
    pub(super) async fn pay(&self, order: &Order) {
        let key = order.customer.gate_key();
        order.record().paid_at = Some(self.now());
        if order.customer.gate == Gate::Wallet {
            let lot = CreditChange::add(key, order.to_string(), PAID_ORDERS);
            let request = v1::CreditsChangeRequest::new(Gate::Wallet.policy(), lot);
            self.ask_any_node(move |node| async move { node.keys().credits_change(with_capabilities(request)).await })
                .await;
        } else {
            let changes = vec![plan_change_to_wire(&PlanChange::assign(Assignment::new(key, PAID_PLAN)))];
            let request = v1::PlanChangeRequest { changes, ..Default::default() };
            self.ask_any_node(move |node| async move { node.keys().change(with_capabilities(request)).await }).await;
        }
    }

    /// Returns the usage of each key, by policy and key.
    pub(super) async fn read_bills(&self) -> BTreeMap<(&'static str, String), u64> {
        let mut bills = BTreeMap::new();
        let gates = Gate::ALL.into_iter().filter(|gate| gate.is_billed()).map(Gate::policy);
        for policy in [CALLS, UNITS].into_iter().chain(gates) {
            let mut request = v1::UsageListRequest { policy: policy.to_owned(), ..Default::default() };
            loop {
                let sent = request.clone();
                let list = move |node: Arc<Node>| async move { node.keys().usage_list(with_capabilities(sent)).await };
                let page = self.ask_any_node(list).await;
                bills.extend(page.usage.into_iter().map(|row| ((policy, row.key), row.used)));
                if page.next_page_token.is_empty() {
                    break;
                }
                request.page_token = page.next_page_token;
            }
        }
        bills
    }

    /// Asks the nodes in turn until one responds.
    async fn ask_any_node<T: Send + 'static, F: Future<Output = Result<Response<T>, Status>> + Send + 'static>(
        &self,
        call: impl FnOnce(Arc<Node>) -> F + Clone + Send + 'static,
    ) -> T {
        let mut machine = 0;
        loop {
            if let Ok(Ok(Ok(response))) = timeout(CALL_TIMEOUT, self.wire.unary(machine, call.clone())).await {
                return response.into_inner();
            }
            sleep(RETRY_INTERVAL).await;
            machine = (machine + 1) % self.nodes;
        }
    }
}
