//! `sim`: one seed and its story, or many seeds and what they came to.

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "it is what the program is for")]

use std::num::NonZeroUsize;
use std::os::unix::process::{CommandExt as _, parent_id};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

// These do not panic once the reader has had enough.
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

/// How many seeds are run where nobody says how many.
const SEEDS: u64 = 10_000;
/// How many it takes for every kind of fault to strike.
const ENOUGH: u64 = 200;
/// After so many it is told how far they are.
const GLANCE: u64 = 100;
/// What a run ends with that was interrupted, as shells have it.
const INTERRUPTED: u8 = 130;

/// Runs whole clusters in one thread, on virtual time, each from one seed.
#[derive(Debug, Parser)]
#[command(name = "sim")]
struct Args {
    /// Tell the story of this seed
    #[arg(conflicts_with_all = ["seeds", "minutes", "from"])]
    seed: Option<u64>,
    /// How many seeds to run, where none is named [default: 10000]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    seeds: Option<u64>,
    /// Begin no more of them after so many minutes, once there were 200
    #[arg(long)]
    minutes: Option<u64>,
    /// The first of them
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// How many at a time [default: one for each core]
    #[arg(long)]
    threads: Option<NonZeroUsize>,
    /// Of so many seeds, one is run twice, and has to come to the same
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..))]
    again: u64,
    /// What the worlds are mostly about; drawn where it is not said
    #[arg(long)]
    theme: Option<Theme>,
    /// The cluster is made of so many nodes; drawn where it is not said
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=7))]
    nodes: Option<u8>,
    /// So many clients ask
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=CLIENT_COUNT as i64))]
    clients: Option<u8>,
    /// Faults strike for so many milliseconds
    #[arg(long, value_name = "MS")]
    lasts: Option<u32>,
    /// Only these strikes come, by their numbers in the story; 0: none
    #[arg(long, value_name = "NUMBERS", value_delimiter = ',')]
    strikes: Option<Vec<u32>>,
    /// Of the seeds that fail, so many have their stories made shorter
    #[arg(long, default_value_t = 2)]
    shrink: usize,
    /// Plant each fault, or the one of this name, whose story is then made shorter, and see in how many seeds it is found; seeds without one
    /// follow where --seeds or --minutes is given, too
    #[cfg(feature = "planted")]
    #[arg(long, value_name = "FAULT", num_args = 0..=1, default_missing_value = "all")]
    planted: Option<String>,
    /// How many seeds a planted fault is given to be found in
    #[cfg(feature = "planted")]
    #[arg(long, value_name = "SEEDS", default_value_t = 300, requires = "planted")]
    budget: u64,
    /// Look for the first seed that finds it, even if that of docs/planted.md still does
    #[cfg(feature = "planted")]
    #[arg(long, requires = "planted")]
    search: bool,
    /// Only what came of this seed, as a line of JSON, for as long as the process of this number runs that asked for it
    #[arg(long, requires = "seed", hide = true)]
    outcome: Option<u32>,
    /// With the hash of its story
    #[arg(long, requires = "outcome", hide = true)]
    hashed: bool,
    /// Also tell what the nodes log: a level, or directives. Levels below `info` need a build without the feature `quiet`
    #[arg(long, value_name = "LEVEL", requires = "seed", value_parser = directives)]
    log: Option<String>,
}

/// A word by itself has to be a level: a misspelt one would be taken for a target, of which nothing is ever told.
fn directives(text: &str) -> Result<String, String> {
    for word in text.split(',').filter(|directive| !directive.contains('=')) {
        word.parse::<LevelFilter>()
            .map_err(|_| "name a level such as `info`, or directives such as `openraft=info`")?;
    }
    EnvFilter::try_new(text).map(|_| text.to_owned()).map_err(|error| error.to_string())
}

