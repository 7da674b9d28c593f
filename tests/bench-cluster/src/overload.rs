//! Measures a cluster under far more load than it can handle: its goodput relative to its peak, how quickly it rejects
//! the excess, and whether its memory stays flat.
//!
//! The nodes' fsync is slowed down so that their peak is far below the machine's capacity, which leaves enough CPU to
//! generate the overload locally. The peak is measured with closed-loop callers, which wait for each response. The
//! overload is open-loop: checks are sent at a fixed rate regardless of responses.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use hdrhistogram::Histogram;
use quorate_client::Client;
use quorate_core::{AlgorithmDef, Micros, PolicyDef, Rate};
use tokio::time::{Instant, sleep, sleep_until};

use crate::machine;
use crate::quorate::{Nodes, client_error, connect, wait_until_gathered, wait_until_ready};
use crate::servers::{Servers, resident};

/// Number of clients. Each has its own sessions.
const CLIENTS: usize = 8;
const POLICY: &str = "plenty";
/// Interval between bursts of checks during the overload.
const SEND_INTERVAL: Duration = Duration::from_millis(2);

/// Arguments of `bench-cluster overload`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Length of the overload in seconds
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// Delay added to each fsync, in milliseconds
    #[arg(long, default_value_t = 5)]
    sync_ms: u64,
    /// Simulated disk bandwidth in KiB per second, which delays each fsync further
    #[arg(long, default_value_t = 1024)]
    sync_kib: u64,
    /// Number of callers used to measure the peak
    #[arg(long, default_value_t = 1024)]
    callers: usize,
    /// Offered load as a multiple of the peak
    #[arg(long, default_value_t = 10.0)]
    times: f64,
    /// Deadline of each check, in milliseconds
    #[arg(long, default_value_t = 500)]
    deadline_ms: u64,
    /// Upper bound of the offered load, in checks per second
    #[arg(long, default_value_t = 250_000.0)]
    most: f64,
    /// Parent of the nodes' data directories [default: the temporary directory]
    #[arg(long)]
    disk: Option<PathBuf>,
}

/// The results of the checks, shared by all tasks.
struct Stats {
    granted: Cell<u64>,
    rejected: RefCell<BTreeMap<&'static str, u64>>,
    /// Latencies of decided checks (`decision_latency`) and failed checks (`rejection_latency`), in microseconds.
    decision_latency: RefCell<Histogram<u64>>,
    rejection_latency: RefCell<Histogram<u64>>,
    in_flight: Cell<u64>,
    stopped: Cell<bool>,
}

impl Stats {
    fn new() -> Result<Rc<Stats>, String> {
        let times =
            || Histogram::new_with_bounds(1, 60_000_000, 3).map(RefCell::new).map_err(|error| error.to_string());
        Ok(Rc::new(Stats {
            granted: Cell::default(),
            rejected: RefCell::default(),
            decision_latency: times()?,
            rejection_latency: times()?,
            in_flight: Cell::default(),
            stopped: Cell::default(),
        }))
    }

    async fn ask(&self, client: &Client, key: u64) {
        let began = Instant::now();
        self.in_flight.set(self.in_flight.get() + 1);
        let decided = client.check(POLICY, format!("user:{:08}", key % 100_000)).await;
        self.in_flight.set(self.in_flight.get() - 1);
        let took = began.elapsed().as_micros() as u64;
        match decided {
            Ok(_) => {
                self.granted.set(self.granted.get() + 1);
                self.decision_latency.borrow_mut().saturating_record(took);
            }
            Err(error) => {
                *self.rejected.borrow_mut().entry(error.kind().as_str()).or_default() += 1;
                self.rejection_latency.borrow_mut().saturating_record(took);
            }
        }
    }
}

