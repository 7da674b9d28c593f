//! `quorated restore`: restores a backup into an empty data directory, as a node of a new cluster.

use std::convert::Infallible;
use std::io::Write as _;
use std::path::PathBuf;

use crate::backup::{Contents, RestoreOptions, Restored, planned, restore};
use crate::disk::RealDisk;
use crate::identity::ClusterId;
use clap::{ArgMatches, Args, FromArgMatches as _};
use quorate_core::text::number::whole_in;

use crate::commands::confirm::{ConfirmError, confirm};
use crate::commands::owner;
use crate::commands::probe::{ProbeArgs, Unidentified, running};
use crate::commands::report::{Failure, print_notice};

/// The arguments of `quorated restore`.
#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    /// The backup file, or - for standard input. Of several files salvaged from single nodes, each group is taken from
    /// the most recent one
    #[arg(value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// The data directory to restore into; must be empty
    #[arg(long, value_name = "DIR", env = "QUORATE_DATA_DIR", hide_env_values = true)]
    data_dir: PathBuf,
    /// The address of every node in the new cluster; must be the same on all nodes
    #[arg(long, value_name = "HOST:PORT,…", value_delimiter = ',', value_parser = trimmed, required = true)]
    members: Vec<String>,
    /// This node's address among --members; must match its `advertise` setting
    #[arg(long, value_name = "HOST:PORT", env = "QUORATE_ADVERTISE")]
    advertise: String,
    /// Any text not used for an earlier restore, such as the date and reason; must be the same on all nodes
    #[arg(long, value_name = "TEXT")]
    token: String,
    /// The zone of each node, in --members order, or '' for none; must be the same on all nodes [default: the zone that
    /// each address has in the backup]
    #[arg(long, value_name = "ZONE,…", value_delimiter = ',', value_parser = trimmed)]
    zones: Vec<String>,
    /// The new cluster's name; must be the same on all nodes [default: the old cluster's]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Replicas per shard: 1, 3 or 5; must be the same on all nodes [default: the old cluster's, as nodes allow]
    #[arg(long, value_name = "COUNT", value_parser = whole_in(0..=usize::MAX))]
    replicas: Option<usize>,
    /// Skip the confirmation prompt shown if other nodes of the new cluster are already running
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    probe: ProbeArgs,
}

/// Parses an item of a list, which may have spaces around its commas.
fn trimmed(item: &str) -> Result<String, Infallible> {
    Ok(item.trim().to_owned())
}

