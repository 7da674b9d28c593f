//! Envoy's rate limit service (RLS v3), compatible with envoyproxy/ratelimit.
//!
//! ```text
//!  files, xDS ─► config
//!                  ▼
//!  request ────► limits ──► charge ──► response
//!            descriptors    checks     statuses, headers,
//!            become hits    on the     metadata, statistics
//!                           cluster
//! ```

mod caps;
mod charge;
mod config;
mod cost;
mod error;
mod key;
mod metadata;
#[doc(hidden)]
pub mod proto;
mod provision;
mod reload;
mod reports;
mod request_limits;
mod reservations;
mod response;
mod routes;
mod settings;
mod stats;
#[cfg(test)]
mod tests;
mod window;
mod xds;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use quorate_client::Client;
use quorate_client::admin::Admin;
use quorate_client::limits::Limits;
use quorate_http::throttle::Throttle;
use quorate_http::unserved::NotServed;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};
use tonic::{Request, Response, Status};

use self::config::Config;
pub use self::config::{ConfigError, Problem, Summary, validate};
use self::error::CallError;
use self::proto::{RateLimitRequest, RateLimitResponse, RateLimitService, RateLimitServiceServer};
use self::reports::Reports;
use self::request_limits::RequestLimits;
use self::reservations::Settlement;
use self::response::Answer;
pub use self::settings::Settings;
use self::stats::Stats;
pub use self::window::POLICIES;
use crate::missing::MissingPolicies;

/// Envoy's rate limit service. Clones share their state.
#[derive(Clone, Debug)]
pub struct Rls(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    settings: Settings,
    client: Client,
    /// Makes and settles reservations.
    limits: OnceLock<Limits>,
    /// `None` until a valid configuration has been read.
    config: ArcSwapOption<Config>,
    /// Set if the rules come from an xDS server.
    subscription: Option<xds::Subscription>,
    /// The files as they were at the start, until [`Rls::run`] takes them.
    first_snapshot: Mutex<Option<reload::Snapshot>>,
    /// Whether the client has ever known the policies of all windows that the rules use.
    has_windows: AtomicBool,
    /// Whether the service is meant to have rules from files.
    has_files: bool,
    missing: MissingPolicies,
    /// One permit for each of [`caps::DESCRIPTORS_IN_STEPS`].
    steps: Arc<Semaphore>,
    stats: Stats,
    failure_log: Throttle,
    reports: Reports,
}

/// Marks a response of the rate limit service as a denial, which its status does not show.
#[derive(Clone, Copy)]
pub(crate) struct Denied;

impl Settings {
    pub(crate) fn uses_xds(&self) -> bool {
        self.xds.is_on()
    }

    /// Logs the settings that have no effect.
    pub(crate) fn review(&self) {
        self.xds.warnings().for_each(|warning| tracing::warn!("{warning}"));
    }

    /// Returns the subscription that the settings describe, if they use xDS.
    pub(crate) fn subscription(&self) -> Result<Option<xds::Subscription>, ConfigError> {
        self.uses_xds().then(|| xds::Subscription::new(&self.xds)).transpose()
    }
}

