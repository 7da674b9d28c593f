//! Reads the recorded usage of the service's policies, as its invoices would.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_proto::v1;
use quorate_proto::v1::plans_server::Plans as _;
use tokio::time::{sleep, timeout};

use super::policies::{CALLS, Gate, UNITS};
use crate::environment::wire::with_capabilities;
use crate::workload::application::Application;

const PAGE_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

impl Application {
    /// Returns the usage of each key, by policy and key.
    pub(super) async fn read_bills(&self) -> BTreeMap<(&'static str, String), u64> {
        let mut bills = BTreeMap::new();
        for policy in [CALLS, UNITS, Gate::Quota.policy()] {
            let mut request = v1::UsageListRequest { policy: policy.to_owned(), ..Default::default() };
            loop {
                let page = self.read_page(&request).await;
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
    async fn read_page(&self, request: &v1::UsageListRequest) -> v1::UsageResponse {
        let mut machine = 0;
        loop {
            let request = with_capabilities(request.clone());
            let page = self.wire.unary(machine, move |node| async move { node.keys().usage_list(request).await });
            if let Ok(Ok(Ok(page))) = timeout(PAGE_TIMEOUT, page).await {
                return page.into_inner();
            }
            sleep(RETRY_INTERVAL).await;
            machine = (machine + 1) % self.nodes;
        }
    }
}
