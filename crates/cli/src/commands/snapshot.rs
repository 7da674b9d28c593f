//! `quorate snapshot`: saves a backup of the whole cluster to a file, and inspects such files.
//!
//! A backup is written to a temporary file, and gets its final name only after it has been read back and verified.

use std::fs::File;
use std::io::{BufReader, BufWriter, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use jiff::Timestamp;
use quorate_backup::{BackupError, Reader};
use quorate_core::text::number::whole_in;
use quorate_core::{GroupId, ShardVersion};
use quorate_proto::convert::stored_cluster_version;
use tokio::sync::oneshot;

use crate::commands::runtime::block_on;
use crate::destination::Destination;
use crate::exit::{Code, Failure, Outcome};
use crate::global::Global;
use crate::output::{note, show};
use crate::signals::Termination;
use crate::views::hex;
use crate::views::snapshot::{GroupView, SnapshotView};
use crate::{caps, connect, duration, retention};

/// The subcommands of `snapshot`.
#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Back up the running cluster to a file; `quorated restore` creates a new cluster from it
    Save(SaveArgs),
    /// Verify a backup file and show its contents, without contacting a cluster
    Inspect(InspectArgs),
}

/// Arguments of `snapshot save`.
#[derive(Debug, Args)]
pub(crate) struct SaveArgs {
    /// Backup file to write; with --keep, an existing directory
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Overwrite an existing file; it is replaced only once the new backup is complete
    #[arg(long)]
    force: bool,
    /// Write quorate-TIME.backup into the directory, then delete all but the newest COUNT such backups of this cluster
    #[arg(long, value_name = "COUNT", value_parser = whole_in(1..=u32::MAX))]
    keep: Option<u32>,
    /// Keep running, and take a backup at this interval, such as 24h; a failed one is retried within a minute
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_nonzero, requires = "keep")]
    every: Option<Duration>,
}

/// Arguments of `snapshot inspect`.
#[derive(Debug, Args)]
pub(crate) struct InspectArgs {
    /// Backup file to inspect
    #[arg(value_name = "FILE")]
    file: PathBuf,
}

/// Runs a `snapshot` subcommand.
///
/// # Errors
/// Fails if the file cannot be written or read, the backup is corrupt, or the cluster cannot provide one.
pub(crate) fn run(global: &Global, command: SnapshotCommand) -> Outcome {
    match command {
        SnapshotCommand::Save(args) => block_on(save(global, args)),
        SnapshotCommand::Inspect(args) => {
            show(global.output, &inspect(&args.file)?)?;
            Ok(Code::Ok)
        }
    }
}

async fn save(global: &Global, args: SaveArgs) -> Outcome {
    if args.keep.is_some() && !args.file.is_dir() {
        return Err(Failure::failed(format!("{} is not a directory, which --keep needs", args.file.display())));
    }
    // Install the signal handlers before there is a temporary file to clean up.
    let mut termination = Termination::listen();
    let Some(interval) = args.every else { return save_once(global, &args, termination.received()).await };
    if interval < Duration::from_secs(1) {
        return Err(Failure::usage("--every must be at least 1s, because a backup is named after its second"));
    }
    let schedule = async {
        loop {
            let pause = match save_once(global, &args, std::future::pending()).await {
                Ok(_) => interval,
                Err(failure) if matches!(failure.code, Code::Usage | Code::NotPermitted) => return Err(failure),
                Err(failure) => {
                    note(&format!("quorate: warning: the backup failed, and will be retried: {}", failure.message));
                    interval.min(caps::BACKUP_RETRY)
                }
            };
            tokio::time::sleep(pause).await;
        }
    };
    tokio::select! {
        () = termination.received() => Ok(Code::Ok),
        failed = schedule => failed,
    }
}

