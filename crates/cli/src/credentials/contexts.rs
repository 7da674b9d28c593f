//! The file of named contexts. It may hold tokens, so only its owner can read it, and no error quotes a line of it.

use std::collections::BTreeMap;
use std::fs::{DirBuilder, File};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use quorate_backup::AtomicFile;
use serde::{Deserialize, Serialize};

use super::Settings;
use crate::caps;
use crate::exit::Failure;

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Contexts {
    /// The context that applies unless a flag or variable names another.
    pub(crate) current: Option<String>,
    pub(crate) contexts: BTreeMap<String, Settings>,
}

impl Contexts {
    /// Reads the file. A missing one has no contexts, and neither has one in a directory that cannot be entered.
    pub(crate) fn load(path: &Path) -> Result<Contexts, Failure> {
        let (shown, mut text) = (path.display(), String::new());
        match File::open(path).and_then(|file| file.take(caps::CONTEXTS_FILE_BYTES + 1).read_to_string(&mut text)) {
            Err(why) if why.kind() == ErrorKind::NotFound || !path.exists() => return Ok(Contexts::default()),
            Err(why) => return Err(Failure::usage(format!("cannot read {shown}: {why}; repair or remove it"))),
            Ok(length) if length as u64 > caps::CONTEXTS_FILE_BYTES => {
                return Err(Failure::usage(format!("{shown} is too large for a file of contexts; check the path")));
            }
            Ok(_) => {}
        }
        toml::from_str(&text).map_err(|why| {
            let before = text.as_bytes().iter().take(why.span().map_or(0, |span| span.start));
            let line = 1 + before.filter(|byte| **byte == b'\n').count();
            Failure::usage(format!("{shown}, line {line}: {}; repair or remove the file", why.message().trim()))
        })
    }

    /// Changes the file. Concurrent updates run one after the other, and a failed one changes nothing.
    pub(crate) fn update(
        path: &Path,
        change: impl FnOnce(&mut Contexts) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        // Follow a symbolic link instead of replacing it.
        let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
        let cannot_write = |why: io::Error| Failure::failed(format!("cannot write {}: {why}", path.display()));
        let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
        DirBuilder::new().recursive(true).mode(0o700).create(directory).map_err(cannot_write)?;
        let lock = File::open(directory).map_err(cannot_write)?;
        // Some network file systems cannot lock a directory. The rename is atomic anyway.
        let _ = lock.lock();
        let mut contexts = Contexts::load(&path)?;
        change(&mut contexts)?;
        let text = toml::to_string(&contexts).map_err(|why| cannot_write(io::Error::other(why)))?;
        if text.len() as u64 > caps::CONTEXTS_FILE_BYTES {
            return Err(cannot_write(io::Error::other("it would be too large; remove some contexts")));
        }
        let mut file = AtomicFile::create(&path).map_err(cannot_write)?;
        file.write_all(text.as_bytes()).and_then(|()| file.persist(true)).map_err(cannot_write)
    }

    /// Returns the context `name`.
    pub(crate) fn get(&self, name: &str) -> Result<&Settings, Failure> {
        self.contexts.get(name).ok_or_else(|| {
            Failure::usage(format!(
                "there is no context {name:?}; list them with `quorate context ls`, or create it with `quorate \
                 context set`"
            ))
        })
    }
}
