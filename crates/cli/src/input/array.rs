//! Turns a JSON array of objects into one line per item, as a stream. Several arrays may follow each other.

use std::io::{self, Read};

/// A reader that blanks out everything around the items of the array.
pub(super) struct Items<R> {
    input: R,
    /// The number of open brackets and braces, from the array's own on.
    depth: u64,
    in_string: bool,
    is_escaped: bool,
    has_ended: bool,
    /// The text that may stand between two arrays.
    seam: String,
    /// The text since the last array, without whitespace.
    since_end: String,
}

/// Returns whether `head` starts an array of objects, by itself or as the first member `name` of an object.
pub(super) fn starts(head: &[u8], name: &str) -> bool {
    let compact: Vec<u8> = head.iter().copied().filter(|byte| !byte.is_ascii_whitespace()).collect();
    let array = compact.strip_prefix(format!("{{\"{name}\":").as_bytes()).unwrap_or(&compact);
    matches!(array, [b'[', b'{' | b']', ..])
}

impl<R> Items<R> {
    pub(super) fn new(input: R, name: &str) -> Items<R> {
        let (seam, since_end) = (format!("}}{{\"{name}\":"), String::new());
        Items { input, depth: 0, in_string: false, is_escaped: false, has_ended: false, seam, since_end }
    }

    fn convert(&mut self, byte: u8) -> io::Result<u8> {
        if self.in_string {
            self.in_string = self.is_escaped || byte != b'"';
            self.is_escaped = !self.is_escaped && byte == b'\\';
            return Ok(byte);
        }
        if self.has_ended && byte == b'[' {
            self.has_ended = false;
            self.since_end.clear();
        } else if self.has_ended && !byte.is_ascii_whitespace() {
            self.since_end.push(char::from(byte));
            if !self.seam.starts_with(&self.since_end) {
                return Err(io::Error::other("more text follows its JSON array; write one object per line"));
            }
        }
        if self.depth == 0 {
            self.depth = u64::from(byte == b'[');
            return Ok(b' ');
        }
        match byte {
            b'\n' | b'\r' => return Ok(b' '),
            b',' if self.depth == 1 => return Ok(b'\n'),
            b'"' => self.in_string = true,
            b'[' | b'{' => self.depth += 1,
            b']' | b'}' => self.depth -= 1,
            _ => {}
        }
        self.has_ended = self.depth == 0;
        Ok(if self.has_ended { b'\n' } else { byte })
    }
}

impl<R: Read> Read for Items<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.input.read(buffer)?;
        if length == 0 && !buffer.is_empty() && (!self.has_ended || self.since_end.len() > 1) {
            return Err(io::Error::other("its JSON array does not end; export it again"));
        }
        for byte in &mut buffer[..length] {
            *byte = self.convert(*byte)?;
        }
        Ok(length)
    }
}
