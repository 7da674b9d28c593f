//! Opens an input file or standard input, and counts the bytes read from it for the progress display.

use std::cell::Cell;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::rc::Rc;

/// An open input.
pub(crate) struct Source {
    input: Box<dyn Read>,
    /// The size of the input, if it is a regular file.
    pub(crate) size: Option<u64>,
    /// The number of bytes read so far.
    pub(crate) position: Rc<Cell<u64>>,
}

impl Source {
    /// Opens `path`. The path `-` means standard input.
    pub(crate) fn open(path: &Path) -> io::Result<Source> {
        if path.as_os_str() == "-" {
            return Ok(Source { input: Box::new(io::stdin().lock()), size: None, position: Rc::default() });
        }
        let file = File::open(path)?;
        let size = Some(file.metadata()?).filter(|metadata| metadata.is_file()).map(|metadata| metadata.len());
        Ok(Source { input: Box::new(file), size, position: Rc::default() })
    }
}

impl Read for Source {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.input.read(buffer)?;
        self.position.set(self.position.get() + length as u64);
        Ok(length)
    }
}
