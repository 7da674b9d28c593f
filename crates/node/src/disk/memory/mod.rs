//! An in-memory disk for tests and the simulator. It is deterministic, and fails in the ways that a real disk can.
//!
//! A crash loses or tears unsynced writes, and may undo unsynced creates, renames and removes. A sync may fail, and the
//! writes that it covered then never become durable. The disk may be full, slow or corrupt, or lose power between any
//! two operations. All behavior depends only on the seed and on the order of the calls.
//!
//! After a crash, each sector within the range of an unsynced write may hold anything. Bytes outside that range never
//! change.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use async_trait::async_trait;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::torn::torn;
use super::{Device, Disk, File, Files, Job, Space};
use crate::locked;

/// An in-memory data directory. Clones share the same contents.
#[derive(Clone)]
pub struct MemoryDisk(Arc<Mutex<Machine>>);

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
struct Machine {
    /// Counts the machine's restarts. Handles from an earlier boot are invalid.
    boot: u64,
    mounted: bool,
    dead: bool,
    faults: Faults,
    random: SmallRng,
    changes: u64,
    syncs: u64,
    was_full: bool,
    inodes: BTreeMap<u64, Inode>,
    next_inode: u64,
    names: BTreeMap<String, Node>,
    durable_names: BTreeMap<String, Node>,
    /// Directory changes that no directory sync has covered yet, in order.
    pending_names: Vec<Renaming>,
}

#[derive(Clone, Copy, PartialEq)]
enum Node {
    Dir,
    File(u64),
}

#[derive(Clone)]
struct Renaming {
    dir: String,
    take: Option<String>,
    put: Option<(String, Node)>,
}

#[derive(Clone, Default)]
struct Inode {
    now: Vec<u8>,
    durable: Vec<u8>,
    pending: Vec<Write>,
    /// The offset of the last write that contained a nonzero byte; 0 if that write may have been lost.
    newest: usize,
}

#[derive(Clone)]
enum Write {
    Bytes { at: usize, bytes: Vec<u8> },
    Len(usize),
}

#[derive(Debug)]
struct Mount {
    disk: MemoryDisk,
    boot: u64,
}

struct MemoryFile {
    disk: MemoryDisk,
    boot: u64,
    inode: u64,
    path: String,
}

impl fmt::Debug for MemoryDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("MemoryDisk")
    }
}

impl MemoryDisk {
    /// Creates an empty disk whose random faults are derived from `seed`.
    pub fn new(seed: u64) -> Self {
        MemoryDisk(Arc::new(Mutex::new(Machine {
            boot: 0,
            mounted: false,
            dead: false,
            faults: Faults::default(),
            random: SmallRng::seed_from_u64(seed),
            changes: 0,
            syncs: 0,
            was_full: false,
            inodes: BTreeMap::new(),
            next_inode: 1,
            names: BTreeMap::new(),
            durable_names: BTreeMap::new(),
            pending_names: Vec::new(),
        })))
    }