impl Rls {
    /// Loads the configuration. If the settings name no [directory](Settings::directory) and the default one does not
    /// exist, calls fail until it does.
    ///
    /// # Errors
    /// Returns the mistakes in the files, or that there are none, unless `force_start_without_initial_config` is set. Also
    /// returns those in the settings for xDS.
    pub fn new(settings: Settings, client: Client) -> Result<Rls, ConfigError> {
        settings.review();
        let subscription = settings.subscription()?;
        let snapshot = if subscription.is_some() { Ok(Vec::new()) } else { reload::read(&settings) };
        let has_files = subscription.is_none() && (settings.names_directory() || !reload::is_absent(&settings));
        let reports = Reports::new(client.clone());
        let (config, first_snapshot, has_windows, stats, failure_log) = Default::default();
        let steps = Arc::new(Semaphore::new(caps::DESCRIPTORS_IN_STEPS));
        let rls = Rls(Arc::new(Shared {
            settings,
            client,
            config,
            limits: OnceLock::new(),
            subscription,
            first_snapshot,
            has_windows,
            has_files,
            missing: MissingPolicies::default(),
            steps,
            stats,
            failure_log,
            reports,
        }));
        if rls.0.subscription.is_some() {
            tracing::info!("Envoy's rate limit service waits for its rules from the xDS server");
        } else if has_files {
            match rls.install(&snapshot) {
                Err(error) if rls.0.settings.force_start_without_initial_config => reload::log_refusal(&error),
                result => result?,
            }
        } else {
            tracing::info!("Envoy's rate limit service has no configuration; RUNTIME_ROOT says where to find one");
        }
        // A gateway that may run without rules is ready now, and rules that come later get time for their policies.
        let needs_windows =
            rls.has_domains() || rls.0.settings.healthy_with_at_least_one_config_loaded || rls.awaits_xds();
        rls.0.has_windows.store(!needs_windows, Ordering::Relaxed);
        rls.survey();
        *rls.0.first_snapshot.lock().unwrap_or_else(PoisonError::into_inner) = Some(snapshot);
        Ok(rls)
    }

    /// Sets the client for the rules with `reserve`, whose calls fail without one. Its deadline applies to reservations.
    /// Only the first call has an effect.
    #[must_use]
    pub fn with_limits(self, limits: Limits) -> Rls {
        self.0.limits.get_or_init(|| limits);
        self
    }

    /// Returns the gRPC service.
    pub fn grpc(&self) -> RateLimitServiceServer<Rls> {
        RateLimitServiceServer::new(self.clone()).max_decoding_message_size(caps::REQUEST_BYTES)
    }

    /// Reloads the configuration when it changes, and creates the missing [`POLICIES`] through `admin`. Never returns.
    pub async fn run(self, admin: Admin) {
        let seen = self.0.first_snapshot.lock().unwrap_or_else(PoisonError::into_inner).take();
        let rules = async {
            match self.0.subscription.clone() {
                Some(subscription) => subscription.run(&self).await,
                None => self.watch_files(seen.unwrap_or(Ok(Vec::new()))).await,
            }
        };
        tokio::join!(rules, self.watch_policies(&admin));
    }

    /// Returns whether the health check should pass: the files have loaded, the policies of the rules' units exist, some
    /// rule has its policy, and a domain is loaded if the settings require one. With xDS, it also waits for the first set,
    /// unless `force_start_without_initial_config` is set.
    pub fn is_ready(&self) -> bool {
        let has_no_rules = || self.0.config.load().is_some() && !self.has_domains();
        (self.0.has_windows.load(Ordering::Relaxed) || (self.0.subscription.is_some() && has_no_rules()))
            && (!self.0.has_files || self.0.config.load().is_some())
            && !self.0.missing.fails_health_check()
            && (!self.0.settings.healthy_with_at_least_one_config_loaded || self.has_domains())
    }

    /// Appends the metrics `ratelimit_service_*` in the Prometheus text format.
    pub fn write_metrics(&self, out: &mut String) {
        let _ = self.0.stats.write_prometheus(out, self.0.settings.prometheus_response_time_as_milliseconds);
    }

    /// Returns the number of reports and settlements that wait for the cluster.
    pub(crate) fn queued_reports(&self) -> usize {
        self.0.reports.queued()
    }

    /// Returns the number of reports and settlements that have been given up.
    pub(crate) fn lost_reports(&self) -> usize {
        self.0.reports.lost()
    }

