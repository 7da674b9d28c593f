//! `quorate top`: a live view of rates, latencies, keys, nodes, shards and problems.

use std::env;
use std::io::{IsTerminal as _, stdout};
use std::ops::RangeInclusive;
use std::time::Duration;

use clap::Args;

use super::keys::parse_window;
use crate::argument_error::ArgumentError;
use crate::duration;
use crate::exit::{Code, Failure, Outcome};
use crate::global::Global;
use crate::output::{Format, show};
use crate::top::{self, Poller, Report, Timing};

/// The allowed values of `--interval`.
const INTERVALS: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(3_600);

/// Arguments of `top`.
#[derive(Debug, Args)]
#[command(
    after_help = "Keys: 1 to 6 or Tab choose a page, the arrows scroll, s sorts the policies, q quits. NO_COLOR \
                        turns colors off.\n\nOnly checks that reach a node are counted: not those that a client \
                        decides from a lease, a cached denial or its fallback."
)]
pub(crate) struct TopArgs {
    /// Time between updates, and the width of one bar of a sparkline
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = parse_interval)]
    interval: Duration,
    /// Time over which the rates of keys are averaged, up to 1h
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_window)]
    window: Duration,
    /// Print one interval and exit; the default with --output json, or if standard output is not a terminal
    #[arg(long)]
    once: bool,
}

fn parse_interval(text: &str) -> Result<Duration, ArgumentError> {
    let interval = duration::parse_nonzero(text)?;
    if INTERVALS.contains(&interval) {
        Ok(interval)
    } else {
        Err(ArgumentError::Rule("must be between 100ms and 1h".into()))
    }
}

/// Runs `quorate top`.
///
/// # Errors
/// Fails if the cluster does not respond at the start, or if the terminal cannot be used.
pub(crate) async fn run(global: &Global, args: TopArgs) -> Outcome {
    let (poller, mut state) = Poller::connect(global, Timing { interval: args.interval, window: args.window }).await?;
    let has_screen = stdout().is_terminal() && env::var_os("TERM").is_none_or(|term| term != "dumb");
    if args.once || global.output != Format::Table || !has_screen {
        poller.once(&mut state).await;
        show(global.output, &Report(state))?;
    } else {
        let color = env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
        let failed = |error| Failure::failed(format!("cannot use the terminal: {error}; --once needs none"));
        top::run(&poller, state, color).await.map_err(failed)?;
    }
    Ok(Code::Ok)
}
