//! A file that a command creates, and that replaces another only on request.

use std::path::Path;
use std::{fs, io};

use quorate_backup::AtomicFile;

use crate::exit::Failure;

/// The path of an output file, and whether `--force` was given.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Destination<'p> {
    path: &'p Path,
    force: bool,
}

impl<'p> Destination<'p> {
    /// Checks that `path` does not exist or, with `force`, is a regular file. Replacing a device, symlink or directory
    /// would destroy more than a file's contents.
    pub(crate) fn new(path: &'p Path, force: bool) -> Result<Destination<'p>, Failure> {
        let destination = Destination { path, force };
        match fs::symlink_metadata(path) {
            Ok(_) if path.is_dir() => {
                Err(Failure::failed(format!("{} is a directory; name a file to create", path.display())))
            }
            Ok(existing) if !existing.is_file() => Err(Failure::failed(format!(
                "{} is not a regular file and will not be overwritten; choose another path",
                path.display()
            ))),
            Ok(_) if !force => Err(destination.already_exists()),
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(destination.error(error)),
            _ => Ok(destination),
        }
    }

    /// Creates a temporary file beside the destination.
    pub(crate) fn create(self) -> Result<AtomicFile, Failure> {
        AtomicFile::create(self.path).map_err(|error| self.error(error))
    }

    /// Gives the finished `file` its final name.
    pub(crate) fn persist(self, file: AtomicFile) -> Result<(), Failure> {
        file.persist(self.force).map_err(|error| match error.kind() {
            io::ErrorKind::AlreadyExists => self.already_exists(),
            _ => self.error(error),
        })
    }

    /// Returns the failure for an error in writing the file.
    pub(crate) fn error(self, error: io::Error) -> Failure {
        Failure::failed(format!("{}: {error}", self.path.display()))
    }

    fn already_exists(self) -> Failure {
        let path = self.path.display();
        Failure::failed(format!("{path} already exists; choose another file, or use --force to overwrite it"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_regular_files_are_overwritten() {
        let directory = tempfile::tempdir().unwrap();
        let at = |name: &str| directory.path().join(name);
        fs::write(at("old"), "old").unwrap();
        std::os::unix::fs::symlink(at("old"), at("link")).unwrap();
        let may = |name: &str, force| Destination::new(&at(name), force).map(drop).map_err(|failure| failure.message);
        assert_eq!([may("new", false), may("new", true), may("old", true)], [Ok(()), Ok(()), Ok(())]);
        assert!(may("old", false).unwrap_err().contains("--force"));
        for force in [false, true] {
            assert!(may(".", force).unwrap_err().ends_with("is a directory; name a file to create"));
            for other in ["link", "/dev/null"] {
                assert!(may(other, force).unwrap_err().contains("not a regular file"), "{other}");
            }
        }
    }
}
