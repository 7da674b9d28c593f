//! `quorated dev`: a whole cluster on this machine.
//!
//! Each node is a child process of this same binary, with a data directory of its own, on a port of its own on loopback.
//! The supervisor does nothing that an operator could not do: it starts the nodes, makes one cluster of them and applies
//! the starter policies through the public admin calls, then watches. Invariants:
//!
//! - A child never outlives the supervisor, not even when that is killed with -9: each child asks the kernel for its own
//!   death with its parent's ([`daemon`](crate::daemon)). So the supervisor runs on the main thread alone: the kernel
//!   means the thread that started the child.
//! - A child that ends is started again, at once if it had lived for a while, more and more rarely if not. One that was removed from its
//!   cluster is not.
//! - A cluster that was made goes on while each shard keeps a majority of its replicas. Whoever has lost his data may join it again, as
//!   anywhere else.
//! - Ctrl-C reaches the supervisor only (children have a process group each), so that a stop is in order.
//! - A directory goes on where it was: its record says which ports its cluster was made with.

mod banner;
mod bootstrap;
mod child;
mod directory;
mod restart;

use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use clap::{ArgMatches, Args, FromArgMatches as _};
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::dev::child::Child;
use crate::dev::directory::{Directory, Layout};
use crate::{Failure, complain, owner};

/// How long children may take to stop before they are killed.
const STOP: Duration = Duration::from_secs(15);
/// Nodes of the cluster.
const NODES: std::ops::RangeInclusive<i64> = 1..=9;

/// What `quorated dev` takes.
#[derive(Debug, Args)]
pub(crate) struct DevArgs {
    /// Where the nodes keep their data; a cluster that is there goes on
    #[arg(long, value_name = "DIR", default_value = "./quorate-dev")]
    data_dir: PathBuf,
    /// The first node's port; the others take the ones after it [default: 7600, or what the cluster was made with]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..=65_000))]
    port: Option<u16>,
    /// How many nodes [default: 3, or what the cluster was made with]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u8).range(NODES))]
    nodes: Option<u8>,
    /// What the nodes write into their logs: error, warn, info, debug, trace, or directives
    #[arg(long, value_name = "TEXT", default_value = "info")]
    logging_level: String,
}

/// Runs the cluster until it is told to stop.
pub(crate) fn run(matches: &ArgMatches) -> Result<(), Failure> {
    let mut args = DevArgs::from_arg_matches(matches).map_err(Failure::usage)?;
    // As it is called from where this was started.
    let tool = banner::tool();
    args.data_dir = owner::enter(&args.data_dir)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure::failed(format!("dev: cannot start: {error}")))?;
    runtime.block_on(supervise(args, tool)).map_err(|problem| Failure::failed(format!("dev: {problem}")))
}

/// Signals that mean "stop".
struct Stop {
    interrupt: Signal,
    terminate: Signal,
    hangup: Signal,
}

impl Stop {
    fn listen() -> Result<Stop, String> {
        let listen = |kind| signal(kind).map_err(|error| format!("cannot listen for signals: {error}"));
        Ok(Stop {
            interrupt: listen(SignalKind::interrupt())?,
            terminate: listen(SignalKind::terminate())?,
            hangup: listen(SignalKind::hangup())?,
        })
    }

    async fn asked(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
            _ = self.hangup.recv() => {}
        }
    }
}

