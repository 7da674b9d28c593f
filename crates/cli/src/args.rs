//! The top-level command line of `quorate`: common options and the list of subcommands.

use std::time::Duration;

use clap::parser::ValueSource;
use clap::{Args, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use quorate_client::admin::OneCluster;
use quorate_core::Span;

use crate::commands;
use crate::endpoints::Endpoints;
use crate::exit;
use crate::output::Format;

/// The parsed command line of `quorate`.
#[derive(Debug, Parser)]
#[command(name = "quorate", version, about, after_help = exit::HELP, max_term_width = 110)]
#[command(propagate_version = false, subcommand_required = true, arg_required_else_help = true)]
pub struct Cli {
    /// Options that every command accepts.
    #[command(flatten)]
    pub global: Global,
    /// The subcommand to run.
    #[command(subcommand)]
    pub command: Command,
}

impl Cli {
    /// Parses the arguments of this process.
    ///
    /// # Errors
    /// Returns clap's error if the arguments are invalid, or if they request help or the version.
    pub fn read() -> Result<Cli, clap::Error> {
        let mut matches = Cli::command().try_get_matches()?;
        let endpoints_from_flag = matches.value_source("endpoints") == Some(ValueSource::CommandLine);
        let mut cli = Cli::from_arg_matches_mut(&mut matches).map_err(|error| error.format(&mut Cli::command()))?;
        cli.global.endpoints_from_flag = endpoints_from_flag;
        Ok(cli)
    }
}

/// Options that every command accepts.
#[derive(Clone, Debug, Args)]
pub struct Global {
    /// The nodes to contact, if `--endpoints` or `QUORATE_ENDPOINTS` is set.
    #[arg(
        long,
        global = true,
        help_heading = COMMON_HEADING,
        value_name = "NODES",
        env = "QUORATE_ENDPOINTS",
        hide_env_values = true,
        help = format!("Nodes to contact, as host:port,host:port; a bare port reuses the previous host [default: {DEFAULT_ENDPOINTS}]")
    )]
    pub endpoints: Option<Endpoints>,
    /// True if `endpoints` came from the command line rather than from the environment.
    #[arg(skip)]
    pub(crate) endpoints_from_flag: bool,
    /// How long to wait for a response, such as 500ms or 10s
    #[arg(long, global = true, help_heading = COMMON_HEADING, value_name = "DURATION", env = "QUORATE_TIMEOUT", default_value = "10s", value_parser = duration, hide_env_values = true)]
    pub timeout: Duration,
    /// Format of the data on standard output; messages and errors go to standard error
    #[arg(short, long, global = true, help_heading = COMMON_HEADING, value_enum, value_name = "FORMAT", default_value_t)]
    pub output: Format,
    /// Pins all admin calls of one command to the first cluster that responds.
    #[arg(skip)]
    pub(crate) cluster: OneCluster,
}

/// Help heading for the options that every command accepts.
const COMMON_HEADING: &str = "Common options";

/// The addresses on which `quorated dev` runs its nodes.
const DEFAULT_ENDPOINTS: &str = "127.0.0.1:7600,7601,7602";

impl Global {
    /// Returns the `host:port` of each node to contact. Defaults to the addresses of `quorated dev`.
    pub fn nodes(&self) -> Vec<String> {
        let default = || DEFAULT_ENDPOINTS.parse().expect("the default endpoints are valid");
        self.endpoints.clone().unwrap_or_else(default).0
    }
}

/// The subcommands of `quorate`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Check a rate limit, and charge it if the request is allowed
    Check(commands::check::CheckArgs),
    /// Check a rate limit without charging it
    Peek(commands::check::CheckArgs),
    /// Clear a key's usage under a policy
    Reset(commands::reset::ResetArgs),
    /// List, apply, validate and remove policies
    #[command(subcommand)]
    Policy(commands::policy::PolicyCommand),
    /// Initialize a cluster, check its health and transfer leadership
    #[command(subcommand)]
    Cluster(commands::cluster::ClusterCommand),
    /// List, inspect, drain, remove and replace nodes
    #[command(subcommand)]
    Node(commands::node::NodeCommand),
    /// List shards and move their replicas between nodes
    #[command(subcommand)]
    Shard(commands::shard::ShardCommand),
    /// Back up a cluster to a file, or inspect a backup
    #[command(subcommand)]
    Snapshot(commands::snapshot::SnapshotCommand),
    /// Replay a recorded trace against policies, offline
    Backtest(commands::backtest::BacktestArgs),
    /// Benchmark a cluster or a rate-limited HTTP service
    Bench(commands::bench::BenchArgs),
    /// Print a shell completion script
    Completions(commands::completions::CompletionsArgs),
    /// Print the version
    Version,
}

/// Parses a nonzero duration such as `250ms`, `10s` or `5m`.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    let span = span(text)?;
    if span.0 == 0 { Err("must be greater than zero".into()) } else { Ok(Duration::from_micros(span.0.unsigned_abs())) }
}

/// Parses a duration such as `250ms`, `10s` or `5m`. Accepts `0s`.
pub(crate) fn span(text: &str) -> Result<Span, String> {
    Span::parse(text).map_err(|error| error.to_string())
}
