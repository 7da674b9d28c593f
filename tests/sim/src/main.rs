//! The `sim` command: prints the trace of one seed, or runs a batch of seeds and prints a summary.

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "this is a command-line program")]

use std::num::NonZeroUsize;
use std::os::unix::process::{CommandExt as _, parent_id};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anstream::{eprintln, println};
use clap::{CommandFactory as _, Parser};
#[cfg(feature = "planted")]
use quorate_core::planted::Planted;
use quorate_sim::faults::Theme;
use quorate_sim::many::{BatchConfig, NONDETERMINISM, Summary, run_batch};
#[cfg(feature = "planted")]
use quorate_sim::planted::{self, PlantedFault};
use quorate_sim::shrink::shrink;
use quorate_sim::trace::LogWriter;
use quorate_sim::{CLIENT_COUNT, Options, RunResult};
use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::Instant;
use tracing_subscriber::filter::{EnvFilter, LevelFilter};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The default for `--seeds`.
const DEFAULT_SEEDS: u64 = 10_000;
/// The number of seeds in which every kind of fault must occur at least once.
const COVERAGE_SEEDS: u64 = 200;
/// The number of seeds between progress lines.
const PROGRESS_INTERVAL_SEEDS: u64 = 100;
/// The exit code after Ctrl-C, by the shell convention of 128 + SIGINT.
const EXIT_INTERRUPTED: u8 = 130;

/// Deterministic simulator: runs a whole Quorate cluster and its clients in one thread, on virtual time, from a seed
#[derive(Debug, Parser)]
#[command(name = "sim")]
struct Args {
    /// Run only this seed and print its trace
    #[arg(conflicts_with_all = ["seeds", "minutes", "from"])]
    seed: Option<u64>,
    /// Number of seeds to run [default: 10000]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    seeds: Option<u64>,
    /// Start no new seeds after this many minutes, but run at least 200
    #[arg(long)]
    minutes: Option<u64>,
    /// First seed to run
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// Number of seeds to run in parallel [default: one per core]
    #[arg(long)]
    threads: Option<NonZeroUsize>,
    /// Run one in this many seeds twice, and fail if the two traces differ
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..))]
    again: u64,
    /// Scenario that the fault schedule focuses on [default: random]
    #[arg(long)]
    theme: Option<Theme>,
    /// Initial number of nodes [default: random]
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=7))]
    nodes: Option<u8>,
    /// Number of clients [default: 5]
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=CLIENT_COUNT as i64))]
    clients: Option<u8>,
    /// Duration of the fault phase, in simulated milliseconds [default: random]
    #[arg(long, value_name = "MS")]
    lasts: Option<u32>,
    /// Inject only these faults, by their `strike` numbers in the trace; 0 injects none
    #[arg(long, value_name = "NUMBERS", value_delimiter = ',')]
    strikes: Option<Vec<u32>>,
    /// Number of failing seeds to shrink
    #[arg(long, default_value_t = 2)]
    shrink: usize,
    /// Check that each planted fault is detected, or check only FAULT and shrink its run. With --seeds or --minutes,
    /// also run seeds without a planted fault afterward
    #[cfg(feature = "planted")]
    #[arg(long, value_name = "FAULT", num_args = 0..=1, default_missing_value = "all")]
    planted: Option<String>,
    /// Maximum number of seeds in which a planted fault must be detected
    #[cfg(feature = "planted")]
    #[arg(long, value_name = "SEEDS", default_value_t = 300, requires = "planted")]
    budget: u64,
    /// Search for the first seed that detects the fault, instead of trying the seed in planted.toml first
    #[cfg(feature = "planted")]
    #[arg(long, requires = "planted")]
    search: bool,
    /// Run as a child process: print only the result, as one line of JSON, and exit if the parent with this PID exits
    #[arg(long, requires = "seed", hide = true)]
    outcome: Option<u32>,
    /// Include the hash of the trace in the result
    #[arg(long, requires = "outcome", hide = true)]
    hashed: bool,
    /// Add the nodes' logs to the trace: a level or filter directives. Levels below `info` need a build without the
    /// `quiet` feature
    #[arg(long, value_name = "LEVEL", requires = "seed", value_parser = parse_log_filter)]
    log: Option<String>,
}

/// Validates `--log`. A bare word must be a level: `EnvFilter` would take a misspelled level for a target and log
/// nothing.
fn parse_log_filter(text: &str) -> Result<String, String> {
    for word in text.split(',').filter(|directive| !directive.contains('=')) {
        word.parse::<LevelFilter>()
            .map_err(|_| "expected a level such as `info`, or directives such as `openraft=info`")?;
    }
    EnvFilter::try_new(text).map(|_| text.to_owned()).map_err(|error| error.to_string())
}

