//! `quorate policy`: validates policy files, and lists, applies, compares, restores and removes the cluster's policies.

mod change;
mod compare_and_swap;
mod inspect;
mod overrides;
mod warnings;

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use clap::{Args, Subcommand};
use quorate_core::text::number::whole_in;
use quorate_core::{Stamp, UnitsError};

pub(super) use self::change::check_apply;
use self::warnings::{key_warnings, option_warnings, plan_warnings, warn};
use crate::commands::runtime::block_on;
use crate::consent::Consent;
use crate::exit::{Code, Outcome};
use crate::global::Global;
use crate::output::show;
use crate::policies;
use crate::views::policy::CheckedView;

/// The subcommands of `policy`.
#[derive(Debug, Subcommand)]
pub(crate) enum PolicyCommand {
    /// Apply the policies, plans and overrides in a file; returns once every shard enforces them
    Apply(ApplyArgs),
    /// List the active policies, with the keys and bytes that each holds
    Ls,
    /// Print policies in the file format that `policy apply` reads
    Get(GetArgs),
    /// Show who changed which values and why, newest first
    Log(LogArgs),
    /// Remove policies and discard the usage recorded under them
    Rm(RmArgs),
    /// Check a policy file and report all errors, without contacting a cluster
    Validate(FileArgs),
    /// Compare two policy sets, or the active policies with a file
    Diff(DiffArgs),
    /// Restore an earlier policy set; by default, undo the last change
    Rollback(RollbackArgs),
}

/// The policy file argument.
#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub(crate) struct FileArgs {
    /// Policy file, or - for standard input
    #[arg(value_name = "FILE")]
    path: Option<PathBuf>,
    /// The same as FILE
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,
}

impl FileArgs {
    fn path(&self) -> &Path {
        self.path.as_deref().or(self.file.as_deref()).expect("clap requires one of the two")
    }
}

/// The options of every command that changes policies.
#[derive(Debug, Args)]
struct ChangeArgs {
    /// Proceed only if the active policy set has this version; otherwise exit 7
    #[arg(long, value_name = "VERSION", value_parser = whole_in(1..=u64::MAX))]
    expect_version: Option<u64>,
    /// Reason for the change, shown by `policy log`
    #[arg(short, long, value_name = "TEXT")]
    message: Option<String>,
    /// Remove a policy or its credits even if keys have balances, which are then lost
    #[arg(long)]
    discard_credits: bool,
    #[command(flatten)]
    consent: Consent,
}

/// Arguments of `policy apply`.
#[derive(Debug, Args)]
pub(crate) struct ApplyArgs {
    #[command(flatten)]
    file: FileArgs,
    /// Also remove every policy that is not in the file; such overrides stay, with a warning
    #[arg(long)]
    prune: bool,
    /// Show what would change without changing anything
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    change: ChangeArgs,
}

/// Arguments of `policy get`.
#[derive(Debug, Args)]
pub(crate) struct GetArgs {
    /// Names of the policies to print [default: all]
    names: Vec<String>,
    /// Print them as they were in this policy set; `policy log` lists the sets
    #[arg(id = "set", long = "version", value_name = "VERSION", value_parser = whole_in(1..=u64::MAX))]
    version: Option<u64>,
}

/// Arguments of `policy log`.
#[derive(Debug, Args)]
pub(crate) struct LogArgs {
    /// Show only the changes to these policies [default: all]
    names: Vec<String>,
}

/// Arguments of `policy rm`.
#[derive(Debug, Args)]
pub(crate) struct RmArgs {
    /// Names of the policies to remove
    #[arg(required = true)]
    names: Vec<String>,
    #[command(flatten)]
    change: ChangeArgs,
}

/// Arguments of `policy diff`.
#[derive(Debug, Args)]
pub(crate) struct DiffArgs {
    /// Version of the first policy set, or a policy file as for --file [default: the set before the active one]
    #[arg(value_parser = VersionOrFile::parse)]
    from: Option<VersionOrFile>,
    /// Version of the second policy set [default: the active set]
    #[arg(value_parser = whole_in(0..=u64::MAX))]
    to: Option<u64>,
    /// Show what applying this policy file would change; - for standard input
    #[arg(short, long, value_name = "FILE", conflicts_with = "from")]
    file: Option<PathBuf>,
    /// Also show the policies that are not in the file, and warn of such overrides
    #[arg(long)]
    prune: bool,
}

/// The first argument of `policy diff`.
#[derive(Clone, Debug, PartialEq, Eq)]
enum VersionOrFile {
    Version(u64),
    File(PathBuf),
}

impl VersionOrFile {
    /// Takes `text` for a file only if it is no version and looks like a file, so that a mistyped version is reported.
    fn parse(text: &str) -> Result<VersionOrFile, UnitsError> {
        match whole_in(0..=u64::MAX)(text) {
            Err(_) if text == "-" || text.ends_with(".toml") || Path::new(text).exists() => Ok(Self::File(text.into())),
            version => version.map(Self::Version),
        }
    }
}

/// Arguments of `policy rollback`.
#[derive(Debug, Args)]
pub(crate) struct RollbackArgs {
    /// Version of the policy set to restore [default: the one before the active set]
    #[arg(long, value_name = "VERSION", value_parser = whole_in(1..=u64::MAX))]
    to: Option<u64>,
    /// Show what would change without changing anything
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    change: ChangeArgs,
}

/// Runs a `policy` subcommand.
///
/// # Errors
/// Fails if the cluster is unreachable or rejects the request. For an invalid file, the message lists every error.
pub(crate) fn run(global: &Global, command: PolicyCommand) -> Outcome {
    match command {
        PolicyCommand::Validate(args) => {
            let file = policies::read_file(args.path())?;
            show(global.output, &CheckedView::new(policies::name(args.path()), &file, now()))?;
            warn(&option_warnings(&file.defs));
            warn(&key_warnings(&file.overrides));
            warn(&plan_warnings(&file));
            Ok(Code::Ok)
        }
        PolicyCommand::Ls => block_on(inspect::list(global)),
        PolicyCommand::Get(args) => block_on(inspect::get(global, args)),
        PolicyCommand::Log(args) => block_on(inspect::log(global, &args.names)),
        PolicyCommand::Diff(args) => block_on(inspect::diff(global, args)),
        PolicyCommand::Apply(args) => block_on(change::apply(global, args)),
        PolicyCommand::Rollback(args) => block_on(change::rollback(global, args)),
        PolicyCommand::Rm(args) => block_on(change::remove(global, args)),
    }
}

/// Returns the time by this machine's clock.
fn now() -> Stamp {
    Stamp(SystemTime::UNIX_EPOCH.elapsed().map_or(0, |elapsed| elapsed.as_micros() as i64))
}

#[cfg(test)]
mod tests;
