//! The settings of traces: envoyproxy/ratelimit's `TRACING_*`, which win over OpenTelemetry's standard variables.

use clap::{Args, ValueEnum};
use opentelemetry::KeyValue;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::Sampler;

use super::standard;
use crate::values::{self, Deferred, InvalidSetting, ValueError, parse};

#[derive(Debug, Args)]
#[group(id = "traces")]
pub(crate) struct Settings {
    /// Export a span for each sampled call by OTLP [default: if OTEL_EXPORTER_OTLP_ENDPOINT is set]
    #[arg(long, env = "TRACING_ENABLED", value_name = "BOOL")]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    tracing_enabled: Option<Deferred>,
    /// Transport to the collector: http or grpc [default: OTEL_EXPORTER_OTLP_PROTOCOL, or http]
    #[arg(long, env = "TRACING_EXPORTER_PROTOCOL", value_name = "PROTOCOL")]
    tracing_exporter_protocol: Option<Deferred>,
    /// Fraction of the calls without a traceparent to sample [default: OTEL_TRACES_SAMPLER, or 1]
    #[arg(long, env = "TRACING_SAMPLING_RATE", value_name = "FRACTION")]
    tracing_sampling_rate: Option<Deferred>,
    /// The spans' service.name [default: OTEL_SERVICE_NAME, or RateLimit]
    #[arg(long, env = "TRACING_SERVICE_NAME", value_name = "NAME")]
    tracing_service_name: Option<Deferred>,
    /// The spans' service.namespace
    #[arg(long, env = "TRACING_SERVICE_NAMESPACE", value_name = "NAME")]
    tracing_service_namespace: Option<Deferred>,
    /// The spans' service.instance.id [default: a random one]
    #[arg(long, env = "TRACING_SERVICE_INSTANCE_ID", value_name = "ID")]
    tracing_service_instance_id: Option<Deferred>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Protocol {
    #[value(alias = "http/protobuf")]
    Http,
    Grpc,
}

fn protocol(text: &str) -> Result<Protocol, ValueError> {
    Protocol::from_str(text.trim(), true).map_err(|_| ValueError::Expected("http, http/protobuf or grpc"))
}

impl Settings {
    pub(super) fn is_on(&self) -> Result<bool, InvalidSetting> {
        parse("TRACING_ENABLED", self.tracing_enabled.as_ref(), values::boolean)?.map_or_else(standard::is_on, Ok)
    }

    pub(super) fn protocol(&self) -> Result<Protocol, InvalidSetting> {
        let standard = || {
            let (variable, name) = standard::otlp(standard::PROTOCOL);
            protocol(name.as_deref().unwrap_or("http")).map_err(|error| InvalidSetting::new(variable, error))
        };
        parse("TRACING_EXPORTER_PROTOCOL", self.tracing_exporter_protocol.as_ref(), protocol)?.map_or_else(standard, Ok)
    }

    /// Returns the sampler, or `None` to leave it to the standard variables.
    pub(super) fn sampler(&self) -> Result<Option<Sampler>, InvalidSetting> {
        let fraction =
            |text: &str| text.trim().parse::<f64>().map_err(|_| ValueError::Expected("a number from 0 to 1"));
        let Some(rate) = parse("TRACING_SAMPLING_RATE", self.tracing_sampling_rate.as_ref(), fraction)? else {
            return Ok(None);
        };
        if !(0.0..=1.0).contains(&rate) {
            let sampled = if rate > 1.0 { "every" } else { "no" };
            tracing::warn!("TRACING_SAMPLING_RATE is a fraction from 0 to 1, so {rate} samples {sampled} new trace");
        }
        Ok(Some(Sampler::ParentBased(Box::new(Sampler::TraceIdRatioBased(rate)))))
    }

    pub(super) fn resource(&self) -> Result<Resource, InvalidSetting> {
        let standard = Resource::builder().build();
        let text = |key: &'static str| standard.get(&key.into()).map(|value| value.to_string());
        let given = |variable, value: &Option<Deferred>| parse(variable, value.as_ref(), values::text);
        let attribute = text("service.name").filter(|name| !name.starts_with("unknown_service"));
        let name = given("TRACING_SERVICE_NAME", &self.tracing_service_name)?;
        let name = name.or_else(|| standard::value("OTEL_SERVICE_NAME")).or(attribute);
        let instance = given("TRACING_SERVICE_INSTANCE_ID", &self.tracing_service_instance_id)?;
        #[expect(clippy::disallowed_methods, reason = "the gateway is not simulated")]
        let instance = instance.or(text("service.instance.id")).unwrap_or(format!("{:032x}", rand::random::<u128>()));
        let own = [
            ("service.name", name.or_else(|| Some("RateLimit".to_owned()))),
            ("service.namespace", given("TRACING_SERVICE_NAMESPACE", &self.tracing_service_namespace)?),
            ("service.instance.id", Some(instance)),
        ];
        let own = own.into_iter().filter_map(|(key, value)| Some(KeyValue::new(key, value?)));
        Ok(Resource::builder().with_attributes(own).build())
    }
}
