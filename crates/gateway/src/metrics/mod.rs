//! The gateway's own metrics. Their names appear only in this module, and their label values come from fixed sets.

mod recorder;

use std::time::Duration;

use http::Response;
use metrics::{SharedString, counter, describe_counter, describe_gauge, describe_histogram, gauge, histogram};

pub(crate) use self::recorder::Recorder;

const REQUESTS: &str = "quorate_gateway_requests_total";
const REQUEST_SECONDS: &str = "quorate_gateway_request_seconds";
const CONNECTIONS: &str = "quorate_gateway_connections";
const CONNECTIONS_REFUSED: &str = "quorate_gateway_connections_refused_total";
const READY: &str = "quorate_gateway_ready";
const RELOAD_FAILING: &str = "quorate_gateway_reload_failing";
const CERTIFICATE_EXPIRY: &str = "quorate_gateway_certificate_expiry_timestamp_seconds";
const BUILD_INFO: &str = "quorate_gateway_build_info";

/// The HTTP paths that are their own label value.
const ROUTES: [&str; 13] = [
    "/auth",
    "/auth/nginx",
    "/json",
    "/v1/check",
    "/v1/peek",
    "/v1/refund",
    "/v1/reserve",
    "/v1/settle",
    "/v1/adjust",
    "/v1/reset",
    "/v1/permits/take",
    "/v1/permits/renew",
    "/v1/permits/release",
];

/// Installs the process's recorder, which also receives the metrics of the client crate.
pub(crate) fn install() -> Recorder {
    let recorder = Recorder::default();
    if metrics::set_global_recorder(recorder.clone()).is_err() {
        tracing::warn!("this process already has a metrics recorder, which gets the gateway's metrics");
    }
    describe_counter!(REQUESTS, "Requests by route, and by HTTP status or gRPC code");
    describe_histogram!(REQUEST_SECONDS, "Time from a request's headers to its response, by route");
    describe_gauge!(CONNECTIONS, "Open connections, by listener");
    describe_counter!(CONNECTIONS_REFUSED, "Connections closed at the limit or by a failed TLS handshake");
    describe_gauge!(READY, "1 if the health check passes");
    describe_gauge!(RELOAD_FAILING, "1 if a changed file is unusable, so that its previous contents are in use");
    describe_gauge!(CERTIFICATE_EXPIRY, "The earliest expiry in the certificate chain that a listener presents");
    describe_gauge!(BUILD_INFO, "The gateway's version");
    gauge!(BUILD_INFO, "version" => env!("CARGO_PKG_VERSION")).set(1);
    recorder
}

/// Returns the label value for a request's path.
pub(crate) fn route(path: &str) -> &'static str {
    match path {
        "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit" => "rls",
        _ => ROUTES.into_iter().find(|route| *route == path).unwrap_or("other"),
    }
}

/// Counts a response. A failed gRPC call has its code in the headers, and a successful one in the trailers.
pub(crate) fn responded<B>(route: &'static str, response: &Response<B>, elapsed: Duration) {
    let code: SharedString = match response.headers().get("grpc-status") {
        Some(status) => format!("{:?}", tonic::Code::from_bytes(status.as_bytes())).into(),
        None if route == "rls" && response.status().is_success() => "Ok".into(),
        None => response.status().as_str().to_owned().into(),
    };
    counter!(REQUESTS, "route" => route, "code" => code).increment(1);
    histogram!(REQUEST_SECONDS, "route" => route).record(elapsed);
}

pub(crate) fn connections_changed(listener: &'static str, change: i8) {
    gauge!(CONNECTIONS, "listener" => listener).increment(change);
}

pub(crate) fn connection_refused(listener: &'static str, reason: &'static str) {
    counter!(CONNECTIONS_REFUSED, "listener" => listener, "reason" => reason).increment(1);
}

pub(crate) fn ready(is_ready: bool) {
    gauge!(READY).set(u8::from(is_ready));
}

pub(crate) fn reload_failing(file: &'static str, is_failing: bool) {
    gauge!(RELOAD_FAILING, "file" => file).set(u8::from(is_failing));
}

pub(crate) fn certificate_expiry(file: &'static str, unix_seconds: i64) {
    gauge!(CERTIFICATE_EXPIRY, "file" => file).set(unix_seconds as f64);
}
