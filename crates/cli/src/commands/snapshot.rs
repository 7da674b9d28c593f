//! `quorate snapshot`: a whole cluster in one file.
//!
//! A file has its name only when it was written whole, read again and found undamaged.

use std::fs::{self, File};
use std::future::poll_fn;
use std::io::{self, BufReader, BufWriter, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::task::Poll;

use clap::{Args, Subcommand};
use quorate_backup::{BackupError, NewFile, Reader};
use quorate_core::GroupId;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::oneshot;

use crate::args::Global;
use crate::commands::on_runtime;
use crate::connect;
use crate::exit::{Code, Failure, Outcome};
use crate::output::show;
use crate::views::hex;
use crate::views::snapshot::{GroupView, SnapshotView};

/// What can be done with a snapshot of a cluster.
#[derive(Debug, Subcommand)]
pub enum SnapshotCommand {
    /// Save the whole cluster to a file while it runs; `quorated restore` makes a new cluster of it
    Save(SaveArgs),
    /// Check such a file from end to end, and show what is in it; asks no node
    Inspect(InspectArgs),
}

/// What `snapshot save` takes.
#[derive(Debug, Args)]
pub struct SaveArgs {
    /// The file to write
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Write it even if there is such a file; that one stays until the new one is whole
    #[arg(long)]
    force: bool,
}

/// What `snapshot inspect` takes.
#[derive(Debug, Args)]
pub struct InspectArgs {
    /// The file
    #[arg(value_name = "FILE")]
    file: PathBuf,
}

/// Does it.
///
/// # Errors
/// It was not done.
pub fn run(global: &Global, command: SnapshotCommand) -> Outcome {
    match command {
        SnapshotCommand::Save(args) => on_runtime(save(global, args)),
        SnapshotCommand::Inspect(args) => {
            show(global.output, &inspect(&args.file)?)?;
            Ok(Code::Ok)
        }
    }
}

async fn save(global: &Global, args: SaveArgs) -> Outcome {
    let told = |error: io::Error| Failure::failed(format!("{}: {error}", args.file.display()));
    may_be_written(&args.file, args.force)?;
    let written = async {
        let mut to = BufWriter::new(NewFile::beside(&args.file).map_err(told)?);
        let mut backup = connect::admin(global)?.snapshot_save().await?;
        while let Some(piece) = backup.next().await? {
            to.write_all(&piece).map_err(told)?;
        }
        let new = to.into_inner().map_err(|error| told(error.into_error()))?;
        let whole = new.path().to_owned();
        let view = aside(move || inspect(&whole)).await??;
        Ok::<_, Failure>((new, view))
    };
    let (new, view) = tokio::select! {
        // Signals are listened for before there is a file that one would leave behind.
        biased;
        stopped = stopped() => return Err(stopped),
        written = written => written?,
    };
    new.keep(args.force).map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => taken(&args.file),
        _ => told(error),
    })?;
    show(global.output, &view)?;
    Ok(Code::Ok)
}

/// Does what takes long on a thread of its own, so that this one hears of signals. Where one ends the process, nobody waits for it.
async fn aside<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, Failure> {
    let (tell, told) = oneshot::channel();
    let thread = std::thread::Builder::new().name("aside".into()).spawn(move || tell.send(work()).is_ok());
    thread.map_err(|error| Failure::failed(format!("cannot start a thread: {error}")))?;
    told.await.map_err(|_| Failure::failed("the new file could not be checked to its end; report this"))
}

/// Returns when somebody wants this process to end, or hangs up: what is not whole has to go first.
async fn stopped() -> Failure {
    let ends = [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()];
    let heard = ends.into_iter().filter(|kind| !is_ignored(*kind)).filter_map(|kind| signal(kind).ok());
    let mut heard: Vec<Signal> = heard.collect();
    poll_fn(|context| match heard.iter_mut().any(|signal| signal.poll_recv(context).is_ready()) {
        true => Poll::Ready(()),
        false => Poll::Pending,
    })
    .await;
    Failure::failed("it was stopped; nothing was saved")
}

/// Whether this process was started to ignore that signal, as `nohup` does it: then it does.
fn is_ignored(kind: SignalKind) -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let ignored = ignored.and_then(|bits| u64::from_str_radix(bits.trim(), 16).ok()).unwrap_or(0);
    (ignored >> (kind.as_raw_value() - 1)) & 1 == 1
}

fn taken(file: &Path) -> Failure {
    Failure::failed(format!("{} exists; name another file, or give --force", file.display()))
}

/// Whether nothing is lost where that name is taken, but a file that may be: a device or a link is more than what can be read from it.
fn may_be_written(file: &Path, force: bool) -> Result<(), Failure> {
    match fs::symlink_metadata(file) {
        Ok(_) if !force => Err(taken(file)),
        Ok(there) if !there.is_file() => {
            Err(Failure::failed(format!("{} is no regular file, and is left as it is; name another", file.display())))
        }
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(Failure::failed(format!("{}: {error}", file.display())))
        }
        _ => Ok(()),
    }
}

