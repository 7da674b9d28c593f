//! Splits a file into lines of text, however it was compressed or encoded.
//!
//! gzip is unpacked. The encoding is that of the byte-order mark, or else the one that the user names, or else UTF-8. A
//! line with invalid bytes is marked, and its reader decides whether they matter. Lines may end with LF, CRLF or CR.
//! The first lines can be inspected before they are read.

use std::cell::Cell;
use std::collections::VecDeque;
use std::io::{self, BufRead as _, BufReader, Cursor, Read};
use std::rc::Rc;

use encoding_rs::{Encoding, UTF_8};
use encoding_rs_io::DecodeReaderBytesBuilder;
use flate2::read::MultiGzDecoder;

use super::array::{self, Items};
use super::caps::{GZIP_BYTES, GZIP_RATIO, LOG_LINE_BYTES, SAMPLE_BYTES, SAMPLE_LINES};
use super::source::Source;
use crate::argument_error::ArgumentError;
use crate::human;

/// The size of the read buffer, and of the start of a file from which its format and line ending are detected.
const BUFFER_BYTES: usize = 64 << 10;

/// The first bytes of files that are no logs, each with a description and a remedy.
const UNSUPPORTED: [(&[u8], &str); 6] = [
    (b"\x28\xb5\x2f\xfd", "it is compressed with zstd; pipe `zstd -dc` into the command, with - as the file"),
    (b"\xfd7zXZ\0", "it is compressed with xz; pipe `xz -dc` into the command, with - as the file"),
    (b"BZh91AY", "it is compressed with bzip2; pipe `bzip2 -dc` into the command, with - as the file"),
    (b"PK\x03\x04", "it is a zip archive or a spreadsheet's workbook; unpack it, or save it as CSV"),
    (b"\xd0\xcf\x11\xe0", "it is an Excel workbook; save it as CSV"),
    (b"PAR1", "it is a Parquet file; export it as CSV or JSON lines"),
];

/// The error about a line with invalid bytes, in a command that has `--encoding`.
pub(crate) const INVALID_BYTES: &str = "the line has bytes that are invalid in its encoding; save the file as UTF-8, \
                                        or name its encoding, as with --encoding windows-1252";

/// Parses the value of `--encoding`.
pub(crate) fn parse_encoding(name: &str) -> Result<&'static Encoding, ArgumentError> {
    Encoding::for_label_no_replacement(name.as_bytes())
        .ok_or_else(|| ArgumentError::Rule("must name an encoding, such as windows-1252, utf-16le or shift_jis".into()))
}

/// A line without its ending.
#[derive(Debug, Default)]
pub(crate) struct Line {
    /// The line number, starting at 1.
    pub(crate) number: u64,
    /// The text. Empty if the line is too long.
    pub(crate) text: String,
    pub(crate) too_long: bool,
    /// True if the line had invalid bytes, which `text` shows as U+FFFD.
    pub(crate) has_invalid_bytes: bool,
    /// The time that the line's wrapper gives. Empty if there is none.
    pub(crate) wrapper_time: String,
}

impl Line {
    /// Returns whether any of `values`, which were taken from this line, had invalid bytes.
    pub(crate) fn has_invalid_bytes_in(&self, values: &[String]) -> bool {
        self.has_invalid_bytes && values.iter().any(|value| value.contains(char::REPLACEMENT_CHARACTER))
    }
}

/// A source of lines.
pub(crate) trait ReadLine {
    /// Replaces `line` by the next line that is not blank. Returns false at the end of the log.
    fn read_line(&mut self, line: &mut Line) -> io::Result<bool>;
}

pub(crate) struct Lines {
    source: Box<dyn ReadLine>,
    /// The lines that were read for [`sample`](Self::sample) and not yet returned.
    ahead: VecDeque<Line>,
}

impl Lines {
    /// Reads `source`. `encoding` applies if it has no byte-order mark.
    pub(crate) fn new(source: Source, encoding: Option<&'static Encoding>) -> io::Result<Lines> {
        Splitter::new(source, encoding, None).map(Lines::over)
    }

