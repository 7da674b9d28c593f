//! OpenTelemetry's standard variables.
//!
//! The SDK reads most of them itself. It ignores some mistakes silently, and others make it abort or spin, so
//! [`check`] must pass before the SDK is started.

use std::env;
use std::ops::RangeInclusive;

use http::{HeaderMap, HeaderName, HeaderValue};
use percent_encoding::percent_decode_str;

use crate::caps;
use crate::values::InvalidSetting;

/// An exporter's variable for traces, and the one for all signals, which applies if the first is unset.
pub(super) type Otlp = [&'static str; 2];

pub(super) const ENDPOINT: Otlp = ["OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT"];
pub(super) const PROTOCOL: Otlp = ["OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "OTEL_EXPORTER_OTLP_PROTOCOL"];
/// The CA file, the client's certificate, and its key.
pub(super) const TLS_FILES: [Otlp; 3] = [
    ["OTEL_EXPORTER_OTLP_TRACES_CERTIFICATE", "OTEL_EXPORTER_OTLP_CERTIFICATE"],
    ["OTEL_EXPORTER_OTLP_TRACES_CLIENT_CERTIFICATE", "OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE"],
    ["OTEL_EXPORTER_OTLP_TRACES_CLIENT_KEY", "OTEL_EXPORTER_OTLP_CLIENT_KEY"],
];
const HEADERS: Otlp = ["OTEL_EXPORTER_OTLP_TRACES_HEADERS", "OTEL_EXPORTER_OTLP_HEADERS"];
const TIMEOUT: Otlp = ["OTEL_EXPORTER_OTLP_TRACES_TIMEOUT", "OTEL_EXPORTER_OTLP_TIMEOUT"];

const DAY_MILLIS: u64 = 86_400_000;

pub(super) fn value(variable: &str) -> Option<String> {
    env::var(variable).ok().filter(|value| !value.is_empty())
}

/// Returns the variable that applies, and its value.
pub(super) fn otlp([traces, all]: Otlp) -> (&'static str, Option<String>) {
    value(traces).map_or_else(|| (all, value(all)), |value| (traces, Some(value)))
}

/// Returns the general headers if the SDK would drop them, because it takes an empty variable for traces as set.
pub(super) fn dropped_headers() -> HeaderMap {
    let [traces, all] = HEADERS;
    let text = value(all).filter(|_| env::var_os(traces).is_some_and(|it| it.is_empty())).unwrap_or_default();
    let header = |pair: &str| {
        let (name, value) = pair.split_once('=')?;
        let value = Vec::from_iter(percent_decode_str(value.trim()));
        Some((HeaderName::try_from(name.trim()).ok()?, HeaderValue::try_from(value).ok()?))
    };
    text.split(',').filter_map(header).collect()
}

/// Returns whether the variables ask for traces by OTLP.
pub(super) fn is_on() -> Result<bool, InvalidSetting> {
    const EXPORTER: &str = "OTEL_TRACES_EXPORTER";
    if value("OTEL_SDK_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true")) {
        return Ok(false);
    }
    let Some(exporters) = value(EXPORTER) else { return Ok(otlp(ENDPOINT).1.is_some()) };
    let has = |name| exporters.split(',').any(|exporter| exporter.trim().eq_ignore_ascii_case(name));
    if has("otlp") || has("none") {
        Ok(has("otlp"))
    } else {
        Err(InvalidSetting::new(EXPORTER, "it must be otlp or none"))
    }
}

/// Checks the numbers and headers that the SDK reads.
pub(super) fn check() -> Result<(), InvalidSetting> {
    check_number("OTEL_BSP_MAX_QUEUE_SIZE", "spans", 1..=caps::QUEUED_SPANS)?;
    check_number("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", "spans", 1..=caps::QUEUED_SPANS)?;
    check_number("OTEL_BSP_SCHEDULE_DELAY", "milliseconds", 1..=DAY_MILLIS)?;
    check_number(otlp(TIMEOUT).0, "milliseconds", 0..=DAY_MILLIS)?;
    let (variable, headers) = otlp(HEADERS);
    let is_header =
        |pair: &str| pair.split_once('=').is_some_and(|(name, _)| HeaderName::try_from(name.trim()).is_ok());
    if !headers.unwrap_or_default().split(',').all(|pair| pair.trim().is_empty() || is_header(pair)) {
        return Err(InvalidSetting::new(variable, "it must be NAME=VALUE pairs, separated by commas"));
    }
    Ok(())
}

fn check_number(variable: &'static str, unit: &str, range: RangeInclusive<u64>) -> Result<(), InvalidSetting> {
    if value(variable).is_none_or(|text| text.parse().is_ok_and(|number| range.contains(&number))) {
        return Ok(());
    }
    let (least, most) = range.into_inner();
    Err(InvalidSetting::new(variable, format_args!("it must be a number of {unit} from {least} to {most}")))
}
