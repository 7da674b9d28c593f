//! Reads a backup. Every frame's checksum is verified before its contents are used.

use std::io::{self, Read};

use quorate_core::{GroupId, Index, Shard, SnapshotError, Term};

use crate::format::{
    DATA, END, END_PAYLOAD_BYTES, FRAME_HEADER_BYTES, GROUP, HEAD, MAGIC, MAX_PAYLOAD_BYTES, VERSION, checksum,
    ends_with_end_frame,
};
use crate::header::{Group, Head};

/// An error that stops a backup from being read.
///
/// ```
/// use quorate_backup::{BackupError, Reader};
/// let error = Reader::open(&b"something else"[..]).unwrap_err();
/// assert!(matches!(error, BackupError::NotABackup));
/// ```
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// Reading the file failed.
    #[error("cannot read the backup: {0}")]
    Io(#[source] io::Error),
    /// The file does not start with the magic bytes of a backup.
    #[error("the file is not a Quorate backup: specify another file")]
    NotABackup,
    /// A newer program wrote the file, or its version field is corrupt.
    #[error(
        "unsupported backup format version {0}: use a newer version of this program; if no newer version wrote the \
         backup, it is corrupt"
    )]
    Version(u32),
    /// The file is truncated: it ends before the end frame.
    #[error("the backup is truncated at byte {0}: it was not completely written or copied; use another copy")]
    Cut(u64),
    /// A frame fails its checksum, or is not valid at its position in the file.
    #[error("the backup is corrupt at byte {at} ({what}): use another copy")]
    Damaged {
        /// The file offset of the frame.
        at: u64,
        /// A description of the corruption.
        what: &'static str,
    },
    /// The frames are intact, but their data is not a valid shard snapshot.
    #[error("the data at byte {at} is not a valid shard snapshot ({problem}): use another copy")]
    Shard {
        /// The file offset of the group's data.
        at: u64,
        /// The error from decoding the snapshot.
        problem: SnapshotError,
    },
}

impl From<io::Error> for BackupError {
    /// Unwraps a `BackupError` that a [`GroupReader`] wrapped in an I/O error. Any other error becomes `Io`.
    fn from(error: io::Error) -> Self {
        error.downcast().unwrap_or_else(BackupError::Io)
    }
}

/// An item read from a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Item {
    /// The start of a group.
    Group(Group),
    /// A chunk of the current group's data; never empty.
    Data(Vec<u8>),
}

/// A position between two items of a backup, from which reading can be resumed.
///
/// ```
/// use quorate_backup::{Group, Head, Reader, Writer};
/// use quorate_core::{GroupId, Index, Term};
/// let group = Group { id: GroupId(1), term: Term(1), index: Index(1) };
/// let mut writer = Writer::begin(vec![], &Head::default())?;
/// writer.group(&group)?;
/// let bytes = writer.end()?;
/// let reader = Reader::open(bytes.as_slice())?;
/// let position = reader.position();
/// let mut again = Reader::resume(&bytes[position.offset() as usize..], reader.head().clone(), position);
/// assert_eq!(again.next_group()?, Some(group));
/// # Ok::<(), quorate_backup::BackupError>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadPosition {
    at: u64,
    frames: u32,
    groups: u32,
}

impl ReadPosition {
    /// Returns the offset from the start of the file, in bytes.
    pub fn offset(self) -> u64 {
        self.at
    }
}

/// Reads a backup sequentially.
///
/// ```
/// use quorate_backup::{Head, Reader, Writer};
/// let bytes = Writer::begin(vec![], &Head::default())?.end()?;
/// assert_eq!(Reader::open(bytes.as_slice())?.next()?, None);
/// # Ok::<(), quorate_backup::BackupError>(())
/// ```
#[derive(Debug)]
pub struct Reader<R> {
    from: R,
    head: Head,
    /// The file offset of the next frame. `frames` is that frame's expected number.
    at: u64,
    frames: u32,
    groups: u32,
    /// The item that a [`GroupReader`] read past the end of its group; the next call to `next` returns it.
    peeked: Option<Item>,
    ended: bool,
}

