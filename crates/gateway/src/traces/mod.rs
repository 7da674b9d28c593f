//! OpenTelemetry traces: one span for each sampled call, which continues the caller's `traceparent`.
//!
//! A span names the route and the result. It never has keys or descriptors, which may identify people.

mod export;
mod settings;
mod standard;

use axum::response::Response;
use http::{HeaderMap, HeaderValue, StatusCode};
use opentelemetry::propagation::TextMapPropagator as _;
use opentelemetry::trace::{Span as _, SpanKind, Status, Tracer as _, TracerProvider as _};
use opentelemetry::{Context, KeyValue};
use opentelemetry_http::HeaderExtractor;
use opentelemetry_otlp::SpanExporter;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{SdkTracer, SdkTracerProvider, TracerProviderBuilder};
use quorate_core::text::escape;
use quorate_http::header::GRPC_STATUS;
use quorate_http::metrics::Route;
use quorate_http::server::{CallSpan, Tracer};

pub(crate) use self::settings::Settings;
use crate::caps;
use crate::envoy::Denied;
use crate::values::InvalidSetting;

const RLS_METHOD: &str = "envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit";

/// The source of spans. Clones share their exporter.
#[derive(Clone)]
pub(crate) struct Traces {
    provider: SdkTracerProvider,
    tracer: SdkTracer,
}

struct SampledSpan(opentelemetry_sdk::trace::Span, Route);

/// The parts of [`Traces`], before the exporter is started.
struct Pipeline {
    builder: TracerProviderBuilder,
    exporter: SpanExporter,
    collector: String,
}

impl Pipeline {
    /// Returns `None` if traces are off. A mistake in their settings turns them off with a warning: the variables are
    /// often set for a whole fleet, and limits must not depend on them.
    fn new(settings: &Settings) -> Option<Pipeline> {
        let warn = |error: &InvalidSetting| tracing::warn!("traces are off: {}", escape::line(&error.to_string()));
        Pipeline::try_new(settings).inspect_err(warn).ok().flatten()
    }

    fn try_new(settings: &Settings) -> Result<Option<Pipeline>, InvalidSetting> {
        if !settings.is_on()? {
            return Ok(None);
        }
        standard::check()?;
        let builder = SdkTracerProvider::builder().with_resource(settings.resource()?);
        let builder = settings.sampler()?.into_iter().fold(builder, TracerProviderBuilder::with_sampler);
        let (exporter, collector) = export::exporter(settings)?;
        Ok(Some(Pipeline { builder, exporter, collector }))
    }
}

impl Settings {
    /// Logs the mistakes that [`Traces::new`] would log. Must be called within a tokio runtime.
    pub(crate) fn review(&self) {
        Pipeline::new(self);
    }
}

impl Traces {
    /// Starts the exporter, or returns `None` if traces are off. Must be called within a tokio runtime.
    pub(crate) fn new(settings: &Settings) -> Option<Traces> {
        let Pipeline { builder, exporter, collector } = Pipeline::new(settings)?;
        tracing::info!(collector, "exporting traces");
        let provider = builder.with_batch_exporter(exporter).build();
        Some(Traces { tracer: provider.tracer("quorate-gateway"), provider })
    }

    /// Exports the remaining spans.
    pub(crate) async fn close(self) {
        #[expect(clippy::disallowed_methods, reason = "the exporter needs the runtime while this waits for it")]
        let closing = tokio::task::spawn_blocking(move || self.provider.shutdown_with_timeout(caps::CLOSE_TIMEOUT));
        if let Ok(Err(error)) = closing.await {
            tracing::warn!(%error, "some spans were not exported");
        }
    }
}

impl Tracer for Traces {
    fn start(&self, route: Route, headers: &HeaderMap) -> Option<Box<dyn CallSpan>> {
        if route == Route::OTHER {
            return None;
        }
        let parent = TraceContextPropagator::new().extract_with_context(&Context::new(), &HeaderExtractor(headers));
        let name = if route == Route::RLS { RLS_METHOD } else { route.label() };
        let mut span =
            self.tracer.span_builder(name).with_kind(SpanKind::Server).start_with_context(&self.tracer, &parent);
        span.is_recording().then(|| {
            span.set_attribute(KeyValue::new(if route == Route::RLS { "rpc.method" } else { "http.route" }, name));
            Box::new(SampledSpan(span, route)) as _
        })
    }
}

impl CallSpan for SampledSpan {
    fn record(&mut self, response: &Response) {
        let SampledSpan(span, route) = self;
        let status = response.status();
        let code = response.headers().get(GRPC_STATUS).map(HeaderValue::as_bytes).map(tonic::Code::from_bytes);
        span.set_attribute(match *route {
            Route::RLS => KeyValue::new("rpc.grpc.status_code", code.unwrap_or(tonic::Code::Ok) as i64),
            _ => KeyValue::new("http.response.status_code", i64::from(status.as_u16())),
        });
        if code.is_some() || status.is_server_error() {
            span.set_status(Status::error(""));
        } else if status == StatusCode::TOO_MANY_REQUESTS || response.extensions().get::<Denied>().is_some() {
            span.set_attribute(KeyValue::new("quorate.denied", true));
        }
    }
}