/// Reads all of it; each shard's state has to have the digest that it says.
fn inspect(file: &Path) -> Result<SnapshotView, Failure> {
    let told = |problem: &dyn std::fmt::Display| Failure::failed(format!("{}: {problem}", file.display()));
    let opened = File::open(file).map_err(|error| told(&error))?;
    let bytes = opened.metadata().map_err(|error| told(&error))?.len();
    let mut reader = Reader::open(BufReader::new(opened)).map_err(|error| told(&error))?;
    let head = reader.head().clone();
    let mut view = SnapshotView {
        cluster_id: hex(&head.cluster_id),
        cluster_name: head.cluster_name,
        saved_at_us: head.saved_at_us,
        version: head.version,
        bytes,
        ..SnapshotView::default()
    };
    while let Some(group) = reader.next_group().map_err(|error| told(&error))? {
        let mut shown =
            GroupView { group: group.id.0, term: group.term.0, index: group.index.0, ..GroupView::default() };
        if group.id == GroupId::CONTROL {
            let mut rest = reader.group_data();
            io::copy(&mut rest.by_ref(), &mut io::sink()).map_err(|error| told(&BackupError::from(error)))?;
        } else {
            let shard = reader.shard().map_err(|error| told(&error))?;
            shown.keys = Some(shard.keys());
            shown.stamp_us = Some(shard.stamp().0);
            shown.policy_version = Some(shard.policies().version.0);
            shown.digest = Some(hex(&shard.digest().0.to_be_bytes()));
        }
        view.groups.push(shown);
    }
    Ok(view)
}

#[cfg(test)]
mod tests {
    use std::future::ready;
    use std::sync::mpsc;
    use std::time::Duration;

    use quorate_backup::{Group, Head, Writer};
    use quorate_core::{Arc, Index, Shard, ShardId, Term};

    use super::*;

    /// A cluster of two empty shards.
    fn saved() -> Vec<u8> {
        let head = Head { cluster_name: "quorate".into(), ..Head::default() };
        let mut writer = Writer::begin(vec![], &head).unwrap();
        for id in [1, 2] {
            writer.group(&Group { id: GroupId(id), term: Term(3), index: Index(40) }).unwrap();
            Shard::new(ShardId(id), Arc::WHOLE).capture().write(&mut writer.group_data()).unwrap();
        }
        writer.group(&Group { id: GroupId::CONTROL, term: Term(1), index: Index(2) }).unwrap();
        writer.data(b"agreements").unwrap();
        writer.end().unwrap()
    }

    #[test]
    fn what_was_to_be_ignored_stays_so() {
        // Rust itself has a process ignore that one.
        assert!(is_ignored(SignalKind::pipe()));
        assert!(!is_ignored(SignalKind::terminate()));
    }

    #[tokio::test]
    async fn while_a_file_is_checked_signals_are_heard() {
        let (goes_on, waits) = mpsc::channel::<()>();
        tokio::select! {
            biased;
            _ = aside(move || waits.recv_timeout(Duration::from_secs(60))) => panic!("nobody was heard meanwhile"),
            () = ready(()) => drop(goes_on),
        }
        assert_eq!(aside(|| 7).await, Ok(7));
    }

    #[test]
    fn what_is_no_file_is_left_alone() {
        let directory = tempfile::tempdir().unwrap();
        let at = |name: &str| directory.path().join(name);
        fs::write(at("old"), "old").unwrap();
        std::os::unix::fs::symlink(at("old"), at("link")).unwrap();
        let may = |name: &str, force| may_be_written(&at(name), force).map_err(|failure| failure.message);
        assert_eq!([may("new", false), may("new", true), may("old", true)], [Ok(()), Ok(()), Ok(())]);
        assert!(may("old", false).unwrap_err().contains("--force"));
        for other in [at("link"), directory.path().to_owned(), "/dev/null".into()] {
            assert!(may_be_written(&other, true).unwrap_err().message.contains("no regular file"), "{other:?}");
        }
    }

    #[test]
    fn a_file_is_shown_only_if_all_of_it_is_sound() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("backup");
        let bytes = saved();
        fs::write(&file, &bytes).unwrap();
        let view = inspect(&file).unwrap();
        assert_eq!(
            view.groups.iter().map(|group| (group.group, group.keys)).collect::<Vec<_>>(),
            [(1, Some(0)), (2, Some(0)), (0, None)]
        );
        for at in [0, 40, bytes.len() / 2, bytes.len() - 1] {
            let mut damaged = bytes.clone();
            damaged[at] ^= 4;
            fs::write(&file, damaged).unwrap();
            let failure = inspect(&file).unwrap_err();
            assert_eq!(failure.code, Code::Failed);
            assert!(
                failure.message.contains(if at == 0 { "no backup" } else { "damaged at byte" }),
                "{}",
                failure.message
            );
        }
    }
}