/// An error that ends `quorated restore` after the backup and the plan were validated.
#[derive(Debug, thiserror::Error)]
enum RestoreError {
    #[error("{}: a node of another cluster runs there already; nothing was done. If that cluster was restored from the \
        same backup and this node has never run in it, pass the same files, --members, --token, --zones, --name and \
        --replicas as there. If this node has lost its data directory, remove it with `quorate node remove` and \
        start it with --join. To replace that cluster with a new one, stop all its nodes \
        first", addresses.join(", "))]
    OtherCluster { addresses: Vec<String> },
    #[error("{0} is already running as a node of this cluster; there is nothing to restore")]
    AlreadyRunning(String),
    #[error(transparent)]
    Unidentified(#[from] Unidentified),
    #[error(transparent)]
    Unconfirmed(#[from] ConfirmError),
    #[error(transparent)]
    DataDir(std::io::Error),
    /// Holds the message of [`restore`], which reports errors as text.
    #[error("{0}")]
    Write(String),
}

/// Restores the data directory.
pub(crate) fn run(matches: &ArgMatches) -> Result<(), Failure> {
    let args = RestoreArgs::from_arg_matches(matches).map_err(Failure::usage)?;
    let contents = Contents::read(&args.files).map_err(failed)?;
    let plan = RestoreOptions {
        members: args.members,
        zones: args.zones,
        me: args.advertise,
        name: args.name,
        replicas: args.replicas,
        token: args.token,
    };
    let me = planned(&contents, &plan).map_err(|problem| Failure::usage(format!("restore: {problem}")))?;
    let transport = args.probe.transport().map_err(|problem| Failure::usage(format!("restore: {problem}")))?;
    // Switch users only after opening the files, which may be readable only by root.
    let data_dir = owner::enter(&args.data_dir)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Failure::failed)?;
    let restored = runtime.block_on(async {
        let found = running(&transport, &plan.members).await?;
        let others = running_peers(&found, &plan.me, me.cluster)?;
        if !args.yes && !others.is_empty() {
            confirm_restore(&contents, &plan, &others)?;
        }
        let disk = RealDisk::open(data_dir).await.map_err(RestoreError::DataDir)?;
        restore(disk, &contents, &plan).await.map_err(RestoreError::Write)
    });
    let Restored { identity, shards } = restored.map_err(failed)?;
    let of = contents.control();
    let text = format!(
        "{} is now {}, at {}: {} of {} shards, {} policies (set {}).\n\
         Usage, assignments and other changes after {} are missing.\n\
         Restore any other nodes with the same files, --members, --token, --zones, --name and --replicas, then start \
         all nodes with their usual settings.\n",
        args.data_dir.display(),
        identity,
        plan.me,
        shards.len(),
        of.shards.len(),
        of.policy_defs().as_slice().len(),
        of.policy_defs().version().0,
        quorate_tls::format_time(contents.head().saved_at_us / 1_000_000)
    );
    // A closed standard output is not an error.
    let _ = std::io::stdout().lock().write_all(text.as_bytes());
    Ok(())
}

/// Returns the addresses in `found` at which other nodes of the new cluster are running.
///
/// # Errors
/// Fails if this node is already running, or if a node of a different cluster runs at a member's address. The new
/// cluster would lack that member, and the running nodes would reject this one.
fn running_peers<'a>(
    found: &[(&'a str, ClusterId)],
    me: &str,
    cluster: ClusterId,
) -> Result<Vec<&'a str>, RestoreError> {
    let of = |this: bool| -> Vec<&'a str> {
        found.iter().filter(|(_, other)| (*other == cluster) == this).map(|(address, _)| *address).collect()
    };
    let (ours, foreign) = (of(true), of(false));
    if !foreign.is_empty() {
        return Err(RestoreError::OtherCluster { addresses: foreign.into_iter().map(str::to_owned).collect() });
    }
    if ours.contains(&me) {
        return Err(RestoreError::AlreadyRunning(me.to_owned()));
    }
    Ok(ours)
}

/// Asks for confirmation because other nodes of the new cluster are running. If this node has already run in that
/// cluster, no backup contains the writes that it acknowledged since.
fn confirm_restore(contents: &Contents, plan: &RestoreOptions, others: &[&str]) -> Result<(), ConfirmError> {
    print_notice(format!(
        "{} of the {} nodes of this cluster are already running ({}). Continue only if {} has never run in it: \
         otherwise the charges that it acknowledged are lost and may be granted again. If a node has lost its data \
         directory, remove it with `quorate node remove` and start it with --join",
        others.len(),
        plan.members.len(),
        others.join(", "),
        plan.me
    ));
    confirm(plan.name.as_ref().unwrap_or(&contents.control().name))
}

fn failed(problem: impl std::fmt::Display) -> Failure {
    Failure::failed(format!("restore: {problem}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn running_nodes_must_be_other_members_of_the_new_cluster() {
        let (one, two) = (ClusterId(1), ClusterId(2));
        assert_eq!(running_peers(&[("a:1", one), ("c:1", one)], "b:1", one).unwrap(), ["a:1", "c:1"]);
        let foreign = running_peers(&[("a:1", one), ("c:1", two)], "b:1", one).unwrap_err().to_string();
        assert!(foreign.starts_with("c:1: a node of another cluster runs there already"), "{foreign}");
        let itself = running_peers(&[("b:1", one)], "b:1", one).unwrap_err().to_string();
        assert!(itself.starts_with("b:1 is already running"), "{itself}");
    }
}
