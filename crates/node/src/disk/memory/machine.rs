//! The state of an in-memory disk: its files and names, which of their changes are durable, and what a crash loses.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::SmallRng;

use crate::disk::torn::torn;

/// Faults to inject. All are off by default.
#[derive(Clone, Debug, Default)]
pub struct Faults {
    /// The power fails after this many more mutating operations (write, sync, create, rename, remove, …).
    pub power_after: Option<u64>,
    /// One sync fails after this many successful ones. Later syncs succeed, but the writes that the failed sync covered
    /// are still lost at the next crash, as on Linux.
    pub sync_fails_after: Option<u64>,
    /// Reads fail from the given byte offset on, in files whose path contains the given text.
    pub unreadable: Option<(String, usize)>,
    /// The maximum total size of all files, in bytes.
    pub capacity: Option<u64>,
    /// The minimum and maximum duration of a job, in virtual time.
    pub latency: Option<(Duration, Duration)>,
}

#[derive(Clone)]
pub(super) struct Machine {
    /// Counts the machine's restarts. Handles from an earlier boot are invalid.
    pub(super) boot: u64,
    pub(super) mounted: bool,
    pub(super) dead: bool,
    pub(super) faults: Faults,
    pub(super) random: SmallRng,
    pub(super) changes: u64,
    pub(super) syncs: u64,
    pub(super) was_full: bool,
    pub(super) inodes: BTreeMap<u64, Inode>,
    pub(super) next_inode: u64,
    pub(super) names: BTreeMap<String, Node>,
    pub(super) durable_names: BTreeMap<String, Node>,
    /// Directory changes that no directory sync has covered yet, in order.
    pub(super) pending_names: Vec<DirChange>,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Node {
    Dir,
    File(u64),
}

#[derive(Clone)]
pub(super) struct DirChange {
    pub(super) dir: String,
    pub(super) take: Option<String>,
    pub(super) put: Option<(String, Node)>,
}

#[derive(Clone, Default)]
pub(super) struct Inode {
    pub(super) now: Vec<u8>,
    pub(super) durable: Vec<u8>,
    pub(super) pending: Vec<Write>,
    /// The offset of the last write that contained a nonzero byte; 0 if that write may have been lost.
    pub(super) last_write_offset: usize,
}

#[derive(Clone)]
pub(super) enum Write {
    Bytes { at: usize, bytes: Vec<u8> },
    Len(usize),
}

impl Machine {
    pub(super) fn restart(&mut self) {
        self.boot += 1;
        self.mounted = false;
        self.dead = false;
        self.faults = Faults::default();
    }

    /// Fails if the power is off or the handle is from an earlier boot. Every operation starts with this check.
    pub(super) fn check_alive(&self, boot: u64) -> io::Result<()> {
        if self.dead || self.boot != boot { Err(io::Error::other("the machine has no power")) } else { Ok(()) }
    }

    /// Counts a mutating operation, and cuts the power if a failure is scheduled for it.
    pub(super) fn change(&mut self, boot: u64) -> io::Result<()> {
        self.check_alive(boot)?;
        self.changes += 1;
        if let Some(left) = &mut self.faults.power_after {
            match left.checked_sub(1) {
                Some(less) => *left = less,
                None => self.dead = true,
            }
        }
        self.check_alive(boot)
    }

    /// Counts a sync. Returns false if this sync is scheduled to fail.
    pub(super) fn sync(&mut self, boot: u64) -> io::Result<bool> {
        self.change(boot)?;
        self.syncs += 1;
        Ok(match &mut self.faults.sync_fails_after {
            None => true,
            Some(0) => {
                self.faults.sync_fails_after = None;
                false
            }
            Some(left) => {
                *left -= 1;
                true
            }
        })
    }

    /// Returns the total size of all files. Removed files do not count.
    pub(super) fn used(&self) -> u64 {
        let files = self.names.values().filter_map(|node| match node {
            Node::File(inode) => self.inodes.get(inode),
            Node::Dir => None,
        });
        files.map(|inode| inode.now.len() as u64).sum()
    }

    pub(super) fn inode_of(&self, path: &str) -> Option<u64> {
        match self.names.get(path) {
            Some(Node::File(inode)) => Some(*inode),
            _ => None,
        }
    }

