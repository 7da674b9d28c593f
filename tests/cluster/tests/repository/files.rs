//! Lists and reads the repository's files.

use std::fs;
use std::path::{Path, PathBuf};

/// Returns the root of the repository.
pub(crate) fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize().expect("the repository exists")
}

/// Returns the text of the file at `path`, which is absolute or relative to the root.
pub(crate) fn read(path: impl AsRef<Path>) -> String {
    let path = root().join(path);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Returns the files under `directory` that have `extension`, skipping hidden directories and build output.
pub(crate) fn with_extension(directory: &Path, extension: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).expect("the directory can be listed") {
        let entry = entry.expect("the directory can be listed");
        let (path, name) = (entry.path(), entry.file_name());
        if entry.file_type().expect("the entry exists").is_dir() {
            let is_generated = name == "target" || name == "node_modules" || name == "quorate-dev";
            if !is_generated && !name.to_string_lossy().starts_with('.') {
                files.extend(with_extension(&path, extension));
            }
        } else if path.extension().is_some_and(|found| found == extension) {
            files.push(path);
        }
    }
    files
}