async fn supervise(args: DevArgs, tool: String) -> Result<(), String> {
    let mut stop = Stop::listen()?;
    let directory = Directory::open(&args.data_dir, args.port, args.nodes)?;
    let (layout, goes_on) = (directory.layout(), directory.goes_on());
    layout.ports_are_free()?;
    let start = |number| Child::start(&directory, number, &args.logging_level, goes_on);
    let mut children: Vec<Child> = (1..=layout.nodes).map(start).collect();
    let ready = tokio::select! {
        ready = bring_up(&layout, &mut children, goes_on, &tool) => ready,
        () = stop.asked() => {
            stop_all(&mut children, &mut stop).await;
            return Ok(());
        }
    };
    let started = match ready {
        Ok(started) => started,
        Err(problem) => {
            stop_all(&mut children, &mut stop).await;
            return Err(problem);
        }
    };
    directory.record()?;
    children.iter_mut().for_each(Child::may_join);
    banner::show(&banner::Running {
        data_dir: directory.root().display().to_string(),
        nodes: children.iter().map(|child| (child.number(), child.runs(), layout.port(child.number()))).collect(),
        started,
        default_port: layout.port(1) == 7600 && layout.nodes == 3,
        endpoints: layout.addresses().join(","),
        tool: tool.clone(),
    });
    watch(&mut children, &mut stop, &tool).await;
    complain("dev: stopping");
    if stop_all(&mut children, &mut stop).await {
        complain("dev: stopped; start it again to go on where it was");
        Ok(())
    } else {
        Err("not every node stopped by itself; the rest were killed (nothing that was answered is lost)".into())
    }
}

/// Waits until the cluster works, for as long as enough nodes are left.
async fn bring_up(
    layout: &Layout,
    children: &mut [Child],
    goes_on: bool,
    tool: &str,
) -> Result<bootstrap::Started, String> {
    let addresses = layout.addresses();
    let mut bootstrap = pin!(bootstrap::run(&addresses, goes_on));
    loop {
        let (news, child) = tokio::select! {
            started = &mut bootstrap => return started,
            event = next(children) => event,
        };
        if let Some(problem) = too_few(children, goes_on) {
            return Err(problem);
        }
        tell(news, &children[child], tool);
    }
}

/// Why too few nodes are left, if that is so: whatever stopped the others would stop them again. A new cluster is made of all nodes. One that
/// goes on decides nothing without a majority of them, and those that were removed are none of them any more.
fn too_few(children: &[Child], goes_on: bool) -> Option<String> {
    let failures: Vec<&str> = children.iter().filter_map(Child::failure).collect();
    let members = children.iter().filter(|child| child.is_member()).count();
    if failures.is_empty() || (goes_on && failures.len() * 2 < members) {
        return None;
    }
    let why = failures.join("; ");
    Some(if goes_on {
        format!("too few nodes are left: {why}; mend them, or name another --data-dir to begin anew")
    } else {
        why
    })
}

/// Starts children again as they end, until told to stop.
async fn watch(children: &mut [Child], stop: &mut Stop, tool: &str) {
    loop {
        let (news, child) = tokio::select! {
            () = stop.asked() => return,
            event = next(children) => event,
        };
        tell(news, &children[child], tool);
    }
}

/// Waits for the next thing that happens to one of the nodes: what it was, if that is news, and which of them it is.
async fn next(children: &mut [Child]) -> (Option<String>, usize) {
    let events = children.iter_mut().map(|child| Box::pin(child.watch()));
    let (news, child, _) = futures::future::select_all(events).await;
    (news, child)
}

/// Says what has happened to a node, and what to do about it.
fn tell(news: Option<String>, child: &Child, tool: &str) {
    let Some(news) = news else { return };
    complain(format!("dev: {news}"));
    if child.failure().is_some() {
        complain(format!("dev: {}", child.remedy(tool)));
    }
}

/// Asks all children to stop, and kills those that take too long, or all when asked a second time. Whether all ended
/// by themselves.
async fn stop_all(children: &mut [Child], stop: &mut Stop) -> bool {
    children.iter().for_each(Child::ask_to_stop);
    let all = futures::future::join_all(children.iter_mut().map(Child::gone));
    let in_time = tokio::select! {
        done = tokio::time::timeout(STOP, all) => done.is_ok(),
        () = stop.asked() => false,
    };
    for child in children.iter_mut() {
        child.kill().await;
    }
    in_time
}
