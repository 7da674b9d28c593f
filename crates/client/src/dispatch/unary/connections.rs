//! [`Connections`]: the state that the unary calls of one client share.

use std::sync::{Arc, Mutex, PoisonError};

use futures::future::BoxFuture;
use prost::bytes::Bytes;
use quorate_proto::v1::topology_client::TopologyClient;
use quorate_proto::v1::{self, batched_call::Method};
use tokio::time::{Instant, timeout_at};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use super::batch::{Batcher, Destination, request};
use crate::caps;
use crate::dispatch::background::BackgroundCount;
use crate::error::Error;
use crate::transport::grpc::MESSAGE_BYTES;
use crate::transport::pool::Pool;
use crate::transport::wire::{Wire, WireError};

/// Answers unary calls within the process.
pub(crate) trait FakeNodes: Send + Sync {
    /// Serves one attempt of a call that a batch could carry.
    fn call(&self, method: Method) -> BoxFuture<'_, Result<v1::BatchedResult, Status>>;

    /// Serves one attempt of any other call.
    fn exchange(&self, path: &'static str, request: Request<Bytes>) -> BoxFuture<'_, Result<Response<Bytes>, Status>>;

    /// Fails if no node accepts connections at `address`.
    fn dial(&self, address: &str) -> Result<(), WireError>;

    /// Returns the result of an admin call that needs neither attempts nor a runtime.
    fn answer_at_once(&self, path: &str, request: &Bytes) -> Option<Result<Bytes, Error>>;
}

/// The fake cluster that answers unary calls, if any.
#[derive(Clone, Default)]
pub(crate) struct Fake(pub(crate) Option<Arc<dyn FakeNodes>>);

// A panic leaves it usable, because it ignores the poisoning of its lock.
impl std::panic::UnwindSafe for Fake {}
impl std::panic::RefUnwindSafe for Fake {}

impl std::fmt::Debug for Fake {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.is_some().fmt(f)
    }
}

pub(crate) struct Connections {
    pub(crate) pool: Pool,
    pub(super) batcher: Batcher,
    /// If set, it gets every call, and no connection is opened.
    pub(super) fake: Option<Arc<dyn FakeNodes>>,
    /// If set, it gets the calls that it can carry.
    pub(super) wire: Option<Arc<dyn Wire>>,
    /// The canceled corrections of calls without a client.
    pub(super) background: BackgroundCount,
    discovered_at: Mutex<Option<Instant>>,
}

impl Connections {
    pub(crate) fn new(pool: Pool, fake: Option<Arc<dyn FakeNodes>>, wire: Option<Arc<dyn Wire>>) -> Arc<Connections> {
        Arc::new(Connections {
            batcher: Batcher::new(pool.runtime.clone()),
            pool,
            fake,
            wire,
            background: BackgroundCount::default(),
            discovered_at: Mutex::default(),
        })
    }

    /// Reads the cluster's nodes in the background, for calls that have no client to follow the topology. They then
    /// outlast their endpoints.
    pub(super) fn discover_if_due(self: &Arc<Self>, to: &Destination, channel: Channel) {
        let now = Instant::now();
        let mut discovered_at = self.discovered_at.lock().unwrap_or_else(PoisonError::into_inner);
        if discovered_at.is_some_and(|at| now < at + caps::LIMITS_DISCOVERY_INTERVAL) {
            return;
        }
        *discovered_at = Some(now);
        let deadline = now + caps::LIMITS_TIMEOUT;
        let request = request(v1::WatchTopologyRequest::default(), to, deadline);
        let connections = Arc::clone(self);
        self.pool.runtime.spawn(timeout_at(deadline, async move {
            let mut client = TopologyClient::new(channel).max_decoding_message_size(MESSAGE_BYTES);
            if let Ok(mut updates) = client.watch(request).await
                && let Ok(Some(update)) = updates.get_mut().message().await
            {
                connections.pool.discover(
                    &update.cluster_id,
                    update.epoch,
                    update.nodes.iter().map(|node| &node.address),
                );
            }
        }));
    }
}
