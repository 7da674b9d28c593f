//! The gRPC clients of the services for operators, each with its limits on the size of a message.

use std::any::Any;
use std::sync::Arc;

use futures::future::BoxFuture;
use quorate_proto::v1::admin_client::AdminClient;
use quorate_proto::v1::backups_client::BackupsClient;
use quorate_proto::v1::certificates_client::CertificatesClient;
use quorate_proto::v1::keys_client::KeysClient;
use quorate_proto::v1::monitoring_client::MonitoringClient;
use quorate_proto::v1::plans_client::PlansClient;
use quorate_proto::v1::policy_history_client::PolicyHistoryClient;
use quorate_proto::v1::security_client::SecurityClient;
use quorate_proto::v1::shards_client::ShardsClient;
use quorate_proto::v1::versions_client::VersionsClient;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::caps::ADMIN_BYTES;

/// The client of one gRPC service.
pub(super) trait Service: Send + 'static {
    fn on(channel: Channel) -> Self;
}

/// A method of the client `S`, such as `AdminClient::node_remove`. Unlike `AsyncFn`, this can require a `Send` future.
pub(super) trait Method<'s, S: 's, Q, A>: Fn(&'s mut S, Request<Q>) -> Self::Call + Send + Sync {
    type Call: Future<Output = Result<Response<A>, Status>> + Send;
}

impl<'s, S: 's, Q, A, F, C> Method<'s, S, Q, A> for F
where
    F: Fn(&'s mut S, Request<Q>) -> C + Send + Sync,
    C: Future<Output = Result<Response<A>, Status>> + Send,
{
    type Call = C;
}

/// The response message of an [`ErasedCall`].
pub(super) type Answer = Box<dyn Any + Send>;
type Sending<'a> = BoxFuture<'a, Result<Response<Answer>, Status>>;
/// A method and its request, without their types. It takes the connection and the request's metadata.
pub(super) type ErasedCall<'a> = dyn Fn(Channel, Request<()>) -> Sending<'a> + Send + Sync + 'a;

pub(super) fn erase<'a, S: Service, Q: Clone + Send + Sync, A: Send + 'static>(
    message: &'a Q,
    method: &'a impl for<'s> Method<'s, S, Q, A>,
) -> Arc<ErasedCall<'a>> {
    Arc::new(move |channel, request| {
        Box::pin(async move {
            let response = method(&mut S::on(channel), request.map(|()| message.clone())).await?;
            Ok(response.map(|answer| Box::new(answer) as Answer))
        })
    })
}

/// Returns the response of the method that [`erase`] was given.
pub(super) fn downcast<A: 'static>(answer: Answer) -> A {
    *answer.downcast().expect("an erased call answers with the type of its method")
}

impl Service for AdminClient<Channel> {
    fn on(channel: Channel) -> Self {
        Self::new(channel).max_decoding_message_size(ADMIN_BYTES).max_encoding_message_size(ADMIN_BYTES)
    }
}

impl Service for KeysClient<Channel> {
    fn on(channel: Channel) -> Self {
        Self::new(channel).max_decoding_message_size(ADMIN_BYTES).max_encoding_message_size(ADMIN_BYTES)
    }
}

impl Service for PlansClient<Channel> {
    fn on(channel: Channel) -> Self {
        Self::new(channel).max_decoding_message_size(ADMIN_BYTES).max_encoding_message_size(ADMIN_BYTES)
    }
}

impl Service for PolicyHistoryClient<Channel> {
    fn on(channel: Channel) -> Self {
        Self::new(channel).max_decoding_message_size(ADMIN_BYTES).max_encoding_message_size(ADMIN_BYTES)
    }
}

impl Service for MonitoringClient<Channel> {
    fn on(channel: Channel) -> Self {
        Self::new(channel).max_decoding_message_size(ADMIN_BYTES)
    }
}

impl Service for SecurityClient<Channel> {
    fn on(channel: Channel) -> Self {
        Self::new(channel)
    }
}

impl Service for CertificatesClient<Channel> {
    fn on(channel: Channel) -> Self {
        Self::new(channel)
    }
}

impl Service for ShardsClient<Channel> {
    fn on(channel: Channel) -> Self {
        Self::new(channel)
    }
}

impl Service for VersionsClient<Channel> {
    fn on(channel: Channel) -> Self {
        Self::new(channel)
    }
}

impl Service for BackupsClient<Channel> {
    fn on(channel: Channel) -> Self {
        Self::new(channel)
    }
}
