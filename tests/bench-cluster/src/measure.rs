//! Runs callers, back to back or at a fixed rate, and measures their throughput, latency and CPU time.
//!
//! All callers run on one thread, so their shared counters need no lock.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::rc::Rc;
use std::time::Duration;

use hdrhistogram::Histogram;
use quorate_cli::internals::{cpu_time, own_cpu_time};
use serde::Serialize;
use tokio::task::LocalSet;
use tokio::time::Instant;

use crate::cases::Case;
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
    pub(crate) seconds: f64,
    pub(crate) per_second: f64,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
    pub(crate) p99_9_us: f64,
    /// CPU time per decision of this process, which runs the client and generates the load.
    pub(crate) client_us: f64,
    /// CPU time per decision of all servers together.
    pub(crate) servers_us: f64,
    /// The part of that in the server that was started last, which is the gateway if there is one.
    pub(crate) front_us: f64,
}

impl Measured {
    pub(crate) fn all_us(&self) -> f64 {
        self.client_us + self.servers_us
    }

    /// Returns the number of cores that the servers kept busy together.
    pub(crate) fn server_cores(&self) -> f64 {
        self.servers_us * self.per_second / 1e6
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
    case: Case,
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
    let cpu_of_servers = || servers.iter().map(|pid| cpu_time(*pid).ok_or("a server exited")).sum::<Result<_, _>>();
    let cpu_of_front = || servers.last().and_then(|pid| cpu_time(*pid)).unwrap_or_default();
    let local = LocalSet::new();
    let timed = local.run_until(async {
        let start = Instant::now();
        let calling = callers.into_iter().enumerate().map(|(number, caller)| {
            tokio::task::spawn_local(call(Rc::clone(&run), caller, number, case, keys.clone(), start))
        });
        let calling: Vec<_> = calling.collect();
        // Even a sleep of zero would let the callers run, and their first grants would not be counted.
        if !times.warm.is_zero() {
            tokio::time::sleep(times.warm).await;
        }
        let before: (Duration, Duration, Instant) = (own_cpu_time(), cpu_of_servers()?, Instant::now());
        let front_before = cpu_of_front();
        run.phase.set(Phase::Measured);
        tokio::time::sleep(times.measured).await;
        run.phase.set(Phase::Over);
        let spent = (
            own_cpu_time() - before.0,
            cpu_of_servers()?.saturating_sub(before.1),
            before.2.elapsed(),
            cpu_of_front().saturating_sub(front_before),
        );
        for caller in calling {
            caller.await.map_err(|error| error.to_string())?;
        }
        Ok::<_, String>(spent)
    });
    let (client, servers, elapsed, front) = timed.await?;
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
        seconds: elapsed.as_secs_f64(),
        per_second: decisions as f64 / elapsed.as_secs_f64(),
        p50_us: quantile(0.5),
        p99_us: quantile(0.99),
        p99_9_us: quantile(0.999),
        client_us: each(client),
        servers_us: each(servers),
        front_us: each(front),
    })
}

/// Waits until `due`, and returns the time from which the call's latency counts. A caller that is behind its schedule
/// counts from `due`, so that a stall is blamed for the calls that it delays, but the timer's granularity is not.
async fn wait_until(due: Instant) -> Instant {
    if due <= Instant::now() {
        return due;
    }
    tokio::time::sleep_until(due).await;
    Instant::now()
}

async fn call(run: Rc<Run>, mut caller: impl Caller, number: usize, case: Case, keys: KeySequence, start: Instant) {
    let (mut calls, batch) = (0, case.batch);
    while run.phase.get() != Phase::Over {
        let keys = keys.of(number, calls, batch);
        let began = match case.rate {
            Some(rate) => {
                let checks_before = (calls * case.callers + number) * batch;
                wait_until(start + Duration::from_secs(checks_before as u64) / rate).await
            }
            None => Instant::now(),
        };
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
