//! Quorate's binary encodings of log entries, stored answers and snapshot contents.
//!
//! Integers are little-endian base-128 varints, zigzag-encoded if signed. Hashes are 8 raw bytes. Every record that may
//! gain fields is length-prefixed. The formats of release 0.1.0 let a reader skip fields that it does not know; later
//! formats are read strictly, which makes such a field an error. Kind numbers never change.
//!
//! Invariant: decoding malicious input never panics, and allocates at most a small multiple of the input size.

pub(crate) mod answer;
mod assign;
mod check;
mod credits;
pub(crate) mod entry;
pub(crate) mod fields;
mod group;
mod operation;
pub(crate) mod options;
mod overrides;
pub(crate) mod policy;
pub(crate) mod state;
mod usage;

use crate::varint::put_uint;

/// An error from decoding a log entry or other encoded state.
///
/// ```
/// use quorate_core::{DecodeError, ShardEntry};
/// assert_eq!(ShardEntry::decode(&[]), Err(DecodeError::Truncated.into()));
/// ```
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The input ends in the middle of a value.
    #[error("unexpected end of data: it is truncated or in another format; fetch it from another replica")]
    Truncated,
    /// The input continues after the last value.
    #[error(
        "unexpected trailing bytes: the data is in another format; run a newer quorated, or fetch the data from \
         another replica"
    )]
    LeftOver,
    /// The encoding version is unknown to this build.
    #[error("encoding version {0} is not supported by this build; upgrade this node to run a newer quorated")]
    Version(u64),
    /// The kind of a command or of a snapshot section is unknown to this build.
    #[error("section or command kind {0} is not supported by this build; upgrade this node to run a newer quorated")]
    UnknownKind(u64),
    /// The named value is outside its valid range.
    #[error("{0} is out of bounds: the data is corrupt or malicious; fetch it from another replica")]
    OutOfBounds(&'static str),
}