    /// Like [`new`](Self::new), for a file of at most `max_bytes`. It may also be a JSON array, by itself or as the member
    /// `name` of an object. Each item is then a line.
    pub(crate) fn of_listing(
        source: Source,
        encoding: Option<&'static Encoding>,
        name: &str,
        max_bytes: u64,
    ) -> io::Result<Lines> {
        if source.size.is_some_and(|size| size > max_bytes) {
            return Err(too_large(max_bytes));
        }
        Ok(Lines::over(Splitter { max_bytes, ..Splitter::new(source, encoding, Some(name))? }))
    }

    pub(crate) fn over(source: impl ReadLine + 'static) -> Lines {
        Lines { source: Box::new(source), ahead: VecDeque::new() }
    }

    /// Returns the first lines that are not blank. They remain to be read.
    pub(crate) fn sample(&mut self) -> io::Result<&[Line]> {
        let mut bytes: usize = self.ahead.iter().map(|line| line.text.len()).sum();
        while self.ahead.len() < SAMPLE_LINES && bytes < SAMPLE_BYTES {
            let mut line = Line::default();
            if !self.source.read_line(&mut line)? {
                break;
            }
            bytes += line.text.len();
            self.ahead.push_back(line);
        }
        Ok(self.ahead.make_contiguous())
    }

    /// Replaces `line` by the next line that is not blank. Returns false at the end of the log.
    pub(crate) fn next_into(&mut self, line: &mut Line) -> io::Result<bool> {
        match self.ahead.pop_front() {
            Some(next) => *line = next,
            None => return self.source.read_line(line),
        }
        Ok(true)
    }
}

/// The source of a file's own lines.
struct Splitter {
    input: BufReader<Box<dyn Read>>,
    /// True if `input` is converted to UTF-8, which has already replaced its invalid bytes.
    is_converted: bool,
    ending: u8,
    bytes: Vec<u8>,
    lines_read: u64,
    bytes_read: u64,
    max_bytes: u64,
}

impl Splitter {
    fn new(source: Source, named: Option<&'static Encoding>, array_name: Option<&str>) -> io::Result<Splitter> {
        let packed = Rc::clone(&source.position);
        let (mut head, mut input) = peek(Box::new(source))?;
        if head.starts_with(&[0x1f, 0x8b]) {
            (head, input) = peek(Box::new(Gzip { decoder: MultiGzDecoder::new(input), packed, unpacked: 0 }))?;
        }
        if let Some((_, cause)) = UNSUPPORTED.iter().find(|(start, _)| head.starts_with(start)) {
            return Err(io::Error::other(*cause));
        }
        if head.get(257..262) == Some(b"ustar") && head.contains(&0) {
            return Err(io::Error::other("it is a tar archive; unpack it, and name the files in it"));
        }
        let encoding = Encoding::for_bom(&head).map(|(marked, _)| marked).or(named);
        if encoding.is_none() && matches!(head[..], [1..=0x7f, 0, _, 0, ..] | [0, 1..=0x7f, 0, ..]) {
            return Err(io::Error::other("it looks like UTF-16 without a byte-order mark; save it as UTF-8"));
        }
        // UTF-8 passes unchanged, so that each line can tell its invalid bytes from a real U+FFFD.
        let converted = encoding.filter(|encoding| *encoding != UTF_8);
        let decoder =
            DecodeReaderBytesBuilder::new().encoding(converted).utf8_passthru(true).strip_bom(true).build(input);
        (head, input) = peek(Box::new(decoder))?;
        if let Some(name) = array_name.filter(|name| array::starts(&head, name)) {
            (head, input) = peek(Box::new(Items::new(input, name)))?;
        }
        // A file whose lines end with CR can still have a line feed inside a cell.
        let count = |ending| head.iter().filter(|byte| **byte == ending).count();
        let ending = if count(b'\r') > 2 * count(b'\n') { b'\r' } else { b'\n' };
        let input = BufReader::with_capacity(BUFFER_BYTES, input);
        Ok(Splitter {
            input,
            is_converted: converted.is_some(),
            ending,
            bytes: Vec::new(),
            lines_read: 0,
            bytes_read: 0,
            max_bytes: u64::MAX,
        })
    }
}

