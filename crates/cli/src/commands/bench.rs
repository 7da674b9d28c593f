//! `quorate bench`: generates load on a cluster, or on an HTTP service that the cluster protects.

use std::io::IsTerminal as _;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use http::Method;
use indicatif::{ProgressBar, ProgressStyle};
use quorate_core::Rate;
use quorate_core::text::number::{parse_cost, parse_whole, whole_in};

use crate::argument_error::ArgumentError;
use crate::bench::keys::{Distribution, Keys};
use crate::bench::load::{self, Run, Workload};
use crate::bench::url::target::Template;
use crate::bench::{cpu, url};
use crate::connect;
use crate::duration;
use crate::exit::{Code, Failure, Outcome};
use crate::global::Global;
use crate::human::count;
use crate::output::{note, show};
use crate::views::bench::BenchView;
use crate::views::bench_url::BenchUrlView;

/// Arguments of `bench`.
#[derive(Debug, Args)]
#[command(
    after_help = "Ctrl-C stops the run and prints the report. Exits 0 if at least one check was allowed or denied; \
                  otherwise exits with the code of the last failure."
)]
pub(crate) struct BenchArgs {
    /// Policy to check
    #[arg(long, required_unless_present = "url", conflicts_with = "url")]
    policy: Option<String>,
    /// Benchmark a rate-limited HTTP/1.1 service instead of a cluster
    ///
    /// A rejected caller waits as long as Retry-After says, and the report shows whether that wait was accurate.
    /// {caller} is replaced by the caller's number, here and in --header.
    #[arg(long, conflicts_with_all = CLUSTER_ONLY_OPTIONS)]
    url: Option<String>,
    /// With --url: header to send, as 'Name: value'; can be repeated
    #[arg(short = 'H', long = "header", value_name = "HEADER", requires = "url", conflicts_with = "policy")]
    headers: Vec<String>,
    /// With --url: HTTP method
    #[arg(short = 'X', long, value_name = "METHOD", requires = "url", default_value = "GET")]
    method: Method,
    /// With --url: request body
    #[arg(long, value_name = "TEXT", requires = "url", default_value = "", hide_default_value = true)]
    body: String,
    /// Number of concurrent callers [default: 64, or one per client with --clients]
    #[arg(long, value_name = "COUNT", value_parser = whole_in(1..=1_000_000_u64))]
    callers: Option<u64>,
    /// Divide the callers among this many clients, each with its own connections [default: 1]
    #[arg(long, value_name = "COUNT", value_parser = whole_in(1..=1_000_u64))]
    clients: Option<u64>,
    /// Number of distinct keys
    #[arg(long, value_name = "COUNT", default_value_t = 10_000, value_parser = whole_in(1..=u64::MAX))]
    keys: u64,
    /// Prefix of every key
    #[arg(long, value_name = "TEXT", default_value = "bench-")]
    key_prefix: String,
    /// Distribution of checks over the keys
    #[arg(long, value_enum, ignore_case = true, default_value = "uniform")]
    distribution: Distribution,
    /// With --distribution zipf: the exponent, from 0.01 to 10; higher is more uneven
    #[arg(long, value_name = "NUMBER", default_value_t = 1.1, value_parser = skew)]
    skew: f64,
    /// Cost of each check
    #[arg(long, value_name = "UNITS", default_value_t = 1, value_parser = parse_cost)]
    cost: u64,
    /// Checks per second across all callers; latency then counts from each check's scheduled time [default: unlimited]
    #[arg(long, value_name = "NUMBER", value_parser = checks_per_second)]
    rate: Option<u64>,
    /// Length of the run [default: 10s, unless --checks is given]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_nonzero)]
    duration: Option<Duration>,
    /// Stop after this many checks
    #[arg(long, value_name = "COUNT", value_parser = whole_in(1..=u64::MAX))]
    checks: Option<u64>,
    /// Number of checks per call
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = whole_in(1..=1024_u64))]
    batch: u64,
    /// Number of threads that generate load
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = whole_in(1..=64_u64))]
    threads: u64,
    /// Random seed; the same seed draws the same keys
    #[arg(long, value_name = "NUMBER", default_value_t = 1, value_parser = parse_whole)]
    seed: u64,
    /// Also report the CPU time of these local processes, such as the nodes
    #[arg(long, value_name = "PID,PID", value_delimiter = ',', value_parser = whole_in(0..=u32::MAX))]
    cpu_of: Vec<u32>,
}

/// Options that conflict with `--url`.
const CLUSTER_ONLY_OPTIONS: [&str; 10] =
    ["policy", "clients", "keys", "key_prefix", "distribution", "skew", "cost", "rate", "batch", "cpu_of"];