impl<R: Read> Reader<R> {
    /// Reads and validates the backup's header.
    ///
    /// # Errors
    /// Fails if the input is not a backup, or is corrupt.
    pub fn open(mut from: R) -> Result<Reader<R>, BackupError> {
        let mut start = [0; 12];
        match from.read_exact(&mut start) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Err(BackupError::NotABackup),
            done => done?,
        }
        let (magic, version) = start.split_at(8);
        if magic != MAGIC {
            return Err(BackupError::NotABackup);
        }
        let version = u32::from_le_bytes(version.try_into().unwrap_or_default());
        if version != VERSION {
            return Err(BackupError::Version(version));
        }
        let head = Head::default();
        let mut reader = Reader { from, head, at: 12, frames: 0, groups: 0, peeked: None, ended: false };
        let (at, (kind, payload)) = (reader.at, reader.frame()?);
        let head = (kind == HEAD).then(|| read_head(&payload)).flatten();
        reader.head = head.ok_or(BackupError::Damaged { at, what: "missing or invalid header frame" })?;
        Ok(reader)
    }

    /// Returns the backup's header.
    pub fn head(&self) -> &Head {
        &self.head
    }

    /// Returns the next group header or data chunk, or `None` after the end frame.
    ///
    /// # Errors
    /// Fails if the file is unreadable, corrupt or truncated.
    // Not `Iterator::next`, because reading cannot continue after an error.
    #[expect(clippy::should_implement_trait, reason = "returns a Result, unlike Iterator::next")]
    pub fn next(&mut self) -> Result<Option<Item>, BackupError> {
        if let Some(item) = self.peeked.take() {
            return Ok(Some(item));
        }
        if self.ended {
            return Ok(None);
        }
        let (at, (kind, payload)) = (self.at, self.frame()?);
        let damaged = |what| BackupError::Damaged { at, what };
        match kind {
            GROUP => {
                self.groups += 1;
                read_group(&payload).map(|group| Some(Item::Group(group))).ok_or(damaged("invalid group frame"))
            }
            DATA if self.groups > 0 && !payload.is_empty() => Ok(Some(Item::Data(payload))),
            END if payload == self.groups.to_le_bytes() => {
                if self.from.read(&mut [0])? != 0 {
                    return Err(BackupError::Damaged { at: self.at, what: "data after the end frame" });
                }
                self.ended = true;
                Ok(None)
            }
            _ => Err(damaged("unexpected frame")),
        }
    }

    /// Returns the position of the next item, for a later [`resume`](Self::resume).
    pub fn position(&self) -> ReadPosition {
        ReadPosition { at: self.at, frames: self.frames, groups: self.groups }
    }

    /// Resumes reading a backup at a saved position. `from` must start at that position's
    /// [offset](ReadPosition::offset).
    pub fn resume(from: R, head: Head, position: ReadPosition) -> Reader<R> {
        let ReadPosition { at, frames, groups } = position;
        Reader { from, head, at, frames, groups, peeked: None, ended: false }
    }

    /// Skips the rest of the current group's data and returns the next group, or `None` at the end of the backup.
    ///
    /// # Errors
    /// Same as [`next`](Self::next).
    pub fn next_group(&mut self) -> Result<Option<Group>, BackupError> {
        loop {
            match self.next()? {
                Some(Item::Group(group)) => return Ok(Some(group)),
                Some(Item::Data(_)) => {}
                None => return Ok(None),
            }
        }
    }

    /// Returns the current group's data as a byte stream.
    pub fn group_data(&mut self) -> GroupReader<'_, R> {
        GroupReader { reader: self, chunk: Vec::new(), read: 0 }
    }

    /// Decodes the current group's data as a shard snapshot.
    ///
    /// # Errors
    /// Same as [`next`](Self::next). Also fails if the data is not a shard snapshot.
    pub fn shard(&mut self) -> Result<Shard, BackupError> {
        let at = self.at;
        Shard::restore(&mut self.group_data()).map_err(|problem| match problem {
            SnapshotError::Io(error) => error.into(),
            problem => BackupError::Shard { at, problem },
        })
    }

    fn frame(&mut self) -> Result<(u32, Vec<u8>), BackupError> {
        let at = self.at;
        let mut head = [0; FRAME_HEADER_BYTES];
        match self.from.read_exact(&mut head) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Err(BackupError::Cut(at)),
            done => done?,
        }
        self.at += FRAME_HEADER_BYTES as u64;
        let number = |from: usize| u32::from_le_bytes([head[from], head[from + 1], head[from + 2], head[from + 3]]);
        let length = number(0) as usize;
        if length > MAX_PAYLOAD_BYTES {
            return Err(BackupError::Damaged { at, what: "frame exceeds the maximum length" });
        }
        let mut payload = Vec::with_capacity(length);
        self.from.by_ref().take(length as u64).read_to_end(&mut payload)?;
        if payload.len() < length {
            // If the end frame is there, the file is complete and the length is wrong.
            let is_complete = ends_with_end_frame(&payload) || (number(4) == END && length != END_PAYLOAD_BYTES);
            return Err(if is_complete {
                BackupError::Damaged { at, what: "frame extends past the end of the file" }
            } else {
                BackupError::Cut(self.at)
            });
        }
        self.at += length as u64;
        if number(12) != checksum(&head, &payload) {
            return Err(BackupError::Damaged { at, what: "frame checksum mismatch" });
        }
        if number(8) != self.frames {
            return Err(BackupError::Damaged { at, what: "frame out of sequence" });
        }
        self.frames += 1;
        Ok((number(4), payload))
    }
}

