//! The metrics of listeners and reloaded files, which only the gateway records. Their label values come from fixed sets.

mod recorder;

use std::sync::OnceLock;
use std::time::Duration;

use http::{Response, StatusCode};
use metrics::{
    Counter, Histogram, SharedString, counter, describe_counter, describe_gauge, describe_histogram, gauge, histogram,
};

pub use self::recorder::Recorder;
use crate::header::GRPC_STATUS;

const REQUESTS: &str = "quorate_gateway_requests_total";
const REQUEST_SECONDS: &str = "quorate_gateway_request_seconds";
const CONNECTIONS: &str = "quorate_gateway_connections";
const CONNECTIONS_REFUSED: &str = "quorate_gateway_connections_refused_total";
const RELOAD_FAILING: &str = "quorate_gateway_reload_failing";
const CERTIFICATE_EXPIRY: &str = "quorate_gateway_certificate_expiry_timestamp_seconds";

/// The HTTP paths that are their own label value.
const ROUTES: [&str; 14] = [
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
    "/v1/batch",
];

/// Installs the process's recorder, which also receives the metrics of the client crate.
pub fn install() -> Recorder {
    let recorder = Recorder::default();
    if metrics::set_global_recorder(recorder.clone()).is_err() {
        tracing::warn!("this process already has a metrics recorder, which gets the gateway's metrics");
    }
    describe_counter!(REQUESTS, "Requests by route, and by HTTP status or gRPC code");
    describe_histogram!(REQUEST_SECONDS, "Time from a request's headers to its response, by route");
    describe_gauge!(CONNECTIONS, "Open connections, by listener");
    describe_counter!(CONNECTIONS_REFUSED, "Connections closed at the limit or by a failed TLS handshake");
    describe_gauge!(RELOAD_FAILING, "1 if a changed file is unusable, so that its previous contents are in use");
    describe_gauge!(CERTIFICATE_EXPIRY, "The earliest expiry in the certificate chain that a listener presents");
    recorder
}

/// A kind of request: one of `ROUTES`, a call of the rate limit service, or any other.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Route(usize);

impl Route {
    pub(crate) const BATCH: Route = Route(ROUTES.len() - 1);
    pub const RLS: Route = Route(ROUTES.len());
    pub const OTHER: Route = Route(ROUTES.len() + 1);

    pub fn of(path: &str) -> Route {
        match path {
            "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit" => Route::RLS,
            _ => ROUTES.iter().position(|route| *route == path).map_or(Route::OTHER, Route),
        }
    }

    pub fn label(self) -> &'static str {
        ROUTES.get(self.0).copied().unwrap_or(if self == Route::RLS { "rls" } else { "other" })
    }
}

/// The series of one listener's responses. It keeps those that most responses need, so that they cost no lookup.
#[derive(Default)]
pub(crate) struct Responses([UsualSeries; Route::OTHER.0 + 1]);

#[derive(Default)]
struct UsualSeries {
    ok: OnceLock<Counter>,
    denied: OnceLock<Counter>,
    seconds: OnceLock<Histogram>,
}

impl Responses {
    /// Counts a response. A failed gRPC call has its code in the headers, and a successful one in the trailers.
    pub(crate) fn record<B>(&self, route: Route, response: &Response<B>, elapsed: Duration) {
        let (usual, label) = (&self.0[route.0], route.label());
        let series = |code: SharedString| counter!(REQUESTS, "route" => label, "code" => code);
        let ok = if route == Route::RLS { "Ok" } else { "200" };
        match (response.headers().get(GRPC_STATUS), response.status()) {
            (Some(status), _) => {
                series(format!("{:?}", tonic::Code::from_bytes(status.as_bytes())).into()).increment(1)
            }
            (None, StatusCode::OK) => usual.ok.get_or_init(|| series(ok.into())).increment(1),
            (None, StatusCode::TOO_MANY_REQUESTS) => usual.denied.get_or_init(|| series("429".into())).increment(1),
            (None, status) => series(status.as_str().to_owned().into()).increment(1),
        }
        usual.seconds.get_or_init(|| histogram!(REQUEST_SECONDS, "route" => label)).record(elapsed);
    }
}

pub(crate) fn connections_changed(listener: &'static str, change: i8) {
    gauge!(CONNECTIONS, "listener" => listener).increment(change);
}

pub(crate) fn connection_refused(listener: &'static str, reason: &'static str) {
    counter!(CONNECTIONS_REFUSED, "listener" => listener, "reason" => reason).increment(1);
}

pub fn reload_failing(file: &'static str, is_failing: bool) {
    gauge!(RELOAD_FAILING, "file" => file).set(u8::from(is_failing));
}

pub(crate) fn certificate_expiry(file: &'static str, unix_seconds: i64) {
    gauge!(CERTIFICATE_EXPIRY, "file" => file).set(unix_seconds as f64);
}
