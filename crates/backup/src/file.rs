//! Files that appear under their final name only once they are complete.

use std::ffi::OsString;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;

/// A temporary file that [`persist`](Self::persist) atomically renames to its final path. The file is deleted if it is
/// dropped before that. Only its owner can read it, because anyone who can read a backup can restore a cluster from it,
/// keys included.
///
/// ```
/// use quorate_backup::AtomicFile;
/// use std::io::Write as _;
///
/// let directory = tempfile::tempdir()?;
/// let name = directory.path().join("cluster.backup");
/// let mut new = AtomicFile::create(&name)?;
/// new.write_all(b"all of it")?;
/// assert!(!name.exists());
/// new.persist(false)?;
/// assert_eq!(std::fs::read(&name)?, b"all of it");
/// # Ok::<(), std::io::Error>(())
/// ```
#[derive(Debug)]
pub struct AtomicFile {
    file: NamedTempFile,
    name: PathBuf,
}

impl AtomicFile {
    /// Creates a temporary file in the same directory as `name`, the final path.
    ///
    /// # Errors
    /// Fails if no file can be created in that directory. The error names the directory, because the temporary name
    /// would mean nothing to the user.
    pub fn create(name: &Path) -> io::Result<AtomicFile> {
        let mut prefix: OsString = name.file_name().unwrap_or_default().to_owned();
        prefix.push(".");
        let mut builder = tempfile::Builder::new();
        builder.prefix(&prefix).suffix(".part");
        let file = builder.tempfile_in(directory(name)).map_err(|error| {
            let (kind, at) = (error.kind(), directory(name).display());
            let what = match kind {
                io::ErrorKind::NotFound => {
                    format!("there is no directory {at}; create it first, or choose another path")
                }
                _ => format!("cannot create a file in {at}: {kind}"),
            };
            io::Error::new(kind, what)
        })?;
        Ok(AtomicFile { file, name: name.to_owned() })
    }

    /// Returns the path of the temporary file.
    pub fn path(&self) -> &Path {
        self.file.path()
    }

    /// Fsyncs the file and renames it to its final path. Overwrites an existing file only if `replaces` is true.
    ///
    /// # Errors
    /// Fails with [`io::ErrorKind::AlreadyExists`] if the final path exists and `replaces` is false, or with a disk
    /// error. The temporary file is then removed.
    pub fn persist(self, replaces: bool) -> io::Result<()> {
        self.file.as_file().sync_all()?;
        if replaces {
            self.file.persist(&self.name)?
        } else {
            self.file.persist_noclobber(&self.name)?
        };
        std::fs::File::open(directory(&self.name))?.sync_all()
    }
}

impl Write for AtomicFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

fn directory(name: &Path) -> &Path {
    name.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn error_names_the_missing_directory() {
        let directory = tempfile::tempdir().unwrap();
        let missing = directory.path().join("backups");
        let error = AtomicFile::create(&missing.join("cluster")).unwrap_err();
        let expected = format!("there is no directory {}; create it first, or choose another path", missing.display());
        assert_eq!((error.kind(), error.to_string()), (io::ErrorKind::NotFound, expected));
    }

    #[test]
    fn persist_overwrites_only_on_request_and_leaves_no_temporary_file() {
        let directory = tempfile::tempdir().unwrap();
        let name = directory.path().join("backup");
        let file_count = || fs::read_dir(directory.path()).unwrap().count();
        drop(AtomicFile::create(&name).unwrap());
        assert_eq!(file_count(), 0);
        let (mut one, mut other) = (AtomicFile::create(&name).unwrap(), AtomicFile::create(&name).unwrap());
        one.write_all(b"one").unwrap();
        other.write_all(b"other").unwrap();
        one.persist(false).unwrap();
        assert_eq!(other.persist(false).unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        assert_eq!((fs::read(&name).unwrap(), file_count()), (b"one".to_vec(), 1));
        assert_eq!(fs::metadata(&name).unwrap().permissions().mode() & 0o777, 0o600);
        let mut third = AtomicFile::create(&name).unwrap();
        third.write_all(b"third").unwrap();
        third.persist(true).unwrap();
        assert_eq!((fs::read(&name).unwrap(), file_count()), (b"third".to_vec(), 1));
    }
}
