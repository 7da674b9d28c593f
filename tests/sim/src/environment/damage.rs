//! Corrupts the files of a stopped machine.
//!
//! No later record confirms a log's last batch, so damage to that batch looks like an interrupted write. Such damage is
//! never injected: it would remove acknowledged data, and no node could detect it. The simulated disk, which knows what
//! was written last, defines that region. A node must detect all other damage, including any damage to a segment that
//! has a successor. It must also detect a lost log tail that is longer than what it wrote in its last seconds: see
//! [`AgedLogEnd`].

use std::collections::BTreeMap;
use std::time::Duration;
use std::{fmt, io};

use quorate_core::GroupId;
use quorate_node::internals::disk::MemoryDisk;
use quorate_node::internals::log::Marks;
use quorate_node::internals::log::dump::LogDump;
use quorate_node::internals::settings;
use rand::RngExt as _;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;

use crate::common::runtime::runtime;

/// The corruption that was injected into one disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// The path of each corrupted file and the change made to it.
    pub files: Vec<(String, Change)>,
    /// Whether the damage cannot be repaired, so that the node must refuse to run.
    pub is_fatal: bool,
}

/// The contents of log segments at an earlier boot, by path.
pub type OldSegments = BTreeMap<String, Vec<u8>>;

/// A way to corrupt a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Flips the bit with this index.
    FlipBit(usize),
    /// Truncates the file to this length.
    Truncate(usize),
    /// Zeroes the 512-byte sector at this offset.
    ZeroSector(usize),
    /// Zeroes everything from this offset on.
    ZeroFrom(usize),
    /// Replaces the file with its earlier contents.
    Stale(Content),
}

/// The contents of a file. `Debug` prints only the length.
#[derive(Clone, PartialEq, Eq)]
pub struct Content(Vec<u8>);

impl fmt::Debug for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

impl Damage {
    /// Returns whether any file was replaced with its earlier contents.
    pub fn is_stale(&self) -> bool {
        self.files.iter().any(|(_, change)| matches!(change, Change::Stale(_)))
    }
}

impl Change {
    /// Draws a change within the written part of `bytes`. Returns `None` if all bytes are zero.
    fn draw(bytes: &[u8], random: &mut SmallRng) -> Option<Change> {
        let written = bytes.iter().rposition(|byte| *byte != 0)?;
        let at = random.random_range(0..=written);
        Some(match random.random_range(0..4) {
            0 => Change::Truncate(at),
            1 => Change::ZeroSector(at / 512 * 512),
            _ => Change::FlipBit(at * 8 + random.random_range(0..8)),
        })
    }

    fn apply(&self, bytes: &mut Vec<u8>) {
        match self {
            Change::FlipBit(bit) => bytes[bit / 8] ^= 1 << (bit % 8),
            Change::Truncate(length) => bytes.truncate(*length),
            Change::ZeroSector(from) => {
                let end_offset = bytes.len().min(self.end_offset());
                bytes[*from..end_offset].fill(0);
            }
            Change::ZeroFrom(from) => bytes[*from..].fill(0),
            Change::Stale(older) => bytes.clone_from(&older.0),
        }
    }

    /// Returns the offset from which the file is unchanged.
    fn end_offset(&self) -> usize {
        match self {
            Change::FlipBit(bit) => bit / 8 + 1,
            Change::Truncate(_) | Change::ZeroFrom(_) | Change::Stale(_) => usize::MAX,
            Change::ZeroSector(from) => from + 512,
        }
    }

    /// Returns whether a node may fail to detect this change, because it could look like an interrupted write or is
    /// outside the log segments. `newest` is the offset at which the file's unconfirmed tail starts.
    fn may_go_undetected(&self, path: &str, newest: usize) -> bool {
        !path.ends_with(".wal") || self.end_offset() > newest
    }
}

/// A node must detect the loss of any log data after which it kept running for this long.
const DETECTION_AGE: Duration = Duration::from_secs(8);

/// Tracks where a node's log ended at least `DETECTION_AGE` ago. The position comes from the disk, not from the log
/// reader: a reader that missed a loss would otherwise excuse its own bug.
#[derive(Debug, Default)]
pub struct AgedLogEnd {
    /// The uptime at the latest sample, and the segment and offset at which the log ended then.
    latest: Option<(Duration, (String, usize))>,
    aged: Option<(String, usize)>,
}

impl AgedLogEnd {
    /// Samples the end of the log at uptime `now`. Time in which the node cannot write does not count.
    pub fn sample(&mut self, disk: &MemoryDisk, now: Duration, cannot_write: bool) {
        if cannot_write {
            self.latest = None;
        } else if self.latest.as_ref().is_none_or(|(since, _)| now >= *since + DETECTION_AGE) {
            let end = newest_segment(disk).map(|path| (now, (path.clone(), disk.last_write_offset(&path))));
            self.aged = std::mem::replace(&mut self.latest, end).map(|(_, end)| end);
        }
    }

