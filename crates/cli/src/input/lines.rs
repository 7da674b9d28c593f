//! Splits a file into lines of text, however it was compressed or encoded.
//!
//! gzip is unpacked, UTF-16 is converted, and a line that is not UTF-8 is read as Windows-1252, in which spreadsheets
//! save CSV. Lines may end with LF, CRLF or CR. The first lines can be inspected before they are read.

use std::cell::Cell;
use std::collections::VecDeque;
use std::io::{self, BufRead as _, BufReader, Cursor, Read};
use std::rc::Rc;

use encoding_rs_io::DecodeReaderBytes;
use flate2::read::MultiGzDecoder;

use super::array::{self, Items};
use super::caps::{GZIP_BYTES, GZIP_RATIO, LOG_LINE_BYTES, SAMPLE_BYTES, SAMPLE_LINES};
use super::source::Source;
use crate::human;

/// The size of the read buffer, and of the start of a file from which its encoding and line ending are detected.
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

/// The characters of Windows-1252 from 0x80 to 0x9f. All others are as in Unicode.
const WINDOWS_1252: &str = "€\u{81}‚ƒ„…†‡ˆ‰Š‹Œ\u{8d}Ž\u{8f}\u{90}‘’“”•–—˜™š›œ\u{9d}žŸ";

/// A line without its ending.
#[derive(Debug, Default)]
pub(crate) struct Line {
    /// The line number, starting at 1.
    pub(crate) number: u64,
    /// The text. Empty if the line is too long.
    pub(crate) text: String,
    pub(crate) too_long: bool,
    /// True if the line is not UTF-8, so that Windows-1252 was assumed.
    pub(crate) is_guessed: bool,
    /// The time that the line's wrapper gives. Empty if there is none.
    pub(crate) wrapper_time: String,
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
    pub(crate) fn new(source: Source) -> io::Result<Lines> {
        Splitter::new(source, None).map(Lines::over)
    }

    /// Like [`new`](Self::new), for a file of at most `max_bytes`. It may also be a JSON array, by itself or as the member
    /// `name` of an object. Each item is then a line.
    pub(crate) fn of_listing(source: Source, name: &str, max_bytes: u64) -> io::Result<Lines> {
        if source.size.is_some_and(|size| size > max_bytes) {
            return Err(too_large(max_bytes));
        }
        Ok(Lines::over(Splitter { max_bytes, ..Splitter::new(source, Some(name))? }))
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
    ending: u8,
    bytes: Vec<u8>,
    lines_read: u64,
    bytes_read: u64,
    max_bytes: u64,
}

impl Splitter {
    fn new(source: Source, array_name: Option<&str>) -> io::Result<Splitter> {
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
        // A log starts with ASCII, which has zero bytes in UTF-16 only. The decoder needs a byte-order mark.
        let missing_mark: Option<&'static [u8]> = match head[..] {
            [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => Some(&[]),
            [1..=0x7f, 0, _, 0, ..] => Some(&[0xff, 0xfe]),
            [0, 1..=0x7f, 0, ..] => Some(&[0xfe, 0xff]),
            _ => None,
        };
        if let Some(mark) = missing_mark {
            (head, input) = peek(Box::new(DecodeReaderBytes::new(mark.chain(input))))?;
        }
        if array_name.is_some_and(|name| array::starts(&head, name)) {
            (head, input) = peek(Box::new(Items::new(input)))?;
        }
        // A file whose lines end with CR can still have a line feed inside a cell.
        let count = |ending| head.iter().filter(|byte| **byte == ending).count();
        let ending = if count(b'\r') > 2 * count(b'\n') { b'\r' } else { b'\n' };
        let input = BufReader::with_capacity(BUFFER_BYTES, input);
        Ok(Splitter { input, ending, bytes: Vec::new(), lines_read: 0, bytes_read: 0, max_bytes: u64::MAX })
    }
}

impl ReadLine for Splitter {
    fn read_line(&mut self, line: &mut Line) -> io::Result<bool> {
        line.text.clear();
        line.wrapper_time.clear();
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
            // Concatenated files leave byte-order marks, and a log that was truncated in place starts with zeros.
            let mut bytes = self.bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(&self.bytes);
            while let [0 | b'\n' | b'\r', rest @ ..] | [rest @ .., b'\n' | b'\r' | 0x1a] = bytes {
                bytes = rest;
            }
            if !bytes.trim_ascii().is_empty() {
                let text = str::from_utf8(bytes);
                line.is_guessed = text.is_err();
                match text {
                    Ok(text) => line.text.push_str(text),
                    Err(_) => line.text.extend(bytes.iter().map(|byte| windows_1252(*byte))),
                }
                return Ok(true);
            }
        }
    }
}

fn too_large(max_bytes: u64) -> io::Error {
    io::Error::other(format!("it is larger than {}; split it", human::bytes(max_bytes)))
}

fn windows_1252(byte: u8) -> char {
    let special = byte.checked_sub(0x80).and_then(|index| WINDOWS_1252.chars().nth(index.into()));
    special.unwrap_or(char::from(byte))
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
