//! Measures the CPU cost of one feature, as the ratio between a cluster that uses it and one that does not.
//!
//! A shared machine's speed changes by tens of percent within a minute, which is more than these features cost. So both
//! clusters run at once, and the load alternates between them in short slices:
//!
//! ```text
//! with     ██    ████    ██
//! without    ████    ████
//! ```
//!
//! The clients of each cluster have their own runtime, which runs only in that cluster's slices. Their background work
//! is thus never charged to the other side.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::ValueEnum;
use quorate_client::{Client, ClientBuilder};
use tokio::runtime::Runtime;

use crate::cases::*;
use crate::keys::KeySequence;
use crate::measure::{Measured, Timing, measure};
use crate::quorate::{self, QuorateCaller};
use crate::ratios::{CPU, Figure, Goal, SERVER_CPU};
use crate::report::median;
use crate::servers::Servers;
use crate::{machine, runtime};

/// The timing of one slice. The clients that wait meanwhile stay well within their keepalive timeout.
const SLICE: Timing = Timing { warm: Duration::from_millis(100), measured: Duration::from_millis(500) };
/// The number of distinct keys.
const KEYS: u64 = 100_000;

/// Arguments of `bench-cluster overhead`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The features to measure [default: all]
    #[arg(value_enum)]
    features: Vec<Feature>,
    /// Number of rounds, each with two new clusters; the report shows the median
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// Number of half-second slices for each cluster in a round
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=1000))]
    slices: u32,
    /// Path of the `quorated` to measure [default: next to this program]
    #[arg(long)]
    quorated: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Feature {
    /// TLS on every link and a token, with escrow and 50 clients
    Tls,
    /// Key tracking, with Zipf keys and 50 clients
    Tracking,
    /// Key tracking, with Zipf keys and 1,024 callers in one client
    TrackingBatched,
    /// Nothing, which shows the noise of the method
    Nothing,
}

/// The two sides of a comparison.
struct Comparison {
    what: &'static str,
    with: Case,
    without: Case,
    /// Whether the first side uses TLS and a token.
    is_secure: bool,
    figure: Figure,
    goal: Option<Goal>,
}

impl Feature {
    fn comparison(self) -> Comparison {
        let same = |what| Comparison {
            what,
            with: ESCROW_50_CLIENTS,
            without: ESCROW_50_CLIENTS,
            is_secure: false,
            figure: CPU,
            goal: None,
        };
        let tracking = |what, case| Comparison {
            what,
            with: Case { load: Load::Tracked, ..case },
            without: Case { load: Load::Untracked, ..case },
            is_secure: false,
            figure: SERVER_CPU,
            goal: Some(Goal::AtMost(1.05)),
        };
        match self {
            Feature::Tls => Comparison {
                is_secure: true,
                goal: Some(Goal::AtMost(1.15)),
                ..same("CPU per decision, TLS and token / plaintext")
            },
            Feature::Tracking => tracking("nodes' CPU per decision, tracked / untracked, 50 clients", CHECK_50_CLIENTS),
            Feature::TrackingBatched => {
                tracking("nodes' CPU per decision, tracked / untracked, 1,024 callers", CHECK_1024)
            }
            Feature::Nothing => same("CPU per decision, two equal clusters"),
        }
    }
}

pub(crate) fn run(args: &Args) -> Result<(), String> {
    let quorated = crate::quorated(args.quorated.as_deref())?;
    println!("{}", machine::describe());
    for feature in if args.features.is_empty() { Feature::value_variants() } else { &args.features } {
        let (comparison, mut ratios) = (feature.comparison(), Vec::new());
        println!("\n{}", comparison.what);
        for round in 1..=args.rounds {
            let [with, without] = run_round(&comparison, &quorated, args.slices)?;
            let per_decision = |figure| [&with, &without].map(|slices| mean(slices, figure));
            let ([a, b], [client_a, client_b]) = (per_decision(SERVER_CPU), per_decision(|slice| slice.client_us));
            let [of, to] = per_decision(comparison.figure);
            let ratio = of / to;
            println!("{ratio:>8.3}  round {round}: nodes {a:.2} / {b:.2} µs, client {client_a:.2} / {client_b:.2} µs");
            ratios.push(ratio);
        }
        let ratio = median(ratios);
        println!("{ratio:>8.3}  median {}", comparison.goal.map(|goal| goal.verdict(ratio)).unwrap_or_default());
    }
    Ok(())
}

/// Returns the slices of the cluster with the feature, and those of the cluster without it.
fn run_round(comparison: &Comparison, quorated: &Path, slices: u32) -> Result<[Vec<Measured>; 2], String> {
    let with = Side::start(quorated, comparison.with, comparison.is_secure)?;
    let mut sides = [with, Side::start(quorated, comparison.without, false)?];
    let warm_up = quorate::WARM_UP.div_duration_f32(SLICE.measured) as u32;
    let mut results = [Vec::new(), Vec::new()];
    for slice in 0..warm_up + slices {
        // Reversing the order each time cancels a steady drift.
        for side in if slice % 2 == 0 { [0, 1] } else { [1, 0] } {
            let measured = sides[side].run_slice()?;
            results[side].extend((slice >= warm_up).then_some(measured));
        }
    }
    Ok(results)
}

/// Returns the mean of a figure per decision over all `slices`.
fn mean(slices: &[Measured], figure: Figure) -> f64 {
    let total: f64 = slices.iter().map(|slice| figure(slice) * slice.decisions as f64).sum();
    total / slices.iter().map(|slice| slice.decisions).sum::<u64>() as f64
}

/// One cluster and its clients.
struct Side {
    case: Case,
    keys: KeySequence,
    builder: ClientBuilder,
    addresses: Vec<String>,
    /// Empty until the first slice, because idle clients would time out while the other cluster starts.
    clients: Vec<Client>,
    runtime: Runtime,
    servers: Servers,
}

impl Side {
    fn start(quorated: &Path, case: Case, is_secure: bool) -> Result<Side, String> {
        let (runtime, mut servers) = (runtime()?, Servers::under(&std::env::temp_dir())?);
        let starting = quorate::start(&mut servers, quorated, None, is_secure, std::iter::once(case.load));
        let (builder, addresses) = runtime.block_on(starting)?;
        let keys = if case.load.has_zipf_keys() { KeySequence::zipf(KEYS) } else { KeySequence::drawn(KEYS) };
        Ok(Side { case, keys, builder, addresses, clients: Vec::new(), runtime, servers })
    }

    fn run_slice(&mut self) -> Result<Measured, String> {
        if self.clients.is_empty() {
            self.clients = self.runtime.block_on(quorate::clients(&self.builder, &self.addresses, self.case))?;
        }
        let (callers, pids) = (QuorateCaller::of(&self.clients, self.case), self.servers.pids());
        let measured = self.runtime.block_on(measure(callers, self.case, &self.keys, SLICE, &pids))?;
        self.keys.skip(measured.decisions as usize / self.case.callers);
        Ok(measured)
    }
}
