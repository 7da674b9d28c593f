//! The encoding of a snapshot file, version 1. Numbers are little-endian. The header's layout is the same in every
//! version, so that its checksum can be verified before the version field is trusted.

use std::io::{self, Read, Write};

use quorate_core::GroupId;

use crate::caps;
use crate::disk::File;
use crate::identity::ClusterId;
use crate::raft::codec::{Reader, put_snapshot_meta};
use crate::raft::types::SnapshotMeta;

const MAGIC: &[u8; 8] = b"QRTSNAP\n";
const VERSION: u32 = 1;
/// The size of the header's fixed part: magic, version, cluster, group, and the length of the metadata.
const HEADER_BYTES: usize = 8 + 4 + 16 + 4 + 4;
const CHECKSUM_BYTES: usize = 4;
/// The size of the length and the checksum that precede each block.
const BLOCK_HEADER_BYTES: usize = 4 + CHECKSUM_BYTES;

/// The header of a snapshot file.
pub(super) struct Header {
    pub(super) cluster: ClusterId,
    pub(super) group: GroupId,
    pub(super) meta: SnapshotMeta,
}

impl Header {
    fn bytes(&self) -> Vec<u8> {
        let mut meta = Vec::new();
        put_snapshot_meta(&self.meta, &mut meta);
        let mut bytes = MAGIC.to_vec();
        bytes.extend_from_slice(&VERSION.to_le_bytes());
        bytes.extend_from_slice(&self.cluster.0.to_le_bytes());
        bytes.extend_from_slice(&self.group.0.to_le_bytes());
        bytes.extend_from_slice(&(meta.len() as u32).to_le_bytes());
        bytes.extend_from_slice(&meta);
        let sum = crc32fast::hash(&bytes);
        bytes.extend_from_slice(&sum.to_le_bytes());
        bytes
    }

    /// Reads and verifies the header, and returns it with its length in bytes.
    pub(super) fn read(file: &dyn File) -> io::Result<(Header, u64)> {
        let mut bytes = file.read_exact_at(0, HEADER_BYTES)?;
        if !bytes.starts_with(MAGIC) {
            return Err(corruption("wrong magic bytes for a snapshot file".to_owned()));
        }
        let u32_at =
            |bytes: &[u8], at: usize| u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
        let meta_len = u32_at(&bytes, HEADER_BYTES - 4) as usize;
        if meta_len > caps::SNAPSHOT_META_BYTES {
            return Err(corruption("the snapshot header exceeds the maximum length".to_owned()));
        }
        bytes.extend(file.read_exact_at(HEADER_BYTES as u64, meta_len + CHECKSUM_BYTES)?);
        let (body, sum) = bytes.split_at(HEADER_BYTES + meta_len);
        if crc32fast::hash(body).to_le_bytes() != sum {
            return Err(corruption("checksum mismatch in the snapshot header".to_owned()));
        }
        let version = u32_at(body, 8);
        if version > VERSION {
            let problem = format!(
                "the snapshot has format version {version}, but this program supports up to {VERSION}: run a newer \
                 version of quorated"
            );
            return Err(io::Error::new(io::ErrorKind::Unsupported, problem));
        }
        let mut cluster = [0; 16];
        cluster.copy_from_slice(&body[12..28]);
        let meta = Reader(&body[HEADER_BYTES..])
            .snapshot_meta()
            .ok_or_else(|| corruption("invalid metadata in the snapshot header".to_owned()))?;
        let header =
            Header { cluster: ClusterId(u128::from_le_bytes(cluster)), group: GroupId(u32_at(body, 28)), meta };
        Ok((header, bytes.len() as u64))
    }
}

fn checksum(number: u64, bytes: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&number.to_le_bytes());
    hasher.update(bytes);
    hasher.finalize().to_le_bytes()
}

/// Writes a byte stream to a snapshot file as checksummed blocks.
pub(super) struct BlockWriter {
    file: Box<dyn File>,
    at: u64,
    number: u64,
    total: u64,
    block: Vec<u8>,
}

impl BlockWriter {
    pub(super) fn start(file: Box<dyn File>, header: &Header) -> io::Result<Self> {
        let header = header.bytes();
        file.write_at(0, &header)?;
        Ok(BlockWriter {
            file,
            at: header.len() as u64,
            number: 0,
            total: 0,
            block: Vec::with_capacity(caps::SNAPSHOT_BLOCK_BYTES),
        })
    }

