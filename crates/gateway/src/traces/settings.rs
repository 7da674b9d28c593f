//! The settings of traces: envoyproxy/ratelimit's `TRACING_*`, which win, and OpenTelemetry's standard variables.

use std::env;

use clap::{Args, ValueEnum};
use opentelemetry::KeyValue;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::Sampler;

use crate::error::Error;
use crate::values;

#[derive(Debug, Args)]
#[group(id = "traces")]
pub(crate) struct Settings {
    /// Export a span for each sampled call by OTLP [default: if OTEL_EXPORTER_OTLP_ENDPOINT is set]
    #[arg(long, env = "TRACING_ENABLED", value_name = "BOOL", value_parser = values::boolean)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    tracing_enabled: Option<bool>,
    /// Transport to the collector [default: OTEL_EXPORTER_OTLP_PROTOCOL, or http]
    #[arg(long, env = "TRACING_EXPORTER_PROTOCOL", value_name = "PROTOCOL", ignore_case = true)]
    tracing_exporter_protocol: Option<Protocol>,
    /// Fraction of the calls without a traceparent to sample [default: OTEL_TRACES_SAMPLER, or 1]
    #[arg(long, env = "TRACING_SAMPLING_RATE", value_name = "FRACTION")]
    tracing_sampling_rate: Option<f64>,
    /// The spans' service.name [default: OTEL_SERVICE_NAME, or RateLimit]
    #[arg(long, env = "TRACING_SERVICE_NAME", value_name = "NAME")]
    tracing_service_name: Option<String>,
    /// The spans' service.namespace
    #[arg(long, env = "TRACING_SERVICE_NAMESPACE", value_name = "NAME")]
    tracing_service_namespace: Option<String>,
    /// The spans' service.instance.id [default: a random one]
    #[arg(long, env = "TRACING_SERVICE_INSTANCE_ID", value_name = "ID")]
    tracing_service_instance_id: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Protocol {
    #[value(alias = "http/protobuf")]
    Http,
    Grpc,
}

fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}

/// Returns an exporter's standard variable for traces, or else the one for all signals.
pub(super) fn otlp_variable(suffix: &str) -> Option<String> {
    variable(&format!("OTEL_EXPORTER_OTLP_TRACES_{suffix}"))
        .or_else(|| variable(&format!("OTEL_EXPORTER_OTLP_{suffix}")))
}

impl Settings {
    pub(super) fn is_on(&self) -> bool {
        let is = |name, word| variable(name).is_some_and(|value| value.eq_ignore_ascii_case(word));
        let is_asked = otlp_variable("ENDPOINT").is_some() || is("OTEL_TRACES_EXPORTER", "otlp");
        self.tracing_enabled
            .unwrap_or(is_asked && !is("OTEL_SDK_DISABLED", "true") && !is("OTEL_TRACES_EXPORTER", "none"))
    }

    pub(super) fn protocol(&self) -> Result<Protocol, Error> {
        let standard = || otlp_variable("PROTOCOL").map_or(Ok(Protocol::Http), |name| Protocol::from_str(&name, true));
        let protocol = self.tracing_exporter_protocol.map_or_else(standard, Ok);
        protocol.map_err(|_| Error::setting("OTEL_EXPORTER_OTLP_PROTOCOL", "it must be http/protobuf or grpc"))
    }

    /// Returns the sampler, or `None` to leave it to the standard variables.
    pub(super) fn sampler(&self) -> Option<Sampler> {
        let rate = self.tracing_sampling_rate?;
        if !(0.0..=1.0).contains(&rate) {
            let sampled = if rate > 1.0 { "every" } else { "no" };
            tracing::warn!("TRACING_SAMPLING_RATE is a fraction from 0 to 1, so {rate} samples {sampled} new trace");
        }
        Some(Sampler::ParentBased(Box::new(Sampler::TraceIdRatioBased(rate))))
    }

    pub(super) fn resource(&self) -> Resource {
        let standard = Resource::builder().build();
        let text = |key: &'static str| standard.get(&key.into()).map(|value| value.to_string());
        let name = text("service.name").filter(|name| !name.starts_with("unknown_service"));
        #[expect(clippy::disallowed_methods, reason = "the gateway is not simulated")]
        let instance = text("service.instance.id").unwrap_or_else(|| format!("{:032x}", rand::random::<u128>()));
        let own = [
            ("service.name", self.tracing_service_name.clone().or(name).or_else(|| Some("RateLimit".to_owned()))),
            ("service.namespace", self.tracing_service_namespace.clone()),
            ("service.instance.id", self.tracing_service_instance_id.clone().or(Some(instance))),
        ];
        let own = own.into_iter().filter_map(|(key, value)| Some(KeyValue::new(key, value?)));
        Resource::builder().with_attributes(own).build()
    }
}
