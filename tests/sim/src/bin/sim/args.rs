//! The command-line arguments.

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use clap::{CommandFactory as _, Parser};
#[cfg(feature = "planted")]
use quorate_core::planted::Planted;
use quorate_sim::runner::batch::BatchConfig;
use quorate_sim::schedule::options::Options;
use quorate_sim::schedule::theme::Theme;
use quorate_sim::world::CLIENT_COUNT;
use tracing_subscriber::filter::{EnvFilter, LevelFilter};

/// The default for `--seeds`.
pub(crate) const DEFAULT_SEEDS: u64 = 10_000;

/// Deterministic simulator: runs a whole Quorate cluster and its clients in one thread, on virtual time, from a seed
#[derive(Debug, Parser)]
#[command(name = "sim")]
pub(crate) struct Args {
    /// Run only this seed and print its trace
    #[arg(conflicts_with_all = ["seeds", "minutes", "from"])]
    pub(crate) seed: Option<u64>,
    /// Number of seeds to run [default: 10000]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) seeds: Option<u64>,
    /// Start no new seeds after this many minutes, but run at least 200
    #[arg(long)]
    pub(crate) minutes: Option<u64>,
    /// First seed to run
    #[arg(long, default_value_t = 1)]
    pub(crate) from: u64,
    /// Add the totals of earlier batches in this file to the summary, and store the sum there if the batch passes
    #[arg(long, value_name = "FILE", conflicts_with = "seed")]
    pub(crate) totals: Option<PathBuf>,
    /// Leave the check of the fault coverage to a later batch
    #[arg(long, requires = "totals")]
    pub(crate) partial: bool,
    /// Number of seeds to run in parallel [default: one per core]
    #[arg(long)]
    threads: Option<NonZeroUsize>,
    /// Run one in this many seeds twice, and fail if the two traces differ
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..))]
    again: u64,
    /// Scenario that the fault schedule focuses on [default: random]
    #[arg(long)]
    pub(crate) theme: Option<Theme>,
    /// Initial number of nodes [default: random]
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=7))]
    nodes: Option<u8>,
    /// Number of clients [default: 5, or 2 in the themes sick, distant, commands, slow, credits and service]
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
    pub(crate) shrink: usize,
    /// Check that each planted fault is detected, or check only FAULT and shrink its run. With --seeds or --minutes,
    /// also run seeds without a planted fault afterward
    #[cfg(feature = "planted")]
    #[arg(long, value_name = "FAULT", num_args = 0..=1, default_missing_value = "all")]
    pub(crate) planted: Option<String>,
    /// Maximum number of seeds in which a planted fault must be detected
    #[cfg(feature = "planted")]
    #[arg(long, value_name = "SEEDS", default_value_t = 300, requires = "planted")]
    pub(crate) budget: u64,
    /// Search for the first seed that detects the fault, instead of trying the seed in planted.toml first
    #[cfg(feature = "planted")]
    #[arg(long, requires = "planted")]
    pub(crate) search: bool,
    /// Write the seed that detects each fault to planted.toml
    #[cfg(feature = "planted")]
    #[arg(long, requires = "planted", conflicts_with_all = ["seed", "theme", "nodes", "clients", "lasts", "strikes"])]
    pub(crate) record: bool,
    /// Run as a child process: print only the result, as one line of JSON, and exit if the parent with this PID exits
    #[arg(long, requires = "seed", hide = true)]
    pub(crate) outcome: Option<u32>,
    /// Include the hash of the trace in the result
    #[arg(long, requires = "outcome", hide = true)]
    hashed: bool,
    /// Add the nodes' logs to the trace: a level or filter directives. Levels below `info` need a build without the
    /// `quiet` feature
    #[arg(long, value_name = "LEVEL", requires = "seed", value_parser = parse_log_filter)]
    pub(crate) log: Option<String>,
}

impl Args {
    /// Returns the options for the first seed to run.
    pub(crate) fn options(&self) -> Options {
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

    pub(crate) fn batch(&self, count: u64) -> BatchConfig {
        let threads = self.threads.or_else(|| std::thread::available_parallelism().ok());
        BatchConfig { count, threads: threads.map_or(1, NonZeroUsize::get), repeat_every: self.again }
    }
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

/// Exits with a usage error, as clap does for an invalid argument.
pub(crate) fn usage_error(problem: &str) -> ! {
    Args::command().error(clap::error::ErrorKind::InvalidValue, problem).exit()
}