    /// With probability one half, zeroes the newest segment from a random offset in its aged part, if it has one.
    pub fn damage(&self, disk: &MemoryDisk, random: &mut SmallRng) -> Option<Damage> {
        let (path, end_offset) = self.aged.clone()?;
        if end_offset == 0 || newest_segment(disk)? != path || random.random() {
            return None;
        }
        let change = Change::ZeroFrom(random.random_range(0..end_offset));
        disk.corrupt(&path, |bytes| change.apply(bytes));
        Some(Damage { files: vec![(path, change)], is_fatal: true })
    }
}

/// Returns the path of the log's newest segment.
pub fn newest_segment(disk: &MemoryDisk) -> Option<String> {
    disk.paths().into_iter().rfind(|path| path.ends_with(".wal"))
}

/// Returns the offset at which a segment's unconfirmed tail starts. Only the newest segment has one: a successor
/// records where its predecessor ends, and is created only after the predecessor is fully synced.
fn unconfirmed_from(disk: &MemoryDisk, path: &str) -> usize {
    let is_newest = newest_segment(disk).is_some_and(|newest| newest == path);
    if is_newest { disk.last_write_offset(path) } else { usize::MAX }
}

/// The marks of each group in a log, or the error from reading the log.
pub type LogMarks = Result<Vec<(GroupId, Marks)>, String>;

/// Reads the log from a copy of `disk`.
pub fn read_log(disk: &MemoryDisk) -> LogMarks {
    let copy = disk.fork(0);
    runtime(0).block_on(async {
        let dump = LogDump::open(copy.mount().map_err(|error: io::Error| error.to_string())?).await;
        Ok(dump.map_err(|error| error.to_string())?.map(|dump| dump.groups()).unwrap_or_default())
    })
}

/// Draws the files to corrupt: one file, or all snapshots of one group, so that only other nodes still have one.
fn draw_files(paths: Vec<String>, random: &mut SmallRng) -> Option<Vec<String>> {
    let one = paths.choose(random)?.clone();
    let group = one.strip_suffix(".snap").and_then(|name| name.split_once('-')).map(|(group, _)| format!("{group}-"));
    let all = random.random::<bool>();
    Some(match group.filter(|_| all) {
        Some(group) => paths.into_iter().filter(|path| path.starts_with(&group)).collect(),
        None => vec![one],
    })
}

/// Returns whether the node must refuse to run, given how its log reads before and after the damage. Returns `None` if
/// the damage loses data in a way that no node could be expected to detect.
fn is_fatal(before: &LogMarks, after: &LogMarks, may_go_undetected: bool) -> Option<bool> {
    let is_missed = after.is_ok() && after != before;
    if is_missed && may_go_undetected { None } else { Some(is_missed || after.is_err()) }
}

/// Corrupts one or more files of an unmounted disk. Changes nothing and returns `None` if the drawn damage would be
/// undetectable.
pub fn inject(disk: &MemoryDisk, older: &OldSegments, sync: settings::Sync, random: &mut SmallRng) -> Option<Damage> {
    if random.random_range(0..4) > 0 {
        let stale = older.iter().find_map(|(path, bytes)| {
            let (now, written) = (disk.bytes(path), bytes.iter().rposition(|byte| *byte != 0)?);
            // Use only a segment that has grown. One that was truncated and rewritten may end at the same offset as
            // before, and then no node can tell the two versions apart.
            let has_grown = now != *bytes && now.starts_with(&bytes[..=written]);
            let stale = || vec![(path.clone(), Change::Stale(Content(bytes.clone())))];
            has_grown.then(|| apply_if_detectable(disk, sync, stale()))?
        });
        if stale.is_some() {
            return stale;
        }
    }
    let mut files = Vec::new();
    for path in draw_files(disk.paths(), random)? {
        let change = Change::draw(&disk.bytes(&path), random)?;
        files.push((path, change));
    }
    apply_if_detectable(disk, sync, files)
}

