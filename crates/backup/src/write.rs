//! Writes a backup.

use std::io::{self, Write};

use crate::format::{DATA, END, GROUP, HEAD, MAGIC, MAX_PAYLOAD_BYTES, VERSION, frame_header};
use crate::header::{Group, Head};

/// Writes a backup sequentially: the header, each group followed by its data, then the end frame.
///
/// ```
/// use quorate_backup::{Head, Writer};
/// let bytes = Writer::begin(vec![], &Head::default())?.end()?;
/// assert!(bytes.starts_with(b"QBACKUP"));
/// # Ok::<(), std::io::Error>(())
/// ```
#[derive(Debug)]
pub struct Writer<W> {
    to: W,
    frames: u32,
    groups: u32,
}

impl<W: Write> Writer<W> {
    /// Starts a backup by writing its header.
    ///
    /// # Errors
    /// Fails if the write fails, or if the cluster name or the version is longer than 255 bytes.
    pub fn begin(mut to: W, head: &Head) -> io::Result<Writer<W>> {
        to.write_all(MAGIC)?;
        to.write_all(&VERSION.to_le_bytes())?;
        let mut payload = head.cluster_id.to_vec();
        payload.extend_from_slice(&head.saved_at_us.to_le_bytes());
        for text in [&head.cluster_name, &head.version] {
            payload.push(
                u8::try_from(text.len()).map_err(|_| {
                    io::Error::other("the cluster name or version in the backup header exceeds 255 bytes")
                })?,
            );
            payload.extend_from_slice(text.as_bytes());
        }
        let mut writer = Writer { to, frames: 0, groups: 0 };
        writer.frame(HEAD, &payload)?;
        Ok(writer)
    }

    /// Starts a new group.
    ///
    /// # Errors
    /// Fails if the write fails.
    pub fn group(&mut self, group: &Group) -> io::Result<()> {
        let mut payload = group.id.0.to_le_bytes().to_vec();
        payload.extend_from_slice(&group.term.0.to_le_bytes());
        payload.extend_from_slice(&group.index.0.to_le_bytes());
        self.groups += 1;
        self.frame(GROUP, &payload)
    }

    /// Appends data to the current group.
    ///
    /// # Errors
    /// Fails if the write fails.
    pub fn data(&mut self, data: &[u8]) -> io::Result<()> {
        data.chunks(MAX_PAYLOAD_BYTES).try_for_each(|chunk| self.frame(DATA, chunk))
    }

    /// Returns a byte sink for the current group's data. Each write produces a frame, so buffer small writes.
    pub fn group_data(&mut self) -> GroupWriter<'_, W> {
        GroupWriter(self)
    }

    /// Writes the end frame, flushes, and returns the underlying writer.
    ///
    /// # Errors
    /// Fails if the write fails.
    pub fn end(mut self) -> io::Result<W> {
        self.frame(END, &self.groups.to_le_bytes())?;
        self.to.flush()?;
        Ok(self.to)
    }

    /// Returns the underlying writer.
    pub fn get_mut(&mut self) -> &mut W {
        &mut self.to
    }

    fn frame(&mut self, kind: u32, payload: &[u8]) -> io::Result<()> {
        self.to.write_all(&frame_header(kind, self.frames, payload))?;
        self.to.write_all(payload)?;
        self.frames += 1;
        Ok(())
    }
}

/// A byte sink for one group's data; see [`Writer::group_data`].
///
/// ```
/// use std::io::Write as _;
/// use quorate_backup::{Group, Head, Writer};
/// use quorate_core::{GroupId, Index, Term};
/// let mut writer = Writer::begin(vec![], &Head::default())?;
/// writer.group(&Group { id: GroupId(1), term: Term(1), index: Index(1) })?;
/// writer.group_data().write_all(b"state")?;
/// # Ok::<(), std::io::Error>(())
/// ```
#[derive(Debug)]
pub struct GroupWriter<'a, W>(&'a mut Writer<W>);

impl<W: Write> Write for GroupWriter<'_, W> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.0.data(data).map(|()| data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.to.flush()
    }
}