/// Takes one backup, unless `interrupted` completes before it is verified.
async fn save_once(global: &Global, args: &SaveArgs, interrupted: impl Future<Output = ()>) -> Outcome {
    let path = if args.keep.is_some() { retention::path_at(&args.file, Timestamp::now()) } else { args.file.clone() };
    let destination = Destination::new(&path, args.force)?;
    let file_error = |error| destination.error(error);
    let admin = connect::admin(global)?;
    let written = async {
        let mut to = BufWriter::new(destination.create()?);
        let mut backup = admin.snapshot_save().await?;
        while let Some(chunk) = backup.next().await? {
            to.write_all(&chunk).map_err(file_error)?;
        }
        let new = to.into_inner().map_err(|error| file_error(error.into_error()))?;
        let temporary = new.path().to_owned();
        let view = run_in_background(move || inspect(&temporary)).await??;
        Ok::<_, Failure>((new, view))
    };
    let (new, view) = tokio::select! {
        biased;
        () = interrupted => return Err(Failure::failed("interrupted by a signal; nothing was saved")),
        written = written => written?,
    };
    destination.persist(new)?;
    show(global.output, &view)?;
    if let Err(error) = admin.snapshot_confirm().await {
        note(&format!("quorate: warning: the backup is saved, but the cluster's metrics may not show it: {error}"));
    }
    if let Some(keep) = args.keep {
        note(&format!("saved {}", path.display()));
        let pruned = retention::prune(&args.file, &path, keep as usize)?;
        pruned.deleted.iter().for_each(|deleted| note(&format!("deleted {}", deleted.display())));
        for file in &pruned.unreadable {
            note(&format!("quorate: warning: {} cannot be read as a backup, and was kept", file.display()));
        }
        if let Some(newest) = pruned.foreign.last() {
            note(&format!(
                "quorate: warning: backups of another cluster were kept ({}, the newest is {}); if \
                 this cluster has lost its data, restore that one, and otherwise delete them when they are no longer needed",
                pruned.foreign.len(),
                newest.display()
            ));
        }
    }
    Ok(Code::Ok)
}

/// Runs slow `work` on a detached thread, so that this thread can still handle signals and exit without joining it.
async fn run_in_background<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, Failure> {
    let (sender, receiver) = oneshot::channel();
    let thread = std::thread::Builder::new().name("verify-backup".into()).spawn(move || sender.send(work()).is_ok());
    thread.map_err(|error| Failure::failed(format!("cannot start a thread: {error}")))?;
    receiver
        .await
        .map_err(|_| Failure::failed("verification of the new backup ended unexpectedly; please report this bug"))
}