impl Args {
    /// The first world that was asked for.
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
        misused(&format!("`--planted` needs one of the faults of {}, and {name:?} is none", planted::PAGE));
    }
    if args.from.checked_add(args.seeds.unwrap_or(SEEDS)).is_none() {
        misused("there are not so many seeds after that of `--from`: begin with a lower one");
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

/// The first of some seeds in which one of the fault's own checkers finds it, and what that says.
///
/// # Errors
///
/// A seed that fails without the fault, too.
#[cfg(feature = "planted")]
fn search(row: &Row, first: &Options, seeds: Many) -> Result<Option<(u64, Vec<String>)>, u64> {
    let unsound = std::sync::OnceLock::new();
    let run = |options: &Options| {
        let mut outcome = apart(options);
        outcome.wrongs.retain(|wrong| row.is_found_by(wrong));
        if !outcome.wrongs.is_empty() {
            // What goes wrong without the fault says nothing of it.
            let without = Options { planted: None, ..options.clone() };
            let control = apart(&without);
            if !control.wrongs.is_empty() {
                tell(&without, &control);
                unsound.get_or_init(|| options.seed);
            }
        }
        outcome
    };
    // None is run twice: that it came to another story would not be the fault's doing.
    let seeds = Many { again: u64::MAX, ..seeds };
    let summary = many(first, seeds, run, |_| {}, |so_far| so_far.failed.is_empty() && !is_interrupted());
    unsound.into_inner().map_or_else(|| Ok(summary.failed.into_iter().min()), Err)
}

/// Plants faults, one after the other; how many were caught, and of how many.
#[cfg(feature = "planted")]
fn planted(args: &Args, name: &str) -> (usize, usize) {
    let chosen = Planted::named(name).map_or_else(|| Planted::ALL.to_vec(), |fault| vec![fault]);
    let mut rows = planted::table().unwrap_or_else(|problem| misused(&problem));
    if let Some(unknown) = rows.keys().find(|name| Planted::named(name).is_none()) {
        misused(&format!("{} names {unknown}, and there is no such fault: take its row out", planted::PAGE));
    }
    let mut caught = 0;
    for &fault in &chosen {
        let Some(row) = rows.remove(&format!("{fault:?}")) else {
            println!("WRONG {fault:?}: give it a row in {}", planted::PAGE);
            continue;
        };
        let first = Options { planted: Some(fault), theme: args.theme.or(row.theme), ..args.options() };
        // Any change to the code may make other stories of the seeds. As long as none has, one is enough.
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
            Err(seed) => println!("WRONG {fault:?}: seed {seed} fails without it, too"),
            Ok(None) if is_interrupted() => break,
            Ok(None) => println!("WRONG {fault:?}: not found in {} seeds by {:?}", args.budget, row.checkers),
        }
    }
    (caught, chosen.len())
}

/// Ends the program as for any other wrong argument.
fn misused(problem: &str) -> ! {
    Args::command().error(clap::error::ErrorKind::InvalidValue, problem).exit()
}

/// The CPU time that a world may take, in seconds, and one more for each that it is told to last: most take one, and one that is caught
/// in itself never ends.
const LONGEST: i64 = 60;