/// Applies the changes in `files`, unless the damage would be undetectable.
fn apply_if_detectable(disk: &MemoryDisk, sync: settings::Sync, files: Vec<(String, Change)>) -> Option<Damage> {
    let corrupt =
        |disk: &MemoryDisk| files.iter().for_each(|(path, change)| disk.corrupt(path, |bytes| change.apply(bytes)));
    let copy = disk.fork(0);
    corrupt(&copy);
    let before = read_log(disk);
    if before.is_err() {
        return None;
    }
    // With interval syncing, more than the last batch may be unsynced, so any loss could be an interrupted write.
    let may_go_undetected = sync == settings::Sync::Interval
        || files.iter().all(|(path, change)| change.may_go_undetected(path, unconfirmed_from(disk, path)));
    let is_fatal =
        is_fatal(&before, &read_log(&copy), may_go_undetected)? || files.iter().any(|(path, _)| path == "member");
    corrupt(disk);
    Some(Damage { files, is_fatal })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use quorate_core::{NodeId, Term};
    use quorate_node::internals::identity::{ClusterId, Identity};
    use quorate_node::internals::log::{Ballot, Log, LogSettings, SegmentId};
    use rand::SeedableRng as _;

    use super::*;

    #[test]
    fn sometimes_corrupts_all_snapshots_of_a_group() {
        let paths = ["member", "snapshots/g1-7.snap", "snapshots/g1-9.snap", "snapshots/g12-9.snap"].map(str::to_owned);
        let mut random = SmallRng::seed_from_u64(1);
        let drawn: BTreeSet<_> = (0..100).filter_map(|_| draw_files(paths.to_vec(), &mut random)).collect();
        let each = paths.iter().map(|path| vec![path.clone()]);
        let expected: BTreeSet<_> = each.chain([paths[1..3].to_vec()]).collect();
        assert_eq!(drawn, expected);
    }

    #[test]
    fn undetected_damage_is_fatal_unless_it_hits_last_write() {
        let marks = |groups| -> LogMarks { Ok((0..groups).map(|group| (GroupId(group), Marks::default())).collect()) };
        let (before, found) = (marks(2), Err("the log is corrupt".to_owned()));
        assert_eq!(
            [true, false].map(|may_go_undetected| is_fatal(&before, &marks(1), may_go_undetected)),
            [None, Some(true)]
        );
        assert_eq!(
            [true, false].map(|may_go_undetected| is_fatal(&before, &found, may_go_undetected)),
            [Some(true); 2]
        );
        assert_eq!(
            [true, false].map(|may_go_undetected| is_fatal(&before, &before, may_go_undetected)),
            [Some(false); 2]
        );

        let (segment, newest) = ("log/00000001.wal", 1_000);
        let may_go_undetected = |change: Change| change.may_go_undetected(segment, newest);
        assert_eq!([1_000 * 8 - 1, 1_000 * 8].map(|bit| may_go_undetected(Change::FlipBit(bit))), [false, true]);
        assert!(
            may_go_undetected(Change::Truncate(0))
                && may_go_undetected(Change::ZeroSector(512))
                && !may_go_undetected(Change::ZeroSector(0))
        );
        assert!(Change::FlipBit(0).may_go_undetected("member", newest));
    }

    #[test]
    fn segment_with_successor_has_no_unconfirmed_tail() {
        let (disk, paths) = (MemoryDisk::new(1), [1, 2].map(|number| SegmentId(number).path()));
        runtime(1).block_on(async {
            let (mounted, segments) = (disk.mount().unwrap(), paths.clone());
            let written = mounted.run(move |files| {
                files.make_dir("log")?;
                segments.iter().try_for_each(|path| files.create(path)?.write_at(7, b"a batch"))
            });
            written.await.unwrap();
        });
        let may_go_undetected =
            |path: &String| Change::Truncate(0).may_go_undetected(path, unconfirmed_from(&disk, path));
        assert_eq!(paths.each_ref().map(|path| unconfirmed_from(&disk, path)), [usize::MAX, 7]);
        assert_eq!(paths.each_ref().map(may_go_undetected), [false, true]);
    }

    #[test]
    fn stale_segment_from_earlier_boot_is_fatal() {
        let disk = MemoryDisk::new(1);
        let vote_in = |term| {
            runtime(1).block_on(async {
                let identity = Identity { cluster: ClusterId(7), node: NodeId(1) };
                let small = LogSettings { segment_bytes: 1 << 16, ..LogSettings::default() };
                let log = Log::open(disk.mount().unwrap(), identity, small).await.unwrap();
                let ballot = Ballot { term: Term(term), node: NodeId(1), committed: true };
                log.group(GroupId(1)).save_vote(ballot).await.unwrap();
                // Closing the log also records its synced position.
                log.close().await;
            });
            disk.kill();
        };
        vote_in(1);
        let path = SegmentId(1).path();
        let older = Content(disk.bytes(&path));
        vote_in(2);
        let damage = apply_if_detectable(&disk, settings::Sync::Always, vec![(path, Change::Stale(older))]).unwrap();
        assert!(damage.is_fatal && damage.is_stale());
    }
}
