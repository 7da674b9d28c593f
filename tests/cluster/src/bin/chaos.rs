//! Runs the chaos scenarios in turn, with each node in its own network namespace: `just chaos`.
//!
//! Prints a table of results. Exits with an error if a safety guarantee was violated; slow recovery is only reported.

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "the program prints its report and errors")]

use std::process::ExitCode;

use clap::{Parser, ValueEnum};
use quorate_tests::chaos::{Environment, Outcome, Scenario};
use quorate_tests::faults::netns;

/// Runs the chaos scenarios
#[derive(Parser)]
#[command(bin_name = "just chaos")]
struct Args {
    /// The nodes' `spread_leaders`: true (or spread), or false (or together)
    #[arg(long, value_name = "VALUE", default_value = "false")]
    leader_placement: Placement,
    /// An optional seed, and then words. With any, only the scenarios whose name contains one run
    words: Vec<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Placement {
    #[value(name = "false", alias = "together")]
    Together,
    #[value(name = "true", alias = "spread")]
    Spread,
}

fn main() -> ExitCode {
    let Args { leader_placement, mut words } = Args::parse();
    let seed = words.first().and_then(|word| word.parse().ok());
    if seed.is_some() {
        words.remove(0);
    }
    if let Err(problem) = netns::enter() {
        eprintln!("chaos: {problem}");
        return ExitCode::FAILURE;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    runtime.expect("a runtime can be made").block_on(async {
        tokio::select! {
            code = all(seed.unwrap_or(1), leader_placement == Placement::Spread, &words) => code,
            _ = tokio::signal::ctrl_c() => ExitCode::from(130),
        }
    })
}

async fn all(seed: u64, spread_leaders: bool, words: &[String]) -> ExitCode {
    let meant = |event: &Scenario| words.is_empty() || words.iter().any(|word| event.name().contains(word.as_str()));
    println!("seed {seed}, spread_leaders = {spread_leaders}\n\n{}", Outcome::head());
    let mut broken = Vec::new();
    for event in Scenario::ALL.into_iter().filter(meant) {
        // Each scenario starts from the seed, so its random choices do not depend on which others run.
        match tokio::spawn(event.run_with(Environment::Namespaces, seed, spread_leaders)).await {
            Ok(outcome) => println!("{outcome}"),
            Err(_) => broken.push(event.name()),
        }
    }
    if broken.is_empty() {
        return ExitCode::SUCCESS;
    }
    println!("\nscenarios that violated a guarantee with seed {seed}: {}", broken.join("; "));
    ExitCode::FAILURE
}
