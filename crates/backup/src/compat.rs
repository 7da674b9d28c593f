//! Names from release 0.1.0.

use std::io::{self, Read};
use std::path::Path;

use crate::file::AtomicFile;
use crate::header::Head;
use crate::read::{ReadPosition, Reader};

#[doc(hidden)]
#[deprecated(note = "renamed to `AtomicFile`")]
pub use crate::file::AtomicFile as NewFile;
#[doc(hidden)]
#[deprecated(note = "renamed to `ReadPosition`")]
pub use crate::read::ReadPosition as Place;

impl AtomicFile {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `create`")]
    pub fn beside(name: &Path) -> io::Result<AtomicFile> {
        Self::create(name)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `persist`")]
    pub fn keep(self, replaces: bool) -> io::Result<()> {
        self.persist(replaces)
    }
}

impl<R: Read> Reader<R> {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `position`")]
    pub fn place(&self) -> ReadPosition {
        self.position()
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `resume`")]
    pub fn go_on(from: R, head: Head, place: ReadPosition) -> Reader<R> {
        Self::resume(from, head, place)
    }
}
