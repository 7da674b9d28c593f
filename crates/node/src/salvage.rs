//! `quorated salvage`: writes a backup from a stopped node's data after a majority is permanently lost.
//!
//! The command refuses to run if a majority is reachable, counting this node. It does not modify the data directory. It
//! asks for confirmation, because a restored cluster would grant in addition to the old one if that is still running.

use std::io::{self, BufRead as _, IsTerminal as _, Write as _};
use std::path::{Path, PathBuf};

use clap::{ArgMatches, Args, FromArgMatches as _};
use futures::future::join_all;
use quorate_backup::NewFile;
use quorate_node::backup::{Salvage, Salvaged};
use quorate_node::control::SledControlStore;
use quorate_node::control::parts::Parts;
use quorate_node::disk::RealDisk;
use quorate_node::identity::ClusterId;
use quorate_node::node::CONTROL_DIR;
use quorate_node::transport::{Newcomers as _, TonicNewcomers};

use crate::{Failure, complain};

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
}

/// Writes the backup.
pub(crate) fn run(matches: &ArgMatches) -> Result<(), Failure> {
    let args = SalvageArgs::from_arg_matches(matches).map_err(Failure::usage)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Failure::failed)?;
    runtime.block_on(salvage(&args)).map_err(|problem| Failure::failed(format!("salvage: {problem}")))
}

async fn salvage(args: &SalvageArgs) -> Result<(), String> {
    let told = |error: io::Error| match error.kind() {
        io::ErrorKind::AlreadyExists => format!("{} exists; name another file", args.file.display()),
        _ => format!("{}: {error}", args.file.display()),
    };
    if args.file.exists() {
        return Err(told(io::ErrorKind::AlreadyExists.into()));
    }
    // Check that the file can be created before prompting. Do not keep it open during the prompt, or Ctrl-C would leave
    // it behind.
    drop(NewFile::beside(&args.file).map_err(told)?);
    let disk = RealDisk::open_read_only(&args.data_dir).await.map_err(|error| error.to_string())?;
    let found = Salvage::open(disk, control_store(args).await).await?;
    refuse_if_alive(&found).await?;
    complain(format!(
        "this is {} ({}). The backup will lack decisions that other nodes made but did not replicate to this node. If the old cluster is still running somewhere, a cluster restored from this backup grants in addition to it.",
        found.identity(),
        found.name()
    ));
    if let Some(damage) = found.damage() {
        complain(format!("{damage}. The lost entries will be missing from the backup: salvage the other nodes too"));
    }
    if !args.yes {
        confirm(found.name())?;
    }
    let new = NewFile::beside(&args.file).map_err(told)?;
    let (salvaged, new) = found.write(io::BufWriter::new(new)).await?;
    new.into_inner().map_err(|error| told(error.into_error()))?.keep(false).map_err(told)?;
    tell(&salvaged);
    Ok(())
}

/// Reads the node's control store, or returns no parts if it is unreadable. The temporary copy goes next to the backup
/// file, which holds the same secrets.
async fn control_store(args: &SalvageArgs) -> Parts {
    let mut aside = args.file.clone().into_os_string();
    aside.push(format!(".{}", std::process::id()));
    let aside = Path::new(&aside);
    let why = match SledControlStore::look(&args.data_dir.join(CONTROL_DIR), aside).await {
        Ok(Some(parts)) => return parts,
        Ok(None) => "it is corrupt".to_owned(),
        Err(error) => format!("{}: {error}", aside.display()),
    };
    complain(format!("cannot use the node's control store ({why}); using only its log and snapshots"));
    Parts::new()
}

/// Fails if a majority of the cluster is reachable, or would be if this node were started.
async fn refuse_if_alive(found: &Salvage) -> Result<(), String> {
    let (others, lost) = (found.others(), found.identity().cluster);
    let alive = running(&others).await.into_iter().filter(|(_, cluster)| *cluster == lost);
    let alive: Vec<&str> = alive.map(|(address, _)| address).collect();
    let all = others.len() + 1;
    if !alive.is_empty() && (alive.len() + 1) * 2 > all {
        return Err(format!(
            "{} of the cluster's {all} nodes answer ({}), and with this one they are a majority: it is not lost. Start this node again, or look \
             at `quorate cluster status`. If this node cannot start any more, and no other either, stop those that run and salvage each",
            alive.len(),
            alive.join(", ")
        ));
    }
    Ok(())
}

/// Returns each address at which a cluster's node responds, with the ID of that cluster.
pub(crate) async fn running<'a>(addresses: impl IntoIterator<Item = &'a String>) -> Vec<(&'a str, ClusterId)> {
    let asked = addresses.into_iter().map(|address| async move {
        let answer = TonicNewcomers.identify(address).await.ok()?;
        Some((address.as_str(), ClusterId::from_bytes(&answer.cluster_id)?))
    });
    join_all(asked).await.into_iter().flatten().collect()
}

/// Asks the operator to confirm by typing the cluster's name.
pub(crate) fn confirm(name: &str) -> Result<(), String> {
    if !io::stdin().is_terminal() {
        return Err(
            "it asks first, and standard input is no terminal; nothing was done (--yes goes on without asking)"
                .to_owned(),
        );
    }
    complain("type the cluster's name to continue:");
    let mut typed = String::new();
    io::stdin().lock().read_line(&mut typed).map_err(|error| error.to_string())?;
    if typed.trim() == name {
        return Ok(());
    }
    Err("that is not its name; nothing was done (--yes goes on without asking)".to_owned())
}

fn tell(salvaged: &Salvaged) {
    let mut out = io::stdout().lock();
    for (group, committed) in &salvaged.groups {
        let what = if group.id.0 == 0 { "control group".to_owned() } else { format!("shard s{}", group.id.0) };
        let unsure = group.index.0.saturating_sub(committed.0);
        let _ = writeln!(out, "{what}: up to {}, of which {unsure} entries may not have been committed", group.index.0);
    }
    for (group, problem) in &salvaged.missing {
        complain(format!("shard s{} is not in the backup: {problem}; salvage it from another node", group.0));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn unusable_output_path_fails_before_reading_or_prompting() {
        let directory = tempfile::tempdir().unwrap();
        let salvaged = async |file: &Path| {
            let args = SalvageArgs { file: file.to_owned(), data_dir: directory.path().join("none"), yes: false };
            salvage(&args).await.unwrap_err()
        };
        let missing = directory.path().join("backups");
        let why = salvaged(&missing.join("n2")).await;
        assert!(why.contains(&format!("there is no directory {}", missing.display())), "{why}");
        std::fs::write(&missing, "a backup").unwrap();
        assert_eq!(salvaged(&missing).await, format!("{} already exists; choose another file", missing.display()));
    }
}
