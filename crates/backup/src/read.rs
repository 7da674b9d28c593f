//! Reading a backup. Nothing is believed before its checksum was looked at.

use std::io::{self, Read};

use quorate_core::{GroupId, Index, Shard, SnapshotError, Term};

use crate::format::{DATA, END, FRAME_HEAD, GROUP, HEAD, MAGIC, PAYLOAD, VERSION, checksum};
use crate::{Group, Head};

/// Why a backup is not read any further.
///
/// ```
/// use quorate_backup::{BackupError, Reader};
/// let error = Reader::open(&b"something else"[..]).unwrap_err();
/// assert!(matches!(error, BackupError::NotABackup));
/// ```
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The file cannot be read.
    #[error("it cannot be read: {0}")]
    Io(#[source] io::Error),
    /// It does not begin as a backup does.
    #[error("it is no backup of a Quorate cluster: name another file")]
    NotABackup,
    /// A later program wrote it, or it is damaged where it says so.
    #[error(
        "it is of version {0} of the format, which this program does not know: use a newer one; if no newer one has written it, it is \
         damaged"
    )]
    Version(u32),
    /// It ends before its end.
    #[error("it ends at byte {0}, in the middle: it was not written whole, or was cut; take another copy")]
    Cut(u64),
    /// A frame does not fit its checksum, or does not belong where it stands.
    #[error("it is damaged at byte {at} ({what}): take another copy")]
    Damaged {
        /// Where the frame begins.
        at: u64,
        /// What is wrong with it.
        what: &'static str,
    },
    /// Its frames are whole, and hold no state of a shard.
    #[error("what begins at byte {at} is no state of a shard ({problem}): take another copy")]
    Shard {
        /// Where the group's data begins.
        at: u64,
        /// What is wrong with it.
        problem: SnapshotError,
    },
}

impl From<io::Error> for BackupError {
    /// Also what a [`GroupReader`] told as an error of its stream.
    fn from(error: io::Error) -> Self {
        error.downcast().unwrap_or_else(BackupError::Io)
    }
}

/// What stands next in a backup.
///
/// ```
/// assert_ne!(quorate_backup::Item::Data(vec![1]), quorate_backup::Item::Data(vec![]));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Item {
    /// A group begins.
    Group(Group),
    /// A piece of its data; never empty.
    Data(Vec<u8>),
}

/// A place in a backup, between two items.
///
/// ```
/// use quorate_backup::{Group, Head, Reader, Writer};
/// use quorate_core::{GroupId, Index, Term};
/// let group = Group { id: GroupId(1), term: Term(1), index: Index(1) };
/// let mut writer = Writer::begin(vec![], &Head::default())?;
/// writer.group(&group)?;
/// let bytes = writer.end()?;
/// let reader = Reader::open(bytes.as_slice())?;
/// let place = reader.place();
/// let mut again = Reader::go_on(&bytes[place.offset() as usize..], reader.head().clone(), place);
/// assert_eq!(again.next_group()?, Some(group));
/// # Ok::<(), quorate_backup::BackupError>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    at: u64,
    frames: u32,
    groups: u32,
}

impl Place {
    /// Bytes from the beginning of the file.
    pub fn offset(self) -> u64 {
        self.at
    }
}

/// Reads a backup from its head to its end.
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
    /// Where the next frame begins, and its number.
    at: u64,
    frames: u32,
    groups: u32,
    /// Of a group whose data was read up to the next.
    ahead: Option<Item>,
    ended: bool,
}

