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
use quorate_sim::many::{ANOTHER_STORY, Many, Summary, many};
#[cfg(feature = "planted")]
use quorate_sim::planted::{self, Row};
use quorate_sim::shrink::shrink;
use quorate_sim::trace::Log;
use quorate_sim::{CLIENT_COUNT, Options, Outcome};
use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::Instant;
use tracing_subscriber::filter::{EnvFilter, LevelFilter};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The default for `--seeds`.
const SEEDS: u64 = 10_000;
/// The number of seeds in which every kind of fault must occur at least once.
const ENOUGH: u64 = 200;
/// The number of seeds between progress lines.
const GLANCE: u64 = 100;
/// The exit code after Ctrl-C, by the shell convention of 128 + SIGINT.
const INTERRUPTED: u8 = 130;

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
    #[arg(long, value_name = "LEVEL", requires = "seed", value_parser = directives)]
    log: Option<String>,
}

/// Validates `--log`. A bare word must be a level: `EnvFilter` would take a misspelled level for a target and log
/// nothing.
fn directives(text: &str) -> Result<String, String> {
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
            told: false,
            hashed: self.hashed,
            theme: self.theme,
            nodes: self.nodes.map(usize::from),
            clients: self.clients.map(usize::from),
            lasts: self.lasts.map(|millis| Duration::from_millis(millis.into())),
            strikes: self.strikes.clone(),
            #[cfg(feature = "planted")]
            planted: self.planted.as_deref().filter(|_| self.seed.is_some()).and_then(Planted::named),
        }
    }

    fn many(&self, count: u64) -> Many {
        let threads = self.threads.or_else(|| std::thread::available_parallelism().ok());
        Many { count, threads: threads.map_or(1, NonZeroUsize::get), again: self.again }
    }
}

fn main() -> ExitCode {
    let args = Args::parse();
    #[cfg(feature = "planted")]
    if let Some(name) = args.planted.as_deref().filter(|name| Planted::named(name).is_none())
        && (name != "all" || args.seed.is_some())
    {
        misused(&format!("unknown planted fault {name:?}: pass `--planted` a name from {}", planted::PAGE));
    }
    if args.from.checked_add(args.seeds.unwrap_or(SEEDS)).is_none() {
        misused("`--from` plus the number of seeds overflows a 64-bit integer: use a lower `--from`");
    }
    if let Some(level) = &args.log {
        tracing_subscriber::fmt().with_env_filter(level).without_time().with_ansi(false).with_writer(|| Log).init();
    }
    if let Some(asker) = args.outcome {
        return outcome(&args.options(), asker);
    }
    match args.seed {
        Some(_) => one(&args.options()),
        None => all(&args),
    }
}

/// Returns the lowest of `seeds` in which one of the planted fault's expected checkers fails, with the violations.
///
/// # Errors
///
/// Returns the seed if it also fails without the planted fault.
#[cfg(feature = "planted")]
fn search(row: &Row, first: &Options, seeds: Many) -> Result<Option<(u64, Vec<String>)>, u64> {
    let unsound = std::sync::OnceLock::new();
    let run = |options: &Options| {
        let mut outcome = apart(options);
        outcome.wrongs.retain(|wrong| row.is_found_by(wrong));
        if !outcome.wrongs.is_empty() {
            // Control run: a seed that also fails without the fault does not prove that the fault was detected.
            let without = Options { planted: None, ..options.clone() };
            let control = apart(&without);
            if !control.wrongs.is_empty() {
                tell(&without, &control);
                unsound.get_or_init(|| options.seed);
            }
        }
        outcome
    };
    // Skip the determinism check: a differing trace would not be caused by the planted fault.
    let seeds = Many { again: u64::MAX, ..seeds };
    let summary = many(first, seeds, run, |_| {}, |so_far| so_far.failed.is_empty() && !is_interrupted());
    unsound.into_inner().map_or_else(|| Ok(summary.failed.into_iter().min()), Err)
}

