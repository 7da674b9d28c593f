//! `quorate debug bundle`: collects the state of a cluster in one archive, for a bug report.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use jiff::Timestamp;

use crate::bundle::{self, BundleView};
use crate::destination::Destination;
use crate::exit::{Code, Outcome};
use crate::global::Global;
use crate::output::{note, show};

/// The subcommands of `debug`.
#[derive(Debug, Subcommand)]
pub(crate) enum DebugCommand {
    /// Write status, health, policies, and each node's settings, metrics and recent warnings to one archive
    Bundle(BundleArgs),
}

/// Arguments of `debug bundle`.
#[derive(Debug, Args)]
#[command(after_help = "The archive holds no secret, token or key. It does hold policy names and descriptions, file \
                        paths, and the addresses of nodes and of insecure or refused callers.")]
pub(crate) struct BundleArgs {
    /// Archive to write [default: quorate-debug-TIME.tar.gz]
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,
    /// Overwrite an existing file
    #[arg(long)]
    force: bool,
}

/// Runs a `debug` subcommand.
///
/// # Errors
/// Fails if the archive cannot be written, or if no node answered. The archive then has only the errors.
pub(crate) async fn run(global: &Global, DebugCommand::Bundle(args): DebugCommand) -> Outcome {
    let time = Timestamp::now();
    let path = args.file.unwrap_or_else(|| format!("{}.tar.gz", bundle::name(time)).into());
    let destination = Destination::new(&path, args.force)?;
    let bundle = Box::pin(bundle::collect(global, time)).await?;
    destination.persist(bundle.write(destination.create()?, time).map_err(|error| destination.error(error))?)?;
    let view = BundleView { file: path.display().to_string(), files: bundle.paths(), missing: bundle.missing };
    show(global.output, &view)?;
    if let Some(failure) = bundle.failure {
        return Err(failure);
    }
    for missing in &view.missing {
        note(&format!("quorate: warning: the bundle lacks {}: {}", missing.part, missing.reason));
    }
    Ok(Code::Ok)
}