impl<R: Read> Reader<R> {
    /// Reads the head.
    ///
    /// # Errors
    /// It is no backup, or a damaged one.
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
        let mut reader = Reader { from, head, at: 12, frames: 0, groups: 0, ahead: None, ended: false };
        let (at, (kind, payload)) = (reader.at, reader.frame()?);
        let head = (kind == HEAD).then(|| read_head(&payload)).flatten();
        reader.head = head.ok_or(BackupError::Damaged { at, what: "it does not begin with its head" })?;
        Ok(reader)
    }

    /// Of which cluster it is.
    pub fn head(&self) -> &Head {
        &self.head
    }

    /// The next group, or piece of one; none at the end, which a backup that was not cut has.
    ///
    /// # Errors
    /// The file cannot be read, is damaged, or was cut.
    // It is not an iterator's: an error ends it.
    #[expect(clippy::should_implement_trait, reason = "it gives errors")]
    pub fn next(&mut self) -> Result<Option<Item>, BackupError> {
        if let Some(item) = self.ahead.take() {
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
                read_group(&payload).map(|group| Some(Item::Group(group))).ok_or(damaged("a group's frame"))
            }
            DATA if self.groups > 0 && !payload.is_empty() => Ok(Some(Item::Data(payload))),
            END if payload == self.groups.to_le_bytes() => {
                if self.from.read(&mut [0])? != 0 {
                    return Err(BackupError::Damaged { at: self.at, what: "it goes on after its end" });
                }
                self.ended = true;
                Ok(None)
            }
            _ => Err(damaged("a frame that does not belong there")),
        }
    }

    /// Where the next item begins, to [go on](Self::go_on) from there later.
    pub fn place(&self) -> Place {
        Place { at: self.at, frames: self.frames, groups: self.groups }
    }

    /// Goes on at a place of the same backup; `from` begins [there](Place::offset).
    pub fn go_on(from: R, head: Head, place: Place) -> Reader<R> {
        let Place { at, frames, groups } = place;
        Reader { from, head, at, frames, groups, ahead: None, ended: false }
    }

    /// The next group, whatever is left of the data of the one before; none at the end.
    ///
    /// # Errors
    /// As [`next`](Self::next).
    pub fn next_group(&mut self) -> Result<Option<Group>, BackupError> {
        loop {
            match self.next()? {
                Some(Item::Group(group)) => return Ok(Some(group)),
                Some(Item::Data(_)) => {}
                None => return Ok(None),
            }
        }
    }

    /// The data of the group that was told last, as one stream of bytes.
    pub fn group_data(&mut self) -> GroupReader<'_, R> {
        GroupReader { reader: self, piece: Vec::new(), read: 0 }
    }

    /// The state of the shard that was told last.
    ///
    /// # Errors
    /// As [`next`](Self::next), or the group is none of a shard.
    pub fn shard(&mut self) -> Result<Shard, BackupError> {
        let at = self.at;
        Shard::restore(&mut self.group_data()).map_err(|problem| match problem {
            SnapshotError::Io(error) => error.into(),
            problem => BackupError::Shard { at, problem },
        })
    }

    fn frame(&mut self) -> Result<(u32, Vec<u8>), BackupError> {
        let at = self.at;
        let mut head = [0; FRAME_HEAD];
        self.read(&mut head)?;
        let number = |from: usize| u32::from_le_bytes([head[from], head[from + 1], head[from + 2], head[from + 3]]);
        let length = number(0) as usize;
        if length > PAYLOAD {
            return Err(BackupError::Damaged { at, what: "a frame that is too long" });
        }
        let mut payload = vec![0; length];
        self.read(&mut payload)?;
        if number(12) != checksum(&head, &payload) {
            return Err(BackupError::Damaged { at, what: "a frame that does not fit its checksum" });
        }
        if number(8) != self.frames {
            return Err(BackupError::Damaged { at, what: "a frame out of its order" });
        }
        self.frames += 1;
        Ok((number(4), payload))
    }

    fn read(&mut self, into: &mut [u8]) -> Result<(), BackupError> {
        match self.from.read_exact(into) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Err(BackupError::Cut(self.at)),
            done => done?,
        }
        self.at += into.len() as u64;
        Ok(())
    }
}

/// A group's data as a stream; it ends where the next group begins.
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
    piece: Vec<u8>,
    read: usize,
}

impl<R: Read> Read for GroupReader<'_, R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if self.read == self.piece.len() {
            match self.reader.next() {
                Ok(Some(Item::Data(piece))) => (self.piece, self.read) = (piece, 0),
                Ok(other) => {
                    self.reader.ahead = other;
                    return Ok(0);
                }
                Err(BackupError::Io(error)) => return Err(error),
                Err(error) => return Err(io::Error::new(io::ErrorKind::InvalidData, error)),
            }
        }
        let left = &self.piece[self.read..];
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
    let is_all = used + more == rest.len();
    let saved_at_us = i64::from_le_bytes(*saved_at);
    is_all.then_some(Head { cluster_id: *cluster_id, cluster_name, saved_at_us, version })
}

fn read_group(payload: &[u8]) -> Option<Group> {
    let payload: &[u8; 20] = payload.try_into().ok()?;
    let (id, rest) = payload.split_first_chunk::<4>()?;
    let (term, index) = rest.split_first_chunk::<8>()?;
    let index = Index(u64::from_le_bytes(index.try_into().ok()?));
    Some(Group { id: GroupId(u32::from_le_bytes(*id)), term: Term(u64::from_le_bytes(*term)), index })
}
