//! Assembles the gateway from its settings, and runs it until it is told to stop.

use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::Router;
use axum::routing::{MethodRouter, get};
use http::header::CONTENT_TYPE;
use quorate_client::admin::ClusterPin;
use quorate_client::layer::Responder;
use quorate_http::api::{Api, Options};
use quorate_http::metrics::Recorder;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::connect::wait_for_cluster;
use crate::envoy::Rls;
use crate::error::Error;
use crate::forward_auth::ForwardAuth;
use crate::health::Health;
use crate::listen::{self, Routes};
use crate::settings::Settings;
use crate::traces::Traces;
use crate::{caps, metrics, open_listener, process};

/// Serves until SIGTERM or SIGINT. A second signal skips the rest of the shutdown. Fails if that loses any of Envoy's reports.
pub(crate) async fn run(settings: Settings) -> Result<(), Error> {
    let mut signals = Signals::new()?;
    let (recorder, health, dialects) = (metrics::install(), Health::new().await, settings.dialects());
    let traces = Traces::new(&settings.traces);
    let cluster = &settings.cluster;
    let trust = cluster.trust()?;
    let (builder, admin) = cluster.clients(trust.clone())?;
    let client = builder.clone().connect_lazily()?;
    // The HTTP API alone needs no credentials, because its callers bring their own.
    let is_api_only = !cluster.has_credentials() && settings.rules.is_none();

    let mut envoy = settings.envoy.clone();
    envoy.open_listener = open_listener::describe(&settings.listeners).await?;
    let limits = client.limits().deadline(cluster.deadline.unwrap_or(client.default_deadline()));
    let rls = Rls::new(envoy, client.clone())?.with_limits(limits);
    let responder = Responder::new(dialects.clone()).with_policies(client.clone());
    let auth = ForwardAuth::new(settings.rules.as_deref(), client.clone(), responder).await?;
    let mut options = Options::new(vec![cluster.endpoints.clone()]);
    options.remote_callers = settings.listeners.remote_callers(trust.is_some())?;
    if let Some(refusal) = options.remote_callers.refusal() {
        tracing::info!("{refusal}");
    }
    (options.trust, options.allow_plaintext_token) = (trust, cluster.allow_plaintext_token);
    (options.deadline, options.dialects) = (cluster.deadline, dialects);
    let api = Api::new(options)?;
    let own_client = client.clone();
    api.on_stale_denials(move |policy, key| own_client.forget_denials(policy, key));

    let metrics = metrics_route(recorder, rls.clone());
    let http = health
        .routes()
        .merge(rls.json_routes_if(settings.listeners.serve_json))
        .merge(auth.routes())
        .merge(api.router());
    let routes = Routes {
        http,
        grpc: tonic::service::Routes::new(rls.grpc()).add_service(health.grpc()).into_axum_router(),
        debug: health.routes().merge(rls.debug_routes()).route("/metrics", metrics.clone()),
        prometheus: Router::new().route(&settings.listeners.prometheus_path, metrics),
    };
    let (stop, stopped) = watch::channel(());
    let mut servers = JoinSet::new();
    for (server, listener) in listen::bind(&settings.listeners, routes, traces.as_ref()).await? {
        servers.spawn(server.run_until(listener, stopped.clone()));
    }
    notify("READY=1");

    let mut background = JoinSet::new();
    // A restored cluster has another ID, and would reject a pinned admin for good.
    background.spawn(rls.clone().run(admin.within(&ClusterPin::disabled())));
    background.spawn(Arc::clone(&auth).watch_policies());
    let serve = async {
        wait_for_cluster(&client, &builder, || is_api_only && rls.is_ready()).await;
        let is_ready = || rls.is_ready() && !auth.missing.fails_health_check();
        report_health(&health, is_ready, || client.refusal().filter(|_| !is_api_only)).await;
    };
    tokio::select! {
        () = signals.next() => {}
        () = Box::pin(serve) => {}
    }

    tracing::info!("stopping");
    let lost_before = rls.lost_reports();
    health.set(false).await;
    notify("STOPPING=1");
    let shut_down = async {
        sleep(settings.shutdown_delay).await;
        drop(stop);
        let started = Instant::now();
        drain(servers, settings.shutdown_timeout).await;
        rls.finish(settings.shutdown_timeout.saturating_sub(started.elapsed())).await;
        background.shutdown().await;
        // The cluster frees by itself whatever is not returned in time.
        let _ = timeout(caps::CLOSE_TIMEOUT, async { tokio::join!(api.close(), client.close()) }).await;
        if let Some(traces) = traces {
            traces.close().await;
        }
    };
    tokio::select! {
        () = Box::pin(shut_down) => tracing::info!("stopped"),
        () = signals.next() => tracing::warn!("stopped at once by a second signal"),
    }
    match rls.queued_reports() + rls.lost_reports() - lost_before {
        0 => Ok(()),
        lost => {
            let why = io::Error::other("the cluster has not confirmed them; correct the usage from Envoy's access log");
            Err(Error::io(format!("record {lost} of Envoy's reports and settlements"))(why))
        }
    }
}

#[expect(clippy::disallowed_methods, reason = "the gateway is not simulated")]
fn metrics_route(recorder: Recorder, rls: Rls) -> MethodRouter {
    let started = SystemTime::now();
    get(move || {
        let mut text = String::new();
        metrics::queued_reports(rls.queued_reports());
        recorder.write(&mut text);
        metrics::write_unserved(&mut text);
        rls.write_metrics(&mut text);
        process::write_metrics(&mut text, started);
        std::future::ready(([(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text))
    })
}

/// Keeps `health` up to date. `refusal` says why the cluster refuses the gateway's credentials. It never returns.
async fn report_health(health: &Health, is_ready: impl Fn() -> bool, refusal: impl Fn() -> Option<String>) {
    loop {
        let refusal = refusal();
        let is_ready = refusal.is_none() && is_ready();
        if health.set(is_ready).await {
            match refusal {
                Some(why) => tracing::warn!("no longer ready, because the cluster refuses this gateway: {why}"),
                None => tracing::info!("{}", if is_ready { "ready" } else { "no longer ready" }),
            }
        }
        sleep(caps::HEALTH_INTERVAL).await;
    }
}

async fn drain(servers: JoinSet<()>, within: Duration) {
    if timeout(within, servers.join_all()).await.is_err() {
        tracing::warn!("closing connections whose calls did not finish within {within:?}");
    }
}

/// Tells systemd, if it supervises the process.
fn notify(assignment: &str) {
    if let Err(error) = quorate_http::systemd::notify(&[assignment]) {
        tracing::warn!(%error, "cannot notify systemd");
    }
}

struct Signals {
    terminate: Signal,
    interrupt: Signal,
    /// Files are reloaded without a signal. Handling SIGHUP keeps an operator's habit from ending the process.
    _hangup: Signal,
}

impl Signals {
    fn new() -> Result<Signals, Error> {
        let handle = |kind| signal(kind).map_err(Error::io("handle signals"));
        Ok(Signals {
            terminate: handle(SignalKind::terminate())?,
            interrupt: handle(SignalKind::interrupt())?,
            _hangup: handle(SignalKind::hangup())?,
        })
    }

    async fn next(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}
