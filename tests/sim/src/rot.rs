//! Rot: what becomes of a stopped machine's files while nobody looks.
//!
//! A log's last batch is vouched for by nothing that comes after it, so that damage to it cannot be told from a write that was
//! interrupted. Such damage is not done here: it would take away what the node has acknowledged, and no node could know. What it may be is
//! for the disk to say, which knows what was written last; all other damage a node has to find, and any to a segment that another follows.
//! So it has where the end of its log is gone, and more of it than it wrote in its last seconds: see [`Aging`].

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::time::Duration;

use quorate_core::GroupId;
use quorate_node::disk::MemoryDisk;
use quorate_node::log::Marks;
use quorate_node::log::dump::LogDump;
use quorate_node::settings;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;

use crate::machine::runtime;

/// What became of a disk's files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// Each of them, and what it has lost or confused.
    pub files: Vec<(String, Change)>,
    /// Nothing can be made good for it on the node itself: it must not run.
    pub is_fatal: bool,
}

/// Segments of a log by their paths, each as it was at an earlier start.
pub type Older = BTreeMap<String, Vec<u8>>;

/// What is done to a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// One bit is another.
    Bit(usize),
    /// All from there on is gone.
    CutAt(usize),
    /// A sector from there on is empty.
    Blank(usize),
    /// All from there on is empty.
    BlankFrom(usize),
    /// It is what it once was.
    Stale(Content),
}

/// The bytes of a file, which nobody wants to read.
#[derive(Clone, PartialEq, Eq)]
pub struct Content(Vec<u8>);

impl fmt::Debug for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

impl Damage {
    /// Whether a file is an older one.
    pub fn is_stale(&self) -> bool {
        self.files.iter().any(|(_, what)| matches!(what, Change::Stale(_)))
    }
}

impl Change {
    /// One that touches something that was written.
    fn draw(bytes: &[u8], random: &mut SmallRng) -> Option<Change> {
        let written = bytes.iter().rposition(|byte| *byte != 0)?;
        let at = random.random_range(0..=written);
        Some(match random.random_range(0..4) {
            0 => Change::CutAt(at),
            1 => Change::Blank(at / 512 * 512),
            _ => Change::Bit(at * 8 + random.random_range(0..8)),
        })
    }

    fn make(&self, bytes: &mut Vec<u8>) {
        match self {
            Change::Bit(bit) => bytes[bit / 8] ^= 1 << (bit % 8),
            Change::CutAt(length) => bytes.truncate(*length),
            Change::Blank(from) => {
                let upto = bytes.len().min(self.upto());
                bytes[*from..upto].fill(0);
            }
            Change::BlankFrom(from) => bytes[*from..].fill(0),
            Change::Stale(older) => bytes.clone_from(&older.0),
        }
    }

    /// All after that is as it was.
    fn upto(&self) -> usize {
        match self {
            Change::Bit(bit) => bit / 8 + 1,
            Change::CutAt(_) | Change::BlankFrom(_) | Change::Stale(_) => usize::MAX,
            Change::Blank(from) => from + 512,
        }
    }

    /// Whether it may pass for a write that was interrupted, in a file of which nothing vouches for what stands from `newest` on.
    fn may_pass(&self, path: &str, newest: usize) -> bool {
        !path.ends_with(".wal") || self.upto() > newest
    }
}

/// A node that has run for so long since it wrote something must miss it, whatever else is gone.
const LAST_SECONDS: Duration = Duration::from_secs(8);

/// How far a node's log went before its last seconds. Only the disk is asked for that: a reader of logs that misses a loss would excuse
/// itself.
#[derive(Debug, Default)]
pub struct Aging {
    /// When it was last looked, and where the log ended then.
    young: Option<(Duration, (String, usize))>,
    old: Option<(String, usize)>,
}

impl Aging {
    /// The node was started so long ago. Time in which it is kept from writing does not count.
    pub fn pass(&mut self, disk: &MemoryDisk, now: Duration, is_hindered: bool) {
        if is_hindered {
            self.young = None;
        } else if self.young.as_ref().is_none_or(|(since, _)| now >= *since + LAST_SECONDS) {
            let end = newest_segment(disk).map(|path| (now, (path.clone(), disk.newest(&path))));
            self.old = std::mem::replace(&mut self.young, end).map(|(_, end)| end);
        }
    }

