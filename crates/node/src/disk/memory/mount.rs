//! The disk traits, implemented for a mounted in-memory disk.

use std::io;
use std::time::Duration;

use async_trait::async_trait;
use rand::RngExt;

use super::MemoryDisk;
use super::machine::{DirChange, Inode, Node, Write, missing, parent};
use crate::disk::{Device, File, Files, Job, Space};

#[derive(Debug)]
pub(super) struct Mount {
    pub(super) disk: MemoryDisk,
    pub(super) boot: u64,
}

struct MemoryFile {
    disk: MemoryDisk,
    boot: u64,
    inode: u64,
    path: String,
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
        machine.check_alive(self.boot)?;
        let inode = machine.inode_of(path).ok_or_else(|| missing(path))?;
        Ok(Box::new(MemoryFile { disk: self.disk.clone(), boot: self.boot, inode, path: path.to_string() }))
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        let machine = self.disk.lock();
        machine.check_alive(self.boot)?;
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
        let of_dir: Vec<DirChange> = of_dir;
        of_dir.iter().for_each(|change| change.apply(&mut machine.durable_names));
        Ok(())
    }

    fn space(&self) -> io::Result<Space> {
        let machine = self.disk.lock();
        machine.check_alive(self.boot)?;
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
            file.last_write_offset = *at;
        }
        write.apply(&mut file.now);
        file.pending.push(write);
        Ok(())
    }
}

impl File for MemoryFile {
    fn len(&self) -> io::Result<u64> {
        let mut machine = self.disk.lock();
        machine.check_alive(self.boot)?;
        Ok(machine.file(self.inode).now.len() as u64)
    }

    fn read_at(&self, at: u64, into: &mut [u8]) -> io::Result<usize> {
        let mut machine = self.disk.lock();
        machine.check_alive(self.boot)?;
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
        pending.iter().for_each(|write| write.apply(&mut file.durable));
        Ok(())
    }

    fn settle(&self) -> io::Result<()> {
        self.sync()?;
        let mut machine = self.disk.lock();
        let file = machine.file(self.inode);
        file.now.clone_from(&file.durable);
        file.last_write_offset = 0;
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.write(Write::Len(len as usize))
    }
}
