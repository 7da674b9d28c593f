//! The gateway's metrics, besides those of its listeners.

use metrics::{describe_gauge, gauge};
use quorate_http::metrics::Recorder;
pub(crate) use quorate_http::metrics::reload_failing;

const READY: &str = "quorate_gateway_ready";
const XDS_CONNECTED: &str = "quorate_gateway_xds_connected";
const MISSING_POLICIES: &str = "quorate_gateway_missing_policies";
const BUILD_INFO: &str = "quorate_gateway_build_info";

/// Installs the process's recorder.
pub(crate) fn install() -> Recorder {
    let recorder = quorate_http::metrics::install();
    describe_gauge!(READY, "1 if the health check passes");
    describe_gauge!(XDS_CONNECTED, "1 if the stream from the xDS server is open and has delivered rules");
    describe_gauge!(MISSING_POLICIES, "The policies that rules name and the cluster lacks, by the kind of rules");
    describe_gauge!(BUILD_INFO, "The gateway's version");
    gauge!(BUILD_INFO, "version" => env!("CARGO_PKG_VERSION")).set(1);
    recorder
}

pub(crate) fn ready(is_ready: bool) {
    gauge!(READY).set(u8::from(is_ready));
}

pub(crate) fn xds_connected(is_connected: bool) {
    gauge!(XDS_CONNECTED).set(u8::from(is_connected));
}

pub(crate) fn missing_policies(rules: &'static str, count: usize) {
    gauge!(MISSING_POLICIES, "rules" => rules).set(count as f64);
}