/// Runs the planted fault `name`, or each one in turn if `name` is "all". Returns the numbers caught and tried.
#[cfg(feature = "planted")]
fn planted(args: &Args, name: &str) -> (usize, usize) {
    let chosen = Planted::named(name).map_or_else(|| Planted::ALL.to_vec(), |fault| vec![fault]);
    let mut rows = planted::table().unwrap_or_else(|problem| misused(&problem));
    if let Some(unknown) = rows.keys().find(|name| Planted::named(name).is_none()) {
        misused(&format!("{} lists the unknown planted fault {unknown}: remove its entry", planted::PAGE));
    }
    let mut caught = 0;
    for &fault in &chosen {
        let Some(row) = rows.remove(&format!("{fault:?}")) else {
            println!("FAILED {fault:?}: add an entry for this fault to {}", planted::PAGE);
            continue;
        };
        let first = Options { planted: Some(fault), theme: args.theme.or(row.theme), ..args.options() };
        // Try the recorded seed first. It is enough unless a code change has altered that seed's run.
        let known = || search(&row, &Options { seed: row.seed, ..first.clone() }, args.many(1));
        let mut found = if args.search { Ok(None) } else { known() };
        if found == Ok(None) {
            found = search(&row, &first, args.many(args.budget));
        }
        match found {
            Ok(Some((seed, wrongs))) => {
                println!("{fault:?}: caught by seed {seed}: {:.200}", wrongs.join("; "));
                caught += 1;
                if chosen.len() == 1 {
                    let options = Options { seed, ..first };
                    tell_failure(&options, &apart(&options), args.shrink > 0);
                }
            }
            Err(seed) => println!("FAILED {fault:?}: seed {seed} also fails without the planted fault"),
            Ok(None) if is_interrupted() => break,
            Ok(None) => {
                println!("FAILED {fault:?}: not detected in {} seeds by the checkers {:?}", args.budget, row.checkers)
            }
        }
    }
    (caught, chosen.len())
}

/// Exits with a usage error, as clap does for an invalid argument.
fn misused(problem: &str) -> ! {
    Args::command().error(clap::error::ErrorKind::InvalidValue, problem).exit()
}

/// The CPU time limit of one run, in seconds, to which each second of `--lasts` adds one. Most runs take about one
/// second; the limit ends a run that is stuck in a loop.
const LONGEST: i64 = 60;

/// Runs one seed in this process and prints the result for the parent. Exits early if the parent exits.
#[allow(clippy::disallowed_methods, reason = "the watchdog needs a real thread and real time")]
fn outcome(options: &Options, asker: u32) -> ExitCode {
    let (seed, longest) = (options.seed, LONGEST + options.lasts.map_or(0, |lasts| lasts.as_secs() as i64));
    std::thread::spawn(move || {
        while clock_gettime(ClockId::ProcessCPUTime).tv_sec < longest {
            if parent_id() != asker {
                std::process::exit(i32::from(INTERRUPTED));
            }
            std::thread::sleep(Duration::from_secs(1));
        }
        hand_in(&Outcome::failed(seed, format!("timeout: the run did not finish within {longest} s of CPU time")));
        std::process::exit(0);
    });
    hand_in(&quorate_sim::run(options))
}

