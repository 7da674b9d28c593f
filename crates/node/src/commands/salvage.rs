//! `quorated salvage`: writes a backup from a stopped node's data after a majority is permanently lost.
//!
//! The command refuses to run if a majority is reachable, counting this node. It does not modify the data directory. It
//! asks for confirmation, because a restored cluster would grant in addition to the old one if that is still running.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use crate::backup::{Salvage, Salvaged};
use crate::control::SledControlStore;
use crate::control::parts::Parts;
use crate::disk::RealDisk;
use crate::node::CONTROL_DIR;
use crate::tls::TlsError;
use crate::transport::TlsJoinTransport;
use clap::{ArgMatches, Args, FromArgMatches as _};
use quorate_backup::AtomicFile;

use crate::commands::confirm::{ConfirmError, confirm};
use crate::commands::probe::{ProbeArgs, Unidentified, running};
use crate::commands::report::{Failure, print_notice};

/// The arguments of `quorated salvage`.
#[derive(Debug, Args)]
pub(crate) struct SalvageArgs {
    /// The backup file to write; must not exist
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// The stopped node's data directory; it is not modified
    #[arg(long, value_name = "DIR", env = "QUORATE_DATA_DIR", hide_env_values = true)]
    data_dir: PathBuf,
    /// Skip the confirmation prompt
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    probe: ProbeArgs,
}

/// An error that ends `quorated salvage`.
#[derive(Debug, thiserror::Error)]
enum SalvageError {
    #[error("{} already exists; choose another file", .0.display())]
    OutputExists(PathBuf),
    #[error("{}: {source}", path.display())]
    Output { path: PathBuf, source: io::Error },
    #[error(transparent)]
    DataDir(io::Error),
    /// Holds the message of [`Salvage`], whose methods report errors as text.
    #[error("{0}")]
    Backup(String),
    #[error("{} of the cluster's {total} nodes are reachable ({}), which is a majority with this one: it is not lost. \
        Restart this node, or check `quorate cluster status`. If neither this node nor any other stopped node can \
        start, stop the running nodes and salvage each", reachable.len(), reachable.join(", "))]
    ClusterAlive { reachable: Vec<String>, total: usize },
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Unidentified(#[from] Unidentified),
    #[error(transparent)]
    Unconfirmed(#[from] ConfirmError),
}

/// Writes the backup.
pub(crate) fn run(matches: &ArgMatches) -> Result<(), Failure> {
    let args = SalvageArgs::from_arg_matches(matches).map_err(Failure::usage)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Failure::failed)?;
    runtime.block_on(salvage(&args)).map_err(|problem| Failure::failed(format!("salvage: {problem}")))
}

async fn salvage(args: &SalvageArgs) -> Result<(), SalvageError> {
    let output_error = |error: io::Error| match error.kind() {
        io::ErrorKind::AlreadyExists => SalvageError::OutputExists(args.file.clone()),
        _ => SalvageError::Output { path: args.file.clone(), source: error },
    };
    if args.file.exists() {
        return Err(output_error(io::ErrorKind::AlreadyExists.into()));
    }
    // Check that the file can be created before prompting. Do not keep it open during the prompt, or Ctrl-C would leave
    // it behind.
    drop(AtomicFile::create(&args.file).map_err(output_error)?);
    let disk = RealDisk::open_read_only(&args.data_dir).await.map_err(SalvageError::DataDir)?;
    let found = Salvage::open(disk, control_store(args).await).await.map_err(SalvageError::Backup)?;
    refuse_if_alive(&found, &args.probe.transport()?).await?;
    print_notice(format!(
        "this is {} ({}). The backup will lack decisions that other nodes made but did not replicate to this node. If \
         the old cluster is still running somewhere, a cluster restored from this backup grants in addition to it.",
        found.identity(),
        found.name()
    ));
    if let Some(damage) = found.damage() {
        print_notice(format!(
            "{damage}. The lost entries will be missing from the backup: salvage the other nodes too"
        ));
    }
    if !args.yes {
        confirm(found.name())?;
    }
    let new = AtomicFile::create(&args.file).map_err(output_error)?;
    let (salvaged, new) = found.write(io::BufWriter::new(new)).await.map_err(SalvageError::Backup)?;
    new.into_inner().map_err(|error| output_error(error.into_error()))?.persist(false).map_err(output_error)?;
    print_summary(&salvaged);
    Ok(())
}

/// Reads the node's control store, or returns no parts if it is unreadable. The temporary copy goes next to the backup
/// file, which holds the same secrets.
async fn control_store(args: &SalvageArgs) -> Parts {
    let mut temp_path = args.file.clone().into_os_string();
    temp_path.push(format!(".{}", std::process::id()));
    let temp_path = Path::new(&temp_path);
    let why = match SledControlStore::read_copy(&args.data_dir.join(CONTROL_DIR), temp_path).await {
        Ok(Some(parts)) => return parts,
        Ok(None) => "it is corrupt".to_owned(),
        Err(error) => format!("{}: {error}", temp_path.display()),
    };
    print_notice(format!("cannot use the node's control store ({why}); using only its log and snapshots"));
    Parts::new()
}

/// Fails if a majority of the cluster is reachable, or would be if this node were started.
async fn refuse_if_alive(found: &Salvage, transport: &TlsJoinTransport) -> Result<(), SalvageError> {
    let (others, lost) = (found.others(), found.identity().cluster);
    let alive = running(transport, &others).await?.into_iter().filter(|(_, cluster)| *cluster == lost);
    let alive: Vec<String> = alive.map(|(address, _)| address.to_owned()).collect();
    let all = others.len() + 1;
    if !alive.is_empty() && (alive.len() + 1) * 2 > all {
        return Err(SalvageError::ClusterAlive { reachable: alive, total: all });
    }
    Ok(())
}

/// Prints how far each group was recovered, and which shards are missing.
fn print_summary(salvaged: &Salvaged) {
    let mut out = io::stdout().lock();
    for (group, committed) in &salvaged.groups {
        let what = if group.id.0 == 0 { "control group".to_owned() } else { format!("shard s{}", group.id.0) };
        let uncommitted = group.index.0.saturating_sub(committed.0);
        let _ = writeln!(
            out,
            "{what}: salvaged up to log index {}, of which {uncommitted} entries may not have been committed",
            group.index.0
        );
    }
    for (group, problem) in &salvaged.missing {
        print_notice(format!("shard s{} is not in the backup: {problem}; salvage it from another node", group.0));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn unusable_output_path_fails_before_reading_or_prompting() {
        let directory = tempfile::tempdir().unwrap();
        let salvaged = async |file: &Path| {
            let args = SalvageArgs {
                file: file.to_owned(),
                data_dir: directory.path().join("none"),
                yes: false,
                probe: ProbeArgs::default(),
            };
            salvage(&args).await.unwrap_err().to_string()
        };
        let missing = directory.path().join("backups");
        let why = salvaged(&missing.join("n2")).await;
        assert!(why.contains(&format!("there is no directory {}", missing.display())), "{why}");
        std::fs::write(&missing, "a backup").unwrap();
        assert_eq!(salvaged(&missing).await, format!("{} already exists; choose another file", missing.display()));
    }
}
