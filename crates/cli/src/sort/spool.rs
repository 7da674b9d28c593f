//! A growing byte store that keeps its newest bytes in memory and the rest in a temporary file.
//!
//! The file is created only when needed and has no name, so it disappears however the process ends.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};

use crate::caps::SPOOL_BYTES;

/// A failure of a temporary file.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot use a temporary file in {}: {}; set TMPDIR to a writable directory with free space",
    std::env::temp_dir().display(),
    .0
)]
pub(crate) struct SpoolError(#[from] io::Error);

#[derive(Debug)]
pub(crate) struct Spool {
    file: Option<File>,
    /// The number of bytes in `file`. `tail` follows them.
    flushed: u64,
    tail: Vec<u8>,
    max_tail: usize,
}

impl Default for Spool {
    fn default() -> Self {
        Spool::with_memory(SPOOL_BYTES)
    }
}

impl Spool {
    pub(crate) fn with_memory(max_tail: usize) -> Spool {
        Spool { file: None, flushed: 0, tail: Vec::new(), max_tail }
    }

    pub(crate) fn len(&self) -> u64 {
        self.flushed + self.tail.len() as u64
    }

    pub(crate) fn append(&mut self, bytes: &[u8]) -> Result<(), SpoolError> {
        if self.tail.len() + bytes.len() > self.max_tail {
            let file = match self.file.take() {
                Some(file) => file,
                None => tempfile::tempfile()?,
            };
            let file = self.file.insert(file);
            file.seek(SeekFrom::Start(self.flushed))?;
            file.write_all(&self.tail)?;
            self.flushed += self.tail.len() as u64;
            self.tail.clear();
        }
        self.tail.extend_from_slice(bytes);
        Ok(())
    }

    /// Fills `buffer` with the bytes from `offset` on, which must have been appended.
    pub(crate) fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), SpoolError> {
        let (in_file, tail_start) = self.split(offset, buffer.len());
        let (old, new) = buffer.split_at_mut(in_file);
        if let Some(mut file) = self.file.as_ref().filter(|_| in_file > 0) {
            file.seek(SeekFrom::Start(offset))?;
            file.read_exact(old)?;
        }
        new.copy_from_slice(&self.tail[tail_start..tail_start + new.len()]);
        Ok(())
    }

    /// Replaces the bytes from `offset` on, which must have been appended.
    pub(crate) fn write_at(&mut self, offset: u64, bytes: &[u8]) -> Result<(), SpoolError> {
        let (in_file, tail_start) = self.split(offset, bytes.len());
        let (old, new) = bytes.split_at(in_file);
        if let Some(file) = self.file.as_mut().filter(|_| in_file > 0) {
            file.seek(SeekFrom::Start(offset))?;
            file.write_all(old)?;
        }
        self.tail[tail_start..tail_start + new.len()].copy_from_slice(new);
        Ok(())
    }

    /// Returns how many of `length` bytes at `offset` are in the file, and where the rest starts in the tail.
    fn split(&self, offset: u64, length: usize) -> (usize, usize) {
        (self.flushed.saturating_sub(offset).min(length as u64) as usize, offset.saturating_sub(self.flushed) as usize)
    }
}

/// Appends `number` in LEB128.
pub(crate) fn put_varint(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Removes a number that [`put_varint`] wrote from the front of `bytes`.
pub(crate) fn take_varint(bytes: &mut &[u8]) -> Result<u64, SpoolError> {
    let mut number = 0;
    for (index, byte) in bytes.iter().take(10).enumerate() {
        number |= u64::from(byte & 0x7f) << (7 * index);
        if *byte < 0x80 {
            *bytes = &bytes[index + 1..];
            return Ok(number);
        }
    }
    Err(damaged())
}

/// Returns the error for bytes that read back differently than they were written.
pub(crate) fn damaged() -> SpoolError {
    SpoolError(io::Error::new(io::ErrorKind::InvalidData, "its content is damaged"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_and_writes_span_the_file_and_the_memory() {
        let mut spool = Spool::with_memory(4);
        for part in ["abc", "def", "ghi"] {
            spool.append(part.as_bytes()).unwrap();
        }
        spool.write_at(5, b"FG").unwrap();
        spool.write_at(0, b"A").unwrap();
        spool.append(b"jk").unwrap();
        let mut all = [0; 11];
        spool.read_at(0, &mut all).unwrap();
        assert_eq!((&all, spool.len(), spool.flushed), (b"AbcdeFGhijk", 11, 9));
    }
}
