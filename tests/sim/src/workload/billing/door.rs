//! A customer's access to the cluster: the Rust client, and unary calls to random nodes.

use std::sync::Arc;
use std::time::Duration;

use quorate_client::Client;
use quorate_node::internals::node::Node;
use quorate_proto::v1::plans_server::Plans as _;
use quorate_proto::{trailers, v1};
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tonic::{Request, Response, Status};

use crate::environment::wire::with_capabilities;
use crate::workload::application::Application;

/// The timeouts of first attempts, in milliseconds. The short ones interrupt a call half way.
const FIRST_TIMEOUTS_MS: [u64; 5] = [100, 160, 250, 400, 1_500];
/// The timeout of every other attempt.
pub(super) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout of a client's call, which cannot be repeated. It outlasts most faults.
pub(super) const CLIENT_TIMEOUT: Duration = Duration::from_secs(9);
/// The time that a request and its response may spend on the network.
const TRANSIT_TIMEOUT: Duration = Duration::from_millis(300);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

pub(super) struct Door {
    pub(super) app: Application,
    pub(super) client: Client,
    pub(super) random: SmallRng,
}

/// One attempt of a call, on the node that has received it.
pub(super) struct Attempt {
    pub(super) node: Arc<Node>,
    pub(super) timeout: Duration,
    pub(super) is_resend: bool,
}

impl Attempt {
    pub(super) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = with_capabilities(message);
        request.set_timeout(self.timeout);
        request
    }

    pub(super) fn request_id(&self, id: String) -> Option<v1::RequestId> {
        Some(v1::RequestId { id, ttl_us: None, retry: self.is_resend, attempt: None })
    }

    /// Returns the request for the change of a plan or an override that has `id`.
    pub(super) fn change<T>(&self, id: u64, message: T) -> Request<T> {
        let mut request = self.request(message);
        request.metadata_mut().insert(trailers::CHANGE_ID, id.into());
        if self.is_resend {
            request.metadata_mut().insert(trailers::RESEND, "true".parse().expect("it is ASCII"));
        }
        request
    }
}

impl Door {
    /// Returns a door for concurrent calls.
    pub(super) fn fork(&mut self) -> Door {
        Door {
            app: self.app.clone(),
            client: self.client.clone(),
            random: SmallRng::seed_from_u64(self.random.random()),
        }
    }

    pub(super) fn one_in(&mut self, count: u32) -> bool {
        self.random.random_range(0..count) == 0
    }

    pub(super) async fn pause(&mut self, max_ms: u64) {
        tokio::time::sleep(Duration::from_millis(self.random.random_range(0..max_ms))).await;
    }

    /// Makes one attempt through a random node. Returns `None` if it fails or gets no answer.
    pub(super) async fn attempt<T: Send + 'static, F: Future<Output = Result<T, Status>> + Send + 'static>(
        &mut self,
        timeout: Duration,
        is_resend: bool,
        call: impl FnOnce(Attempt) -> F + Send + 'static,
    ) -> Option<T> {
        let wire = &self.app.wire;
        let machine = (0..self.app.nodes).filter(|it| wire.nodes.get(*it).is_some()).choose(&mut self.random)?;
        let answer = wire.unary(machine, move |node| call(Attempt { node, timeout, is_resend }));
        let result = tokio::time::timeout(timeout + TRANSIT_TIMEOUT, answer).await.ok()?.ok()?;
        result.inspect_err(|status| tracing::info!(%status, "a customer's call failed")).ok()
    }

    /// Repeats `call` until it succeeds.
    pub(super) async fn repeat<T: Send + 'static, F: Future<Output = Result<T, Status>> + Send + 'static>(
        &mut self,
        call: impl FnOnce(Attempt) -> F + Clone + Send + 'static,
    ) -> T {
        let timeout = Duration::from_millis(FIRST_TIMEOUTS_MS[self.random.random_range(0..FIRST_TIMEOUTS_MS.len())]);
        let mut answer = self.attempt(timeout, false, call.clone()).await;
        loop {
            if let Some(answer) = answer {
                return answer;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
            answer = self.attempt(ATTEMPT_TIMEOUT, true, call.clone()).await;
        }
    }

    /// Returns the windows of one key.
    pub(super) async fn read(mut self, key: v1::NamedKey) -> Vec<v1::WindowUsage> {
        let get = move |to: Attempt| async move { to.node.keys().usage_get(to.request(key)).await };
        self.repeat(get).await.into_inner().usage
    }

    /// Lists the windows of a policy. Returns those of one key, and the number of closing ones of all keys.
    pub(super) async fn list(&mut self, v1::NamedKey { policy, key }: v1::NamedKey, ended: bool) -> v1::UsageResponse {
        let mut all = v1::UsageResponse::default();
        loop {
            let page_token = all.next_page_token;
            let request =
                v1::UsageListRequest { policy: policy.clone(), ended, page_size: 20, page_token, ..Default::default() };
            let list = move |to: Attempt| async move { to.node.keys().usage_list(to.request(request)).await };
            let page = Response::into_inner(self.repeat(list).await);
            all.usage.extend(page.usage.into_iter().filter(|row| row.key == key));
            all.closing += page.closing;
            all.next_page_token = page.next_page_token;
            if all.next_page_token.is_empty() {
                return all;
            }
        }
    }
}