    /// Opens the disk for exclusive use, as a starting process does.
    ///
    /// # Errors
    /// Fails if an earlier handle still exists and no crash has invalidated it.
    pub fn mount(&self) -> io::Result<Disk> {
        let mut machine = self.lock();
        if machine.mounted {
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, "the data directory is in use"));
        }
        machine.mounted = true;
        machine.dead = false;
        let boot = machine.boot;
        drop(machine);
        Ok(Disk::new(Mount { disk: self.clone(), boot }))
    }

    /// Replaces the injected faults.
    pub fn set_faults(&self, faults: Faults) {
        self.lock().faults = faults;
    }

    /// Modifies the injected faults in place.
    pub fn alter_faults(&self, change: impl FnOnce(&mut Faults)) {
        change(&mut self.lock().faults);
    }

    /// Simulates a power failure: unsynced data is lost or torn, depending on the seed, and all handles become invalid.
    /// The disk can then be mounted again, with faults cleared.
    pub fn crash(&self) {
        let mut machine = self.lock();
        machine.restart();
        machine.lose_names();
        let Machine { inodes, random, .. } = &mut *machine;
        for inode in inodes.values_mut() {
            inode.lose(random);
        }
        machine.forget_unnamed();
    }

    /// Simulates killing the process while the machine keeps running: all handles become invalid, but no data is lost.
    pub fn kill(&self) {
        self.lock().restart();
    }

    /// Returns true if the power failure scheduled with [`Faults::power_after`] has occurred.
    pub fn is_dead(&self) -> bool {
        self.lock().dead
    }

    /// Returns an independent copy of the disk, with its own seed.
    pub fn fork(&self, seed: u64) -> MemoryDisk {
        let mut machine = self.lock().clone();
        machine.restart();
        machine.random = SmallRng::seed_from_u64(seed);
        MemoryDisk(Arc::new(Mutex::new(machine)))
    }

    /// Returns the number of mutating operations started so far.
    pub fn changes(&self) -> u64 {
        self.lock().changes
    }

    /// Returns the total size of all files, in bytes.
    pub fn used(&self) -> u64 {
        self.lock().used()
    }

    /// Returns the number of file and directory syncs requested so far.
    pub fn syncs(&self) -> u64 {
        self.lock().syncs
    }

    /// Returns true if a write has failed for lack of space since the last call.
    pub fn take_was_full(&self) -> bool {
        std::mem::take(&mut self.lock().was_full)
    }

    /// Returns the paths of all files, sorted.
    pub fn paths(&self) -> Vec<String> {
        let machine = self.lock();
        machine.names.iter().filter(|(_, node)| **node != Node::Dir).map(|(path, _)| path.clone()).collect()
    }

    /// Returns a file's current contents, including unsynced writes. The result is empty if the file does not exist.
    pub fn bytes(&self, path: &str) -> Vec<u8> {
        let machine = self.lock();
        machine.inode_of(path).and_then(|inode| machine.inodes.get(&inode)).map(|i| i.now.clone()).unwrap_or_default()
    }

    /// Returns the offset of a file's last write that contained a nonzero byte. No later write can prove that the data
    /// from this offset on was synced. Returns 0 if that write may have been lost, or if the file does not exist.
    pub fn newest(&self, path: &str) -> usize {
        let machine = self.lock();
        machine.inode_of(path).and_then(|inode| machine.inodes.get(&inode)).map_or(0, |inode| inode.newest)
    }

    /// Simulates silent corruption by applying `change` to a file's contents. Does nothing if the file does not exist.
    pub fn rot(&self, path: &str, change: impl FnOnce(&mut Vec<u8>)) {
        let mut machine = self.lock();
        let Some(inode) = machine.inode_of(path) else { return };
        if let Some(inode) = machine.inodes.get_mut(&inode) {
            change(&mut inode.now);
            inode.durable = inode.now.clone();
            inode.pending.clear();
        }
    }

    /// Simulates silent corruption by flipping one bit of a file.
    pub fn flip_bit(&self, path: &str, bit: usize) {
        self.rot(path, |bytes| bytes[bit / 8] ^= 1 << (bit % 8));
    }

    fn lock(&self) -> MutexGuard<'_, Machine> {
        locked(&self.0)
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let mut machine = self.disk.lock();
        if machine.boot == self.boot {
            machine.mounted = false;
        }
    }
}

#[async_trait]
impl Device for Mount {
    async fn submit(&self, job: Job) -> io::Result<()> {
        let waits = {
            let machine = &mut *self.disk.lock();
            machine.faults.latency.map(|(least, most)| {
                // Split the latency around the job, so that a crash can occur either before or after the job runs.
                let micros = machine.random.random_range(least.as_micros()..=most.as_micros()) as u64;
                let before = machine.random.random_range(0..=micros);
                (Duration::from_micros(before), Duration::from_micros(micros - before))
            })
        };
        if let Some((before, _)) = waits {
            tokio::time::sleep(before).await;
        }
        job(self);
        if let Some((_, after)) = waits {
            tokio::time::sleep(after).await;
        }
        Ok(())
    }
}

impl Machine {
    fn restart(&mut self) {
        self.boot += 1;
        self.mounted = false;
        self.dead = false;
        self.faults = Faults::default();
    }

    /// Fails if the power is off or the handle is from an earlier boot. Every operation starts with this check.
    fn alive(&self, boot: u64) -> io::Result<()> {
        if self.dead || self.boot != boot { Err(io::Error::other("the machine has no power")) } else { Ok(()) }
    }

    /// Counts a mutating operation, and cuts the power if a failure is scheduled for it.
    fn change(&mut self, boot: u64) -> io::Result<()> {
        self.alive(boot)?;
        self.changes += 1;
        if let Some(left) = &mut self.faults.power_after {
            match left.checked_sub(1) {
                Some(less) => *left = less,
                None => self.dead = true,
            }
        }
        self.alive(boot)
    }

