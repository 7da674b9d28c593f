//! Measures what holds up the checks of a large fleet: the [recovery] from a fault, and [administrative calls](calls).

mod calls;
mod fleet;
mod recovery;

use std::path::PathBuf;

/// Arguments of `bench-cluster stalls`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Run only this part [default: both]
    #[arg(long, value_enum)]
    only: Option<Part>,
    /// Number of clients. Each takes up to five open files
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=1_300))]
    clients: u32,
    /// Number of times that each fault is injected; the report shows the medians
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Number of policies during the administrative calls
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(10..=4_000))]
    policies: u32,
    /// Number of customers, each with a plan and recorded usage
    #[arg(long, default_value_t = 150_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    customers: u32,
    /// Path of the `quorated` to measure, with `quorate` next to it [default: next to this program]
    #[arg(long)]
    quorated: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Part {
    /// The fleet's start, a pause of the leader, and its death
    Recovery,
    /// Administrative calls
    Calls,
}

pub(crate) fn run(args: &Args) -> Result<(), String> {
    let quorated = crate::quorated(args.quorated.as_deref())?;
    println!("{} clients, {}", args.clients, crate::machine::describe());
    if args.only != Some(Part::Calls) {
        crate::on_one_thread(Box::pin(recovery::run(args, &quorated)))?;
    }
    if args.only != Some(Part::Recovery) {
        crate::on_one_thread(Box::pin(calls::run(args, &quorated)))?;
    }
    Ok(())
}
