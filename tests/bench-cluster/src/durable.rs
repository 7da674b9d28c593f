//! Compares checks that are safe to retry, plain checks and checks with escrow, with each other and with Redis.
//!
//! Each round measures Redis, and then a new cluster with default settings. A ratio is computed within each round, and
//! the report shows its median. Concurrent calls share log entries, so those of a lone caller are counted as well.
//! Each check of a batch or a pipeline counts as one call. Redis has two load generators, and a ratio uses the faster.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use comfy_table::{Table, presets};
use quorate_client::admin::{Admin, ClusterStatus};
use quorate_client::{Client, ClientBuilder};

use crate::cases::*;
use crate::http::HttpCaller;
use crate::keys::{KeySequence, mix};
use crate::measure::{Caller, Measured, Timing, measure};
use crate::quorate::{self, client_error, leaders};
use crate::ratios::{DURABLE_RATIOS, Goal};
use crate::redis::{self, Durability, RedisCaller};
use crate::report::median;
use crate::servers::Servers;
use crate::{gateway, machine};

const REDIS_CASES: [Case; 7] = [
    REDIS_DEDUPLICATED,
    REDIS_INCREX,
    REDIS_INCREX_PIPELINED,
    REDIS_BENCHMARK,
    REDIS,
    REDIS_BENCHMARK_PIPELINED,
    REDIS_PIPELINED,
];
/// Pairs of cases that put the same load on Redis, from `redis-benchmark` and from this program.
const GENERATORS: [[Case; 2]; 2] = [[REDIS_BENCHMARK, REDIS], [REDIS_BENCHMARK_PIPELINED, REDIS_PIPELINED]];
const QUORATE_CASES: [Case; 8] =
    [HTTP_EXACT, HTTP_REQUEST_ID, CHECK_50_CLIENTS, ESCROW_LARGE, ESCROW_SMALL, ESCROW_MIXED, HTTP_KEYED, HTTP_BATCH];
/// The number of distinct keys, which is enough for a limit of 100 to grant every check.
const KEYS: u64 = 100_000;
const WARM_UP: Duration = Duration::from_millis(700);
/// The calls with which `redis-benchmark` warms up. It has no time limit, so their rate sets the number to measure.
const WARM_UP_CALLS: u64 = 30_000;
const LONE_CALLER_DURATION: Duration = Duration::from_millis(300);

/// Arguments of `bench-cluster durable`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of rounds; the report shows the medians
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// Seconds to measure each case
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// Run the cases whose name in the report contains this text; can be repeated [default: all]
    #[arg(long, value_name = "TEXT")]
    case: Vec<String>,
    /// Path of the `quorated` to measure, with `quorate-gateway` next to it [default: next to this program]
    #[arg(long)]
    quorated: Option<PathBuf>,
}

impl Args {
    fn choose(&self, cases: &[Case]) -> Vec<Case> {
        let is_chosen = |case: &Case| self.case.is_empty() || self.case.iter().any(|text| case.name.contains(text));
        cases.iter().copied().filter(is_chosen).collect()
    }
}

/// The figures of one case in one round.
struct Run {
    measured: Measured,
    /// Log entries per call.
    entries: Option<f64>,
    lone_entries: Option<f64>,
    /// The percentage of the checks with escrow that waited for a commit.
    waited_percent: Option<f64>,
    /// The shards' leaders at the end.
    leaders: String,
}

type Round = BTreeMap<Case, Run>;

pub(crate) fn run(args: &Args) -> Result<(), String> {
    let mut redis_cases = args.choose(&REDIS_CASES);
    if redis_cases.iter().copied().any(redis::uses_increx) && !crate::runtime()?.block_on(redis::has_increx())? {
        eprintln!("INCREX is left out, because it needs Redis 8.8");
        redis_cases.retain(|case| !redis::uses_increx(*case));
    }
    let quorate_cases = args.choose(&QUORATE_CASES);
    if redis_cases.is_empty() && quorate_cases.is_empty() {
        return Err("no case matches --case".to_owned());
    }
    let keys = KeySequence::drawn(KEYS);
    let duration = Duration::from_secs(args.seconds);
    let mut rounds = Vec::new();
    let mut failures = 0;
    let ended = (1..=args.rounds).try_for_each(|number| {
        let mut round = Round::new();
        let mut record = |case: Case, result: Result<Run, String>| match result {
            Ok(run) => {
                eprintln!("round {number}: {:>7.0}/s  {}  {}", run.measured.per_second, case.name, run.leaders);
                round.insert(case, run);
            }
            Err(problem) => {
                eprintln!("round {number}: {} failed: {problem}", case.name);
                failures += 1;
            }
        };
        let runtime = crate::runtime()?;
        for &case in &redis_cases {
            record(case, runtime.block_on(run_redis(case, &keys, duration)));
        }
        if !quorate_cases.is_empty() {
            let cluster = runtime.block_on(Cluster::start(args, keys.clone()))?;
            for &case in &quorate_cases {
                record(case, runtime.block_on(cluster.run(case, duration)));
            }
        }
        rounds.push(round);
        Ok(())
    });
    println!("{}\nmedians of {} rounds of {} s, {KEYS} keys\n", machine::describe(), rounds.len(), args.seconds);
    print_cases(&rounds);
    print_ratios(&rounds);
    if ended.is_ok() && failures > 0 {
        return Err(format!("{failures} measurements failed, and are missing from the medians"));
    }
    ended
}

