//! The top-level command line of `quorate`. Clap takes the help text from the doc comments.

use std::ffi::OsString;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

use super::{
    adjust, audit, backtest, bench, block, cert, check, cluster, completions, context, correct, credits, debug, erase,
    examples, explain, false_positive, hook, keys, man, node, overrides, permit, plan, policy, request, reserve, reset,
    shard, snapshot, token, top, unblock, usage,
};
use crate::exit;
use crate::global::{COMMON_HEADING, Global};
use crate::output::{Format, note};

/// The parsed command line of `quorate`.
#[derive(Debug, Parser)]
#[command(name = "quorate", version, about, after_help = exit::HELP, max_term_width = 110)]
#[command(propagate_version = false, subcommand_required = true, arg_required_else_help = true)]
pub(crate) struct Cli {
    /// Options that every command accepts.
    #[command(flatten)]
    pub(crate) global: Global,
    /// The subcommand to run.
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// The subcommands of `cluster` that also work without that word.
const CLUSTER_SHORTCUTS: [&str; 2] = ["status", "health"];
/// Names of subcommands, each with another that a user may guess.
const SYNONYMS: [(&str, &str); 2] = [("ls", "list"), ("rm", "remove")];
/// The flag that is short for `--output json`.
const JSON: &str = "json";

impl Cli {
    /// Parses the arguments of this process, and warns on standard error about those that are ambiguous.
    ///
    /// # Errors
    /// Returns clap's error if the arguments are invalid, or if they request help or the version.
    pub(crate) fn read() -> Result<Cli, clap::Error> {
        Cli::read_from(std::env::args_os())
    }

    pub(super) fn read_from(args: impl IntoIterator<Item = impl Into<OsString> + Clone>) -> Result<Cli, clap::Error> {
        let mut definition = Cli::definition();
        let matches = definition.try_get_matches_from_mut(args)?;
        let cli = Cli::from_matches(&matches).map_err(|error| error.format(&mut definition))?;
        if let Some(("check" | "peek", args)) = matches.subcommand() {
            for warning in check::ambiguous_limits(args) {
                note(&format!("quorate: warning: {warning}"));
            }
        }
        Ok(cli)
    }

    /// Returns the whole command line: the derived one, with its short forms and examples.
    pub(super) fn definition() -> clap::Command {
        let json = Arg::new(JSON).long(JSON).action(ArgAction::SetTrue).global(true);
        let json = json.help("Short for --output json").help_heading(COMMON_HEADING);
        let root = examples::attach(add_synonyms(Cli::command())).arg(json);
        let cluster = root.find_subcommand("cluster").expect("`cluster` is a subcommand");
        let shortcut = |name| {
            let command = cluster.find_subcommand(name).expect("a shortcut names a subcommand of `cluster`").clone();
            command.about(format!("Short for `cluster {name}`")).display_order(cluster.get_display_order())
        };
        let shortcuts = CLUSTER_SHORTCUTS.map(shortcut);
        root.subcommands(shortcuts)
    }

    fn from_matches(matches: &ArgMatches) -> Result<Cli, clap::Error> {
        let command = match matches.subcommand_name() {
            Some(name) if CLUSTER_SHORTCUTS.contains(&name) => {
                Command::Cluster(cluster::ClusterCommand::from_arg_matches(matches)?)
            }
            _ => Command::from_arg_matches(matches)?,
        };
        let is_given = |id| matches.value_source(id) == Some(ValueSource::CommandLine);
        let mut global = Global::from_arg_matches(matches)?;
        global.endpoints_from_flag = is_given("endpoints");
        if matches.get_flag(JSON) {
            // Clap would miss the conflict if a subcommand stands between the two flags.
            if is_given("output") && global.output != Format::Json {
                let message = "--json cannot be used with another --output format";
                return Err(clap::Error::raw(ErrorKind::ArgumentConflict, message));
            }
            global.output = Format::Json;
        }
        Ok(Cli { global, command })
    }
}

/// Gives `command` and all commands below it their [`SYNONYMS`].
fn add_synonyms(mut command: clap::Command) -> clap::Command {
    for (name, synonym) in SYNONYMS {
        if command.get_name() == name && !command.get_all_aliases().any(|alias| alias == synonym) {
            command = command.alias(synonym);
        }
    }
    command.mut_subcommands(add_synonyms)
}

/// The subcommands of `quorate`.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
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
    /// Find the keys with the most checks or denials, or the hash of a secret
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
    /// Report that a policy has denied a key wrongly
    #[command(display_order = 6)]
    FalsePositive(false_positive::FalsePositiveArgs),
    /// Run a step of the Helm chart
    #[command(subcommand, hide = true)]
    Hook(hook::HookCommand),
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<String, ErrorKind> {
        let cli = Cli::read_from(["quorate"].into_iter().chain(line.split(' '))).map_err(|error| error.kind())?;
        Ok(format!("{:?} {:?} {:?}", cli.global.output, cli.global.endpoints, cli.command))
    }

    #[test]
    fn definition_is_consistent() {
        Cli::definition().debug_assert();
    }

    #[test]
    fn guess_means_the_same_as_the_full_form() {
        for (guess, full) in [
            ("status", "cluster status"),
            ("--endpoints a:1 health --probe --json", "cluster health --probe -o json --endpoints a:1"),
            ("--json policy list", "policy ls -o json"),
            ("node --json list -o json", "node ls -o json"),
            ("shard list", "shard ls"),
            ("token list", "token ls"),
            ("policy remove api", "policy rm api"),
        ] {
            assert_eq!(parse(guess), Ok(parse(full).unwrap()), "{guess}");
        }
    }

    #[test]
    fn contradicting_or_incomplete_guess_is_refused() {
        for line in ["-o csv usage ls api --json", "--json status -o table", "policy apply a.toml -f b.toml"] {
            assert_eq!(parse(line), Err(ErrorKind::ArgumentConflict), "{line}");
        }
        for line in ["policy apply", "policy validate"] {
            assert_eq!(parse(line), Err(ErrorKind::MissingRequiredArgument), "{line}");
        }
    }
}
