//! Bytes that nobody chose, given to every decoder of what comes from outside the process, and to the core itself.
//!
//! Each file here is one decoder, as a [`Target`]: a function of bytes that panics where something that has to hold does not, and real
//! encodings to begin with. `tests/fuzz` runs them for as long as one likes (`just fuzz TARGET`); what it found interesting is kept in
//! `tests/fuzz/corpus`, and `tests/tests/corpus.rs` runs that with every `cargo test --workspace`.
//!
//! Invariants: what a target does follows from its bytes alone; a file's checksums are made good before it is read, because no fuzzer
//! guesses one. That a wrong one is found is for the same files to show with each of their bits turned over: [`Target::load`].

mod answer;
mod apply;
mod backup;
mod control;
mod entry;
mod frame;
mod identity;
mod log;
mod member;
mod message;
mod model;
mod request;
mod snapshot;
mod snapshot_file;
mod text;
mod topology;

use std::future::Future;

use quorate_node::disk::{Disk, MemoryDisk};

/// Reads a file, and says what it holds, if it is whole.
pub type Load = fn(&[u8]) -> Option<String>;

/// A decoder, and what has to hold for whatever it is given.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// Its name, and that of its corpus.
    pub name: &'static str,
    /// Panics where something does not hold.
    pub run: fn(&[u8]),
    /// Real encodings, each with a name.
    pub seeds: fn() -> Vec<(&'static str, Vec<u8>)>,
    /// For files with checksums: what the bytes are read as, just as they are; none where they are refused.
    pub load: Option<Load>,
}

/// All of them.
pub const TARGETS: &[Target] = &[
    answer::TARGET,
    apply::TARGET,
    backup::TARGET,
    control::TARGET,
    entry::TARGET,
    frame::TARGET,
    identity::TARGET,
    log::TARGET,
    member::TARGET,
    message::TARGET,
    request::TARGET,
    snapshot::TARGET,
    snapshot_file::TARGET,
    text::TARGET,
    topology::TARGET,
];

/// Runs the target of that name.
///
/// # Panics
/// Where something does not hold, and where there is no such target.
pub fn run(name: &str, bytes: &[u8]) {
    let target = TARGETS.iter().find(|target| target.name == name);
    (target.unwrap_or_else(|| panic!("there is no target {name}")).run)(bytes);
}

/// Several pieces in one: each with its length before it, in two bytes. The last may be cut.
fn pieces(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (length, rest) = bytes.split_first_chunk::<2>()?;
        let (piece, rest) = rest.split_at(rest.len().min(u16::from_le_bytes(*length).into()));
        bytes = rest;
        Some(piece)
    })
}

/// The other way round.
fn joined(pieces: impl IntoIterator<Item = Vec<u8>>) -> Vec<u8> {
    let mut out = Vec::new();
    for piece in pieces {
        out.extend_from_slice(&u16::try_from(piece.len()).expect("a seed is small").to_le_bytes());
        out.extend_from_slice(&piece);
    }
    out
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}

fn put_u32(bytes: &mut [u8], at: usize, number: u32) {
    bytes[at..at + 4].copy_from_slice(&number.to_le_bytes());
}

/// The checksum of several parts as one.
fn crc(parts: &[&[u8]]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    parts.iter().for_each(|part| crc.update(part));
    crc.finalize()
}

/// Runs what needs a runtime, on one of its own.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    runtime.expect("a runtime of one thread can always be made").block_on(future)
}

/// A disk in memory that holds these files of one directory, durably; `""` is the data directory itself.
async fn disk_with(dir: &'static str, files: Vec<(String, Vec<u8>)>) -> MemoryDisk {
    let memory = MemoryDisk::new(1);
    let put = move |disk: &dyn quorate_node::disk::Files| {
        if !dir.is_empty() {
            disk.make_dir(dir)?;
        }
        for (name, bytes) in &files {
            let file = disk.create(name)?;
            file.write_at(0, bytes)?;
            file.sync()?;
        }
        disk.sync_dir(dir)?;
        disk.sync_dir("")
    };
    mounted(&memory).run(put).await.expect("a disk without faults takes everything");
    memory
}

fn mounted(memory: &MemoryDisk) -> Disk {
    memory.mount().expect("nobody else has the disk")
}
