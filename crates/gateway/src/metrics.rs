//! The gateway's metrics, besides those of its listeners.

use std::fmt::Write as _;

use metrics::{counter, describe_counter, describe_gauge, gauge};
use quorate_http::metrics::Recorder;
pub(crate) use quorate_http::metrics::reload_failing;
use quorate_http::unserved::{Fault, LASTING_HELP, OF_SERVERS, Reason, TOTAL_HELP};

const UNSERVED: &str = "quorate_unserved_total";
const LASTING: &str = "quorate_unserved_lasting";
const READY: &str = "quorate_gateway_ready";
const XDS_CONNECTED: &str = "quorate_gateway_xds_connected";
const MISSING_POLICIES: &str = "quorate_gateway_missing_policies";
const POLICY_CONFLICTS: &str = "quorate_gateway_policy_conflicts";
const QUEUED_REPORTS: &str = "quorate_gateway_queued_reports";
const LOST_REPORTS: &str = "quorate_gateway_lost_reports_total";
const BUILD_INFO: &str = "quorate_gateway_build_info";

/// Installs the process's recorder.
pub(crate) fn install() -> Recorder {
    let recorder = quorate_http::metrics::install();
    describe_gauge!(READY, "1 if the health check passes");
    describe_gauge!(XDS_CONNECTED, "1 if the stream from the xDS server is open and has delivered rules");
    describe_gauge!(MISSING_POLICIES, "The policies that rules name and the cluster lacks, by the kind of rules");
    describe_gauge!(POLICY_CONFLICTS, "The demands of Envoy's rules that the cluster's policies do not meet");
    describe_gauge!(QUEUED_REPORTS, "Envoy's reports and settlements that wait for the cluster");
    describe_counter!(LOST_REPORTS, "Envoy's reports and settlements that were given up");
    counter!(LOST_REPORTS).increment(0);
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

pub(crate) fn policy_conflicts(count: usize) {
    gauge!(POLICY_CONFLICTS).set(count as f64);
}

pub(crate) fn queued_reports(count: usize) {
    gauge!(QUEUED_REPORTS).set(count as f64);
}

pub(crate) fn report_lost() {
    counter!(LOST_REPORTS).increment(1);
}

/// Appends the count of what the gateway's callers did not get.
pub(crate) fn write_unserved(text: &mut String) {
    let labels =
        |reason: Reason| format!(r#"port="gateway",reason="{}",fault="{}""#, reason.name(), reason.fault().name());
    // Writing to a `String` cannot fail.
    let _ = writeln!(text, "# HELP {UNSERVED} {TOTAL_HELP}\n# TYPE {UNSERVED} counter");
    for &reason in Reason::ALL {
        let _ = writeln!(text, "{UNSERVED}{{{}}} {}", labels(reason), OF_SERVERS.total(reason));
    }
    let _ = writeln!(text, "# HELP {LASTING} {LASTING_HELP}\n# TYPE {LASTING} gauge");
    for &reason in Reason::ALL.iter().filter(|reason| reason.fault() != Fault::None) {
        let _ = writeln!(text, "{LASTING}{{{}}} {}", labels(reason), u8::from(OF_SERVERS.lasting(reason).is_some()));
    }
}
