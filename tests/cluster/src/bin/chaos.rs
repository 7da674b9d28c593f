//! What a cluster and its callers live through, one event after the other, on processes with addresses of their own: `just chaos`.
//!
//! Prints a table. A promise that was not kept ends it with an error; slowness never does.

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "a report is printed, and how far it is")]

use std::process::ExitCode;

use quorate_tests::chaos::{Event, Ground, Outcome};
use quorate_tests::lab;

const USAGE: &str = "usage: just chaos [SEED] [WORD…]: all events, or those whose names have one of the words in them";

fn main() -> ExitCode {
    let mut words: Vec<String> = std::env::args().skip(1).collect();
    if words.iter().any(|word| word.starts_with('-')) {
        eprintln!("{USAGE}");
        return ExitCode::from(2);
    }
    let seed = words.first().and_then(|word| word.parse().ok());
    if seed.is_some() {
        words.remove(0);
    }
    if let Err(problem) = lab::enter() {
        eprintln!("chaos: {problem}");
        return ExitCode::FAILURE;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    runtime.expect("a runtime can be made").block_on(async {
        tokio::select! {
            code = all(seed.unwrap_or(1), &words) => code,
            _ = tokio::signal::ctrl_c() => ExitCode::from(130),
        }
    })
}

async fn all(seed: u64, words: &[String]) -> ExitCode {
    let meant = |event: &Event| words.is_empty() || words.iter().any(|word| event.name().contains(word.as_str()));
    println!("seed {seed}\n\n{}", Outcome::head());
    let mut broken = Vec::new();
    for event in Event::ALL.into_iter().filter(meant) {
        // What is left to chance in one does not depend on which others are tried.
        match tokio::spawn(event.happen(Ground::Lab, seed)).await {
            Ok(outcome) => println!("{outcome}"),
            Err(_) => broken.push(event.name()),
        }
    }
    if broken.is_empty() {
        return ExitCode::SUCCESS;
    }
    println!("\nnot as promised, with seed {seed}: {}", broken.join("; "));
    ExitCode::FAILURE
}