async fn run_redis(case: Case, keys: &KeySequence, duration: Duration) -> Result<Run, String> {
    let mut servers = Servers::under(&std::env::temp_dir())?;
    let measured = if matches!(case, REDIS_BENCHMARK | REDIS_BENCHMARK_PIPELINED) || redis::uses_increx(case) {
        let port = redis::start(&mut servers, Durability::Memory).await?;
        let benchmark = |calls| redis::benchmark(port, servers.pids()[0], case, KEYS, calls);
        let rate = benchmark(WARM_UP_CALLS).await?.per_second;
        benchmark((rate * duration.as_secs_f64()) as u64).await?
    } else {
        let is_replicated = case == REDIS_DEDUPLICATED;
        let port =
            redis::start(&mut servers, if is_replicated { Durability::Replicas } else { Durability::Memory }).await?;
        let callers = RedisCaller::connect(port, case, is_replicated).await?;
        measure(callers, case, keys, Timing { warm: WARM_UP, measured: duration }, &servers.pids()).await?
    };
    // Redis has no gateway.
    let measured = Measured { front_us: 0.0, ..measured };
    Ok(Run { measured, entries: None, lone_entries: None, waited_percent: None, leaders: String::new() })
}

/// Three nodes and a gateway.
struct Cluster {
    servers: Servers,
    admin: Admin,
    builder: ClientBuilder,
    addresses: Vec<String>,
    http: String,
    keys: KeySequence,
}

impl Cluster {
    async fn start(args: &Args, keys: KeySequence) -> Result<Cluster, String> {
        let quorated = crate::quorated(args.quorated.as_deref())?;
        let mut servers = Servers::under(&std::env::temp_dir())?;
        let loads = QUORATE_CASES.into_iter().map(|case| case.load);
        let (builder, addresses) = Box::pin(quorate::start(&mut servers, &quorated, None, false, loads)).await?;
        let [_, http] = gateway::start(&mut servers, &quorated.with_file_name("quorate-gateway"), &addresses).await?;
        let admin = Admin::new(addresses.clone()).map_err(client_error)?;
        Ok(Cluster { servers, admin, builder, addresses, http, keys })
    }

    async fn run(&self, case: Case, duration: Duration) -> Result<Run, String> {
        let clients = match case {
            HTTP_EXACT | HTTP_REQUEST_ID | HTTP_KEYED | HTTP_BATCH => Vec::new(),
            _ => quorate::clients(&self.builder, &self.addresses, case).await?,
        };
        self.load(case, &clients, case.callers, WARM_UP).await?;
        let run = self.load(case, &clients, case.callers, duration).await?;
        let lone = self.load(case, &clients, 1, LONE_CALLER_DURATION).await?;
        futures::future::join_all(clients.into_iter().map(|client| async move { client.close().await })).await;
        Ok(Run { lone_entries: lone.entries, ..run })
    }

    /// Runs `count` callers of `case`, through `clients` or else through the gateway.
    async fn load(&self, case: Case, clients: &[Client], count: usize, duration: Duration) -> Result<Run, String> {
        let times = Timing { warm: Duration::ZERO, measured: duration };
        let pids = self.servers.pids();
        let mix = Rc::new(Mix::of(case));
        let before = self.admin.status().await.map_err(client_error)?;
        let measured = if clients.is_empty() {
            let mut callers = HttpCaller::connect(&self.http, case).await?;
            callers.truncate(count);
            measure(callers, case, &self.keys, times, &pids).await?
        } else {
            let caller = |client: &Client| MixCaller { client: client.clone(), mix: Rc::clone(&mix) };
            measure(clients.iter().cycle().take(count).map(caller).collect(), case, &self.keys, times, &pids).await?
        };
        let after = self.admin.status().await.map_err(client_error)?;
        // Each caller's last call ends after the measurement.
        let calls = measured.decisions + (count * case.batch) as u64;
        let escrowed = mix.escrowed.get();
        Ok(Run {
            measured,
            entries: Some(entries(&after).saturating_sub(entries(&before)) as f64 / calls as f64),
            lone_entries: None,
            waited_percent: (escrowed > 0).then(|| 100.0 * mix.waited.get() as f64 / escrowed as f64),
            leaders: leaders(&after),
        })
    }
}

/// Returns the number of entries that all shards have appended.
fn entries(status: &ClusterStatus) -> u64 {
    status.shards.iter().filter_map(|shard| shard.replicas.iter().map(|replica| replica.last_index.0).max()).sum()
}

