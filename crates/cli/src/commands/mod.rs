//! The subcommands of `quorate`, one module each, and the dispatch to them.

pub(crate) mod adjust;
pub(crate) mod audit;
pub(crate) mod backtest;
pub(crate) mod bench;
pub(crate) mod block;
pub(crate) mod cert;
pub(crate) mod check;
pub(crate) mod cli;
pub(crate) mod cluster;
pub(crate) mod completions;
pub(crate) mod context;
pub(crate) mod correct;
pub(crate) mod credits;
pub(crate) mod debug;
pub(crate) mod erase;
mod examples;
pub(crate) mod explain;
pub(crate) mod false_positive;
pub(crate) mod hook;
mod key_warnings;
pub(crate) mod keys;
pub(crate) mod man;
mod members;
pub(crate) mod node;
pub(crate) mod overrides;
pub(crate) mod permit;
pub(crate) mod plan;
pub(crate) mod policy;
mod possible_secret;
pub(crate) mod recover;
mod relative;
mod removed_certificate;
pub(crate) mod request;
pub(crate) mod reserve;
pub(crate) mod reset;
mod revoke;
mod runtime;
pub(crate) mod shard;
pub(crate) mod snapshot;
pub(crate) mod split;
pub(crate) mod token;
pub(crate) mod top;
pub(crate) mod unblock;
pub(crate) mod usage;
pub(crate) mod version;

use self::cli::{Cli, Command};
use self::runtime::block_on;
use crate::credentials::Environment;
use crate::exit::{Code, Outcome};
use crate::global::Global;
use crate::output::{self, Format};

/// Runs the command given on the command line.
///
/// # Errors
/// Returns the command's failure, with its message and exit code.
pub(crate) fn run(cli: Cli) -> Outcome {
    let Cli { mut global, mut command } = cli;
    let is_listing = matches!(
        command,
        Command::Usage(_)
            | Command::Credits(credits::CreditsCommand::Get { .. } | credits::CreditsCommand::Ls { .. })
            | Command::Credits(credits::CreditsCommand::Export { .. } | credits::CreditsCommand::Reconcile { .. })
            | Command::Plan(plan::PlanCommand::Members { .. })
    );
    match global.output {
        Format::Jsonl if matches!(command, Command::Backtest(_)) => {}
        Format::Jsonl | Format::Csv if !is_listing => return Err(output::unsupported(global.output)),
        _ => {}
    }
    let is_offline = matches!(
        command,
        Command::Backtest(_) | Command::Completions(_) | Command::Context(_) | Command::Man(_) | Command::Version
    ) || matches!(&command, Command::Cert(command) if command.is_offline())
        || matches!(command, Command::Keys(keys::KeysCommand::Hash));
    if !is_offline {
        global.credentials.resolve(Environment::read(), &mut global.endpoints);
    }
    let target_given = match &command {
        Command::Cluster(cluster::ClusterCommand::Init(_)) => true,
        Command::Bench(args) => args.targets_url() || global.endpoints.is_some(),
        _ => global.endpoints.is_some(),
    };
    let mut warnings = key_warnings::hash_secrets(&global, &mut command);
    warnings.extend(key_warnings::find(&global, &mut command));
    let outcome = dispatch(&global, command);
    if global.cluster.has_stale_read() {
        output::note(
            "quorate: warning: no endpoint is in contact with a majority of the cluster, so this may lack recent changes",
        );
    }
    // No other failure comes from the choice of the key.
    if outcome.as_ref().err().is_none_or(|failure| failure.code == Code::NotFound) {
        for warning in warnings {
            output::note(&format!("quorate: warning: {warning}"));
        }
    }
    outcome.map_err(|mut failure| {
        if failure.code == Code::Unreachable && !target_given {
            failure.message +=
                "\nstart a local cluster with `quorated dev`, or use --endpoints to connect to another cluster";
        }
        failure
    })
}

fn dispatch(global: &Global, command: Command) -> Outcome {
    match command {
        Command::Check(args) => block_on(check::run(global, args, false)),
        Command::Peek(args) => block_on(check::run(global, args, true)),
        Command::Reset(args) => block_on(reset::run(global, args)),
        Command::Policy(command) => policy::run(global, command),
        Command::Cluster(command) => block_on(cluster::run(global, command)),
        Command::Node(command) => block_on(node::run(global, command)),
        Command::Shard(command) => block_on(shard::run(global, command)),
        Command::Snapshot(command) => snapshot::run(global, command),
        Command::Backtest(args) => backtest::run(global, args),
        Command::Bench(args) => bench::run(global, args),
        Command::Completions(args) => completions::run(args),
        Command::Version => version::run(global),
        Command::Adjust(args) => block_on(adjust::run(global, args)),
        Command::Permit(args) => block_on(permit::run(global, args)),
        Command::Override(command) => block_on(overrides::run(global, command)),
        Command::Keys(command) => block_on(keys::run(global, command)),
        Command::Explain(args) => block_on(explain::run(global, args)),
        Command::Cert(command) => cert::run(global, command),
        Command::Token(command) => block_on(token::run(global, command)),
        Command::Audit(args) => block_on(audit::run(global, args)),
        Command::Context(command) => context::run(global, command),
        Command::Top(args) => block_on(top::run(global, args)),
        Command::Debug(command) => block_on(debug::run(global, command)),
        Command::Man(args) => man::run(args),
        Command::Plan(command) => block_on(plan::run(global, command)),
        Command::Usage(command) => block_on(usage::run(global, command)),
        Command::Block(args) => block_on(block::run(global, args)),
        Command::Reserve(args) => block_on(reserve::run(global, args)),
        Command::Settle(args) => block_on(correct::settle(global, args)),
        Command::Refund(args) => block_on(correct::refund(global, args)),
        Command::Credits(command) => block_on(credits::run(global, command)),
        Command::Unblock(args) => block_on(unblock::run(global, args)),
        Command::Erase(args) => block_on(erase::run(global, args)),
        Command::FalsePositive(args) => block_on(false_positive::run(global, args)),
        Command::Hook(command) => hook::run(global, command),
    }
}
