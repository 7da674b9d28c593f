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
pub enum Write {
    /// Appending entries and marks to the log.
    Append,
    /// An append that includes a Raft vote.
    Vote,
    /// Zeroing the remains of an interrupted append during recovery.
    Mend,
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
pub enum Moment {
    /// Before the write has any effect.
    Before,
    /// After half of the bytes are written, or after a rename or removal but before the directory is synced.
    In,
    /// After the write is synced, but before the caller learns of it.
    After,
}

/// Specifies when a process crashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Death {
    /// The stage of the write at which to crash.
    pub moment: Moment,
    /// The kind of write during which to crash.
    pub write: Write,
    /// Which write of that kind, counting from now: 1 is the next one.
    pub count: u64,
}

impl Write {
    /// All kinds of write.
    pub const ALL: [Write; 10] = [
        Write::Append,
        Write::Vote,
        Write::Mend,
        Write::Segment,
        Write::SegmentName,
        Write::Purge,
        Write::Snapshot,
        Write::SnapshotName,
        Write::Member,
        Write::MemberName,
    ];

    fn word(self) -> &'static str {
        match self {
            Write::Append => "append",
            Write::Vote => "vote",
            Write::Mend => "repair",
            Write::Segment => "segment",
            Write::SegmentName => "segment-name",
            Write::Purge => "purge",
            Write::Snapshot => "snapshot",
            Write::SnapshotName => "snapshot-name",
            Write::Member => "member",
            Write::MemberName => "member-name",
        }
    }

    /// Classifies a write of `bytes` at offset `at` to the file that was created or opened as `path`.
    pub(super) fn of_bytes(path: &str, at: u64, bytes: &[u8]) -> Option<Write> {
        match path.split_once('/') {
            // A new segment's header is written at offset 0 of the spare file; later writes are appends.
            Some(("log", "spare")) if at == 0 => Some(Write::Segment),
            Some(("log", _)) if bytes.iter().all(|byte| *byte == 0) => Some(Write::Mend),
            Some(("log", _)) if has_vote(bytes) => Some(Write::Vote),
            Some(("log", _)) => Some(Write::Append),
            Some(("snapshots", _)) => Some(Write::Snapshot),
            None => Some(Write::Member),
            _ => None,
        }
    }

    /// Classifies a rename to `path`.
    pub(super) fn of_name(path: &str) -> Option<Write> {
        match path.split_once('/') {
            Some(("log", _)) => Some(Write::SegmentName),
            Some(("snapshots", _)) => Some(Write::SnapshotName),
            None => Some(Write::MemberName),
            _ => None,
        }
    }

    /// Classifies the removal of `path`.
    pub(super) fn of_removal(path: &str) -> Option<Write> {
        (path.starts_with("log/") && path != "log/spare").then_some(Write::Purge)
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

impl Moment {
    /// All stages.
    pub const ALL: [Moment; 3] = [Moment::Before, Moment::In, Moment::After];

    fn word(self) -> &'static str {
        match self {
            Moment::Before => "before",
            Moment::In => "in",
            Moment::After => "after",
        }
    }
}

impl Death {
    /// Counts one write against the armed crash point. Returns the stage at which to crash if this is the chosen write.
    pub(super) fn count(death: &mut Option<Death>, write: Write) -> Option<Moment> {
        let due = death.as_mut().filter(|death| death.write == write)?;
        due.count = due.count.saturating_sub(1);
        if due.count > 0 { None } else { death.take().map(|death| death.moment) }
    }
}

impl fmt::Display for Death {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.moment.word(), self.write.word(), self.count)
    }
}

impl FromStr for Death {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let words: Vec<&str> = text.split(' ').collect();
        let read = || {
            let [moment, write, count] = words[..] else { return None };
            let moment = Moment::ALL.into_iter().find(|known| known.word() == moment)?;
            let write = Write::ALL.into_iter().find(|known| known.word() == write)?;
            Some(Death { moment, write, count: count.parse().ok()? })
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
pub(super) fn die() -> ! {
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
        for write in Write::ALL {
            for moment in Moment::ALL {
                let death = Death { moment, write, count: 17 };
                assert_eq!(death.to_string().parse(), Ok(death));
            }
        }
        assert!("in append".parse::<Death>().is_err() && "in bed 1".parse::<Death>().is_err());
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
        let mut death = Some(Death { moment: Moment::In, write: Write::Vote, count: 2 });
        let writes = [Write::Append, Write::Vote, Write::Append, Write::Vote, Write::Vote];
        let struck = writes.map(|write| Death::count(&mut death, write));
        assert_eq!(struck, [None, None, None, Some(Moment::In), None]);
    }
}
