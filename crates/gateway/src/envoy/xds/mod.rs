//! Receives the rules from an xDS server, on one aggregated stream of whole sets.
//!
//! Each resource is converted to JSON and loaded as a file would be, so both sources have the same rules, mistakes and
//! limits. A set with a mistake is rejected as a whole. The last good set stays, also while the server is unreachable.

mod settings;
#[cfg(test)]
mod tests;

use std::convert::Infallible;
use std::sync::LazyLock;

use futures::channel::mpsc;
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor, SerializeOptions};
use quorate_core::text::escape;
use tonic::{Code, Request, Status};

use self::proto::aggregated_discovery_service_client::AggregatedDiscoveryServiceClient;
use self::proto::{DiscoveryRequest, DiscoveryResponse, Node, Rejection};
use self::settings::Options;
pub(super) use self::settings::Settings;
use super::config::{ConfigError, Source};
use super::{Rls, caps, reload, shortened};
use crate::metrics;

#[allow(missing_docs, unreachable_pub, clippy::all, reason = "generated code")]
mod proto {
    include!(concat!(env!("OUT_DIR"), "/envoy.service.discovery.v3.rs"));
}

const TYPE_URL: &str = "type.googleapis.com/ratelimit.config.ratelimit.v3.RateLimitConfig";
/// The most mistakes that a rejection lists.
const REJECTED_PROBLEMS: usize = 10;

static RULES: LazyLock<MessageDescriptor> = LazyLock::new(|| {
    let pool = DescriptorPool::decode(&include_bytes!(concat!(env!("OUT_DIR"), "/rules.bin"))[..]).ok();
    let name = TYPE_URL.rsplit('/').next().unwrap_or_default();
    pool.and_then(|pool| pool.get_message_by_name(name)).expect("the build script wrote this message")
});

/// The xDS server, and what it has sent so far.
#[derive(Clone, Debug)]
pub(crate) struct Subscription {
    options: Options,
    /// The version of the last set that was accepted on this stream.
    version: String,
    /// The streams that have ended since a set was last accepted.
    failures: u32,
}

impl Subscription {
    pub(super) fn new(settings: &Settings) -> Result<Subscription, ConfigError> {
        Ok(Subscription { options: settings.options()?, version: String::new(), failures: 0 })
    }

    /// Keeps the rules of `rls` up to date. Never returns.
    pub(super) async fn run(mut self, rls: &Rls) {
        metrics::xds_connected(false);
        loop {
            let Err(status) = Box::pin(self.follow(rls)).await;
            metrics::xds_connected(false);
            let longest = self.options.backoff.saturating_mul(1 << self.failures.min(20)).min(self.options.max_backoff);
            let wait = longest.mul_f64(rand::random_range(0.5..=1.0));
            self.failures = self.failures.saturating_add(1);
            let (server, cause) = (self.options.server.authority(), cause(&status));
            tracing::warn!(
                server,
                "no stream from the xDS server ({cause}); the rules stay as they are; retrying in {wait:.1?}"
            );
            tokio::time::sleep(wait).await;
        }
    }

    /// Opens a stream, and answers its responses until it ends.
    async fn follow(&mut self, rls: &Rls) -> Result<Infallible, Status> {
        // A request is sent only after a response. A server that does not read them loses its stream.
        let (mut requests, sent) = mpsc::channel(16);
        let unread = |_| Status::unavailable("the server does not read requests");
        // A server that has restarted may count its versions anew, and would take the old one for its own.
        self.version.clear();
        requests.try_send(self.request()).map_err(unread)?;
        let mut call = Request::new(sent);
        for (name, value) in self.options.headers.clone() {
            call.metadata_mut().append(name, value);
        }
        let client = AggregatedDiscoveryServiceClient::new(self.options.server.channel());
        let mut client = client.max_decoding_message_size(self.options.max_message_bytes);
        let mut responses = client.stream_aggregated_resources(call).await?.into_inner();
        loop {
            let response =
                responses.message().await?.ok_or_else(|| Status::unavailable("the server ended the stream"))?;
            metrics::xds_connected(true);
            if response.type_url != TYPE_URL {
                continue;
            }
            let (version, response_nonce) = (response.version_info.clone(), response.nonce.clone());
            let error_detail = match rls.blocking(move |rls| rls.install(&sources(response))).await {
                Ok(()) => {
                    (self.version, self.failures) = (version, 0);
                    None
                }
                Err(error) => {
                    reload::log_refusal(&error);
                    tracing::error!("rejected version {:?} of the xDS server's rules", shortened(&version));
                    // Some servers answer a rejection with the same set at once.
                    tokio::time::sleep(caps::RELOAD_INTERVAL).await;
                    let problems: Vec<_> = error.problems().take(REJECTED_PROBLEMS).map(ToString::to_string).collect();
                    Some(Rejection { code: Code::InvalidArgument as i32, message: problems.join("\n") })
                }
            };
            requests.try_send(DiscoveryRequest { response_nonce, error_detail, ..self.request() }).map_err(unread)?;
        }
    }

    fn request(&self) -> DiscoveryRequest {
        let fields =
            self.options.node_metadata.iter().map(|(key, value)| (key.clone(), value.clone().into())).collect();
        let node = Node {
            id: self.options.node_id.clone(),
            metadata: Some(prost_types::Struct { fields }),
            user_agent_name: "quorate-gateway".to_owned(),
        };
        let (version_info, type_url) = (self.version.clone(), TYPE_URL.to_owned());
        DiscoveryRequest { version_info, node: Some(node), type_url, ..DiscoveryRequest::default() }
    }
}

/// Returns the innermost error, which says most about a failed connection.
fn cause(status: &Status) -> String {
    let sources = std::iter::successors(std::error::Error::source(status), |error| error.source());
    let text = sources.last().map_or_else(|| status.message().to_owned(), ToString::to_string);
    escape::line(&shortened(&text)).to_string()
}

/// Converts each resource to a file of one line, named after the resource.
fn sources(response: DiscoveryResponse) -> reload::Snapshot {
    let convert = |(at, resource): (usize, prost_types::Any)| {
        let invalid = |problem: &dyn std::fmt::Display| {
            ConfigError::of_path(format!("xDS resource {at}").as_ref(), format!("it is no RateLimitConfig: {problem}"))
        };
        if resource.type_url != TYPE_URL {
            return Err(invalid(&format_args!("its type is {:?}, not {TYPE_URL:?}", shortened(&resource.type_url))));
        }
        let mut message =
            DynamicMessage::decode(RULES.clone(), &resource.value[..]).map_err(|error| invalid(&error))?;
        let name = message.take_field_by_name("name");
        let name = shortened(name.as_ref().and_then(|name| name.as_str()).unwrap_or_default());
        let (mut json, options) =
            (serde_json::Serializer::new(Vec::new()), SerializeOptions::new().use_proto_field_name(true));
        message.serialize_with_options(&mut json, &options).map_err(|error| invalid(&error))?;
        Ok(Source { path: format!("xDS resource {at} ({name})").into(), bytes: json.into_inner(), is_resource: true })
    };
    response.resources.into_iter().enumerate().map(convert).collect()
}