    /// As often as not, takes the end of the log away from some old place on, if its newest segment has one.
    pub fn damage(&self, disk: &MemoryDisk, random: &mut SmallRng) -> Option<Damage> {
        let (path, upto) = self.old.clone()?;
        if upto == 0 || newest_segment(disk)? != path || random.random() {
            return None;
        }
        let what = Change::BlankFrom(random.random_range(0..upto));
        disk.rot(&path, |bytes| what.make(bytes));
        Some(Damage { files: vec![(path, what)], is_fatal: true })
    }
}

/// The newest segment of the log.
pub fn newest_segment(disk: &MemoryDisk) -> Option<String> {
    disk.paths().into_iter().rfind(|path| path.ends_with(".wal"))
}

/// From where on nothing vouches for what stands in a file of the log. Of a segment that another follows, that one says where it ends, and was
/// begun once all of it was on disk.
fn unvouched(disk: &MemoryDisk, path: &str) -> usize {
    let is_newest = newest_segment(disk).is_some_and(|newest| newest == path);
    if is_newest { disk.newest(path) } else { usize::MAX }
}

/// What a log says, if it can be read.
pub type Said = Result<Vec<(GroupId, Marks)>, String>;

/// What the log on that disk says.
pub fn log(disk: &MemoryDisk) -> Said {
    let copy = disk.fork(0);
    runtime(0).block_on(async {
        let dump = LogDump::open(copy.mount().map_err(|error: io::Error| error.to_string())?).await;
        Ok(dump.map_err(|error| error.to_string())?.map(|dump| dump.groups()).unwrap_or_default())
    })
}

/// One file, or every snapshot of one group: then only other nodes have any.
fn draw(paths: Vec<String>, random: &mut SmallRng) -> Option<Vec<String>> {
    let one = paths.choose(random)?.clone();
    let group = one.strip_suffix(".snap").and_then(|name| name.split_once('-')).map(|(group, _)| format!("{group}-"));
    let all = random.random::<bool>();
    Some(match group.filter(|_| all) {
        Some(group) => paths.into_iter().filter(|path| path.starts_with(&group)).collect(),
        None => vec![one],
    })
}

/// Whether damage after which a log says something else, or nothing, is such that its node must not run; none where it may be that no node
/// can know of it.
fn is_fatal(before: &Said, after: &Said, may_pass: bool) -> Option<bool> {
    let is_missed = after.is_ok() && after != before;
    if is_missed && may_pass { None } else { Some(is_missed || after.is_err()) }
}

/// Damages a file or some of a disk that nobody uses, if it can be done so that a node can know.
pub fn damage(disk: &MemoryDisk, older: &Older, sync: settings::Sync, random: &mut SmallRng) -> Option<Damage> {
    if random.random_range(0..4) > 0 {
        let stale = older.iter().find_map(|(path, bytes)| {
            let (now, written) = (disk.bytes(path), bytes.iter().rposition(|byte| *byte != 0)?);
            // What was lost and written anew may end where it did before: then no node can tell the one from the other.
            let has_grown = now != *bytes && now.starts_with(&bytes[..=written]);
            let stale = || vec![(path.clone(), Change::Stale(Content(bytes.clone())))];
            has_grown.then(|| spoil(disk, sync, stale()))?
        });
        if stale.is_some() {
            return stale;
        }
    }
    let mut files = Vec::new();
    for path in draw(disk.paths(), random)? {
        let what = Change::draw(&disk.bytes(&path), random)?;
        files.push((path, what));
    }
    spoil(disk, sync, files)
}