    /// Waits for the charges that have outlived their calls: up to `timeout`, but at least long enough for an outage of 30 s.
    /// Call it once no more calls arrive.
    pub async fn finish(&self, timeout: Duration) {
        let timeout = timeout.max(caps::REPORT_DRAIN_TIMEOUT);
        let until = Instant::now() + timeout;
        if self.queued_reports() > 0 {
            let reports = self.queued_reports();
            tracing::warn!(reports, "waiting up to {timeout:?} for the cluster to confirm the queued reports");
        }
        while self.queued_reports() > 0 || self.0.steps.available_permits() < caps::DESCRIPTORS_IN_STEPS {
            if Instant::now() >= until {
                let reports = self.queued_reports();
                return tracing::error!(reports, "stopping before the cluster has confirmed all charges");
            }
            sleep(caps::REPORT_DRAIN_INTERVAL).await;
        }
    }

    fn awaits_xds(&self) -> bool {
        self.0.subscription.is_some() && !self.0.settings.force_start_without_initial_config
    }

    fn has_domains(&self) -> bool {
        self.0.config.load().as_ref().is_some_and(|config| !config.is_empty())
    }

    /// `timeout` is the time in which the caller needs the answer.
    async fn decide(&self, request: &RateLimitRequest, timeout: Option<Duration>) -> Result<Answer, CallError> {
        let requested = self.charge(request, timeout).await.inspect_err(|error| self.record_failure(error))?;
        Ok(response::answer(request, requested, &self.0.settings, &self.0.stats))
    }

    async fn charge(&self, request: &RateLimitRequest, timeout: Option<Duration>) -> Result<RequestLimits, CallError> {
        let Shared { settings, client, config, stats, reports, .. } = &*self.0;
        let mut requested = RequestLimits::new(request, config.load().as_deref(), settings, stats, client)?;
        // Their policy may be about to arrive. Otherwise the queue counts them as lost.
        reports.defer_all(&requested.missing);
        let admits_all = settings.shadow_mode;
        if charge::is_one_check(&requested, admits_all) {
            charge::at_once(client, &mut requested.hits, timeout).await?;
            return Ok(requested);
        }
        // The steps get their own task, because Envoy cancels a call when its timeout passes.
        let limits = self.0.limits.get().cloned();
        if limits.is_none() && requested.has_handles() {
            return Err(CallError::NoLimits);
        }
        let calls = requested.hits.len() + requested.settlements.iter().map(Settlement::len).sum::<usize>();
        let Ok(permits) = self.0.steps.clone().try_acquire_many_owned(calls as u32) else {
            reports.defer_all(&requested.hits);
            return Err(CallError::Overloaded);
        };
        let shared = Arc::clone(&self.0);
        let steps = tokio::spawn(async move {
            let _permits = permits;
            let Shared { client, reports, .. } = &*shared;
            charge::in_steps(client, limits.as_ref(), reports, &mut requested, admits_all).await.map(|()| requested)
        });
        Ok(steps.await??)
    }

    fn record_failure(&self, error: &CallError) {
        let stats = &self.0.stats;
        if matches!(error, CallError::Cluster(_)) { &stats.cluster_error } else { &stats.service_error }.add(1);
        if self.0.failure_log.admits() {
            tracing::warn!(%error, "a call to the rate limit service failed");
        }
    }
}

#[tonic::async_trait]
impl RateLimitService for Rls {
    async fn should_rate_limit(
        &self,
        request: Request<RateLimitRequest>,
    ) -> Result<Response<RateLimitResponse>, Status> {
        let start = Instant::now();
        let result = self.decide(request.get_ref(), quorate_proto::timeout::for_handler(request.metadata())).await;
        self.0.stats.record_call(start.elapsed());
        let answer = result.map_err(|error| {
            let mut status = Status::unknown(error.to_string());
            NotServed::mark_status(&mut status, error.reason());
            status
        })?;
        let mut response = Response::new(answer.response);
        if let Some(reason) = answer.unserved {
            response.extensions_mut().insert(NotServed::new(reason, ""));
        }
        if response.get_ref().overall_code() == proto::Code::OverLimit {
            response.extensions_mut().insert(Denied);
        }
        Ok(response)
    }
}

/// Truncates text from a request or an xDS server for use in a message.
fn shortened(text: &str) -> String {
    text.chars().take(caps::QUOTED_CHARS).collect()
}
