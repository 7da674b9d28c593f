//! Runs closed-loop callers and measures their throughput, latency and CPU time.
//!
//! All callers run on one thread, so their shared counters need no lock.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::rc::Rc;
use std::time::Duration;

use hdrhistogram::Histogram;
use quorate_cli::bench::cpu;
use serde::Serialize;
use tokio::task::LocalSet;
use tokio::time::Instant;

use crate::keys::KeySequence;

/// Upper bound of the latency histogram, which keeps three significant digits. Longer latencies are clamped.
const MAX_LATENCY_NS: u64 = 60_000_000_000;

/// A client of one contender, with one call in flight at a time.
pub(crate) trait Caller: 'static {
    /// Sends one check per key and returns the number granted.
    fn ask(&mut self, keys: &[String]) -> impl Future<Output = Result<usize, String>>;
}

/// The lengths of a case's warm-up and measurement.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timing {
    pub(crate) warm: Duration,
    pub(crate) measured: Duration,
}

/// The measurements of one case in one round.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Measured {
    pub(crate) decisions: u64,
    pub(crate) granted: u64,
    pub(crate) per_second: f64,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
    pub(crate) p99_9_us: f64,
    /// CPU time per decision of this process, which runs the client and generates the load.
    pub(crate) client_us: f64,
    /// CPU time per decision of all servers together.
    pub(crate) servers_us: f64,
}

impl Measured {
    pub(crate) fn all_us(&self) -> f64 {
        self.client_us + self.servers_us
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Phase {
    Warm,
    Measured,
    Over,
}

struct Run {
    phase: Cell<Phase>,
    decisions: Cell<u64>,
    granted: Cell<u64>,
    latency: RefCell<Histogram<u64>>,
    failed: RefCell<Option<String>>,
}

/// Runs the callers through a warm-up and a measurement. `servers` holds the PIDs whose CPU time is counted.
pub(crate) async fn measure<C: Caller>(
    callers: Vec<C>,
    batch: usize,
    keys: &KeySequence,
    times: Timing,
    servers: &[u32],
) -> Result<Measured, String> {
    let latency = Histogram::new_with_bounds(1, MAX_LATENCY_NS, 3).map_err(|error| error.to_string())?;
    let run = Rc::new(Run {
        phase: Cell::new(Phase::Warm),
        decisions: Cell::new(0),
        granted: Cell::new(0),
        latency: RefCell::new(latency),
        failed: RefCell::new(None),
    });
    let cpu_of_servers = || servers.iter().map(|pid| cpu::of(*pid).ok_or("a server exited")).sum::<Result<_, _>>();
    let local = LocalSet::new();
    let timed = local.run_until(async {
        let calling = callers.into_iter().enumerate().map(|(number, caller)| {
            tokio::task::spawn_local(call(Rc::clone(&run), caller, number, batch, keys.clone()))
        });
        let calling: Vec<_> = calling.collect();
        tokio::time::sleep(times.warm).await;
        let before: (Duration, Duration, Instant) = (cpu::own(), cpu_of_servers()?, Instant::now());
        run.phase.set(Phase::Measured);
        tokio::time::sleep(times.measured).await;
        run.phase.set(Phase::Over);
        let spent = (cpu::own() - before.0, cpu_of_servers()?.saturating_sub(before.1), before.2.elapsed());
        for caller in calling {
            caller.await.map_err(|error| error.to_string())?;
        }
        Ok::<_, String>(spent)
    });
    let (client, servers, elapsed) = timed.await?;
    if let Some(failed) = run.failed.take() {
        return Err(failed);
    }
    let (decisions, latency) = (run.decisions.get(), run.latency.borrow());
    if decisions == 0 {
        return Err("no check was decided during the measurement".to_owned());
    }
    let each = |cpu: Duration| cpu.as_secs_f64() * 1e6 / decisions as f64;
    let quantile = |at: f64| latency.value_at_quantile(at) as f64 / 1e3;
    Ok(Measured {
        decisions,
        granted: run.granted.get(),
        per_second: decisions as f64 / elapsed.as_secs_f64(),
        p50_us: quantile(0.5),
        p99_us: quantile(0.99),
        p99_9_us: quantile(0.999),
        client_us: each(client),
        servers_us: each(servers),
    })
}

async fn call(run: Rc<Run>, mut caller: impl Caller, number: usize, batch: usize, keys: KeySequence) {
    let mut calls = 0;
    while run.phase.get() != Phase::Over {
        let keys = keys.of(number, calls, batch);
        let began = Instant::now();
        match caller.ask(keys).await {
            Ok(granted) if run.phase.get() == Phase::Measured => {
                let took = u64::try_from(began.elapsed().as_nanos()).unwrap_or(MAX_LATENCY_NS).clamp(1, MAX_LATENCY_NS);
                run.decisions.set(run.decisions.get() + batch as u64);
                run.granted.set(run.granted.get() + granted as u64);
                run.latency.borrow_mut().saturating_record_n(took, batch as u64);
            }
            Ok(_) => {}
            Err(problem) => {
                run.failed.borrow_mut().get_or_insert(problem);
                return;
            }
        }
        calls += 1;
    }
}