fn hand_in(outcome: &Outcome) -> ExitCode {
    match serde_json::to_string(outcome) {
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
fn apart(options: &Options) -> Outcome {
    let failed = |problem: String| Outcome::failed(options.seed, problem);
    // `/proc/self/exe` is the running binary, even if a rebuild has replaced the file since.
    let mut command = std::process::Command::new("/proc/self/exe");
    let asker = std::process::id().to_string();
    command.args(["--outcome", &asker]).args(options.hashed.then_some("--hashed")).args(options.arguments());
    match command.stderr(std::process::Stdio::inherit()).process_group(0).output() {
        Err(error) => failed(format!("cannot start the child process: {error}")),
        Ok(output) => serde_json::from_slice(&output.stdout).unwrap_or_else(|_| {
            failed(format!("the child process returned no result and ended with {}", output.status))
        }),
    }
}

/// Runs one seed in this process and prints its trace.
fn one(options: &Options) -> ExitCode {
    let outcome = quorate_sim::run(&Options { told: true, ..options.clone() });
    outcome.story.iter().for_each(|line| println!("{line}"));
    tell(options, &outcome);
    if outcome.wrongs.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Whether the user has pressed Ctrl-C.
static IS_INTERRUPTED: AtomicBool = AtomicBool::new(false);

fn is_interrupted() -> bool {
    IS_INTERRUPTED.load(Ordering::Relaxed)
}

/// Installs the Ctrl-C handler, which is active while the returned runtime is alive. The first Ctrl-C sets a flag; the
/// second exits at once.
fn heed_interrupts() -> std::io::Result<Runtime> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let mut interrupts = runtime.block_on(async { signal(SignalKind::interrupt()) })?;
    runtime.spawn(async move {
        while interrupts.recv().await.is_some() {
            if IS_INTERRUPTED.swap(true, Ordering::Relaxed) {
                std::process::exit(i32::from(INTERRUPTED));
            }
            eprintln!("finishing the running seeds; press Ctrl-C again to stop at once");
        }
    });
    Ok(runtime)
}

/// Runs the planted faults, then the batch of seeds. The arguments may request only one of the two.
fn all(args: &Args) -> ExitCode {
    let (began, _heeded) = (Instant::now(), heed_interrupts());
    #[cfg(feature = "planted")]
    let planted = args.planted.as_deref().map(|name| planted(args, name));
    #[cfg(not(feature = "planted"))]
    let planted: Option<(usize, usize)> = None;
    let has_seeds = planted.is_none() || args.seeds.is_some() || args.minutes.is_some();
    let mut is_well = !has_seeds || is_interrupted() || seeds(args, began);
    if let Some((caught, of)) = planted {
        println!("{caught} of {of} planted faults caught");
        is_well &= caught == of;
    }
    if is_interrupted() {
        ExitCode::from(INTERRUPTED)
    } else if is_well {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Runs the batch of seeds and prints its summary. Returns whether it passed.
fn seeds(args: &Args, began: Instant) -> bool {
    let first = args.options();
    let count = args.seeds.unwrap_or(SEEDS);
    eprintln!(
        "running up to {count} seeds, starting at {}; press Ctrl-C to stop early and print the summary",
        first.seed
    );
    let left = AtomicUsize::new(args.shrink);
    let told_wrong = |outcome: &Outcome| {
        if outcome.wrongs.is_empty() {
            return;
        }
        let shrinks = left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_ok();
        tell_failure(&Options { seed: outcome.seed, ..first.clone() }, outcome, shrinks);
    };
    let goes_on = |so_far: &Summary| {
        let took = began.elapsed().as_secs();
        if so_far.seeds.is_multiple_of(GLANCE) {
            eprintln!("{} seeds, {} failed, {took} s", so_far.seeds, so_far.failed.len());
        }
        let has_time = args.minutes.is_none_or(|minutes| took / 60 < minutes);
        !is_interrupted() && (has_time || so_far.seeds < ENOUGH)
    };
    let summary = many(&first, args.many(count), apart, told_wrong, goes_on);
    told(&summary, first.draws_all() && summary.seeds >= ENOUGH && !is_interrupted())
}

/// Prints the result of a failed seed. If `shrinks` is set, also shrinks the run and prints the smallest failure.
fn tell_failure(options: &Options, outcome: &Outcome, shrinks: bool) {
    tell(options, outcome);
    if shrinks && !is_interrupted() {
        let run = |options: &Options| match is_interrupted() {
            true => Outcome::failed(options.seed, "interrupted".to_owned()),
            false => apart(options),
        };
        let (least, outcome) = shrink(options, outcome.clone(), run);
        println!("  after shrinking:");
        tell(&least, &outcome);
    }
}

/// Prints the result of one run and, if it failed, the command that reproduces it.
fn tell(options: &Options, outcome: &Outcome) {
    let Outcome { seed, decisions, lasted, hash, .. } = outcome;
    let story = hash.map(|hash| format!(", trace {hash:016x}")).unwrap_or_default();
    println!("seed {seed}: {decisions} decisions in {lasted:?}{story}");
    for wrong in &outcome.wrongs {
        println!("  FAILED {wrong}");
    }
    if !outcome.wrongs.is_empty() {
        let twice = if outcome.wrongs == [ANOTHER_STORY] { "--seeds 1 --again 1 --from " } else { "" };
        println!("  to reproduce: cargo sim {twice}{}", options.arguments().join(" "));
    }
}

/// Prints the summary of a batch and returns whether it passed. If `requires_coverage` is set, the batch also fails if
/// a kind of fault never occurred or the seeds made too few decisions.
fn told(summary: &Summary, requires_coverage: bool) -> bool {
    let Summary { seeds, decisions, lasted, cpu, failed, .. } = summary;
    let hours = lasted.as_secs_f64() / 3_600.0;
    println!("{seeds} seeds, {decisions} decisions checked, {hours:.2} simulated hours; {} failed", failed.len());
    println!("{} seeds were run twice to check determinism", summary.repeated);
    println!("{:.1} simulated seconds per CPU second", lasted.div_duration_f64(*cpu));
    for (fault, times) in summary.fired.all() {
        println!("{times:>9} × {fault}");
    }
    if !requires_coverage {
        println!(
            "fault coverage was not checked: that needs {ENOUGH} seeds, no interruption, and no option that narrows the runs"
        );
    }
    let shortfalls = if requires_coverage { summary.shortfalls() } else { Vec::new() };
    shortfalls.iter().for_each(|shortfall| println!("FAILED {shortfall}"));
    failed.is_empty() && shortfalls.is_empty()
}
