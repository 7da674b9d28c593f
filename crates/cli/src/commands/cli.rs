//! The top-level command line of `quorate`. Clap takes the help text from the doc comments.

use clap::parser::ValueSource;
use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

use super::{
    adjust, audit, backtest, bench, block, cert, check, cluster, completions, context, correct, credits, debug, erase,
    explain, keys, man, node, overrides, permit, plan, policy, request, reserve, reset, shard, snapshot, token, top,
    unblock, usage,
};
use crate::exit;
use crate::global::Global;
use crate::output::note;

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
    /// Parses the arguments of this process, and warns on standard error about those that are ambiguous.
    ///
    /// # Errors
    /// Returns clap's error if the arguments are invalid, or if they request help or the version.
    pub fn read() -> Result<Cli, clap::Error> {
        let mut matches = Cli::command().try_get_matches()?;
        let endpoints_from_flag = matches.value_source("endpoints") == Some(ValueSource::CommandLine);
        let warnings = match matches.subcommand() {
            Some(("check" | "peek", args)) => check::ambiguous_limits(args),
            _ => Vec::new(),
        };
        let mut cli = Cli::from_arg_matches_mut(&mut matches).map_err(|error| error.format(&mut Cli::command()))?;
        cli.global.endpoints_from_flag = endpoints_from_flag;
        for warning in warnings {
            note(&format!("quorate: warning: {warning}"));
        }
        Ok(cli)
    }
}

/// The subcommands of `quorate`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Check a rate limit, and charge it if the request is allowed
    #[command(display_order = 1)]
    Check(check::CheckArgs),
    /// Check a rate limit without charging it
    #[command(display_order = 2, mut_args = request::hide)]
    Peek(check::CheckArgs),
    /// Clear a key's usage under a policy
    #[command(display_order = 5)]
    Reset(reset::ResetArgs),
    /// List, apply, validate and remove policies
    #[command(subcommand, display_order = 9)]
    Policy(policy::PolicyCommand),
    /// Initialize, upgrade and reshard a cluster, and check its health
    #[command(subcommand, display_order = 10)]
    Cluster(cluster::ClusterCommand),
    /// List, inspect, drain, remove and replace nodes
    #[command(subcommand, display_order = 11)]
    Node(node::NodeCommand),
    /// List and split shards, and move their replicas between nodes
    #[command(subcommand, display_order = 12)]
    Shard(shard::ShardCommand),
    /// Back up a cluster to a file, or inspect a backup
    #[command(subcommand, display_order = 13)]
    Snapshot(snapshot::SnapshotCommand),
    /// Replay access logs or a trace against policies, offline
    #[command(display_order = 18)]
    Backtest(backtest::BacktestArgs),
    /// Benchmark a cluster or a rate-limited HTTP service
    #[command(display_order = 19)]
    Bench(bench::BenchArgs),
    /// Print a shell completion script
    #[command(display_order = 21)]
    Completions(completions::CompletionsArgs),
    /// Print the version
    #[command(display_order = 23)]
    Version,
    /// Record a key's usage after the fact, or give usage back
    #[command(display_order = 4)]
    Adjust(adjust::AdjustArgs),
    /// Run a command while holding a concurrency permit
    #[command(display_order = 4)]
    Permit(permit::PermitArgs),
    /// Give single keys other numbers than their policy has
    #[command(subcommand, display_order = 8)]
    Override(overrides::OverrideCommand),
    /// Find the keys with the most checks or denials
    #[command(subcommand, display_order = 7)]
    Keys(keys::KeysCommand),
    /// Show why a key is allowed or denied
    #[command(display_order = 6)]
    Explain(explain::ExplainArgs),
    /// Create a CA, and issue, inspect or revoke certificates
    #[command(subcommand, display_order = 14)]
    Cert(cert::CertCommand),
    /// Create, list and revoke tokens
    #[command(subcommand, display_order = 15)]
    Token(token::TokenCommand),
    /// Show who changed what, and when
    #[command(display_order = 16)]
    Audit(audit::AuditArgs),
    /// Save endpoints and credentials under a name, and switch between them
    #[command(subcommand, display_order = 17)]
    Context(context::ContextCommand),
    /// Watch rates, latencies, hot keys, nodes and problems live
    #[command(display_order = 7)]
    Top(top::TopArgs),
    /// Collect a cluster's state for a bug report
    #[command(subcommand, display_order = 20)]
    Debug(debug::DebugCommand),
    /// Write the manual pages to a directory
    #[command(display_order = 22)]
    Man(man::ManArgs),
    /// Assign keys to plans, and list plans and their keys
    #[command(subcommand, display_order = 8)]
    Plan(plan::PlanCommand),
    /// List recorded usage, also of ended windows
    #[command(subcommand, display_order = 8)]
    Usage(usage::UsageCommand),
    /// Deny a key's checks for a time
    #[command(display_order = 5)]
    Block(block::BlockArgs),
    /// Charge an estimate, to be settled or refunded later
    #[command(display_order = 2)]
    Reserve(reserve::ReserveArgs),
    /// Correct a reservation to the units that were used
    #[command(display_order = 2)]
    Settle(correct::SettleArgs),
    /// Undo a reservation or a refundable check
    #[command(display_order = 3)]
    Refund(correct::RefundArgs),
    /// Add and void prepaid units, and list balances
    #[command(subcommand, display_order = 8)]
    Credits(credits::CreditsCommand),
    /// Lift a key's block, and keep its usage
    #[command(display_order = 5)]
    Unblock(unblock::UnblockArgs),
    /// Remove all that the cluster holds under a key
    #[command(display_order = 5)]
    Erase(erase::EraseArgs),
}