impl Args {
    /// Returns the options for the first seed to run.
    fn options(&self) -> Options {
        Options {
            seed: self.seed.unwrap_or(self.from),
            keep_trace: false,
            hashed: self.hashed,
            theme: self.theme,
            nodes: self.nodes.map(usize::from),
            clients: self.clients.map(usize::from),
            fault_duration: self.lasts.map(|millis| Duration::from_millis(millis.into())),
            strikes: self.strikes.clone(),
            #[cfg(feature = "planted")]
            planted: self.planted.as_deref().filter(|_| self.seed.is_some()).and_then(Planted::named),
        }
    }

    fn batch(&self, count: u64) -> BatchConfig {
        let threads = self.threads.or_else(|| std::thread::available_parallelism().ok());
        BatchConfig { count, threads: threads.map_or(1, NonZeroUsize::get), repeat_every: self.again }
    }
}

fn main() -> ExitCode {
    let args = Args::parse();
    #[cfg(feature = "planted")]
    if let Some(name) = args.planted.as_deref().filter(|name| Planted::named(name).is_none())
        && (name != "all" || args.seed.is_some())
    {
        usage_error(&format!("unknown planted fault {name:?}: pass `--planted` a name from {}", planted::PAGE));
    }
    if args.from.checked_add(args.seeds.unwrap_or(DEFAULT_SEEDS)).is_none() {
        usage_error("`--from` plus the number of seeds overflows a 64-bit integer: use a lower `--from`");
    }
    if let Some(level) = &args.log {
        tracing_subscriber::fmt()
            .with_env_filter(level)
            .without_time()
            .with_ansi(false)
            .with_writer(|| LogWriter)
            .init();
    }
    if let Some(parent) = args.outcome {
        return run_for_parent(&args.options(), parent);
    }
    match args.seed {
        Some(_) => run_one(&args.options()),
        None => run_all(&args),
    }
}

/// Returns the lowest of `seeds` in which one of the planted fault's expected checkers fails, with the violations.
///
/// # Errors
///
/// Returns the seed if it also fails without the planted fault.
#[cfg(feature = "planted")]
fn search(entry: &PlantedFault, first: &Options, seeds: BatchConfig) -> Result<Option<(u64, Vec<String>)>, u64> {
    let fails_without_fault = std::sync::OnceLock::new();
    let run = |options: &Options| {
        let mut result = run_in_child(options);
        result.violations.retain(|violation| entry.is_found_by(violation));
        if !result.violations.is_empty() {
            // Control run: a seed that also fails without the fault does not prove that the fault was detected.
            let without = Options { planted: None, ..options.clone() };
            let control = run_in_child(&without);
            if !control.violations.is_empty() {
                print_result(&without, &control);
                fails_without_fault.get_or_init(|| options.seed);
            }
        }
        result
    };
    // Skip the determinism check: a differing trace would not be caused by the planted fault.
    let seeds = BatchConfig { repeat_every: u64::MAX, ..seeds };
    let summary = run_batch(first, seeds, run, |_| {}, |so_far| so_far.failed.is_empty() && !is_interrupted());
    fails_without_fault.into_inner().map_or_else(|| Ok(summary.failed.into_iter().min()), Err)
}

/// Runs the planted fault `name`, or each one in turn if `name` is "all". Returns the numbers caught and tried.
#[cfg(feature = "planted")]
fn run_planted(args: &Args, name: &str) -> (usize, usize) {
    let chosen = Planted::named(name).map_or_else(|| Planted::ALL.to_vec(), |fault| vec![fault]);
    let mut entries = planted::table().unwrap_or_else(|problem| usage_error(&problem));
    if let Some(unknown) = entries.keys().find(|name| Planted::named(name).is_none()) {
        usage_error(&format!("{} lists the unknown planted fault {unknown}: remove its entry", planted::PAGE));
    }
    let mut caught = 0;
    for &fault in &chosen {
        let Some(entry) = entries.remove(&format!("{fault:?}")) else {
            println!("FAILED {fault:?}: add an entry for this fault to {}", planted::PAGE);
            continue;
        };
        let first = Options { planted: Some(fault), theme: args.theme.or(entry.theme), ..args.options() };
        // Try the recorded seed first. It is enough unless a code change has altered that seed's run.
        let known = || search(&entry, &Options { seed: entry.seed, ..first.clone() }, args.batch(1));
        let mut found = if args.search { Ok(None) } else { known() };
        if found == Ok(None) {
            found = search(&entry, &first, args.batch(args.budget));
        }
        match found {
            Ok(Some((seed, violations))) => {
                println!("{fault:?}: caught by seed {seed}: {:.200}", violations.join("; "));
                caught += 1;
                if chosen.len() == 1 {
                    let options = Options { seed, ..first };
                    print_failure(&options, &run_in_child(&options), args.shrink > 0);
                }
            }
            Err(seed) => println!("FAILED {fault:?}: seed {seed} also fails without the planted fault"),
            Ok(None) if is_interrupted() => break,
            Ok(None) => {
                println!("FAILED {fault:?}: not detected in {} seeds by the checkers {:?}", args.budget, entry.checkers)
            }
        }
    }
    (caught, chosen.len())
}