    /// Writes the last block and the end marker.
    pub(super) fn finish(mut self) -> io::Result<Box<dyn File>> {
        if !self.block.is_empty() {
            self.put_block()?;
        }
        let total = self.total.to_le_bytes();
        let end = [&0u32.to_le_bytes()[..], &checksum(self.number, &total), &total].concat();
        self.file.write_at(self.at, &end)?;
        Ok(self.file)
    }

    fn put_block(&mut self) -> io::Result<()> {
        let length = (self.block.len() as u32).to_le_bytes();
        let bytes = [&length[..], &checksum(self.number, &self.block), &self.block].concat();
        self.file.write_at(self.at, &bytes)?;
        if (self.at + bytes.len() as u64) / caps::DISK_SYNC_CHUNK_BYTES > self.at / caps::DISK_SYNC_CHUNK_BYTES {
            self.file.sync()?;
        }
        self.file.pause();
        self.at += bytes.len() as u64;
        self.number += 1;
        self.total += self.block.len() as u64;
        self.block.clear();
        Ok(())
    }
}

impl Write for BlockWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = bytes.len().min(caps::SNAPSHOT_BLOCK_BYTES - self.block.len());
        self.block.extend_from_slice(&bytes[..chunk]);
        if self.block.len() == caps::SNAPSHOT_BLOCK_BYTES {
            self.put_block()?;
        }
        Ok(chunk)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The position of the next block in a snapshot file.
#[derive(Clone, Copy)]
pub(super) struct BlockPosition {
    at: u64,
    number: u64,
    total: u64,
}

impl BlockPosition {
    pub(super) fn first(at: u64) -> Self {
        BlockPosition { at, number: 0, total: 0 }
    }
}

/// Reads and verifies one block, and returns it with the position of the next. At the end marker, returns no bytes and
/// no position.
pub(super) fn read_block(file: &dyn File, position: BlockPosition) -> io::Result<(Vec<u8>, Option<BlockPosition>)> {
    let header = file.read_exact_at(position.at, BLOCK_HEADER_BYTES)?;
    let (length, sum) = header.split_at(4);
    let length = u32::from_le_bytes([length[0], length[1], length[2], length[3]]) as usize;
    if length > caps::SNAPSHOT_BLOCK_BYTES {
        return Err(corruption(format!("snapshot block {} exceeds the maximum length", position.number)));
    }
    // The end marker has length 0, and carries the 8-byte total length instead of data.
    let carried = if length == 0 { 8 } else { length };
    let bytes = file.read_exact_at(position.at + BLOCK_HEADER_BYTES as u64, carried)?;
    if checksum(position.number, &bytes) != sum {
        return Err(corruption(format!("checksum mismatch in snapshot block {}", position.number)));
    }
    if length == 0 {
        let whole = position.total.to_le_bytes() == bytes[..];
        return if whole { Ok((Vec::new(), None)) } else { Err(corruption("a snapshot block is missing".to_owned())) };
    }
    let at = position.at + (BLOCK_HEADER_BYTES + length) as u64;
    Ok((bytes, Some(BlockPosition { at, number: position.number + 1, total: position.total + length as u64 })))
}

/// Reads a snapshot file's blocks as one byte stream.
pub(super) struct BlockReader<'a> {
    file: &'a dyn File,
    next: Option<BlockPosition>,
    block: Vec<u8>,
    taken: usize,
}

impl<'a> BlockReader<'a> {
    pub(super) fn new(file: &'a dyn File, from: u64) -> Self {
        BlockReader { file, next: Some(BlockPosition::first(from)), block: Vec::new(), taken: 0 }
    }
}

impl Read for BlockReader<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if self.taken == self.block.len() {
            let Some(position) = self.next else { return Ok(0) };
            (self.block, self.next) = read_block(self.file, position)?;
            self.taken = 0;
        }
        let chunk = into.len().min(self.block.len() - self.taken);
        into[..chunk].copy_from_slice(&self.block[self.taken..self.taken + chunk]);
        self.taken += chunk;
        Ok(chunk)
    }
}

/// Creates the error for a corrupt snapshot file.
pub(super) fn corruption(what: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

pub(super) fn is_corruption(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
}