/// A byte stream over one group's data. The stream ends where the next group starts.
///
/// ```
/// use std::io::Read as _;
/// use quorate_backup::{Group, Head, Reader, Writer};
/// use quorate_core::{GroupId, Index, Term};
/// let mut writer = Writer::begin(vec![], &Head::default())?;
/// writer.group(&Group { id: GroupId(1), term: Term(1), index: Index(1) })?;
/// writer.data(b"state")?;
/// let bytes = writer.end()?;
/// let mut reader = Reader::open(bytes.as_slice())?;
/// reader.next_group()?;
/// let mut state = String::new();
/// reader.group_data().read_to_string(&mut state)?;
/// assert_eq!(state, "state");
/// # Ok::<(), quorate_backup::BackupError>(())
/// ```
#[derive(Debug)]
pub struct GroupReader<'a, R> {
    reader: &'a mut Reader<R>,
    chunk: Vec<u8>,
    read: usize,
}

impl<R: Read> Read for GroupReader<'_, R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if self.read == self.chunk.len() {
            match self.reader.next() {
                Ok(Some(Item::Data(chunk))) => (self.chunk, self.read) = (chunk, 0),
                Ok(other) => {
                    self.reader.peeked = other;
                    return Ok(0);
                }
                Err(BackupError::Io(error)) => return Err(error),
                Err(error) => return Err(io::Error::new(io::ErrorKind::InvalidData, error)),
            }
        }
        let left = &self.chunk[self.read..];
        let count = left.len().min(into.len());
        into[..count].copy_from_slice(&left[..count]);
        self.read += count;
        Ok(count)
    }
}

fn read_head(payload: &[u8]) -> Option<Head> {
    let (cluster_id, rest) = payload.split_first_chunk::<16>()?;
    let (saved_at, rest) = rest.split_first_chunk::<8>()?;
    let text = |bytes: &[u8]| -> Option<(String, usize)> {
        let (length, rest) = bytes.split_first()?;
        let text = rest.get(..usize::from(*length))?;
        Some((String::from_utf8(text.to_vec()).ok()?, 1 + text.len()))
    };
    let (cluster_name, used) = text(rest)?;
    let (version, more) = text(&rest[used..])?;
    let is_fully_consumed = used + more == rest.len();
    let saved_at_us = i64::from_le_bytes(*saved_at);
    is_fully_consumed.then_some(Head { cluster_id: *cluster_id, cluster_name, saved_at_us, version })
}

fn read_group(payload: &[u8]) -> Option<Group> {
    let payload: &[u8; 20] = payload.try_into().ok()?;
    let (id, rest) = payload.split_first_chunk::<4>()?;
    let (term, index) = rest.split_first_chunk::<8>()?;
    let index = Index(u64::from_le_bytes(index.try_into().ok()?));
    Some(Group { id: GroupId(u32::from_le_bytes(*id)), term: Term(u64::from_le_bytes(*term)), index })
}