/// Parses `--rate`: a number of checks per second, or a rate such as `6000/min` that amounts to a whole one.
fn checks_per_second(text: &str) -> Result<u64, ArgumentError> {
    let per_second = match parse_whole(text) {
        Ok(number) => Some(number),
        Err(error) if !text.contains(|c: char| c.is_alphabetic()) => return Err(error.into()),
        Err(_) => {
            let rate = Rate::parse(text)?;
            let (units, period) = (u128::from(rate.units) * 1_000_000, u128::from(rate.period.0.unsigned_abs()));
            u64::try_from(units / period).ok().filter(|_| units.is_multiple_of(period))
        }
    };
    per_second.filter(|rate| (1..=100_000_000).contains(rate)).ok_or_else(|| {
        ArgumentError::Rule("must amount to a whole number of checks per second, from 1 to 100000000".into())
    })
}

fn skew(text: &str) -> Result<f64, ArgumentError> {
    text.trim()
        .parse()
        .ok()
        .filter(|skew| (0.01..=10.0).contains(skew))
        .ok_or_else(|| ArgumentError::Rule("must be a number from 0.01 to 10".into()))
}

impl BenchArgs {
    /// Returns true if the target is an HTTP service rather than a cluster.
    pub(crate) fn targets_url(&self) -> bool {
        self.url.is_some()
    }

    fn callers(&self) -> usize {
        self.callers.or(self.clients).unwrap_or(64) as usize
    }

    /// Returns the number of clients. Fails if one of them would have no caller.
    fn clients(&self) -> Result<usize, Failure> {
        let (clients, callers) = (self.clients.unwrap_or(1) as usize, self.callers());
        if clients > callers {
            return Err(Failure::usage(format!(
                "--clients {clients} is more than --callers {callers}, which counts the callers of all clients; raise \
                 --callers, or omit it for one caller per client"
            )));
        }
        Ok(clients)
    }
}

