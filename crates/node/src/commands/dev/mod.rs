//! `quorated dev`: a whole cluster on this machine.
//!
//! Each node is a child process of this binary, with its own data directory and loopback port. The supervisor does only
//! what an operator could do: it starts the nodes, initializes the cluster and applies the starter policies through the
//! public admin API, and then monitors the processes, serves the HTTP API and ends any lag of the shards' time.
//! Invariants:
//!
//! - A child never outlives the supervisor, even after `kill -9`: each child sets a parent-death signal
//!   ([`parent`](crate::commands::parent)). The kernel ties that signal to the thread that spawned the child, so the supervisor
//!   runs on the main thread only.
//! - A child that exits is restarted: immediately if it had run for a while, otherwise with backoff. A child that was
//!   removed from the cluster is not restarted.
//! - An initialized cluster keeps running while each shard has a majority of its replicas. A node that lost its data
//!   can rejoin, as in production.
//! - Each child has its own process group, so Ctrl-C reaches only the supervisor, which then stops the children
//!   gracefully.
//! - Starting in an existing directory resumes its cluster on the recorded ports.

mod banner;
mod bootstrap;
mod certificates;
mod child;
mod directory;
mod error;
mod http;
mod restart;
mod time;

use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use clap::{ArgMatches, Args, FromArgMatches as _};
use quorate_client::admin::Admin;
use quorate_core::text::number::whole_in;
use quorate_tls::Tls;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::commands::dev::certificates::Certificates;
use crate::commands::dev::child::{Child, LoggingArgs};
use crate::commands::dev::directory::{Directory, Layout};
use crate::commands::dev::error::DevError;
use crate::commands::owner;
use crate::commands::report::{Failure, UNOPTIMIZED, print_notice};

/// Time that the children have to stop before they are killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// The allowed number of nodes.
const NODES: std::ops::RangeInclusive<u8> = 1..=9;

/// The arguments of `quorated dev`.
#[derive(Debug, Args)]
pub(crate) struct DevArgs {
    /// Directory for the nodes' data; an existing cluster in it is resumed
    #[arg(long, value_name = "DIR", default_value = "./quorate-dev")]
    data_dir: PathBuf,
    /// The first node's port; the other nodes use the following ports [default: 7600, or the existing cluster's]
    #[arg(long, value_name = "PORT", value_parser = whole_in(1..=65_000_u16))]
    port: Option<u16>,
    /// Number of nodes [default: 3, or the existing cluster's]
    #[arg(long, value_name = "COUNT", value_parser = whole_in(NODES))]
    nodes: Option<u8>,
    #[command(flatten)]
    logging: LoggingArgs,
    /// Create certificates in DIR/certs, and require TLS and authentication
    #[arg(long)]
    tls: bool,
    /// The HTTP API's port or address, or `off` [default: 127.0.0.1:8080, or a free port if that is taken]
    #[arg(long, value_name = "ADDRESS")]
    http: Option<quorate_http::embedded::Listen>,
    /// Allow a non-loopback --http without --tls, although anyone who reaches it then has all rights
    #[arg(long)]
    insecure: bool,
}

/// Runs the cluster until a stop signal arrives.
pub(crate) fn run(matches: &ArgMatches) -> Result<(), Failure> {
    let mut args = DevArgs::from_arg_matches(matches).map_err(Failure::usage)?;
    // Resolve the CLI's path first, because `owner::enter` may change the working directory.
    let cli = banner::cli();
    args.data_dir = owner::enter(&args.data_dir)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure::failed(format!("dev: cannot start the async runtime: {error}")))?;
    runtime.block_on(supervise(args, cli)).map_err(|problem| Failure::failed(format!("dev: {problem}")))
}

/// The signals that stop the cluster.
struct StopSignals {
    interrupt: Signal,
    terminate: Signal,
    hangup: Signal,
}

impl StopSignals {
    fn listen() -> Result<StopSignals, DevError> {
        let listen = |kind| signal(kind).map_err(DevError::Signals);
        Ok(StopSignals {
            interrupt: listen(SignalKind::interrupt())?,
            terminate: listen(SignalKind::terminate())?,
            hangup: listen(SignalKind::hangup())?,
        })
    }

    async fn recv(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
            _ = self.hangup.recv() => {}
        }
    }
}