/// Runs the seed in here, for the process that asked. Once that has ended, so does this.
#[allow(clippy::disallowed_methods, reason = "who is caught in a loop is seen to from outside of it")]
fn outcome(options: &Options, asker: u32) -> ExitCode {
    let (seed, longest) = (options.seed, LONGEST + options.lasts.map_or(0, |lasts| lasts.as_secs() as i64));
    std::thread::spawn(move || {
        while clock_gettime(ClockId::ProcessCPUTime).tv_sec < longest {
            if parent_id() != asker {
                std::process::exit(i32::from(INTERRUPTED));
            }
            std::thread::sleep(Duration::from_secs(1));
        }
        hand_in(&Outcome::failed(seed, format!("it does not end: {longest} s of CPU time were not enough")));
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

/// Runs the seed in a process of its own, so that it comes to what it comes to alone: tokio numbers the tasks of a process, and
/// drops those of a killed node in an order that depends on their numbers. Ctrl-C does not reach it.
fn apart(options: &Options) -> Outcome {
    let failed = |problem: String| Outcome::failed(options.seed, problem);
    // This very program, also where another has been built in its place meanwhile.
    let mut command = std::process::Command::new("/proc/self/exe");
    let asker = std::process::id().to_string();
    command.args(["--outcome", &asker]).args(options.hashed.then_some("--hashed")).args(options.arguments());
    match command.stderr(std::process::Stdio::inherit()).process_group(0).output() {
        Err(error) => failed(format!("it cannot be run: {error}")),
        Ok(output) => serde_json::from_slice(&output.stdout)
            .unwrap_or_else(|_| failed(format!("its process ended with {}", output.status))),
    }
}

fn one(options: &Options) -> ExitCode {
    let outcome = quorate_sim::run(&Options { told: true, ..options.clone() });
    outcome.story.iter().for_each(|line| println!("{line}"));
    tell(options, &outcome);
    if outcome.wrongs.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Whether somebody has pressed Ctrl-C.
static IS_INTERRUPTED: AtomicBool = AtomicBool::new(false);

fn is_interrupted() -> bool {
    IS_INTERRUPTED.load(Ordering::Relaxed)
}

/// As long as what this returns is kept, Ctrl-C has to be pressed twice to end the program at once.
fn heed_interrupts() -> std::io::Result<Runtime> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let mut interrupts = runtime.block_on(async { signal(SignalKind::interrupt()) })?;
    runtime.spawn(async move {
        while interrupts.recv().await.is_some() {
            if IS_INTERRUPTED.swap(true, Ordering::Relaxed) {
                std::process::exit(i32::from(INTERRUPTED));
            }
            eprintln!("what is under way is finished first; Ctrl-C ends that, too");
        }
    });
    Ok(runtime)
}

/// The faults that are to be planted, then the seeds; either may be all that is asked for.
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

/// Runs the seeds, and tells what they came to; whether that is as it should be.
fn seeds(args: &Args, began: Instant) -> bool {
    let first = args.options();
    let count = args.seeds.unwrap_or(SEEDS);
    eprintln!("up to {count} seeds from {} on; Ctrl-C ends them with what they came to by then", first.seed);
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

/// Tells what came of a seed that failed; and of the shortest story in which it does, if it is to shrink.
fn tell_failure(options: &Options, outcome: &Outcome, shrinks: bool) {
    tell(options, outcome);
    if shrinks && !is_interrupted() {
        let run = |options: &Options| match is_interrupted() {
            true => Outcome::failed(options.seed, "interrupted".to_owned()),
            false => apart(options),
        };
        let (least, outcome) = shrink(options, outcome.clone(), run);
        println!("  made shorter:");
        tell(&least, &outcome);
    }
}

fn tell(options: &Options, outcome: &Outcome) {
    let Outcome { seed, decisions, lasted, hash, .. } = outcome;
    let story = hash.map(|hash| format!(", story {hash:016x}")).unwrap_or_default();
    println!("seed {seed}: {decisions} decisions in {lasted:?}{story}");
    for wrong in &outcome.wrongs {
        println!("  WRONG {wrong}");
    }
    if !outcome.wrongs.is_empty() {
        let twice = if outcome.wrongs == [ANOTHER_STORY] { "--seeds 1 --again 1 --from " } else { "" };
        println!("  repeat it: cargo sim {twice}{}", options.arguments().join(" "));
    }
}

/// With all there is to draw from, a run that leaves a kind of fault out is none.
fn told(summary: &Summary, draws_all: bool) -> bool {
    let Summary { seeds, decisions, lasted, cpu, failed, .. } = summary;
    let hours = lasted.as_secs_f64() / 3_600.0;
    println!("{seeds} seeds, {decisions} decisions checked, {hours:.2} simulated hours; {} failed", failed.len());
    println!("{} of them were run twice, and their stories compared", summary.repeated);
    println!("{:.1} simulated seconds a second of CPU", lasted.div_duration_f64(*cpu));
    for (fault, times) in summary.fired.all() {
        println!("{times:>9} × {fault}");
    }
    if !draws_all {
        println!("not every kind of fault has to strike: that takes {ENOUGH} seeds, of which all is drawn");
    }
    let shortfalls = if draws_all { summary.shortfalls() } else { Vec::new() };
    shortfalls.iter().for_each(|shortfall| println!("WRONG {shortfall}"));
    failed.is_empty() && shortfalls.is_empty()
}