/// Reads the whole backup, verifying each shard's state against its recorded digest.
fn inspect(file: &Path) -> Result<SnapshotView, Failure> {
    let file_error = |problem: &dyn std::fmt::Display| Failure::failed(format!("{}: {problem}", file.display()));
    let opened = File::open(file).map_err(|error| file_error(&error))?;
    let bytes = opened.metadata().map_err(|error| file_error(&error))?.len();
    let mut reader = Reader::open(BufReader::new(opened)).map_err(|error| file_error(&error))?;
    let head = reader.head().clone();
    let mut view = SnapshotView {
        cluster_id: hex(&head.cluster_id),
        cluster_name: head.cluster_name,
        saved_at_us: head.saved_at_us,
        version: head.version,
        bytes,
        ..SnapshotView::default()
    };
    let (mut control_version, mut shard_version) = (None, ShardVersion::FIRST);
    while let Some(group) = reader.next_group().map_err(|error| file_error(&error))? {
        let mut shown =
            GroupView { group: group.id.0, term: group.term.0, index: group.index.0, ..GroupView::default() };
        if group.id == GroupId::CONTROL {
            // `next_group` verifies the rest.
            let mut start = Vec::new();
            let read = reader.group_data().take(caps::CONTROL_HEAD_BYTES).read_to_end(&mut start);
            read.map_err(|error| file_error(&BackupError::from(error)))?;
            control_version = stored_cluster_version(&start);
        } else {
            let shard = reader.shard().map_err(|error| file_error(&error))?;
            shard_version = shard_version.max(shard.version());
            shown.keys = Some(shard.keys());
            shown.stamp_us = Some(shard.stamp().0);
            shown.policy_version = Some(shard.policy_defs().version().0);
            shown.digest = Some(hex(&shard.digest().0.to_be_bytes()));
        }
        view.groups.push(shown);
    }
    // A salvaged control group may end before a raise that a shard has followed. A restore uses the higher version.
    let raised = (shard_version > ShardVersion::FIRST).then_some(shard_version.get());
    Ok(SnapshotView { cluster_version: control_version.max(raised), ..view })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use std::future::ready;
    use std::sync::mpsc;
    use std::time::Duration;

    use prost::Message as _;
    use quorate_backup::{Group, Head, Writer};
    use quorate_core::{HashRange, Index, Shard, ShardEntry, ShardId, Term};
    use quorate_proto::v1;

    use super::*;
    use crate::output::View as _;

    /// Returns a control state at `cluster_version` that is longer than the part that `inspect` keeps.
    fn control_state(cluster_version: u32) -> Vec<u8> {
        let head = v1::ControlHead { cluster_version, ..Default::default() }.encode_to_vec();
        let parts = [("head", head), ("policy/1", vec![0; 2 * caps::CONTROL_HEAD_BYTES as usize])];
        let parts = parts.map(|(name, value)| v1::ControlPart { name: name.into(), value: value.into() });
        v1::ControlParts { parts: parts.into() }.encode_to_vec()
    }

    /// Returns a backup of a cluster with two empty shards, of which the first is at `shard_version`.
    fn sample_backup(control: &[u8], shard_version: u32) -> Vec<u8> {
        let head = Head { cluster_name: "quorate".into(), ..Head::default() };
        let mut writer = Writer::begin(vec![], &head).unwrap();
        for id in [1, 2] {
            writer.group(&Group { id: GroupId(id), term: Term(3), index: Index(40) }).unwrap();
            let mut shard = Shard::new(ShardId(id), HashRange::WHOLE);
            if id == 1 && shard_version > ShardVersion::FIRST.get() {
                let upgrade = ShardEntry::Upgrade(ShardVersion::for_cluster(shard_version));
                shard.apply_log_entry(Term(3), Index(40), &upgrade, false).unwrap();
            }
            shard.capture().write(&mut writer.group_data()).unwrap();
        }
        writer.group(&Group { id: GroupId::CONTROL, term: Term(1), index: Index(2) }).unwrap();
        writer.group_data().write_all(control).unwrap();
        writer.end().unwrap()
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn background_work_does_not_block_the_runtime() {
        let (release, blocked) = mpsc::channel::<()>();
        tokio::select! {
            biased;
            _ = run_in_background(move || blocked.recv_timeout(Duration::from_secs(60))) => panic!("the work blocked the runtime"),
            () = ready(()) => drop(release),
        }
        assert_eq!(run_in_background(|| 7).await, Ok(7));
    }

    #[test]
    fn inspect_shows_the_cluster_version_that_a_restore_needs() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("backup");
        let (old, new) = (
            "2, which the quorated that restores it must support",
            "3, which the quorated that restores it must support",
        );
        for (control, shard_version, version, text) in [
            (control_state(1), 2, Some(1), "1, which the quorated that restores it must support"),
            (control_state(2), 2, Some(2), old),
            (control_state(3), 2, Some(3), new),
            (control_state(2), 3, Some(3), new),
            (b"agreements".to_vec(), 2, None, "unknown, because the control state is missing or unreadable"),
        ] {
            fs::write(&file, sample_backup(&control, shard_version)).unwrap();
            let view = inspect(&file).unwrap();
            let table = view.table();
            let lines: Vec<&str> = table.lines().collect();
            assert_eq!(lines[2], format!("format   cluster version {text}"));
            assert!(lines[5].contains("KEYS  POLICY SET  TIME"), "{table}");
            assert_eq!(serde_json::to_value(&view).unwrap()["cluster_version"], serde_json::json!(version));
        }
    }

    #[test]
    fn inspect_rejects_corruption_anywhere_in_the_file() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("backup");
        let bytes = sample_backup(&control_state(2), 2);
        fs::write(&file, &bytes).unwrap();
        let view = inspect(&file).unwrap();
        assert_eq!(
            view.groups.iter().map(|group| (group.group, group.keys)).collect::<Vec<_>>(),
            [(1, Some(0)), (2, Some(0)), (0, None)]
        );
        for at in [0, 40, 150, bytes.len() / 2, bytes.len() - 100, bytes.len() - 1] {
            let mut corrupted = bytes.clone();
            corrupted[at] ^= 4;
            fs::write(&file, corrupted).unwrap();
            let failure = inspect(&file).unwrap_err();
            assert_eq!(failure.code, Code::Failed);
            assert!(
                failure.message.contains(if at == 0 { "not a Quorate backup" } else { "corrupt at byte" }),
                "{}",
                failure.message
            );
        }
    }
}
