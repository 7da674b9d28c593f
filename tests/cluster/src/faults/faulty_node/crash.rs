//! Crash points: the process kills itself with SIGKILL during a chosen write, without flushing or replying.
//!
//! ```text
//!  data write:       before ─► half of the bytes ─► in ─► the rest ─► file synced ─► after
//!  rename, removal:  before ─► the change ────────► in ─► directory synced ────────► after
//! ```
//!
//! A crash point names a kind of write and how many writes of that kind to wait for, so a seed reproduces it.

use std::fmt;
use std::str::FromStr;

use rustix::process::{Signal, getpid, kill_process};

/// The kinds of write that a node makes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteKind {
    /// Appending entries and marks to the log.
    Append,
    /// An append that includes a Raft vote.
    Vote,
    /// Zeroing the remains of an interrupted append during recovery.
    Repair,
    /// Writing the sync checkpoint to the newest segment's marker file.
    Checkpoint,
    /// Writing the header of a new log segment.
    Segment,
    /// Renaming a new log segment into place.
    SegmentName,
    /// Deleting an old log segment.
    Purge,
    /// Writing a chunk of a snapshot file.
    Snapshot,
    /// Renaming a finished snapshot file into place.
    SnapshotName,
    /// Writing the member file, which records the node's identity.
    Member,
    /// Renaming the member file into place.
    MemberName,
}

/// The stage of a write at which the process crashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Before the write has any effect.
    Before,
    /// After half of the bytes are written, or after a rename or removal but before the directory is synced.
    In,
    /// After the write is synced, but before the caller learns of it.
    After,
}

/// Specifies when a process crashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CrashPoint {
    /// The stage of the write at which to crash.
    pub stage: Stage,
    /// The kind of write during which to crash.
    pub write: WriteKind,
    /// Which write of that kind, counting from now: 1 is the next one.
    pub count: u64,
}

impl WriteKind {
    /// All kinds of write.
    pub const ALL: [WriteKind; 11] = [
        WriteKind::Append,
        WriteKind::Vote,
        WriteKind::Repair,
        WriteKind::Checkpoint,
        WriteKind::Segment,
        WriteKind::SegmentName,
        WriteKind::Purge,
        WriteKind::Snapshot,
        WriteKind::SnapshotName,
        WriteKind::Member,
        WriteKind::MemberName,
    ];

    fn word(self) -> &'static str {
        match self {
            WriteKind::Append => "append",
            WriteKind::Vote => "vote",
            WriteKind::Repair => "repair",
            WriteKind::Checkpoint => "checkpoint",
            WriteKind::Segment => "segment",
            WriteKind::SegmentName => "segment-name",
            WriteKind::Purge => "purge",
            WriteKind::Snapshot => "snapshot",
            WriteKind::SnapshotName => "snapshot-name",
            WriteKind::Member => "member",
            WriteKind::MemberName => "member-name",
        }
    }

    /// Classifies a write of `bytes` at offset `at` to the file that was created or opened as `path`.
    pub(super) fn of_bytes(path: &str, at: u64, bytes: &[u8]) -> Option<WriteKind> {
        match path.split_once('/') {
            // A new segment's header is written at offset 0 of the spare file; later writes are appends.
            Some(("log", "spare")) if at == 0 => Some(WriteKind::Segment),
            Some(("log", name)) if name.ends_with(".newest") => Some(WriteKind::Checkpoint),
            Some(("log", _)) if bytes.iter().all(|byte| *byte == 0) => Some(WriteKind::Repair),
            Some(("log", _)) if has_vote(bytes) => Some(WriteKind::Vote),
            Some(("log", _)) => Some(WriteKind::Append),
            Some(("snapshots", _)) => Some(WriteKind::Snapshot),
            None => Some(WriteKind::Member),
            _ => None,
        }
    }

    /// Classifies a rename to `path`.
    pub(super) fn of_name(path: &str) -> Option<WriteKind> {
        match path.split_once('/') {
            Some(("log", _)) => Some(WriteKind::SegmentName),
            Some(("snapshots", _)) => Some(WriteKind::SnapshotName),
            None => Some(WriteKind::MemberName),
            _ => None,
        }
    }

    /// Classifies the removal of `path`.
    pub(super) fn of_removal(path: &str) -> Option<WriteKind> {
        (path.starts_with("log/") && path != "log/spare").then_some(WriteKind::Purge)
    }
}

