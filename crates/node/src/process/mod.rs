//! Runs a node as a process: starts it, serves requests, and stops it on a signal or a failure.
//!
//! ```text
//!  starting ─── SIGTERM, SIGINT ─► Ok
//!  serving ─┬─ SIGTERM, SIGINT, drain ─► transfer leaderships ─► finish open calls ─► sync the log ─► Ok
//!           └─ failure ────────────────► transfer leaderships (best effort) ────────────────────────► Err
//! ```

mod observe;

use std::future::Future;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;

use crate::node::{Failure, Node, Parts};
use crate::raft::runtime::wake_together;
use crate::settings::Settings;
use crate::{caps, metrics, services};

/// Runs a node until it is asked to stop. Call this at most once per process.
///
/// `parts` receives the real [`Parts`] and may replace some of its components.
///
/// # Errors
///
/// Returns the cause and a remedy if the node cannot start, fails, is removed from its cluster, or does not stop in
/// time.
pub fn run(settings: Settings, parts: impl FnOnce(Parts) -> Parts) -> Result<(), Failure> {
    observe::start(&settings.logging);
    wake_together(settings.raft.heartbeat.mul_f64(caps::TIMER_TICK_PER_HEARTBEAT));
    let mut builder = match settings.threads {
        1 => tokio::runtime::Builder::new_current_thread(),
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    let runtime = builder.worker_threads(settings.threads).enable_all().build();
    let runtime = runtime.map_err(|error| format!("cannot start the async runtime: {error}"))?;
    let done = runtime.block_on(serve(settings, parts));
    // Any remaining tasks have no responses left to send, so do not wait long for them.
    runtime.shutdown_timeout(Duration::from_secs(1));
    done
}

async fn serve(settings: Settings, change: impl FnOnce(Parts) -> Parts) -> Result<(), Failure> {
    let listen = |kind| signal(kind).map_err(|error| format!("cannot listen for signals: {error}"));
    let (mut terminate, mut interrupt) = (listen(SignalKind::terminate())?, listen(SignalKind::interrupt())?);
    let told_to_stop = async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    };
    let mut told_to_stop = std::pin::pin!(told_to_stop);
    let room = services::room(&settings)?;
    let listener = listen_on("listen", settings.listen).await?;
    let scraped = match settings.metrics.listen {
        Some(address) => Some(listen_on("metrics.listen", address).await?),
        None => None,
    };
    let parts = change(Parts::real(&settings.data_dir).await.map_err(|error| error.to_string())?);
    let told_of = Arc::new(OnceLock::<Weak<Node>>::new());
    if let Some(scraped) = scraped {
        let (began, told_of) = (parts.clock.wall(), Arc::clone(&told_of));
        tokio::spawn(services::serve_scrapers(scraped, move || {
            let node = told_of.get().and_then(Weak::upgrade);
            metrics::text(began, node.map(|node| node.reading()).as_ref())
        }));
    }
    tracing::info!(listen = %settings.listen, data_dir = %settings.data_dir.display(), "starting");
    let node = tokio::select! {
        node = Node::start(settings, parts) => node?,
        // Startup can wait indefinitely for free disk space. No request has been answered yet, so it is safe to
        // abandon.
        () = &mut told_to_stop => {
            tracing::info!("stopping before startup completed");
            return Ok(());
        }
    };
    let _ = told_of.set(Arc::downgrade(&node));
    let (stop, stopped) = oneshot::channel::<()>();
    let stopped = async move {
        // Dropping the sender also stops the server.
        let _ = stopped.await;
    };
    let mut server = tokio::spawn(services::serve(listener, room, node.routes(), stopped));
    let failed = tokio::select! {
        () = &mut told_to_stop => None,
        () = node.drained() => None,
        why = node.failed() => Some(why),
        ended = &mut server => Some(match ended {
            Ok(Ok(())) => "the gRPC server stopped unexpectedly".into(),
            Ok(Err(error)) => format!("the gRPC server failed: {error}").into(),
            Err(error) => format!("the gRPC server failed: {error}").into(),
        }),
    };
    if let Some(why) = failed {
        match &why {
            Failure::Failed(why) => tracing::error!("the node failed and is stopping: {why}"),
            Failure::Removed(why) => tracing::warn!("the node is stopping permanently: {why}"),
        }
        // Transfer what leaderships can still be transferred, so that those groups need no election.
        let _ = tokio::time::timeout(caps::LEADER_TRANSFER_TIMEOUT, node.hand_over()).await;
        return Err(why);
    }
    tracing::info!("stopping");
    let stopping = async {
        node.hand_over().await;
        drop(stop);
        let _ = server.await;
        node.shutdown().await;
    };
    within_reason(stopping).await?;
    Ok(())
}

async fn within_reason(stopping: impl Future<Output = ()>) -> Result<(), String> {
    let late = |_| format!("did not stop within {:?}; nothing that was answered is lost", caps::SHUTDOWN_TIMEOUT);
    tokio::time::timeout(caps::SHUTDOWN_TIMEOUT, stopping).await.map_err(late)
}

/// Binds `address`. `setting` names the setting that it came from, for error messages.
async fn listen_on(setting: &str, address: SocketAddr) -> Result<TcpListener, String> {
    TcpListener::bind(address).await.map_err(|error| match error.kind() {
        ErrorKind::AddrInUse => format!("{address} is taken already; stop who has it, or set another `{setting}`"),
        _ => format!("cannot listen on {address}: {error}; set another `{setting}`"),
    })
}