/// Exits with a usage error, as clap does for an invalid argument.
fn usage_error(problem: &str) -> ! {
    Args::command().error(clap::error::ErrorKind::InvalidValue, problem).exit()
}

/// The CPU time limit of one run, in seconds, to which each second of `--lasts` adds one. Most runs take about one
/// second; the limit ends a run that is stuck in a loop.
const CPU_LIMIT_SECONDS: i64 = 60;

/// Runs one seed in this process and prints the result for the parent. Exits early if the parent exits.
#[allow(clippy::disallowed_methods, reason = "the watchdog needs a real thread and real time")]
fn run_for_parent(options: &Options, parent: u32) -> ExitCode {
    let (seed, cpu_limit) =
        (options.seed, CPU_LIMIT_SECONDS + options.fault_duration.map_or(0, |lasts| lasts.as_secs() as i64));
    std::thread::spawn(move || {
        while clock_gettime(ClockId::ProcessCPUTime).tv_sec < cpu_limit {
            if parent_id() != parent {
                std::process::exit(i32::from(EXIT_INTERRUPTED));
            }
            std::thread::sleep(Duration::from_secs(1));
        }
        print_json(&RunResult::failed(
            seed,
            format!("timeout: the run did not finish within {cpu_limit} s of CPU time"),
        ));
        std::process::exit(0);
    });
    print_json(&quorate_sim::run(options))
}

fn print_json(result: &RunResult) -> ExitCode {
    match serde_json::to_string(result) {
        Ok(line) => {
            std::println!("{line}");
            ExitCode::SUCCESS
        }
        Err(_) => ExitCode::FAILURE,
    }
}

/// Runs one seed in a child process, so that other runs cannot affect it: tokio assigns task IDs per process, and the
/// IDs determine the order in which a killed node's tasks are dropped. The child has its own process group, so Ctrl-C
/// does not reach it.
fn run_in_child(options: &Options) -> RunResult {
    let failed = |problem: String| RunResult::failed(options.seed, problem);
    // `/proc/self/exe` is the running binary, even if a rebuild has replaced the file since.
    let mut command = std::process::Command::new("/proc/self/exe");
    let parent = std::process::id().to_string();
    command.args(["--outcome", &parent]).args(options.hashed.then_some("--hashed")).args(options.arguments());
    match command.stderr(std::process::Stdio::inherit()).process_group(0).output() {
        Err(error) => failed(format!("cannot start the child process: {error}")),
        Ok(output) => serde_json::from_slice(&output.stdout).unwrap_or_else(|_| {
            failed(format!("the child process returned no result and ended with {}", output.status))
        }),
    }
}

/// Runs one seed in this process and prints its trace.
fn run_one(options: &Options) -> ExitCode {
    let result = quorate_sim::run(&Options { keep_trace: true, ..options.clone() });
    result.trace.iter().for_each(|line| println!("{line}"));
    print_result(options, &result);
    if result.violations.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Whether the user has pressed Ctrl-C.
static IS_INTERRUPTED: AtomicBool = AtomicBool::new(false);

fn is_interrupted() -> bool {
    IS_INTERRUPTED.load(Ordering::Relaxed)
}

/// Installs the Ctrl-C handler, which is active while the returned runtime is alive. The first Ctrl-C sets a flag; the
/// second exits at once.
fn handle_interrupts() -> std::io::Result<Runtime> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let mut interrupts = runtime.block_on(async { signal(SignalKind::interrupt()) })?;
    runtime.spawn(async move {
        while interrupts.recv().await.is_some() {
            if IS_INTERRUPTED.swap(true, Ordering::Relaxed) {
                std::process::exit(i32::from(EXIT_INTERRUPTED));
            }
            eprintln!("finishing the running seeds; press Ctrl-C again to stop at once");
        }
    });
    Ok(runtime)
}