    pub(super) fn file(&mut self, inode: u64) -> &mut Inode {
        self.inodes.entry(inode).or_default()
    }

    pub(super) fn rename(&mut self, take: Option<&str>, put: Option<(&str, Node)>) {
        let dir = take.or(put.map(|(path, _)| path)).map(parent).unwrap_or_default().to_string();
        let change =
            DirChange { dir, take: take.map(String::from), put: put.map(|(path, node)| (path.to_string(), node)) };
        change.apply(&mut self.names);
        self.pending_names.push(change);
    }

    pub(super) fn has_dir(&self, dir: &str) -> io::Result<()> {
        if dir.is_empty() || self.names.get(dir) == Some(&Node::Dir) { Ok(()) } else { Err(missing(dir)) }
    }

    /// Simulates a crash: in each directory, only a random prefix of the unsynced directory changes survives.
    pub(super) fn lose_unsynced_names(&mut self) {
        let mut kept: BTreeMap<String, u64> = BTreeMap::new();
        for change in &self.pending_names {
            *kept.entry(change.dir.clone()).or_default() += 1;
        }
        for count in kept.values_mut() {
            *count = self.random.random_range(0..=*count);
        }
        for change in std::mem::take(&mut self.pending_names) {
            if let Some(left) = kept.get_mut(&change.dir).filter(|left| **left > 0) {
                *left -= 1;
                change.apply(&mut self.durable_names);
            }
        }
        self.names = self.durable_names.clone();
    }

    pub(super) fn drop_orphans(&mut self) {
        let dirs: Vec<String> = self.names.iter().filter(|(_, n)| **n == Node::Dir).map(|(p, _)| p.clone()).collect();
        self.names.retain(|path, _| parent(path).is_empty() || dirs.iter().any(|dir| dir == parent(path)));
        self.durable_names = self.names.clone();
        let names = &self.names;
        self.inodes.retain(|inode, _| names.values().any(|node| *node == Node::File(*inode)));
    }
}

impl DirChange {
    pub(super) fn apply(&self, names: &mut BTreeMap<String, Node>) {
        if let Some(path) = &self.take {
            names.remove(path);
        }
        if let Some((path, node)) = &self.put {
            names.insert(path.clone(), *node);
        }
    }
}

impl Inode {
    /// Simulates a power failure: randomly decides which parts of the unsynced writes survive.
    pub(super) fn lose_unsynced_writes(&mut self, random: &mut SmallRng) {
        let pending = std::mem::take(&mut self.pending);
        let kind = random.random_range(0..4);
        let upto = random.random_range(0..=pending.len());
        for (position, write) in pending.into_iter().enumerate() {
            match kind {
                // No write reached the disk.
                0 => break,
                // Every write reached the disk.
                1 => write.apply(&mut self.durable),
                // A prefix of the writes reached the disk, plus part of the next write.
                2 if position < upto => write.apply(&mut self.durable),
                2 => {
                    write.random_prefix(random).apply(&mut self.durable);
                    break;
                }
                // Each sector is kept, lost or garbled independently.
                _ => write.apply_torn(random, &mut self.durable),
            }
        }
        self.now = self.durable.clone();
        self.last_write_offset = 0;
    }
}

impl Write {
    pub(super) fn apply(&self, into: &mut Vec<u8>) {
        match self {
            Write::Len(len) => into.resize(*len, 0),
            Write::Bytes { at, bytes } => {
                let end = at + bytes.len();
                if into.len() < end {
                    into.resize(end, 0);
                }
                into[*at..end].copy_from_slice(bytes);
            }
        }
    }

    fn random_prefix(self, random: &mut SmallRng) -> Write {
        match self {
            Write::Bytes { at, mut bytes } => {
                bytes.truncate(random.random_range(0..=bytes.len()));
                Write::Bytes { at, bytes }
            }
            len => len,
        }
    }

    fn apply_torn(self, random: &mut SmallRng, into: &mut Vec<u8>) {
        let Write::Bytes { at, bytes } = self else {
            self.apply(into);
            return;
        };
        for (at, bytes) in torn(at, &bytes, random) {
            Write::Bytes { at, bytes }.apply(into);
        }
    }
}

pub(super) fn parent(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(dir, _)| dir)
}

pub(super) fn missing(path: &str) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("{path} does not exist"))
}
