//! Fuzz targets for every decoder of external input, and for the core state machine.
//!
//! Each file defines one [`Target`]: a function of bytes that panics if an invariant is violated, and valid encodings
//! as seeds. `just fuzz TARGET` runs one under libFuzzer and adds new inputs to `tests/fuzz/corpus`. `cargo test
//! --workspace` replays that corpus.
//!
//! A target's behavior depends on its input alone. Targets correct a file's checksums before reading it, because a
//! fuzzer cannot guess them. Checksum validation is tested separately, by flipping each bit of the seeds and calling
//! [`Target::load`].

mod access_log;
mod answer;
mod apply;
mod apply_options;
mod backup;
mod batch;
mod control;
mod credit_log;
mod entry;
mod export;
mod frame;
mod framing;
mod identity;
mod limits;
mod log;
mod member;
mod message;
mod model;
mod records;
mod request;
mod resets;
mod rules;
mod snapshot;
mod snapshot_file;
mod spelling;
mod table;
mod text;
mod topology;

use std::future::Future;
use std::io::Write as _;

use quorate_node::internals::disk::{Disk, MemoryDisk};
use tempfile::NamedTempFile;

/// Maximum length of one diagnostic in bytes.
const MAX_DIAGNOSTIC_BYTES: usize = 4096;

/// Reads a file and returns its contents as text, or `None` if the reader rejects it.
pub type Load = fn(&[u8]) -> Option<String>;

/// A fuzz target: one decoder and the invariants that must hold for any input.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// Name of the target and of its corpus.
    pub name: &'static str,
    /// Runs one input, and panics if an invariant is violated.
    pub run: fn(&[u8]),
    /// Returns named valid encodings to start fuzzing from.
    pub seeds: fn() -> Vec<(&'static str, Vec<u8>)>,
    /// For formats with checksums: reads the bytes without correcting their checksums.
    pub load: Option<Load>,
}

/// All fuzz targets.
pub const TARGETS: &[Target] = &[
    access_log::TARGET,
    answer::TARGET,
    apply::TARGET,
    apply_options::TARGET,
    backup::TARGET,
    batch::TARGET,
    control::TARGET,
    credit_log::TARGET,
    entry::TARGET,
    export::TARGET,
    frame::TARGET,
    framing::TARGET,
    identity::TARGET,
    log::TARGET,
    member::TARGET,
    message::TARGET,
    request::TARGET,
    resets::TARGET,
    rules::TARGET,
    snapshot::TARGET,
    snapshot_file::TARGET,
    spelling::TARGET,
    table::TARGET,
    text::TARGET,
    topology::TARGET,
];

/// Runs the target `name` on one input.
///
/// # Panics
/// Panics if an invariant is violated, or if there is no such target.
pub fn run(name: &str, bytes: &[u8]) {
    let target = TARGETS.iter().find(|target| target.name == name);
    (target.unwrap_or_else(|| panic!("there is no target {name}")).run)(bytes);
}

/// Returns a temporary file with `bytes`, for a parser that takes a path.
fn file_with(bytes: &[u8]) -> NamedTempFile {
    let mut file = NamedTempFile::new().expect("a temporary file");
    file.write_all(bytes).expect("the file can be written");
    file
}

/// Splits the input into chunks, each prefixed with a two-byte length. The last chunk may be truncated.
fn chunks(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (length, rest) = bytes.split_first_chunk::<2>()?;
        let (piece, rest) = rest.split_at(rest.len().min(u16::from_le_bytes(*length).into()));
        bytes = rest;
        Some(piece)
    })
}

/// Joins chunks into one input; the inverse of [`chunks`].
fn joined(chunks: impl IntoIterator<Item = Vec<u8>>) -> Vec<u8> {
    let mut out = Vec::new();
    for piece in chunks {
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

/// Returns the CRC-32 of the concatenation of `parts`.
fn crc(parts: &[&[u8]]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    parts.iter().for_each(|part| crc.update(part));
    crc.finalize()
}

/// Runs a future to completion on a new single-threaded runtime.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    runtime.expect("a runtime can be built").block_on(future)
}

/// Returns an in-memory disk with `files` written and synced in `dir`. An empty `dir` is the data directory itself.
async fn disk_with(dir: &'static str, files: Vec<(String, Vec<u8>)>) -> MemoryDisk {
    let memory = MemoryDisk::new(1);
    let put = move |disk: &dyn quorate_node::internals::disk::Files| {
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
    mounted(&memory).run(put).await.expect("the disk has no faults");
    memory
}

fn mounted(memory: &MemoryDisk) -> Disk {
    memory.mount().expect("the disk is not mounted yet")
}