/// Runs the planted faults, then the batch of seeds. The arguments may request only one of the two.
fn run_all(args: &Args) -> ExitCode {
    let (started, _handler) = (Instant::now(), handle_interrupts());
    #[cfg(feature = "planted")]
    let planted = args.planted.as_deref().map(|name| run_planted(args, name));
    #[cfg(not(feature = "planted"))]
    let planted: Option<(usize, usize)> = None;
    let has_seeds = planted.is_none() || args.seeds.is_some() || args.minutes.is_some();
    let mut passed = !has_seeds || is_interrupted() || run_seeds(args, started);
    if let Some((caught, tried)) = planted {
        println!("{caught} of {tried} planted faults caught");
        passed &= caught == tried;
    }
    if is_interrupted() {
        ExitCode::from(EXIT_INTERRUPTED)
    } else if passed {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Runs the batch of seeds and prints its summary. Returns whether it passed.
fn run_seeds(args: &Args, started: Instant) -> bool {
    let first = args.options();
    let count = args.seeds.unwrap_or(DEFAULT_SEEDS);
    eprintln!(
        "running up to {count} seeds, starting at {}; press Ctrl-C to stop early and print the summary",
        first.seed
    );
    let left = AtomicUsize::new(args.shrink);
    let on_result = |result: &RunResult| {
        if result.violations.is_empty() {
            return;
        }
        let shrinks = left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_ok();
        print_failure(&Options { seed: result.seed, ..first.clone() }, result, shrinks);
    };
    let should_continue = |so_far: &Summary| {
        let took = started.elapsed().as_secs();
        if so_far.seeds.is_multiple_of(PROGRESS_INTERVAL_SEEDS) {
            eprintln!("{} seeds, {} failed, {took} s", so_far.seeds, so_far.failed.len());
        }
        let has_time = args.minutes.is_none_or(|minutes| took / 60 < minutes);
        !is_interrupted() && (has_time || so_far.seeds < COVERAGE_SEEDS)
    };
    let summary = run_batch(&first, args.batch(count), run_in_child, on_result, should_continue);
    print_summary(&summary, first.is_fully_random() && summary.seeds >= COVERAGE_SEEDS && !is_interrupted())
}

/// Prints the result of a failed seed. If `shrinks` is set, also shrinks the run and prints the smallest failure.
fn print_failure(options: &Options, result: &RunResult, shrinks: bool) {
    print_result(options, result);
    if shrinks && !is_interrupted() {
        let run = |options: &Options| match is_interrupted() {
            true => RunResult::failed(options.seed, "interrupted".to_owned()),
            false => run_in_child(options),
        };
        let (smallest, result) = shrink(options, result.clone(), run);
        println!("  after shrinking:");
        print_result(&smallest, &result);
    }
}

/// Prints the result of one run and, if it failed, the command that reproduces it.
fn print_result(options: &Options, result: &RunResult) {
    let RunResult { seed, decisions, simulated, hash, .. } = result;
    let trace = hash.map(|hash| format!(", trace {hash:016x}")).unwrap_or_default();
    println!("seed {seed}: {decisions} decisions in {simulated:?}{trace}");
    for violation in &result.violations {
        println!("  FAILED {violation}");
    }
    if !result.violations.is_empty() {
        let twice = if result.violations == [NONDETERMINISM] { "--seeds 1 --again 1 --from " } else { "" };
        println!("  to reproduce: cargo sim {twice}{}", options.arguments().join(" "));
    }
}

/// Prints the summary of a batch and returns whether it passed. If `requires_coverage` is set, the batch also fails if
/// a kind of fault never occurred or the seeds made too few decisions.
fn print_summary(summary: &Summary, requires_coverage: bool) -> bool {
    let Summary { seeds, decisions, simulated, cpu, failed, .. } = summary;
    let hours = simulated.as_secs_f64() / 3_600.0;
    println!("{seeds} seeds, {decisions} decisions checked, {hours:.2} simulated hours; {} failed", failed.len());
    println!("{} seeds were run twice to check determinism", summary.repeated);
    println!("{:.1} simulated seconds per CPU second", simulated.div_duration_f64(*cpu));
    for (fault, times) in summary.coverage.all() {
        println!("{times:>9} × {fault}");
    }
    if !requires_coverage {
        println!(
            "fault coverage was not checked: that needs {COVERAGE_SEEDS} seeds, no interruption, and no option that narrows the runs"
        );
    }
    let shortfalls = if requires_coverage { summary.shortfalls() } else { Vec::new() };
    shortfalls.iter().for_each(|shortfall| println!("FAILED {shortfall}"));
    failed.is_empty() && shortfalls.is_empty()
}
