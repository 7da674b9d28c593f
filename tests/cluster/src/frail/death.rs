//! A process that ends in the middle of a write, as `kill -9` would end it: nothing is flushed, nobody is told.
//!
//! ```text
//!  bytes:   before ─► half of them ─► in ─► the rest ─► the file synced ─► after
//!  a name:  before ─► the change ───► in ─► its directory synced ────────► after
//! ```
//!
//! Which write it is, is said by its kind and how many of that kind are still to come; so a seed repeats it.

use std::fmt;
use std::str::FromStr;

use rustix::process::{Signal, getpid, kill_process};

/// What a node writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Write {
    /// Entries and marks, at the end of the log.
    Append,
    /// The same with a vote among them.
    Vote,
    /// Zeros over what an interrupted append had left.
    Mend,
    /// The beginning of a new segment of the log.
    Segment,
    /// The name with which the log goes on in it.
    SegmentName,
    /// The end of an old segment.
    Purge,
    /// A piece of a snapshot.
    Snapshot,
    /// The name with which it counts.
    SnapshotName,
    /// Whose the data directory is.
    Member,
    /// The name with which that counts.
    MemberName,
}

/// How far a write has come when the process dies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moment {
    /// Nothing of it is done.
    Before,
    /// Half of its bytes are written; or a name is changed, and its directory not synced.
    In,
    /// All of it is synced, and nobody was told.
    After,
}

/// When a process dies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Death {
    /// How far it comes with the write.
    pub moment: Moment,
    /// In a write of that kind.
    pub write: Write,
    /// In the first one from now on, or the second, and so on.
    pub count: u64,
}

impl Write {
    /// All kinds.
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
            Write::Mend => "mend",
            Write::Segment => "segment",
            Write::SegmentName => "segment-name",
            Write::Purge => "purge",
            Write::Snapshot => "snapshot",
            Write::SnapshotName => "snapshot-name",
            Write::Member => "member",
            Write::MemberName => "member-name",
        }
    }

    /// What it is to write these bytes there, in a file that was created or opened as `path`.
    pub(super) fn of_bytes(path: &str, at: u64, bytes: &[u8]) -> Option<Write> {
        match path.split_once('/') {
            // A new segment has its state first, and then what is appended.
            Some(("log", "spare")) if at == 0 => Some(Write::Segment),
            Some(("log", _)) if bytes.iter().all(|byte| *byte == 0) => Some(Write::Mend),
            Some(("log", _)) if has_vote(bytes) => Some(Write::Vote),
            Some(("log", _)) => Some(Write::Append),
            Some(("snapshots", _)) => Some(Write::Snapshot),
            None => Some(Write::Member),
            _ => None,
        }
    }

    /// What it is to give a file that name.
    pub(super) fn of_name(path: &str) -> Option<Write> {
        match path.split_once('/') {
            Some(("log", _)) => Some(Write::SegmentName),
            Some(("snapshots", _)) => Some(Write::SnapshotName),
            None => Some(Write::MemberName),
            _ => None,
        }
    }

    /// What it is to take a file's name away.
    pub(super) fn of_removal(path: &str) -> Option<Write> {
        (path.starts_with("log/") && path != "log/spare").then_some(Write::Purge)
    }
}

/// Whether there is a vote among records of the log: its format is in `crates/node/src/log/record.rs`.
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
    /// All of them.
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
    /// Takes note of a write; the moment in it in which the process is to die, if it is this one.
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
        read().ok_or_else(|| format!("{text:?} is no death; one is `before append 3`, `in vote 1` or `after purge 2`"))
    }
}

/// Half of the bytes, about. Records of the log begin at multiples of four, and the zeros at their end are there without being written: so
/// this ends between two bytes of which neither is zero, where a record is torn.
pub(super) fn half(bytes: &[u8]) -> &[u8] {
    let middle = bytes.len() / 2;
    let tears = |at: &usize| !at.is_multiple_of(4) && bytes[at - 1] != 0 && bytes[*at] != 0;
    let at = (middle..bytes.len()).chain((1..middle).rev()).find(tears);
    &bytes[..at.unwrap_or(middle)]
}

/// Ends this process where it stands.
pub(super) fn die() -> ! {
    // It takes signals: it is this one.
    let _ = kill_process(getpid(), Signal::KILL);
    loop {
        std::thread::park();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_death_is_read_as_it_is_written() {
        for write in Write::ALL {
            for moment in Moment::ALL {
                let death = Death { moment, write, count: 17 };
                assert_eq!(death.to_string().parse(), Ok(death));
            }
        }
        assert!("in append".parse::<Death>().is_err() && "in bed 1".parse::<Death>().is_err());
    }

    #[test]
    fn half_a_write_tears_a_record() {
        let mark = [7, 8, 9, 9, 0, 0, 0, 0, 5, 0, 0, 0, 7, 0, 0, 0];
        assert_eq!(half(&[mark, mark].concat()).len(), 17);
        assert_eq!(half(&mark).len(), 3);
        assert_eq!(half(&[0; 8]).len(), 4);
    }

    #[test]
    fn it_comes_in_the_write_that_was_named() {
        let mut death = Some(Death { moment: Moment::In, write: Write::Vote, count: 2 });
        let writes = [Write::Append, Write::Vote, Write::Append, Write::Vote, Write::Vote];
        let struck = writes.map(|write| Death::count(&mut death, write));
        assert_eq!(struck, [None, None, None, Some(Moment::In), None]);
    }
}