/// Changes files so, if a node can know.
fn spoil(disk: &MemoryDisk, sync: settings::Sync, files: Vec<(String, Change)>) -> Option<Damage> {
    let rot = |disk: &MemoryDisk| files.iter().for_each(|(path, what)| disk.rot(path, |bytes| what.make(bytes)));
    let copy = disk.fork(0);
    rot(&copy);
    let before = log(disk);
    if before.is_err() {
        return None;
    }
    // Where the log is synced at intervals, more than its last batch may have been on its way.
    let may_pass =
        sync == settings::Sync::Interval || files.iter().all(|(path, what)| what.may_pass(path, unvouched(disk, path)));
    let is_fatal = is_fatal(&before, &log(&copy), may_pass)? || files.iter().any(|(path, _)| path == "member");
    rot(disk);
    Some(Damage { files, is_fatal })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use quorate_core::{NodeId, Term};
    use quorate_node::identity::{ClusterId, Identity};
    use quorate_node::log::{Ballot, Log, LogSettings, SegmentId};
    use rand::SeedableRng;

    use super::*;

    #[test]
    fn all_snapshots_of_a_group_rot_at_once_now_and_then() {
        let paths = ["member", "snapshots/g1-7.snap", "snapshots/g1-9.snap", "snapshots/g12-9.snap"].map(str::to_owned);
        let mut random = SmallRng::seed_from_u64(1);
        let drawn: BTreeSet<_> = (0..100).filter_map(|_| draw(paths.to_vec(), &mut random)).collect();
        let each = paths.iter().map(|path| vec![path.clone()]);
        let expected: BTreeSet<_> = each.chain([paths[1..3].to_vec()]).collect();
        assert_eq!(drawn, expected);
    }

    #[test]
    fn damage_that_is_missed_is_no_excuse_unless_it_is_to_the_last_write() {
        let said = |groups| -> Said { Ok((0..groups).map(|group| (GroupId(group), Marks::default())).collect()) };
        let (before, found) = (said(2), Err("it is rotten".to_owned()));
        assert_eq!([true, false].map(|may_pass| is_fatal(&before, &said(1), may_pass)), [None, Some(true)]);
        assert_eq!([true, false].map(|may_pass| is_fatal(&before, &found, may_pass)), [Some(true); 2]);
        assert_eq!([true, false].map(|may_pass| is_fatal(&before, &before, may_pass)), [Some(false); 2]);

        let (segment, newest) = ("log/00000001.wal", 1_000);
        let may_pass = |what: Change| what.may_pass(segment, newest);
        assert_eq!([1_000 * 8 - 1, 1_000 * 8].map(|bit| may_pass(Change::Bit(bit))), [false, true]);
        assert!(may_pass(Change::CutAt(0)) && may_pass(Change::Blank(512)) && !may_pass(Change::Blank(0)));
        assert!(Change::Bit(0).may_pass("member", newest));
    }

    #[test]
    fn what_another_segment_follows_passes_for_nothing() {
        let (disk, paths) = (MemoryDisk::new(1), [1, 2].map(|number| SegmentId(number).path()));
        runtime(1).block_on(async {
            let (mounted, segments) = (disk.mount().unwrap(), paths.clone());
            let written = mounted.run(move |files| {
                files.make_dir("log")?;
                segments.iter().try_for_each(|path| files.create(path)?.write_at(7, b"a batch"))
            });
            written.await.unwrap();
        });
        let may_pass = |path: &String| Change::CutAt(0).may_pass(path, unvouched(&disk, path));
        assert_eq!(paths.each_ref().map(|path| unvouched(&disk, path)), [usize::MAX, 7]);
        assert_eq!(paths.each_ref().map(may_pass), [false, true]);
    }

    #[test]
    fn a_segment_of_an_earlier_start_is_found() {
        let disk = MemoryDisk::new(1);
        let vote_in = |term| {
            runtime(1).block_on(async {
                let identity = Identity { cluster: ClusterId(7), node: NodeId(1) };
                let small = LogSettings { segment_bytes: 1 << 16, ..LogSettings::default() };
                let log = Log::open(disk.mount().unwrap(), identity, small).await.unwrap();
                let ballot = Ballot { term: Term(term), node: NodeId(1), committed: true };
                log.group(GroupId(1)).save_vote(ballot).await.unwrap();
                // That also notes how far it is synced.
                log.close().await;
            });
            disk.kill();
        };
        vote_in(1);
        let path = SegmentId(1).path();
        let older = Content(disk.bytes(&path));
        vote_in(2);
        let damage = spoil(&disk, settings::Sync::Always, vec![(path, Change::Stale(older))]).unwrap();
        assert!(damage.is_fatal && damage.is_stale());
    }
}