impl ReadLine for Splitter {
    fn read_line(&mut self, line: &mut Line) -> io::Result<bool> {
        line.text.clear();
        line.wrapper_time.clear();
        line.has_invalid_bytes = false;
        loop {
            self.bytes.clear();
            let length = self.input.by_ref().take(LOG_LINE_BYTES as u64).read_until(self.ending, &mut self.bytes)?;
            if length == 0 {
                return Ok(false);
            }
            self.lines_read += 1;
            line.number = self.lines_read;
            line.too_long = length == LOG_LINE_BYTES && self.bytes.last() != Some(&self.ending);
            self.bytes_read += length as u64;
            if line.too_long {
                let mut rest = self.input.by_ref().take(self.max_bytes);
                self.bytes_read += rest.skip_until(self.ending)? as u64;
            }
            if self.bytes_read > self.max_bytes {
                return Err(too_large(self.max_bytes));
            }
            if line.too_long {
                return Ok(true);
            }
            // A log that was truncated in place starts with zeros.
            let mut bytes = &self.bytes[..];
            while let [0 | b'\n' | b'\r', rest @ ..] | [rest @ .., b'\n' | b'\r' | 0x1a] = bytes {
                bytes = rest;
            }
            // Concatenated files have a byte-order mark at the start of each part.
            let (text, has_errors) = UTF_8.decode_with_bom_removal(bytes);
            if !text.trim_ascii().is_empty() {
                line.has_invalid_bytes = has_errors || self.is_converted && text.contains(char::REPLACEMENT_CHARACTER);
                line.text.push_str(&text);
                return Ok(true);
            }
        }
    }
}

fn too_large(max_bytes: u64) -> io::Error {
    io::Error::other(format!("it is larger than {}; split it", human::bytes(max_bytes)))
}

/// Returns the first bytes of `input`, and a reader that still has them.
fn peek(mut input: Box<dyn Read>) -> io::Result<(Vec<u8>, Box<dyn Read>)> {
    let mut head = Vec::new();
    input.by_ref().take(BUFFER_BYTES as u64).read_to_end(&mut head)?;
    Ok((head.clone(), Box::new(Cursor::new(head).chain(input))))
}

/// A gzip decoder that limits the unpacked size, and whose errors say that they are about gzip.
struct Gzip {
    decoder: MultiGzDecoder<Box<dyn Read>>,
    /// The number of bytes read from the file.
    packed: Rc<Cell<u64>>,
    unpacked: u64,
}

impl Read for Gzip {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.decoder.read(buffer).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidInput | io::ErrorKind::InvalidData => {
                io::Error::other(format!("its gzip data is truncated or damaged ({error})"))
            }
            _ => error,
        })?;
        self.unpacked += length as u64;
        if self.unpacked > GZIP_BYTES.max(self.packed.get().saturating_mul(GZIP_RATIO)) {
            return Err(io::Error::other(format!(
                "it unpacks to more than {} and more than {GZIP_RATIO} times its size; if that is expected, pipe \
                 `gzip -dc` into the command, with - as the file",
                human::bytes(GZIP_BYTES)
            )));
        }
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gzip_stops_only_above_both_the_size_and_the_ratio() {
        let unpack = |packed: u64, unpacked: u64| {
            let data: Box<dyn Read> =
                Box::new(flate2::read::GzEncoder::new(Cursor::new("line\n"), flate2::Compression::fast()));
            let mut gzip = Gzip { decoder: MultiGzDecoder::new(data), packed: Rc::new(Cell::new(packed)), unpacked };
            io::copy(&mut gzip, &mut io::sink())
        };
        assert_eq!(unpack(1, GZIP_BYTES - 5).unwrap(), 5);
        assert_eq!(unpack(GZIP_BYTES / 100, GZIP_BYTES).unwrap(), 5);
        let error = unpack(1, GZIP_BYTES - 4).unwrap_err().to_string();
        assert!(error.starts_with("it unpacks to more than 1 GiB and more than 200 times its size"), "{error}");
    }
}
