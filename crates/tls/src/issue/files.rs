//! Writes certificates and keys. A key is never readable by others, even briefly, and only
//! [`Pair::replace`] overwrites a file.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use super::{Pair, validate_name};
use crate::error::Error;

const KEY_MODE: u32 = 0o600;
const CERTIFICATE_MODE: u32 = 0o644;

impl Pair {
    /// Writes `NAME.crt` and `NAME.key` in `dir`, and creates `dir` if it is missing. Only the owner can read the key
    /// and a new directory.
    ///
    /// # Errors
    /// Fails if either file exists or cannot be written. Neither is then created.
    pub fn write(&self, dir: &Path, name: &str) -> Result<(), Error> {
        create(dir, &[(name, self)])
    }

    /// Like [`write`](Self::write), but replaces existing files. Each is renamed into place once both are complete.
    ///
    /// # Errors
    /// Fails if a file cannot be written.
    pub fn replace(&self, dir: &Path, name: &str) -> Result<(), Error> {
        validate_name(name)?;
        let targets = paths(dir, name);
        let parts = paths(dir, &format!(".{name}.{}.part", std::process::id()));
        create_all(dir, self.files(parts.clone()))?;
        let mut renames = parts.iter().zip(&targets).rev();
        let renamed = renames.try_for_each(|(part, to)| fs::rename(part, to).map_err(|why| cannot_write(to, &why)));
        renamed.inspect_err(|_| remove(&parts))
    }

    fn files(&self, [certificate, key]: [PathBuf; 2]) -> [(PathBuf, &str, u32); 2] {
        [(certificate, &self.certificate, CERTIFICATE_MODE), (key, &self.key, KEY_MODE)]
    }
}

/// Returns the paths of the certificate and the key of `name`.
pub(super) fn paths(dir: &Path, name: &str) -> [PathBuf; 2] {
    ["crt", "key"].map(|extension| dir.join(format!("{name}.{extension}")))
}

/// Writes the files of all `pairs`, or none.
pub(super) fn create(dir: &Path, pairs: &[(&str, &Pair)]) -> Result<(), Error> {
    pairs.iter().try_for_each(|(name, _)| validate_name(name))?;
    create_all(dir, pairs.iter().flat_map(|(name, pair)| pair.files(paths(dir, name))))
}

fn create_all<'a>(dir: &Path, files: impl IntoIterator<Item = (PathBuf, &'a str, u32)>) -> Result<(), Error> {
    let mut builder = DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder.recursive(true).create(dir).map_err(|why| {
        Error::new(format!("cannot create the directory {}: {why}; check the path and its permissions", dir.display()))
    })?;
    let mut created = Vec::new();
    let written = files.into_iter().try_for_each(|(path, text, mode)| {
        let mut file = open_new(&path, mode).map_err(|why| cannot_write(&path, &why))?;
        created.push(path.clone());
        file.write_all(text.as_bytes()).and_then(|()| file.sync_all()).map_err(|why| cannot_write(&path, &why))
    });
    written.inspect_err(|_| remove(&created))
}

fn open_new(path: &Path, #[cfg_attr(not(unix), expect(unused_variables))] mode: u32) -> io::Result<fs::File> {
    let mut options = OpenOptions::new();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, mode);
    options.write(true).create_new(true).open(path)
}

/// Cleans up after a failure, whose error matters more than one from here.
fn remove(paths: &[PathBuf]) {
    for path in paths {
        let _ = fs::remove_file(path);
    }
}

fn cannot_write(path: &Path, why: &io::Error) -> Error {
    Error::new(match why.kind() {
        io::ErrorKind::AlreadyExists => {
            format!("{} exists already, so nothing was written; move it away, or use another directory", path.display())
        }
        _ => format!("cannot write {}: {why}; check the directory and its permissions", path.display()),
    })
}