pub(crate) fn run(args: &Args) -> Result<(), String> {
    crate::on_one_thread(async {
        let under = args.disk.clone().unwrap_or_else(std::env::temp_dir);
        let mut servers = Servers::under(&under)?;
        let program = crate::this_program()?;
        let arguments = ["node", "--sync-ms", &args.sync_ms.to_string(), "--sync-kib", &args.sync_kib.to_string()];
        let arguments = arguments.map(ToOwned::to_owned);
        let nodes = Nodes { arguments: &arguments, ..Nodes::with_defaults(&program) };
        let (admin, addresses) = nodes.start(&mut servers).await?;
        let refill = Rate { units: 100, period: Micros(60_000_000) };
        let policies = vec![PolicyDef::new(POLICY, AlgorithmDef::TokenBucket { capacity: 1_000_000_000, refill })];
        admin.policies().apply(policies).await.map_err(client_error)?;
        let mut clients = Vec::new();
        for _ in 0..CLIENTS {
            let deadline = Duration::from_millis(args.deadline_ms);
            clients.push(connect(Client::builder().deadline(deadline), &addresses).await?);
        }
        wait_until_ready(&clients[0], POLICY).await?;
        wait_until_gathered(&admin).await;
        let (nodes, ms, kib) = (nodes.count, args.sync_ms, args.sync_kib);
        println!("{nodes} nodes, each fsync delayed by {ms} ms plus 1 s per {kib} KiB, {}", machine::describe());
        let peak = peak(args, &clients).await?;
        overload(args, &clients, peak, &servers.pids()).await?;
        for client in clients {
            client.close().await;
        }
        Ok(())
    })
}

/// Measures the peak: decisions per second with callers that wait for each response.
async fn peak(args: &Args, clients: &[Client]) -> Result<f64, String> {
    let stats = Stats::new()?;
    let callers: Vec<_> = (0..args.callers)
        .map(|caller| {
            let (stats, client) = (Rc::clone(&stats), clients[caller % clients.len()].clone());
            tokio::task::spawn_local(async move {
                let mut key = caller as u64;
                while !stats.stopped.get() {
                    stats.ask(&client, key).await;
                    key += 7919;
                }
            })
        })
        .collect();
    sleep(Duration::from_secs(2)).await;
    let (before, began) = (stats.granted.get(), Instant::now());
    sleep(Duration::from_secs(args.seconds.min(10))).await;
    let peak = (stats.granted.get() - before) as f64 / began.elapsed().as_secs_f64();
    stats.stopped.set(true);
    for caller in callers {
        caller.await.map_err(|error| error.to_string())?;
    }
    println!("peak: {peak:.0} decisions/s with {} closed-loop callers", args.callers);
    Ok(peak)
}

async fn overload(args: &Args, clients: &[Client], peak: f64, nodes: &[u32]) -> Result<(), String> {
    let (stats, rate) = (Stats::new()?, (peak * args.times).min(args.most));
    let memory = || nodes.iter().chain(&[std::process::id()]).map(|pid| resident(*pid)).collect::<Result<Vec<_>, _>>();
    let mib = |bytes: &[u64]| bytes.iter().map(|bytes| (bytes >> 20).to_string()).collect::<Vec<_>>().join(" ");
    println!("memory before the overload (each node, then this program): {} MiB", mib(&memory()?));
    let (began, mut sent, mut reported_at, mut granted) = (Instant::now(), 0_u64, 0_u64, 0_u64);
    let ends = began + Duration::from_secs(args.seconds);
    let mut next = began;
    while Instant::now() < ends {
        sleep_until(next).await;
        next += SEND_INTERVAL;
        let due = (began.elapsed().as_secs_f64() * rate) as u64;
        while sent < due {
            let (stats, client, key) = (Rc::clone(&stats), clients[sent as usize % clients.len()].clone(), sent * 7919);
            tokio::task::spawn_local(async move { stats.ask(&client, key).await });
            sent += 1;
        }
        let second = began.elapsed().as_secs() / 10;
        if second > reported_at {
            let (now, in_flight) = (stats.granted.get(), stats.in_flight.get());
            println!(
                "{:>4} s: {:.0} granted/s, {in_flight} waiting, memory {} MiB",
                second * 10,
                (now - granted) as f64 / 10.0,
                mib(&memory()?)
            );
            (reported_at, granted) = (second, now);
        }
    }
    let took = began.elapsed().as_secs_f64();
    let goodput = stats.granted.get() as f64 / took;
    println!("offered: {:.0}/s, {:.1} times the peak", sent as f64 / took, sent as f64 / took / peak);
    println!("goodput: {goodput:.0} granted/s, {:.0} % of the peak", 100.0 * goodput / peak);
    let quantiles = |times: &Histogram<u64>| {
        let at = |quantile| times.value_at_quantile(quantile) as f64 / 1e3;
        format!("p50 {:.2} ms, p99 {:.2} ms", at(0.5), at(0.99))
    };
    println!("decisions: {}", quantiles(&stats.decision_latency.borrow()));
    println!("rejections: {}; {:?}", quantiles(&stats.rejection_latency.borrow()), stats.rejected.borrow());
    while stats.in_flight.get() > 0 {
        sleep(SEND_INTERVAL).await;
    }
    Ok(())
}
