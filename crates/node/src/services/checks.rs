//! The `Checks` gRPC service: the frame stream for client libraries, the unary check for tools and other languages, and
//! false positive reports.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::ready;
use futures::{Stream, StreamExt, stream};
use quorate_client::{CheckSpec, Client, ErrorKind, Fallback, LimitDecision};
use quorate_proto::convert::receipt_to_wire;
use quorate_proto::v1;
use tonic::{Request, Response, Status, Streaming};

use super::errors::{NO_CLUSTER, check_cluster_id};
use super::frames::{Frames, Pipeline};
use super::ingress::Ingress;
use super::reports::Reports;
use super::timeout::caller_timeout;
use super::topology::{TopologyReceiver, TopologySnapshot};
use crate::auth::{Access, Permission};
use crate::caps;
use crate::identity::ClusterId;
use crate::server::framed::Upgrade;
use crate::server::memory_budget;
use crate::tls::NodeTls;

/// The `Checks` gRPC service.
#[derive(Debug)]
pub struct Checks {
    ingress: Arc<Ingress>,
    /// This node's own address. An internal client connects to it and routes unary checks like any other client.
    address: String,
    client: OnceLock<Result<Client, quorate_client::Error>>,
    reports: Arc<Reports>,
    topology: TopologyReceiver,
    tls: NodeTls,
}

impl Checks {
    /// Creates the service for the node at `address`. Frames go to `ingress`, and `topology` supplies the cluster's ID
    /// and current policies.
    pub fn new(ingress: Arc<Ingress>, address: String, reports: Arc<Reports>, topology: TopologyReceiver) -> Checks {
        Checks { ingress, address, client: OnceLock::new(), reports, topology, tls: NodeTls::default() }
    }

    /// Makes the internal client present the node's certificate.
    pub fn with_tls(self, tls: NodeTls) -> Checks {
        Checks { tls, ..self }
    }

    /// Returns the internal client that routes unary checks. It connects in the background, so a canceled call does not
    /// delay the others.
    fn client(&self) -> Result<&Client, Status> {
        if !self.ingress.is_open() {
            return Err(Status::failed_precondition(NO_CLUSTER));
        }
        let connect = || {
            // Disable the denial cache: a caller may reset a key or change a policy through another node, and must see
            // the effect immediately.
            let builder =
                Client::builder().identify_as_node().endpoints([&self.address]).remember_denials(Duration::ZERO);
            self.tls.client(builder).connect_timeout(caps::UNARY_TIMEOUT).connect_lazily()
        };
        self.client.get_or_init(connect).as_ref().map_err(|error| Status::unavailable(error.to_string()))
    }

    /// Returns the current topology, or fails if this node is in no cluster.
    fn snapshot(&self) -> Result<Arc<TopologySnapshot>, Status> {
        self.topology.borrow().clone().ok_or_else(|| Status::failed_precondition(NO_CLUSTER))
    }
}

#[tonic::async_trait]
impl v1::checks_server::Checks for Checks {
    type FramesStream = Pin<Box<dyn Stream<Item = Result<v1::FrameAnswer, Status>> + Send>>;

    async fn frames(&self, request: Request<Streaming<v1::Frame>>) -> Result<Response<Self::FramesStream>, Status> {
        // A node in no cluster rejects the stream, because the client would mistake its answers for those of the
        // cluster that it knows.
        let snapshot = self.snapshot()?;
        if let Some(cluster) = ClusterId::from_bytes(&snapshot.topology.cluster_id) {
            check_cluster_id(&snapshot.topology.cluster_name, cluster, request.metadata())?;
        }
        // An undecodable message ends the input. Frames that were already accepted are answered, and then the stream
        // ends with the error.
        let allotment = memory_budget::allotment(request.extensions());
        let access = Access::of(request.extensions());
        let (ingress, framed_access) = (Arc::clone(&self.ingress), access.clone());
        let upgrade = Upgrade {
            call: request.extensions().clone(),
            handler: Arc::new(move |allotment| {
                Box::new(Pipeline::new(Arc::clone(&ingress), Some(allotment)).with_access(framed_access.clone()))
            }),
        };
        let input_error = Arc::new(OnceLock::new());
        let error_slot = Arc::clone(&input_error);
        let input = request
            .into_inner()
            .scan((), move |(), frame| ready(frame.map_err(|status| _ = error_slot.set(status)).ok()));
        let answers =
            Frames::new(Arc::clone(&self.ingress), input).with_allotment(allotment).with_access(access).map(Ok);
        let trailing_error =
            stream::once(ready(input_error)).filter_map(|input_error| ready(input_error.get().cloned().map(Err)));
        let mut response = Response::<Self::FramesStream>::new(Box::pin(answers.chain(trailing_error)));
        upgrade.offer(&mut response);
        Ok(response)
    }

    async fn check(&self, request: Request<v1::CheckRequest>) -> Result<Response<v1::CheckResponse>, Status> {
        let timeout = caller_timeout(request.metadata()).unwrap_or(caps::UNARY_TIMEOUT).min(caps::UNARY_TIMEOUT);
        let access = Access::of(request.extensions());
        let mut request = request.into_inner();
        let limits = take_limits(&mut request)?;
        super::limits::refuse_later_options(&limits)?;
        // The internal client has the node's rights, so the caller's must be checked here.
        for one in &limits {
            access.permit(if request.peek { Permission::Peek } else { Permission::Check }, &one.policy)?;
        }
        let client = self.client()?;
        let mut spec: CheckSpec<'_> = limits.iter().map(super::limits::describe).collect();
        if request.peek {
            spec = spec.peek();
        }
        if let Some(us) = request.max_delay_us {
            spec = spec.max_delay(Duration::from_micros(us));
        }
        // A node must return only the cluster's decisions, so it never uses a fallback. The caller decides what to do
        // if the cluster is unavailable.
        let call = client.check_many([spec]).deadline(timeout).on_unavailable(Fallback::FailClosed);
        let results = call.await;
        match results.into_iter().next() {
            Some(Ok(decision)) => Ok(Response::new(decision_to_wire(&decision, &*self.snapshot()?))),
            Some(Err(error)) => Err(status(&error)),
            None => Err(Status::internal("the internal client returned no result for the check")),
        }
    }

