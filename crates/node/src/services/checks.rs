//! The `Checks` gRPC service: the frame stream for client libraries, and false positive reports.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};

use futures::future::ready;
use futures::{Stream, StreamExt, stream};
use quorate_proto::v1;
use tonic::{Request, Response, Status, Streaming};

use super::errors::{NO_CLUSTER, check_cluster_id};
use super::frames::{Frames, Pipeline};
use super::ingress::Ingress;
use super::reports::Reports;
use super::topology::{TopologyReceiver, TopologySnapshot};
use crate::auth::{Access, Permission};
use crate::identity::ClusterId;
use crate::server::framed::Upgrade;
use crate::server::memory_budget;

/// The `Checks` gRPC service.
#[derive(Debug)]
pub(crate) struct Checks {
    ingress: Arc<Ingress>,
    reports: Arc<Reports>,
    topology: TopologyReceiver,
}

impl Checks {
    /// Creates the service. Frames go to `ingress`, and `topology` supplies the cluster's ID and current policies.
    pub(crate) fn new(ingress: Arc<Ingress>, reports: Arc<Reports>, topology: TopologyReceiver) -> Checks {
        Checks { ingress, reports, topology }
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
