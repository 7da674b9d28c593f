//! Runs a node as a process: starts it, serves requests, and stops it on a signal or a failure.
//!
//! ```text
//!  starting ─── SIGTERM, SIGINT ─► Ok
//!  serving ─┬─ SIGTERM, SIGINT, drain ─► transfer leaderships ─► finish open calls ─► sync the log ─► Ok
//!           └─ failure ────────────────► transfer leaderships (best effort) ────────────────────────► Err
//! ```
//!
//! The HTTP API stops first, because its calls need the node. SIGHUP reloads the TLS files.

mod certificates;
mod http;
mod load;
mod logging;
mod notify;
mod removed;
pub(super) mod warnings;

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use quorate_client::address::is_same;
use quorate_client::task;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;

use self::logging::ShutdownFilter;
use super::Node;
use super::environment::Environment;
use super::failure::Failure;
use super::readiness::Stage;
use crate::clock::Wall;
use crate::disk::{Disk, ignore_not_found};
use crate::raft::runtime::align_timers;
use crate::settings::Settings;
use crate::tls::NodeTls;
use crate::{caps, memory, metrics, server};

/// An error from binding a listener.
#[derive(Debug, thiserror::Error)]
enum ListenError {
    #[error("the listen address {address} is taken by another process; stop that process, or change `{setting}`")]
    AddressInUse { setting: &'static str, address: SocketAddr },
    #[error("cannot listen on {address}: {source}; change `{setting}`")]
    Bind { setting: &'static str, address: SocketAddr, source: std::io::Error },
}

/// Runs a node until it is asked to stop. Call this at most once per process.
///
/// The caller loads `tls`, so that it can drop its privileges afterward. `env` receives the real [`Environment`],
/// and may replace some of its components.
///
/// # Errors
///
/// Returns the cause and a remedy if the node cannot start, fails, is removed from its cluster, or does not stop in
/// time.
pub fn run(settings: Settings, tls: NodeTls, env: impl FnOnce(Environment) -> Environment) -> Result<(), Failure> {
    run_boxed(settings, tls, Box::new(env))
}

/// A function that may replace components of the real [`Environment`].
type Customize<'a> = Box<dyn FnOnce(Environment) -> Environment + 'a>;

/// Does the work of [`run`]. It is not generic, so that the calling crate does not compile the whole node again.
fn run_boxed(settings: Settings, tls: NodeTls, env: Customize<'_>) -> Result<(), Failure> {
    let log_filter = logging::init(&settings.logging);
    align_timers(settings.raft.heartbeat.mul_f64(caps::TIMER_TICK_PER_HEARTBEAT));
    let mut builder = match settings.threads {
        1 => tokio::runtime::Builder::new_current_thread(),
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    let runtime = builder.worker_threads(settings.threads).enable_all().build();
    let runtime = runtime.map_err(|error| format!("cannot start the async runtime: {error}"))?;
    let (data_dir, may_return) = (settings.data_dir.clone(), !settings.forming.expected_members.is_empty());
    // This keeps the data directory locked after the node has stopped.
    let mut disk = None;
    let mut done = runtime.block_on(serve(settings, tls, env, &log_filter, &mut disk));
    // After a failure or an abandoned startup, the groups end with the runtime.
    log_filter.activate();
    // Any remaining tasks have no responses left to send, so do not wait long for them.
    runtime.shutdown_timeout(Duration::from_secs(1));
    if may_return && matches!(done, Err(Failure::Removed(_))) {
        match ignore_not_found(removed::retire(&data_dir)) {
            Ok(()) => done = Err(removed::failure()),
            Err(error) => {
                tracing::warn!(%error, "cannot delete the data of this removed node; the next start tries again")
            }
        }
    }
    quorate_http::stderr::flush();
    done
}

async fn serve(
    settings: Settings,
    tls: NodeTls,
    customize: Customize<'_>,
    log_filter: &ShutdownFilter,
    disk: &mut Option<Disk>,
) -> Result<(), Failure> {
    let listen = |kind| signal(kind).map_err(|error| format!("cannot listen for signals: {error}"));
    let (mut terminate, mut interrupt) = (listen(SignalKind::terminate())?, listen(SignalKind::interrupt())?);
    if let Some(files) = &settings.security.tls {
        certificates::warn_of_exposed_key(&files.key);
    }
    certificates::start_reloading(&tls, listen(SignalKind::hangup())?);
    let stop_signal = async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    };
    let mut stop_signal = std::pin::pin!(stop_signal);
    let connection_limits = http::ConnectionLimits::new(&settings)?;
    let listener = listen_on("listen", settings.listen).map_err(|error| error.to_string())?;
    let metrics_listener = match settings.metrics.listen {
        Some(address) => Some(listen_on("metrics.listen", address).map_err(|error| error.to_string())?),
        None => None,
    };
    let http_listener = match settings.http {
        Some(address) => Some(listen_on("http", address).map_err(|error| error.to_string())?),
        None => None,
    };
    let env = Environment::real(&settings.data_dir).await.map_err(|error| error.to_string())?;
    *disk = Some(env.disk.clone());
    let (own, others): (Vec<&str>, Vec<&str>) =
        settings.forming.expected_members.iter().map(String::as_str).partition(|one| is_same(one, &settings.advertise));
    let mut node_settings = settings.clone();
    // This blocks, but nothing is served yet.
    if removed::reuse(&settings.data_dir, !own.is_empty() && !others.is_empty())? {
        // Its cluster exists, so the node must not form another while these members are unreachable.
        node_settings.join = [&others[..], &[settings.join.as_str()]].concat().join(",");
    }
    let env = customize(env.with_tls(tls.clone()));
    let metrics_node = Arc::new(OnceLock::<Weak<Node>>::new());
    if let Some(metrics_listener) = metrics_listener {
        spawn_metrics(metrics_listener, env.clock.wall(), Arc::clone(&metrics_node));
    }
    tracing::info!(
        listen = %settings.listen,
        data_dir = %settings.data_dir.display(),
        supported_cluster_version = env.commands_version,
        "starting"
    );
    memory::warn_of_shortfall(&settings, env.memory);
    task::spawn(memory::release_freed());
    let node = tokio::select! {
        node = Node::start(node_settings, env, tls.clone()) => node?,
        // Startup can wait indefinitely for free disk space. No request has been answered yet, so it is safe to
        // abandon.
        () = &mut stop_signal => {
            tracing::info!("the node received a signal and is stopping before startup completed");
            return Ok(());
        }
    };
    node.ingress().log_denied_keys(settings.log_denied_keys);
    if settings.log_denied_keys {
        task::spawn(report_omitted_denials(Arc::downgrade(&node)));
    }
    task::spawn(load::measure(Arc::downgrade(&node), settings.threads));
    task::spawn(metrics::measure_steps(settings.threads, crate::raft::runtime::until_tick));
    let _ = metrics_node.set(Arc::downgrade(&node));
    let (stop, stopped) = oneshot::channel::<()>();
    let stopped = async move {
        // Dropping the sender also stops the server.
        let _ = stopped.await;
    };
    let mut server_task = task::spawn(node.serve(listener, connection_limits.grpc, stopped));
    let api =
        http_listener.map(|listener| http::serve(listener, &node, &settings, &tls, &connection_limits)).transpose()?;
    task::spawn(notify::report_stages(node.readiness.watch()));
    let failed = tokio::select! {
        () = &mut stop_signal => None,
        () = node.drained() => None,
        why = node.failed() => Some(why),
        ended = &mut server_task => Some(match ended {
            Ok(()) => "the gRPC server stopped unexpectedly".into(),
            Err(error) => format!("the gRPC server failed: {error}").into(),
        }),
    };
    if let Some(why) = failed {
        match &why {
            Failure::Failed(why) => tracing::error!("the node failed and is stopping: {why}"),
            Failure::Removed(why) => tracing::warn!("the node is stopping permanently: {why}"),
        }
        // Transfer what leaderships can still be transferred, so that those groups need no election.
        let _ = tokio::time::timeout(caps::LEADER_TRANSFER_TIMEOUT, node.transfer_leaderships()).await;
        return Err(why);
    }
    tracing::info!("stopping");
    if let Some(api) = api {
        api.stop().await;
    }
    let stopping = async {
        node.transfer_leaderships().await;
        drop(stop);
        let _ = server_task.await;
        node.ingress().hot_keys().report_omissions();
        log_filter.activate();
        node.shutdown().await;
    };
    let timeout = caps::SHUTDOWN_TIMEOUT;
    tokio::time::timeout(timeout, stopping).await.map_err(|_| {
        Failure::Failed(format!("the node did not stop within {timeout:?}; no acknowledged decision is lost"))
    })
}

/// Logs how many denials the log of `node` has omitted, at intervals, until the node is dropped.
async fn report_omitted_denials(node: Weak<Node>) {
    loop {
        tokio::time::sleep(caps::DENIAL_LOG_REPORT_INTERVAL).await;
        let Some(node) = node.upgrade() else { return };
        node.ingress().hot_keys().report_omissions();
    }
}

/// Serves the metrics and the probes of a process that `began` then. `node` is set once it has started.
fn spawn_metrics(listener: TcpListener, began: Wall, node: Arc<OnceLock<Weak<Node>>>) {
    let node = move || node.get().and_then(Weak::upgrade);
    let for_probes = node.clone();
    let render = move || match node() {
        Some(node) => node.metrics_page(began),
        None => metrics::text(began, None),
    };
    let readiness =
        move || match for_probes().map_or_else(Stage::starting, |node| node.readiness.watch().borrow().clone()) {
            Stage::Ready => Some(server::Readiness::Ready),
            other => Some(server::Readiness::NotReady(other.to_string())),
        };
    task::spawn(server::serve_metrics(listener, render, readiness));
}

/// Binds `address`. `setting` names the setting that it came from, for error messages.
fn listen_on(setting: &'static str, address: SocketAddr) -> Result<TcpListener, ListenError> {
    quorate_http::server::listen(address).map_err(|source| match source.kind() {
        ErrorKind::AddrInUse => ListenError::AddressInUse { setting, address },
        _ => ListenError::Bind { setting, address, source },
    })
}
