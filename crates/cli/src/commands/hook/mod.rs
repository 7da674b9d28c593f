//! `quorate hook`: the steps that the Helm chart runs in its pods, whose image has no shell. They change with the chart.
//!
//! A hook also runs before the first install and while the cluster is down, and must not block the command that repairs it.

mod leave;
mod remover;
mod restart;
mod shrink;

use clap::Subcommand;

use self::leave::LeaveArgs;
use self::shrink::ShrinkArgs;
use super::cert::{self, CertCommand};
use super::policy::{self, ApplyArgs};
use super::runtime::block_on;
use crate::exit::{Code, Outcome};
use crate::global::Global;
use crate::output::note;

/// The subcommands of `hook`.
#[derive(Debug, Subcommand)]
pub(crate) enum HookCommand {
    /// Like `cert`, but succeed without a certificate: the CA may not exist before the release does
    #[command(subcommand)]
    Cert(CertCommand),
    /// Fail if `policy apply` would refuse a file; check only the file itself if the cluster is down
    CheckPolicies(ApplyArgs),
    /// Remove the members that are missing from a list, one at a time
    Shrink(ShrinkArgs),
    /// Remove one node if it is missing from a list, and wait until that is safe
    Leave(LeaveArgs),
}

/// Runs a `hook` subcommand.
pub(super) fn run(global: &Global, command: HookCommand) -> Outcome {
    match command {
        HookCommand::Cert(command) => cert::run(global, command).or_else(|failure| {
            note(&format!("quorate: warning: no certificate was issued: {}", failure.message));
            Ok(Code::Ok)
        }),
        HookCommand::CheckPolicies(args) => block_on(policy::check_apply(global, args)),
        HookCommand::Shrink(args) => block_on(shrink::shrink(global, args)),
        HookCommand::Leave(args) => block_on(leave::leave(global, args)),
    }
}
