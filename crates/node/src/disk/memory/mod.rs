//! An in-memory disk for tests and the simulator. It is deterministic, and fails in the ways that a real disk can.
//!
//! A crash loses or tears unsynced writes, and may undo unsynced creates, renames and removes. A sync may fail, and the
//! writes that it covered then never become durable. The disk may be full, slow or corrupt, or lose power between any
//! two operations. All behavior depends only on the seed and on the order of the calls.
//!
//! After a crash, each sector within the range of an unsynced write may hold anything. Bytes outside that range never
//! change.

mod machine;
mod mount;

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use rand::SeedableRng;
use rand::rngs::SmallRng;

pub use machine::Faults;

use super::Disk;
use crate::mutex::locked;
use machine::{Machine, Node};
use mount::Mount;

/// An in-memory data directory. Clones share the same contents.
#[derive(Clone)]
pub struct MemoryDisk(Arc<Mutex<Machine>>);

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
        machine.lose_unsynced_names();
        let Machine { inodes, random, .. } = &mut *machine;
        for inode in inodes.values_mut() {
            inode.lose_unsynced_writes(random);
        }
        machine.drop_orphans();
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
    pub fn last_write_offset(&self, path: &str) -> usize {
        let machine = self.lock();
        machine.inode_of(path).and_then(|inode| machine.inodes.get(&inode)).map_or(0, |inode| inode.last_write_offset)
    }

    /// Simulates silent corruption by applying `change` to a file's contents. Does nothing if the file does not exist.
    pub fn corrupt(&self, path: &str, change: impl FnOnce(&mut Vec<u8>)) {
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
        self.corrupt(path, |bytes| bytes[bit / 8] ^= 1 << (bit % 8));
    }

    fn lock(&self) -> MutexGuard<'_, Machine> {
        locked(&self.0)
    }
}

#[cfg(test)]
mod tests;