/// A cursor that decodes values from a byte slice.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reader<'a> {
    bytes: &'a [u8],
    /// If set, unknown flags and trailing fields are errors instead of being skipped.
    is_strict: bool,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Reader { bytes, is_strict: false }
    }

    /// Creates a reader that refuses unknown flags and trailing fields, in nested records too.
    pub(crate) fn strict(bytes: &'a [u8]) -> Self {
        Reader { bytes, is_strict: true }
    }

    pub(crate) fn is_strict(&self) -> bool {
        self.is_strict
    }

    pub(crate) fn left(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the unread bytes.
    pub(crate) fn rest(&self) -> &'a [u8] {
        self.bytes
    }

    /// Fails if unread bytes remain.
    pub(crate) fn end(&self) -> Result<(), DecodeError> {
        if self.bytes.is_empty() { Ok(()) } else { Err(DecodeError::LeftOver) }
    }

    /// Ends a record. Fails if the reader is strict and unread fields remain.
    pub(crate) fn end_record(&self) -> Result<(), DecodeError> {
        if self.is_strict { self.end() } else { Ok(()) }
    }

    pub(crate) fn take(&mut self, len: usize) -> Result<&'a [u8], DecodeError> {
        let (head, tail) = self.bytes.split_at_checked(len).ok_or(DecodeError::Truncated)?;
        self.bytes = tail;
        Ok(head)
    }

    /// Returns the next `N` bytes without consuming them, or `None` if fewer remain.
    #[inline]
    pub(crate) fn peek<const N: usize>(&self) -> Option<&'a [u8; N]> {
        self.bytes.first_chunk()
    }

    pub(crate) fn byte(&mut self) -> Result<u8, DecodeError> {
        let (&byte, tail) = self.bytes.split_first().ok_or(DecodeError::Truncated)?;
        self.bytes = tail;
        Ok(byte)
    }

    pub(crate) fn array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let (head, tail) = self.bytes.split_first_chunk().ok_or(DecodeError::Truncated)?;
        self.bytes = tail;
        Ok(*head)
    }

    /// Reads a fixed-width, little-endian `u64`.
    pub(crate) fn fixed(&mut self) -> Result<u64, DecodeError> {
        self.array().map(u64::from_le_bytes)
    }

    pub(crate) fn uint(&mut self) -> Result<u64, DecodeError> {
        let first = self.byte()?;
        if first < 0x80 {
            return Ok(u64::from(first));
        }
        let (mut value, mut shift) = (u64::from(first & 0x7f), 7);
        loop {
            let byte = self.byte()?;
            let part = u64::from(byte & 0x7f);
            if shift == 63 && byte > 1 {
                return Err(DecodeError::OutOfBounds("a 64-bit varint"));
            }
            value |= part << shift;
            if byte < 0x80 {
                return Ok(value);
            }
            shift += 7;
        }
    }

    pub(crate) fn uint32(&mut self, what: &'static str) -> Result<u32, DecodeError> {
        u32::try_from(self.uint()?).map_err(|_| DecodeError::OutOfBounds(what))
    }

    pub(crate) fn uint16(&mut self, what: &'static str) -> Result<u16, DecodeError> {
        u16::try_from(self.uint()?).map_err(|_| DecodeError::OutOfBounds(what))
    }

    pub(crate) fn int(&mut self) -> Result<i64, DecodeError> {
        let raw = self.uint()?;
        Ok((raw >> 1) as i64 ^ -((raw & 1) as i64))
    }

    pub(crate) fn wide_int(&mut self) -> Result<i128, DecodeError> {
        let (mut raw, mut shift) = (0_u128, 0);
        loop {
            let byte = self.byte()?;
            if shift == 126 && byte > 3 {
                return Err(DecodeError::OutOfBounds("a 128-bit varint"));
            }
            raw |= u128::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok((raw >> 1) as i128 ^ -((raw & 1) as i128));
            }
            shift += 7;
        }
    }

    /// Reads an item count. Fails if that many items of at least `least` bytes each cannot fit in the remaining input.
    pub(crate) fn count(&mut self, least: usize) -> Result<usize, DecodeError> {
        let count = usize::try_from(self.uint()?).map_err(|_| DecodeError::Truncated)?;
        if count > self.left() / least { Err(DecodeError::Truncated) } else { Ok(count) }
    }

    /// Reads a byte of flags. Fails if the reader is strict and a bit outside `known` is set.
    pub(crate) fn flags(&mut self, known: u8, what: &'static str) -> Result<u8, DecodeError> {
        let flags = self.byte()?;
        if self.is_strict && flags & !known != 0 { Err(DecodeError::OutOfBounds(what)) } else { Ok(flags) }
    }

    /// Decodes the output of [`put_optional`].
    pub(crate) fn optional<T>(
        &mut self,
        value: impl FnOnce(&mut Reader<'a>) -> Result<T, DecodeError>,
    ) -> Result<Option<T>, DecodeError> {
        (self.flags(1, "an optional value's flag")? == 1).then(|| value(self)).transpose()
    }

    /// Decodes a length-prefixed record with `fields`, and [ends](Self::end_record) it.
    pub(crate) fn record<T>(
        &mut self,
        fields: impl FnOnce(&mut Reader<'a>) -> Result<T, DecodeError>,
    ) -> Result<T, DecodeError> {
        let mut part = self.part()?;
        let value = fields(&mut part)?;
        part.end_record()?;
        Ok(value)
    }

    /// Reads a length-prefixed record and returns a reader over its bytes.
    pub(crate) fn part(&mut self) -> Result<Reader<'a>, DecodeError> {
        let len = usize::try_from(self.uint()?).map_err(|_| DecodeError::Truncated)?;
        Ok(Reader { bytes: self.take(len)?, is_strict: self.is_strict })
    }

    pub(crate) fn text(&mut self, what: &'static str) -> Result<&'a str, DecodeError> {
        let part = self.part()?;
        std::str::from_utf8(part.bytes).map_err(|_| DecodeError::OutOfBounds(what))
    }
}

pub(crate) fn put_fixed(out: &mut Vec<u8>, value: u64) {
    out.extend_from_slice(&value.to_le_bytes());
}

pub(crate) fn put_text(out: &mut Vec<u8>, text: &str) {
    put_uint(out, text.len() as u64);
    out.extend_from_slice(text.as_bytes());
}

/// Appends whether there is a value, and then the value.
pub(crate) fn put_optional<T>(out: &mut Vec<u8>, value: Option<T>, put: impl FnOnce(&mut Vec<u8>, T)) {
    out.push(value.is_some().into());
    if let Some(value) = value {
        put(out, value);
    }
}

/// Appends the output of `body` as a length-prefixed record. A record shorter than 128 bytes is written in place,
/// without moving bytes.
pub(crate) fn put_part(out: &mut Vec<u8>, body: impl FnOnce(&mut Vec<u8>)) {
    let at = out.len();
    out.push(0);
    body(out);
    let len = out.len() - at - 1;
    if len < 0x80 {
        out[at] = len as u8;
        return;
    }
    let mut prefix = Vec::with_capacity(10);
    put_uint(&mut prefix, len as u64);
    out.splice(at..=at, prefix);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::varint::{put_int, put_wide_int};

    proptest! {
        #[test]
        fn values_round_trip(a: u64, b: i64, c: i128, d in any::<u64>().prop_map(|d| d >> (d % 64)), text: String) {
            let mut out = vec![];
            put_uint(&mut out, a);
            put_uint(&mut out, d);
            put_int(&mut out, b);
            put_wide_int(&mut out, c);
            put_fixed(&mut out, a);
            put_part(&mut out, |out| put_text(out, &text));
            let mut reader = Reader::new(&out);
            prop_assert_eq!((reader.uint(), reader.uint(), reader.int()), (Ok(a), Ok(d), Ok(b)));
            prop_assert_eq!((reader.wide_int(), reader.fixed()), (Ok(c), Ok(a)));
            prop_assert_eq!(reader.part().unwrap().text("text"), Ok(text.as_str()));
            prop_assert_eq!(reader.end(), Ok(()));
        }
    }

    #[test]
    fn extreme_integers_round_trip() {
        for value in [i128::MIN, i128::MAX, -1, 0] {
            let mut out = vec![];
            put_wide_int(&mut out, value);
            put_int(&mut out, value as i64);
            let mut reader = Reader::new(&out);
            assert_eq!((reader.wide_int(), reader.int()), (Ok(value), Ok(value as i64)));
        }
    }

    #[test]
    fn overlong_varints_and_counts_are_rejected() {
        assert_eq!(Reader::new(&[0xff; 40]).uint(), Err(DecodeError::OutOfBounds("a 64-bit varint")));
        assert_eq!(Reader::new(&[0xff; 40]).wide_int(), Err(DecodeError::OutOfBounds("a 128-bit varint")));
        assert_eq!(Reader::new(&[0xff, 0x7f, 0]).count(1), Err(DecodeError::Truncated));
    }
}
