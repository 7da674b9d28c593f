//! `quorate credits recover`: after a restore, sends the changes of credits that the backup lacks.

use std::io::IsTerminal as _;
use std::path::PathBuf;

use clap::Args;
use regex::Regex;

use crate::connect;
use crate::exit::{Failure, Outcome};
use crate::global::Global;
use crate::output::{note, show};
use crate::recovery::{Backup, Logs, Recovery, Report};

/// Arguments of `credits recover`.
#[derive(Debug, Args)]
pub(crate) struct RecoverArgs {
    /// Logs of all nodes, as text or JSON, in any order, also with gzip; - is standard input [default: -]
    #[arg(value_name = "LOG")]
    logs: Vec<PathBuf>,
    /// Backup from which the cluster was restored, whose debts are then forgiven; repeat it for the files of a salvage
    #[arg(long, value_name = "FILE")]
    backup: Vec<PathBuf>,
    /// Show what would be sent, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Also send the doubtful changes, which the cluster may have had and forgotten
    #[arg(long)]
    force: bool,
    /// Regular expression for the text before each node's line; journald, syslog, Docker and Kubernetes need none
    #[arg(long, value_name = "REGEX", value_parser = Regex::new)]
    prefix: Option<Regex>,
}

pub(super) async fn run(global: &Global, mut args: RecoverArgs) -> Outcome {
    if args.logs.is_empty() {
        if std::io::stdin().is_terminal() {
            return Err(Failure::usage("name the nodes' log files, or pipe the logs into the command"));
        }
        args.logs.push("-".into());
    }
    let recovery = Recovery::begin(connect::admin(global)?, args.dry_run, args.force).await?;
    let gap = recovery.gap();
    let mut report = Report::new(gap, args.dry_run);
    let logs = Logs::read(&args.logs, args.prefix.as_ref(), &mut report)?;
    let mut backup = None;
    if args.backup.is_empty() {
        report.warn("without --backup, no debt is forgiven, so a customer may pay one twice".to_owned());
    } else {
        backup = Some(Backup::read(&args.backup, gap.backup_us, &logs)?);
    }
    let ended = recovery.run(logs, backup, &mut report).await;
    report.close(ended.is_ok());
    show(global.output, &report)?;
    report.notes().iter().for_each(|line| note(&format!("quorate: {line}")));
    if let Err(mut failure) = ended {
        failure.message += "\nthe recovery is unfinished; run the same command again";
        return Err(failure);
    }
    Ok(report.code())
}