    /// Counts a sync. Returns false if this sync is scheduled to fail.
    fn sync(&mut self, boot: u64) -> io::Result<bool> {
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
    fn used(&self) -> u64 {
        let files = self.names.values().filter_map(|node| match node {
            Node::File(inode) => self.inodes.get(inode),
            Node::Dir => None,
        });
        files.map(|inode| inode.now.len() as u64).sum()
    }

    fn inode_of(&self, path: &str) -> Option<u64> {
        match self.names.get(path) {
            Some(Node::File(inode)) => Some(*inode),
            _ => None,
        }
    }

    fn file(&mut self, inode: u64) -> &mut Inode {
        self.inodes.entry(inode).or_default()
    }

    fn rename(&mut self, take: Option<&str>, put: Option<(&str, Node)>) {
        let dir = take.or(put.map(|(path, _)| path)).map(parent).unwrap_or_default().to_string();
        let renaming =
            Renaming { dir, take: take.map(String::from), put: put.map(|(path, node)| (path.to_string(), node)) };
        renaming.enter(&mut self.names);
        self.pending_names.push(renaming);
    }

    fn has_dir(&self, dir: &str) -> io::Result<()> {
        if dir.is_empty() || self.names.get(dir) == Some(&Node::Dir) { Ok(()) } else { Err(missing(dir)) }
    }

    /// Simulates a crash: in each directory, only a random prefix of the unsynced directory changes survives.
    fn lose_names(&mut self) {
        let mut kept: BTreeMap<String, u64> = BTreeMap::new();
        for renaming in &self.pending_names {
            *kept.entry(renaming.dir.clone()).or_default() += 1;
        }
        for count in kept.values_mut() {
            *count = self.random.random_range(0..=*count);
        }
        for renaming in std::mem::take(&mut self.pending_names) {
            if let Some(left) = kept.get_mut(&renaming.dir).filter(|left| **left > 0) {
                *left -= 1;
                renaming.enter(&mut self.durable_names);
            }
        }
        self.names = self.durable_names.clone();
    }

    fn forget_unnamed(&mut self) {
        let dirs: Vec<String> = self.names.iter().filter(|(_, n)| **n == Node::Dir).map(|(p, _)| p.clone()).collect();
        self.names.retain(|path, _| parent(path).is_empty() || dirs.iter().any(|dir| dir == parent(path)));
        self.durable_names = self.names.clone();
        let names = &self.names;
        self.inodes.retain(|inode, _| names.values().any(|node| *node == Node::File(*inode)));
    }
}

impl Renaming {
    fn enter(&self, names: &mut BTreeMap<String, Node>) {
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
    fn lose(&mut self, random: &mut SmallRng) {
        let pending = std::mem::take(&mut self.pending);
        let kind = random.random_range(0..4);
        let upto = random.random_range(0..=pending.len());
        for (place, write) in pending.into_iter().enumerate() {
            match kind {
                // No write reached the disk.
                0 => break,
                // Every write reached the disk.
                1 => write.enter(&mut self.durable),
                // A prefix of the writes reached the disk, plus part of the next write.
                2 if place < upto => write.enter(&mut self.durable),
                2 => {
                    write.first_part(random).enter(&mut self.durable);
                    break;
                }
                // Each sector is kept, lost or garbled independently.
                _ => write.scattered(random, &mut self.durable),
            }
        }
        self.now = self.durable.clone();
        self.newest = 0;
    }
}

impl Write {
    fn enter(&self, into: &mut Vec<u8>) {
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

    fn first_part(self, random: &mut SmallRng) -> Write {
        match self {
            Write::Bytes { at, mut bytes } => {
                bytes.truncate(random.random_range(0..=bytes.len()));
                Write::Bytes { at, bytes }
            }
            len => len,
        }
    }

    fn scattered(self, random: &mut SmallRng, into: &mut Vec<u8>) {
        let Write::Bytes { at, bytes } = self else {
            self.enter(into);
            return;
        };
        for (at, bytes) in torn(at, &bytes, random) {
            Write::Bytes { at, bytes }.enter(into);
        }
    }
}

impl Files for Mount {
    fn create(&self, path: &str) -> io::Result<Box<dyn File>> {
        let mut machine = self.disk.lock();
        machine.change(self.boot)?;
        machine.has_dir(parent(path))?;
        if machine.names.contains_key(path) {
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, format!("{path} already exists")));
        }
        let inode = machine.next_inode;
        machine.next_inode += 1;
        machine.inodes.insert(inode, Inode::default());
        machine.rename(None, Some((path, Node::File(inode))));
        Ok(Box::new(MemoryFile { disk: self.disk.clone(), boot: self.boot, inode, path: path.to_string() }))
    }

