//! Reads the configuration files. Links are followed, because a Kubernetes ConfigMap consists of them.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _};
use std::path::{Path, PathBuf};

use super::problem::ConfigError;
use crate::envoy::caps;

/// The contents of one configuration file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::envoy) struct Source {
    pub(in crate::envoy) path: PathBuf,
    pub(in crate::envoy) bytes: Vec<u8>,
    /// Whether this was converted from an xDS resource, so that its line numbers mean nothing to the user.
    pub(in crate::envoy) is_resource: bool,
}

/// Reads each of `paths`: a file, or every file below a directory in the order of their names.
pub(in crate::envoy) fn read(paths: &[PathBuf], skips_dot_files: bool) -> Result<Vec<Source>, ConfigError> {
    let mut reader = Reader { skips_dot_files, sources: Vec::new(), bytes: 0, entries: 0 };
    for path in paths {
        if path.is_dir() { reader.directory(path, 0)? } else { reader.file(path)? }
    }
    Ok(reader.sources)
}

struct Reader {
    skips_dot_files: bool,
    sources: Vec<Source>,
    bytes: usize,
    entries: usize,
}

impl Reader {
    fn directory(&mut self, directory: &Path, depth: usize) -> Result<(), ConfigError> {
        if depth > caps::DIRECTORY_DEPTH {
            let text = format!("directories nest more than {} deep; is a link a cycle?", caps::DIRECTORY_DEPTH);
            return Err(ConfigError::of_path(directory, text));
        }
        // Kubernetes keeps the real files of a ConfigMap under names that start with two dots.
        let skipped: &[u8] = if self.skips_dot_files { b"." } else { b".." };
        let mut paths = Vec::new();
        for entry in fs::read_dir(directory).map_err(unreadable(directory))? {
            let entry = entry.map_err(unreadable(directory))?;
            self.entries += 1;
            if self.entries > caps::CONFIG_ENTRIES {
                let text = format!("the configuration has more than {} files and directories", caps::CONFIG_ENTRIES);
                return Err(ConfigError::of_path(directory, text));
            }
            if !entry.file_name().as_encoded_bytes().starts_with(skipped) {
                paths.push(entry.path());
            }
        }
        paths.sort();
        for path in paths {
            match fs::metadata(&path) {
                Ok(kind) if kind.is_dir() => self.directory(&path, depth + 1)?,
                Ok(kind) if kind.is_file() => self.file(&path)?,
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(unreadable(&path)(error)),
                // A pipe, a socket, or the link of a file that is being removed.
                _ => {}
            }
        }
        Ok(())
    }

    fn file(&mut self, path: &Path) -> Result<(), ConfigError> {
        let (mut bytes, available) = (Vec::new(), caps::CONFIG_BYTES - self.bytes);
        let read = File::open(path).and_then(|file| file.take(available as u64 + 1).read_to_end(&mut bytes));
        if read.map_err(unreadable(path))? > available {
            let text = format!("with this file the configuration is larger than {} MiB", caps::CONFIG_BYTES >> 20);
            return Err(ConfigError::of_path(path, text));
        }
        self.bytes += bytes.len();
        self.sources.push(Source { path: path.to_owned(), bytes, is_resource: false });
        Ok(())
    }
}

fn unreadable(path: &Path) -> impl Fn(io::Error) -> ConfigError {
    move |error| ConfigError::of_path(path, format!("cannot be read: {error}"))
}
