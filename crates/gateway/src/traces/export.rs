//! The OTLP exporter, over gRPC or HTTP. The SDK's own thread batches the spans, and the runtime does the I/O.

use std::path::Path;

use bytes::Bytes;
use http::{HeaderMap, Request, Response, Uri};
use http_body_util::{BodyExt as _, Full, Limited};
use opentelemetry_http::{HttpClient, HttpError};
use opentelemetry_otlp::{SpanExporter, WithExportConfig as _, WithHttpConfig as _, WithTonicConfig as _};
use quorate_http::throttle::Throttle;
use tokio::runtime::Handle;
use tonic::metadata::MetadataMap;

use super::settings::{Protocol, Settings};
use super::standard;
use crate::caps;
use crate::outbound::{Server, client_tls};
use crate::values::InvalidSetting;

/// The maximum size of a collector's response.
const RESPONSE_BYTES: usize = 1 << 20;

/// Returns the exporter, and the address of its collector. It connects when it has spans.
pub(super) fn exporter(settings: &Settings) -> Result<(SpanExporter, String), InvalidSetting> {
    let protocol = settings.protocol()?;
    let collector = collector(protocol)?;
    let address = collector.authority().to_owned();
    let headers = standard::dropped_headers();
    let built = match protocol {
        Protocol::Grpc => {
            let builder = SpanExporter::builder().with_tonic().with_channel(collector.channel());
            builder.with_metadata(MetadataMap::from_headers(headers)).build()
        }
        Protocol::Http => {
            let builder = SpanExporter::builder().with_http().with_protocol(opentelemetry_otlp::Protocol::HttpBinary);
            builder
                .with_http_client(Poster {
                    collector,
                    headers,
                    runtime: Handle::current(),
                    failure_log: Throttle::default(),
                })
                .build()
        }
    };
    Ok((built.map_err(|error| InvalidSetting::new("OTEL_EXPORTER_OTLP_*", error))?, address))
}

fn collector(protocol: Protocol) -> Result<Server, InvalidSetting> {
    let default = if protocol == Protocol::Grpc { "http://localhost:4317" } else { "http://localhost:4318" };
    let (variable, endpoint) = standard::otlp(standard::ENDPOINT);
    let invalid = || InvalidSetting::new(variable, "it must be a URL such as http://collector:4318");
    let uri = endpoint.as_deref().unwrap_or(default).parse::<Uri>().unwrap_or_default();
    let (Some(scheme @ ("http" | "https")), Some(authority)) = (uri.scheme_str(), uri.authority()) else {
        return Err(invalid());
    };
    let is_secure = scheme == "https";
    let files = standard::TLS_FILES.map(standard::otlp);
    let files = files.each_ref().map(|(variable, file)| (*variable, file.as_ref().map(Path::new)));
    let tls = is_secure.then(|| client_tls(files)).transpose()?;
    let default_port = if is_secure { ":443" } else { ":80" };
    let port = if authority.as_str() == authority.host() { default_port } else { "" };
    Server::new(&format!("{authority}{port}"), tls, None).ok_or_else(invalid)
}

/// Sends each export on an HTTP/1.1 connection of its own.
#[derive(Debug)]
struct Poster {
    collector: Server,
    headers: HeaderMap,
    runtime: Handle,
    failure_log: Throttle,
}

#[tonic::async_trait]
impl HttpClient for Poster {
    async fn send_bytes(&self, mut request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        request.headers_mut().extend(self.headers.clone());
        let posting = Box::pin(post(self.collector.clone(), request));
        let posted = self.runtime.spawn(async { tokio::time::timeout(caps::OUTBOUND_TIMEOUT, posting).await? }).await?;
        // The SDK logs the failure too, but without its cause.
        if let Some(error) = posted.as_ref().err().filter(|_| self.failure_log.admits()) {
            tracing::warn!(collector = self.collector.authority(), "cannot export traces over HTTP: {error}");
        }
        posted
    }
}

async fn post(collector: Server, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
    let mut request = request.map(Full::new);
    *request.uri_mut() = request.uri().path_and_query().cloned().map(Uri::from).unwrap_or_default();
    request.headers_mut().insert(http::header::HOST, collector.authority().parse()?);
    let (mut sender, connection) = hyper::client::conn::http1::handshake(collector.connect(b"http/1.1").await?).await?;
    // The connection ends when the sender is dropped.
    let exchange = async move {
        let (head, body) = sender.send_request(request).await?.into_parts();
        Ok(Response::from_parts(head, Limited::new(body, RESPONSE_BYTES).collect().await?.to_bytes()))
    };
    tokio::join!(exchange, connection).0
}