    async fn report_false_positive(
        &self,
        request: Request<v1::FalsePositiveReport>,
    ) -> Result<Response<v1::FalsePositiveReported>, Status> {
        let access = Access::of(request.extensions());
        request.get_ref().policies.iter().try_for_each(|policy| access.permit(Permission::Report, policy))?;
        self.reports.record(&request.into_inner(), &self.snapshot()?.policies)?;
        Ok(Response::new(v1::FalsePositiveReported {}))
    }
}

/// Returns the limits of a request, from whichever of its two fields has them.
fn take_limits(request: &mut v1::CheckRequest) -> Result<Vec<v1::CallerLimit>, Status> {
    if request.caller_limits.is_empty() {
        let widen = |v1::NamedLimit { policy, key, cost }| v1::CallerLimit { policy, key, cost, ..Default::default() };
        return Ok(request.limits.drain(..).map(widen).collect());
    }
    if !request.limits.is_empty() {
        let problem = "both `limits` and `caller_limits` are set; put all limits of the check into `caller_limits`";
        return Err(Status::invalid_argument(problem));
    }
    Ok(std::mem::take(&mut request.caller_limits))
}

/// Returns the permit that a limit has granted, if it is a concurrency limit.
fn permit(limit: &LimitDecision, snapshot: &TopologySnapshot) -> Option<v1::Permit> {
    (limit.charged && snapshot.is_concurrency_limit(&limit.policy)).then(|| v1::Permit {
        policy: limit.policy.to_string(),
        key: limit.key.clone(),
        cost: limit.cost,
        receipt: Some(receipt_to_wire(&limit.receipt)),
    })
}

fn us(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

fn decision_to_wire(decision: &quorate_client::Decision, snapshot: &TopologySnapshot) -> v1::CheckResponse {
    let limit = |one: &LimitDecision| v1::LimitAnswer {
        policy: one.policy.to_string(),
        key: one.key.clone(),
        allowed: one.allowed,
        charged: one.charged,
        shadow: one.shadow,
        limit: one.limit,
        remaining: one.remaining,
        reset_after_us: us(one.reset_after),
        used: Some(one.used),
        credits: one.credits(),
        reason: one.reason().map_or_else(String::new, |reason| reason.name().to_owned()),
        retry_after_us: one.retry_after.map(us),
        delay_us: one.delay.map(us),
        permit: permit(one, snapshot),
        cost: one.cost,
        receipt: Some(receipt_to_wire(&one.receipt)),
    };
    v1::CheckResponse {
        allowed: decision.allowed,
        shadow_denied: decision.shadow_denied,
        degraded: decision.degraded,
        retry_after_us: decision.retry_after.map(us),
        delay_us: decision.delay.map(us),
        limits: decision.limits.iter().map(limit).collect(),
        policy_version: decision.policy_version.0,
        receipt: Some(receipt_to_wire(&decision.receipt)),
    }
}

fn status(error: &quorate_client::Error) -> Status {
    let text = error.to_string();
    match error.kind() {
        ErrorKind::Invalid | ErrorKind::CostAboveMax => Status::invalid_argument(text),
        ErrorKind::UnknownPolicy | ErrorKind::NotFound => Status::not_found(text),
        ErrorKind::TableFull | ErrorKind::Overloaded => Status::resource_exhausted(text),
        ErrorKind::Unavailable | ErrorKind::NoLeader | ErrorKind::Closed => Status::unavailable(text),
        ErrorKind::Deadline => Status::deadline_exceeded(text),
        // The caller was authorized. It is this node that another has refused.
        ErrorKind::Forbidden => Status::unavailable(format!("this node cannot forward the check: {text}")),
        ErrorKind::Conflict => Status::aborted(text),
        _ => Status::unknown(text),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use futures::FutureExt;
    use quorate_core::{Epoch, RingSecret, TableSecret};
    use quorate_proto::v1::checks_server::Checks as _;
    use tokio::sync::watch;

    use super::*;
    use crate::clock::SystemClock;
    use crate::services::ingress::ClusterView;

    #[tokio::test]
    async fn internal_client_survives_a_canceled_call() {
        let ingress = Ingress::new(Arc::new(SystemClock));
        ingress.set_view(ClusterView {
            epoch: Epoch(1),
            ring_secret: RingSecret([1; 16]),
            table_secret: TableSecret([2; 16]),
            shards: BTreeSet::new(),
        });
        let checks = Checks::new(Arc::new(ingress), "127.0.0.1:1".into(), Arc::default(), watch::channel(None).1);
        let limits = vec![v1::NamedLimit { policy: "per-user".into(), key: "alice".into(), cost: None }];
        let request = Request::new(v1::CheckRequest { limits, ..v1::CheckRequest::default() });
        assert!(checks.check(request).now_or_never().is_none(), "the check should still be waiting for the topology");
        assert!(checks.client.get().is_some_and(Result::is_ok));
    }
}