/// A mix of checks with and without escrow, and the counts of all its callers.
#[derive(Default)]
struct Mix {
    durable_percent: u64,
    durable_policy: String,
    escrow_policy: String,
    sent: Cell<u64>,
    escrowed: Cell<u64>,
    /// The checks with escrow that waited for a commit.
    waited: Cell<u64>,
}

impl Mix {
    fn of(case: Case) -> Mix {
        let durable_percent = match case {
            CHECK_50_CLIENTS => 100,
            ESCROW_MIXED => 10,
            _ => 0,
        };
        let durable_policy = Load::Granted.policy().name;
        Mix { durable_percent, durable_policy, escrow_policy: case.load.policy().name, ..Mix::default() }
    }
}

struct MixCaller {
    client: Client,
    mix: Rc<Mix>,
}

impl Caller for MixCaller {
    async fn ask(&mut self, keys: &[String]) -> Result<usize, String> {
        let Mix { durable_percent, durable_policy, escrow_policy, sent, escrowed, waited } = &*self.mix;
        let mut granted = 0;
        for key in keys {
            sent.set(sent.get() + 1);
            let has_escrow = mix(sent.get()) % 100 >= *durable_percent;
            let policy = if has_escrow { escrow_policy } else { durable_policy };
            let decision = self.client.check(policy, key.as_str()).await.map_err(client_error)?;
            granted += usize::from(decision.allowed);
            if has_escrow {
                escrowed.set(escrowed.get() + 1);
                waited.set(waited.get() + u64::from(decision.receipt.is_logged()));
            }
        }
        Ok(granted)
    }
}

/// Returns the median of `figure` over the rounds that have it.
fn median_of(rounds: &[Round], figure: impl Fn(&Round) -> Option<f64>) -> Option<f64> {
    let figures: Vec<f64> = rounds.iter().filter_map(figure).collect();
    (!figures.is_empty()).then(|| median(figures))
}

/// A column's heading, its number of decimals, and its figure.
type Column = (&'static str, usize, fn(&Run) -> Option<f64>);

const COLUMNS: [Column; 9] = [
    ("calls/s", 0, |run| Some(run.measured.per_second)),
    ("p99 ms", 2, |run| Some(run.measured.p99_us / 1e3)),
    ("client µs", 1, |run| Some(run.measured.client_us)),
    ("gateway µs", 1, |run| Some(run.measured.front_us)),
    ("nodes µs", 1, |run| Some(run.measured.servers_us - run.measured.front_us)),
    ("entries/call", 3, |run| run.entries),
    ("entries/lone call", 2, |run| run.lone_entries),
    ("waited %", 1, |run| run.waited_percent),
    ("granted %", 1, |run| Some(100.0 * run.measured.granted as f64 / run.measured.decisions as f64)),
];

fn print_cases(rounds: &[Round]) {
    let mut table = Table::new();
    table.load_preset(presets::ASCII_MARKDOWN);
    table.set_header([&["case"][..], &COLUMNS.map(|column| column.0), &["leaders in each round"]].concat());
    for case in QUORATE_CASES.iter().chain(&REDIS_CASES) {
        let leaders: Vec<&str> = rounds.iter().filter_map(|round| Some(round.get(case)?.leaders.as_str())).collect();
        if leaders.is_empty() {
            continue;
        }
        let mut row = vec![case.name.to_owned()];
        for (_, decimals, figure) in COLUMNS {
            let value = median_of(rounds, |round| figure(round.get(case)?));
            row.push(value.map(|value| format!("{value:.decimals$}")).unwrap_or_default());
        }
        row.push(leaders.join(" "));
        table.add_row(row);
    }
    println!("{table}\n");
}

/// Returns the case with the load of `case` whose generator has the higher median rate.
fn with_faster_generator(rounds: &[Round], case: Case) -> Case {
    let rate = |case| median_of(rounds, |round| Some(round.get(&case)?.measured.per_second));
    match GENERATORS.into_iter().find(|pair| pair.contains(&case)) {
        Some([first, second]) if rate(first) >= rate(second) => first,
        Some([_, second]) => second,
        None => case,
    }
}

fn print_ratios(rounds: &[Round]) {
    for ratio in DURABLE_RATIOS {
        let peer = ratio.to.map(|case| with_faster_generator(rounds, case));
        let figure = |round: &Round, case: Case| round.get(&case).map(|run| (ratio.figure)(&run.measured));
        if let Some(value) = median_of(rounds, |round| Some(figure(round, ratio.of)? / figure(round, peer?)?)) {
            println!("{value:>8.3}  {} {}", ratio.what, ratio.goal.map(|goal| goal.verdict(value)).unwrap_or_default());
        }
    }
    if let Some(percent) = median_of(rounds, |round| round.get(&ESCROW_MIXED)?.waited_percent) {
        let verdict = Goal::AtMost(2.0).verdict(percent);
        println!("{percent:>8.3}  percent of checks with escrow that wait, among 10% durable ones {verdict}");
    }
}