    fn open(&self, path: &str) -> io::Result<Box<dyn File>> {
        let machine = self.disk.lock();
        machine.alive(self.boot)?;
        let inode = machine.inode_of(path).ok_or_else(|| missing(path))?;
        Ok(Box::new(MemoryFile { disk: self.disk.clone(), boot: self.boot, inode, path: path.to_string() }))
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        let machine = self.disk.lock();
        machine.alive(self.boot)?;
        machine.has_dir(dir)?;
        let of_dir = machine.names.keys().filter(|path| parent(path) == dir);
        Ok(of_dir.map(|path| path.rsplit('/').next().unwrap_or(path).to_string()).collect())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut machine = self.disk.lock();
        machine.change(self.boot)?;
        let node = *machine.names.get(from).ok_or_else(|| missing(from))?;
        if parent(from) != parent(to) {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "cannot rename across directories"));
        }
        machine.rename(Some(from), Some((to, node)));
        Ok(())
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        let mut machine = self.disk.lock();
        machine.change(self.boot)?;
        machine.inode_of(path).ok_or_else(|| missing(path))?;
        machine.rename(Some(path), None);
        Ok(())
    }

    fn make_dir(&self, dir: &str) -> io::Result<()> {
        let mut machine = self.disk.lock();
        machine.change(self.boot)?;
        let mut made = String::new();
        for part in dir.split('/') {
            made = if made.is_empty() { part.to_string() } else { format!("{made}/{part}") };
            if !machine.names.contains_key(&made) {
                machine.rename(None, Some((&made, Node::Dir)));
            }
        }
        Ok(())
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        let mut machine = self.disk.lock();
        let good = machine.sync(self.boot)?;
        machine.has_dir(dir)?;
        if !good {
            // Unlike file data, directory changes survive a failed sync: the file system keeps them, and writes them
            // with the next sync.
            return Err(io::Error::other("the sync failed (injected)"));
        }
        let (of_dir, others) = std::mem::take(&mut machine.pending_names).into_iter().partition(|r| r.dir == dir);
        machine.pending_names = others;
        let of_dir: Vec<Renaming> = of_dir;
        of_dir.iter().for_each(|renaming| renaming.enter(&mut machine.durable_names));
        Ok(())
    }

    fn space(&self) -> io::Result<Space> {
        let machine = self.disk.lock();
        machine.alive(self.boot)?;
        let total = machine.faults.capacity.unwrap_or(1 << 40);
        Ok(Space { free: total.saturating_sub(machine.used()), total })
    }
}

impl MemoryFile {
    fn write(&self, write: Write) -> io::Result<()> {
        let mut machine = self.disk.lock();
        machine.change(self.boot)?;
        let now = machine.file(self.inode).now.len();
        let then = match &write {
            Write::Bytes { at, bytes } => now.max(at + bytes.len()),
            Write::Len(len) => *len,
        };
        if let Some(capacity) = machine.faults.capacity
            && then > now
            && machine.used() + (then - now) as u64 > capacity
        {
            machine.was_full = true;
            return Err(io::Error::new(io::ErrorKind::StorageFull, "no space left on the disk (injected)"));
        }
        let file = machine.file(self.inode);
        if let Write::Bytes { at, bytes } = &write
            && bytes.iter().any(|byte| *byte != 0)
        {
            file.newest = *at;
        }
        write.enter(&mut file.now);
        file.pending.push(write);
        Ok(())
    }
}

impl File for MemoryFile {
    fn len(&self) -> io::Result<u64> {
        let mut machine = self.disk.lock();
        machine.alive(self.boot)?;
        Ok(machine.file(self.inode).now.len() as u64)
    }

    fn read_at(&self, at: u64, into: &mut [u8]) -> io::Result<usize> {
        let mut machine = self.disk.lock();
        machine.alive(self.boot)?;
        let bad =
            machine.faults.unreadable.as_ref().filter(|(part, _)| self.path.contains(part)).map(|(_, from)| *from);
        let now = &machine.file(self.inode).now;
        let from = now.len().min(at as usize);
        let end = now.len().min(from + into.len());
        let good = bad.map_or(end, |bad| bad.clamp(from, end));
        into[..good - from].copy_from_slice(&now[from..good]);
        if good < end {
            return Err(io::Error::other("the disk cannot read this (injected)"));
        }
        Ok(end - from)
    }

    fn write_at(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        self.write(Write::Bytes { at: at as usize, bytes: bytes.to_vec() })
    }

    fn sync(&self) -> io::Result<()> {
        let mut machine = self.disk.lock();
        let good = machine.sync(self.boot)?;
        let file = machine.file(self.inode);
        let pending = std::mem::take(&mut file.pending);
        if !good {
            return Err(io::Error::other("the sync failed (injected)"));
        }
        pending.iter().for_each(|write| write.enter(&mut file.durable));
        Ok(())
    }

    fn settle(&self) -> io::Result<()> {
        self.sync()?;
        let mut machine = self.disk.lock();
        let file = machine.file(self.inode);
        file.now.clone_from(&file.durable);
        file.newest = 0;
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.write(Write::Len(len as usize))
    }
}

fn parent(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(dir, _)| dir)
}

fn missing(path: &str) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("{path} does not exist"))
}

#[cfg(test)]
mod tests;