async fn supervise(args: DevArgs, cli: String) -> Result<(), DevError> {
    let mut stop = StopSignals::listen()?;
    let directory = Directory::open(&args.data_dir, args.port, args.nodes)?;
    let (layout, is_resumed) = (directory.layout(), directory.is_resumed());
    layout.ports_are_free()?;
    let listener = http::listen(args.http, &layout, args.tls || args.insecure).await?;
    let certificates = Certificates::in_root(directory.root());
    if args.tls {
        certificates.issue(layout.nodes)?;
    } else if certificates.exist() {
        print_notice("dev: this cluster has used TLS, but now runs without it; pass --tls to turn it on");
    }
    let certificates = args.tls.then_some(certificates);
    let admin = certificates.as_ref().map(Certificates::admin).transpose()?;
    let timekeeper = Admin::new(layout.addresses()).map_err(DevError::Client)?;
    let timekeeper = admin.iter().cloned().fold(timekeeper, Admin::tls);
    let server =
        listener.map(|listener| http::serve(listener, &layout, certificates.as_ref(), args.insecure)).transpose()?;
    let start = |number| Child::start(&directory, number, &args.logging, is_resumed, certificates.as_ref());
    let mut children: Vec<Child> = (1..=layout.nodes).map(start).collect();
    let ready = tokio::select! {
        ready = bring_up(&layout, &mut children, is_resumed, admin, &cli) => ready.map(Some),
        () = stop.recv() => Ok(None),
    };
    let Ok(Some(started)) = ready else {
        stop_all(&mut children, &mut stop).await;
        return ready.map(drop);
    };
    directory.record()?;
    children.iter_mut().for_each(Child::may_join);
    if cfg!(debug_assertions) {
        print_notice(format_args!("warning: {UNOPTIMIZED}"));
        if cli == "quorate" {
            print_notice("dev: `cargo build --features dev --bin quorate` builds the tool `target/debug/quorate`");
        }
    }
    banner::show(&banner::Running {
        data_dir: directory.root().display().to_string(),
        nodes: children
            .iter()
            .map(|child| (child.number(), child.healthy_pid(), layout.port(child.number())))
            .collect(),
        started,
        default_port: layout.port(1) == 7600 && layout.nodes == 3,
        endpoints: layout.addresses().join(","),
        cli: cli.clone(),
        exports: certificates.iter().flat_map(Certificates::exports).collect(),
        http: server.as_ref().map(|server| server.url().to_owned()),
    });
    tokio::select! {
        () = watch(&mut children, &mut stop, &cli) => {}
        never = time::follow_clock(timekeeper) => match never {},
    }
    print_notice("dev: stopping");
    if let Some(server) = server {
        server.stop().await;
    }
    if stop_all(&mut children, &mut stop).await {
        print_notice("dev: stopped; run the command again to resume the cluster");
        Ok(())
    } else {
        Err(DevError::Killed)
    }
}

/// Waits until the cluster works. Fails early if too many nodes fail.
async fn bring_up(
    layout: &Layout,
    children: &mut [Child],
    is_resumed: bool,
    tls: Option<Tls>,
    cli: &str,
) -> Result<bootstrap::Started, DevError> {
    let addresses = layout.addresses();
    let mut bootstrap = pin!(bootstrap::run(&addresses, is_resumed, tls));
    loop {
        let (message, child) = tokio::select! {
            started = &mut bootstrap => return started,
            event = next(children) => event,
        };
        if let Some(problem) = check_failures(children, is_resumed) {
            return Err(problem);
        }
        report_event(message, &children[child], cli);
    }
}

/// Returns an error if too many nodes have failed for the cluster to come up; restarts would fail the same way.
///
/// A new cluster needs all nodes. An existing cluster needs a majority of the nodes that have not been removed.
fn check_failures(children: &[Child], is_resumed: bool) -> Option<DevError> {
    let failures: Vec<String> = children.iter().filter_map(Child::failure).map(str::to_owned).collect();
    let members = children.iter().filter(|child| child.is_member()).count();
    if failures.is_empty() || (is_resumed && failures.len() * 2 < members) {
        return None;
    }
    Some(if is_resumed { DevError::NoMajority { failures } } else { DevError::NodesFailed { failures } })
}

/// Restarts children as they exit, until a stop signal arrives.
async fn watch(children: &mut [Child], stop: &mut StopSignals, cli: &str) {
    loop {
        let (message, child) = tokio::select! {
            () = stop.recv() => return,
            event = next(children) => event,
        };
        report_event(message, &children[child], cli);
    }
}

/// Waits for the next event of any child. Returns the message to report, if any, and the child's index.
async fn next(children: &mut [Child]) -> (Option<String>, usize) {
    let events = children.iter_mut().map(|child| Box::pin(child.watch()));
    let (message, child, _) = futures::future::select_all(events).await;
    (message, child)
}

/// Prints a child's event, followed by advice if the child has failed.
fn report_event(message: Option<String>, child: &Child, cli: &str) {
    let Some(message) = message else { return };
    print_notice(format!("dev: {message}"));
    if child.failure().is_some() {
        print_notice(format!("dev: {}", child.remedy(cli)));
    }
}

/// Asks all children to stop, and kills the remaining ones after a timeout or a second stop signal. Returns whether all
/// of them stopped gracefully.
async fn stop_all(children: &mut [Child], stop: &mut StopSignals) -> bool {
    children.iter().for_each(Child::ask_to_stop);
    let all = futures::future::join_all(children.iter_mut().map(Child::wait_for_exit));
    let in_time = tokio::select! {
        done = tokio::time::timeout(STOP_TIMEOUT, all) => done.is_ok(),
        () = stop.recv() => false,
    };
    for child in children.iter_mut() {
        child.kill().await;
    }
    in_time
}