/// Runs the benchmark and prints the report.
///
/// # Errors
/// Fails if the arguments are invalid, or if no request got a decision or response.
pub(crate) fn run(global: &Global, args: BenchArgs) -> Outcome {
    let mut builder = match args.threads {
        1 => tokio::runtime::Builder::new_current_thread(),
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    let threads = usize::try_from(args.threads).unwrap_or(1);
    let runtime = builder.worker_threads(threads).enable_all().build();
    let runtime = runtime.map_err(|error| Failure::failed(format!("cannot start the async runtime: {error}")))?;
    match (&args.url, &args.policy) {
        (Some(url), _) => runtime.block_on(bench_url(global, url.clone(), &args)),
        (None, Some(policy)) => runtime.block_on(bench(global, policy.clone(), &args)),
        (None, None) => Err(Failure::usage("either --policy or --url is required")),
    }
}

async fn bench_url(global: &Global, url: String, args: &BenchArgs) -> Outcome {
    let (headers, body) = (args.headers.clone(), args.body.clone());
    let template = Template { url: url.clone(), headers, method: args.method.clone(), body };
    let callers = args.callers();
    let targets = (1..=callers).map(|caller| template.for_caller(caller)).collect::<Result<Vec<_>, _>>();
    let targets = targets.map_err(Failure::usage)?;
    if callers > 1 && !template.distinguishes_callers() {
        note(
            "all callers send the same request, so they may share one limit and distort the Retry-After results; put \
             {caller} in --url or --header, or use --callers 1",
        );
    }
    let duration = args.duration.unwrap_or(Duration::from_secs(10));
    let plan = url::UrlWorkload { duration, requests: args.checks, timeout: global.timeout };
    warn_if_unoptimized();
    let state = Arc::new(url::Run::default());
    let so_far = || state.tally(|tally| (tally.answered(), tally.failed()));
    let elapsed = tokio::select! {
        elapsed = url::run(&state, plan, targets) => elapsed,
        never = show_progress("responses", so_far, || state.stop(), args.checks) => match never {},
    };
    let tally = state.tally(std::mem::take);
    show(global.output, &BenchUrlView { url, callers, ..Default::default() }.measured(&tally, elapsed))?;
    match tally.failures.keys().next() {
        Some(kind) if tally.answered() == 0 => {
            Err(Failure::new(Code::Unreachable, format!("no request to --url got a response: {kind}")))
        }
        _ => Ok(Code::Ok),
    }
}

async fn bench(global: &Global, policy: String, args: &BenchArgs) -> Outcome {
    let clients = args.clients()?;
    let unbounded = args.duration.is_none() && args.checks.is_none();
    let plan = Workload {
        callers: args.callers(),
        batch: args.batch as usize,
        rate: args.rate,
        duration: if unbounded { Some(Duration::from_secs(10)) } else { args.duration },
        checks: args.checks,
    };
    let others = || args.cpu_of.iter().map(|pid| cpu_of(*pid)).sum::<Result<Duration, Failure>>();
    // Reject an invalid --cpu-of before contacting the cluster.
    others()?;
    let longest = format!("{}{}", args.key_prefix, args.keys);
    let checker = connect::ClusterChecker::connect(global, &policy, &longest, args.cost).await?;
    let mut checkers = vec![checker.clone()];
    while checkers.len() < clients {
        checkers.push(checker.with_new_client(global).await?);
    }
    warn_if_unoptimized();
    let state = Arc::new(Run::default());
    let (own_before, others_before) = (cpu::own(), others()?);
    let keys = |caller: usize| {
        Keys::new(&args.key_prefix, args.keys, args.distribution, args.skew, args.seed.wrapping_add(caller as u64))
    };
    let elapsed = tokio::select! {
        elapsed = load::run(&state, &plan, &checkers, keys) => elapsed,
        never = show_progress("decisions", || state.tallies.so_far(), || state.stop(), plan.checks) => match never {},
    };
    let (own, others) = (cpu::own().saturating_sub(own_before), others()?.saturating_sub(others_before));
    let tally = state.tallies.total();
    let view = BenchView {
        policy,
        callers: plan.callers,
        clients,
        batch: plan.batch,
        keys: args.keys,
        distribution: format!("{:?}", args.distribution).to_lowercase(),
        cost: args.cost,
        rate_per_second: args.rate,
        ..BenchView::default()
    };
    let others = (!args.cpu_of.is_empty()).then_some(others);
    show(global.output, &view.measured(&tally, elapsed, own, others))?;
    match checker.last_failure() {
        Some(failure) if tally.decided() == 0 || failure.code == Code::NotPermitted => Err(failure),
        _ => Ok(Code::Ok),
    }
}

fn warn_if_unoptimized() {
    if cfg!(debug_assertions) {
        note(
            "warning: this build is unoptimized, so its rates and latencies are misleading; \
             for production and benchmarks, build with `cargo build --profile dist --locked`",
        );
    }
}

fn cpu_of(pid: u32) -> Result<Duration, Failure> {
    cpu::of(pid).ok_or_else(|| Failure::usage(format!("--cpu-of: there is no process {pid} on this machine")))
}

/// Shows progress if standard error is a terminal, and calls `stop` on Ctrl-C. Never returns.
async fn show_progress(
    unit: &str,
    so_far: impl Fn() -> (u64, u64),
    stop: impl Fn(),
    total: Option<u64>,
) -> std::convert::Infallible {
    let bar = if std::io::stderr().is_terminal() { ProgressBar::new_spinner() } else { ProgressBar::hidden() };
    bar.set_style(ProgressStyle::with_template("{elapsed} {msg}").unwrap_or_else(|_| ProgressStyle::default_spinner()));
    let mut every = tokio::time::interval(Duration::from_millis(500));
    let mut before = 0;
    // A new listener in each turn could miss a signal that arrives together with a tick.
    let mut interrupted = std::pin::pin!(async {
        if tokio::signal::ctrl_c().await.is_ok() {
            stop();
        }
        std::future::pending().await
    });
    loop {
        tokio::select! {
            _ = every.tick() => {}
            never = &mut interrupted => return never,
        }
        let (done, failed) = so_far();
        let of = total.map_or(String::new(), |total| format!(" of {}", count(total)));
        bar.set_message(format!(
            "{} {unit}{of}, {}/s, {} failed",
            count(done),
            count((done - before) * 2),
            count(failed)
        ));
        before = done;
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::commands::cli::{Cli, Command};

    #[test]
    fn rate_is_converted_to_checks_per_second() {
        for text in ["1000", "1k", "1,000/s", "60000 per minute", "1000 rps", "1/ms"] {
            assert_eq!(checks_per_second(text), Ok(1_000), "{text}");
        }
        for text in ["0", "0.5", "100/min", "1e9", "18446744073709551615/us", "1M", "fast"] {
            assert!(checks_per_second(text).is_err(), "{text}");
        }
    }

    #[test]
    fn each_client_has_at_least_one_caller() {
        let counts = |flags: &str| {
            let line = format!("quorate bench --policy p {flags}");
            let command = Cli::try_parse_from(line.split_whitespace()).unwrap().command;
            let Command::Bench(args) = command else { panic!("not bench") };
            args.clients().ok().map(|clients| (clients, args.callers()))
        };
        assert_eq!(counts(""), Some((1, 64)));
        assert_eq!(counts("--clients 50"), Some((50, 50)));
        assert_eq!(counts("--clients 4 --callers 10"), Some((4, 10)));
        assert_eq!(counts("--clients 4 --callers 3"), None);
    }

    #[test]
    fn flags_accept_ordinary_spellings() {
        let line =
            "quorate bench --policy p --keys 1e6 --callers 1,000 --cost 2.0 --distribution Zipf --duration 1m30s";
        let Command::Bench(args) = Cli::try_parse_from(line.split(' ')).unwrap().command else { panic!("not bench") };
        assert_eq!((args.keys, args.callers(), args.cost), (1_000_000, 1_000, 2));
        assert_eq!((args.distribution, args.duration), (Distribution::Zipf, Some(Duration::from_secs(90))));
    }
}