/// Returns true if the log records include a vote. The record format is in `crates/node/src/log/record.rs`.
fn has_vote(mut records: &[u8]) -> bool {
    const HEAD: usize = 36;
    const VOTE: u8 = 2;
    while let Some(head) = records.first_chunk::<HEAD>() {
        if head[32] == VOTE {
            return true;
        }
        let payload = u32::from_le_bytes([head[4], head[5], head[6], head[7]]) as usize;
        records = records.get((HEAD + payload).next_multiple_of(4)..).unwrap_or_default();
    }
    false
}

impl Stage {
    /// All stages.
    pub const ALL: [Stage; 3] = [Stage::Before, Stage::In, Stage::After];

    fn word(self) -> &'static str {
        match self {
            Stage::Before => "before",
            Stage::In => "in",
            Stage::After => "after",
        }
    }
}

impl CrashPoint {
    /// Counts one write against the armed crash point. Returns the stage at which to crash if this is the chosen write.
    pub(super) fn count(crash: &mut Option<CrashPoint>, write: WriteKind) -> Option<Stage> {
        let due = crash.as_mut().filter(|crash| crash.write == write)?;
        due.count = due.count.saturating_sub(1);
        if due.count > 0 { None } else { crash.take().map(|crash| crash.stage) }
    }
}

impl fmt::Display for CrashPoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.stage.word(), self.write.word(), self.count)
    }
}

impl FromStr for CrashPoint {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let words: Vec<&str> = text.split(' ').collect();
        let read = || {
            let [stage, write, count] = words[..] else { return None };
            let stage = Stage::ALL.into_iter().find(|known| known.word() == stage)?;
            let write = WriteKind::ALL.into_iter().find(|known| known.word() == write)?;
            Some(CrashPoint { stage, write, count: count.parse().ok()? })
        };
        read().ok_or_else(|| {
            format!("{text:?} is not a crash point; examples: `before append 3`, `in vote 1` or `after purge 2`")
        })
    }
}

/// Returns about the first half of `bytes`, cut so that a record is really torn. Log records start at multiples of four
/// and unwritten space reads as zeros, so the cut is unaligned and between two nonzero bytes.
pub(super) fn half(bytes: &[u8]) -> &[u8] {
    let middle = bytes.len() / 2;
    let tears = |at: &usize| !at.is_multiple_of(4) && bytes[at - 1] != 0 && bytes[*at] != 0;
    let at = (middle..bytes.len()).chain((1..middle).rev()).find(tears);
    &bytes[..at.unwrap_or(middle)]
}

/// Kills this process with SIGKILL.
pub(super) fn crash_now() -> ! {
    // A process can always signal itself.
    let _ = kill_process(getpid(), Signal::KILL);
    loop {
        std::thread::park();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crash_point_round_trips_through_text() {
        for write in WriteKind::ALL {
            for stage in Stage::ALL {
                let crash = CrashPoint { stage, write, count: 17 };
                assert_eq!(crash.to_string().parse(), Ok(crash));
            }
        }
        assert!("in append".parse::<CrashPoint>().is_err() && "in bed 1".parse::<CrashPoint>().is_err());
    }

    #[test]
    fn checkpoint_is_no_append() {
        let kind = |path| WriteKind::of_bytes(path, 0, &[1; 12]);
        assert_eq!(kind("log/00000002.newest"), Some(WriteKind::Checkpoint));
        assert_eq!(kind("log/00000002.wal"), Some(WriteKind::Append));
    }

    #[test]
    fn half_write_tears_a_record() {
        let mark = [7, 8, 9, 9, 0, 0, 0, 0, 5, 0, 0, 0, 7, 0, 0, 0];
        assert_eq!(half(&[mark, mark].concat()).len(), 17);
        assert_eq!(half(&mark).len(), 3);
        assert_eq!(half(&[0; 8]).len(), 4);
    }

    #[test]
    fn crash_fires_on_the_chosen_write() {
        let mut crash = Some(CrashPoint { stage: Stage::In, write: WriteKind::Vote, count: 2 });
        let writes = [WriteKind::Append, WriteKind::Vote, WriteKind::Append, WriteKind::Vote, WriteKind::Vote];
        let struck = writes.map(|write| CrashPoint::count(&mut crash, write));
        assert_eq!(struck, [None, None, None, Some(Stage::In), None]);
    }
}
