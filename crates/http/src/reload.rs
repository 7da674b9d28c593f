//! A value that is built from files and follows their changes.
//!
//! Contents are compared, not modification times, so a swapped symbolic link is noticed. New contents count only once
//! two reads in a row agree, so that a half-written file is not used. Unusable files never replace a good value.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use arc_swap::ArcSwap;
use quorate_client::task;
use tokio::io::AsyncReadExt as _;

use crate::error::Error;
use crate::{caps, metrics};

type Contents = Vec<Vec<u8>>;

/// The current value. It is reloaded until it is dropped.
pub type Current<T> = Arc<ArcSwap<T>>;

/// Builds a value from the contents of `paths`, and again whenever they change. `what` names it in logs and metrics.
pub async fn follow<T, B>(what: &'static str, paths: Vec<PathBuf>, mut build: B) -> Result<Current<T>, Error>
where
    T: Send + Sync + 'static,
    B: FnMut(&[Vec<u8>]) -> Result<T, Error> + Send + 'static,
{
    let first = read_all(&paths).await?;
    let current = Arc::new(ArcSwap::from_pointee(build(&first)?));
    metrics::reload_failing(what, false);
    // A pipe, as from `<(…)`, can be read only once.
    if !paths.iter().all(|path| path.is_file()) {
        return Ok(current);
    }
    let weak = Arc::downgrade(&current);
    task::spawn(async move {
        let (mut handled, mut previous) = (Some(first.clone()), Some(first));
        // A certificate that is not valid yet is tried again, because it becomes usable without a change.
        let mut is_early = false;
        loop {
            tokio::time::sleep(caps::RELOAD_INTERVAL).await;
            let Some(current) = weak.upgrade() else { return };
            let read = read_all(&paths).await;
            let contents = read.as_ref().ok().cloned();
            if contents == previous && (contents != handled || is_early) {
                let built = read.and_then(|contents| build(&contents));
                is_early = matches!(built, Err(Error::NotValidYet { .. }));
                if contents != handled || !is_early {
                    replace(what, &current, built);
                }
                handled.clone_from(&contents);
            }
            previous = contents;
        }
    });
    Ok(current)
}

fn replace<T>(what: &'static str, current: &ArcSwap<T>, built: Result<T, Error>) {
    metrics::reload_failing(what, built.is_err());
    match built {
        Ok(value) => {
            current.store(Arc::new(value));
            tracing::info!(file = what, "reloaded");
        }
        Err(error) => {
            for problem in error.to_string().lines() {
                tracing::error!(file = what, "cannot reload, so the previous contents stay in use: {problem}");
            }
        }
    }
}

/// Reads files of at most [`caps::FILE_BYTES`] each.
pub async fn read_all(paths: &[PathBuf]) -> Result<Contents, Error> {
    let mut contents = Vec::new();
    for path in paths {
        contents.push(read(path).await.map_err(|source| Error::Read { path: path.clone(), source })?);
    }
    Ok(contents)
}

async fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    tokio::fs::File::open(path).await?.take(caps::FILE_BYTES + 1).read_to_end(&mut bytes).await?;
    if bytes.len() as u64 > caps::FILE_BYTES {
        return Err(io::Error::other(format!("it is larger than {} MiB", caps::FILE_BYTES >> 20)));
    }
    Ok(if bytes.starts_with(b"\xef\xbb\xbf") { bytes.split_off(3) } else { bytes })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn value_follows_its_file_and_survives_bad_contents() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("number");
        std::fs::write(&path, "\u{feff}1").unwrap();
        let parse = |files: &[Vec<u8>]| String::from_utf8_lossy(&files[0]).parse::<u32>().map_err(Error::contents);
        let current = follow("test", vec![path.clone()], parse).await.unwrap();
        assert_eq!(**current.load(), 1);
        for (contents, expected) in [(Some("2"), 2), (Some("x"), 2), (None, 2), (Some("3"), 3)] {
            contents.map_or_else(|| std::fs::remove_file(&path), |text| std::fs::write(&path, text)).unwrap();
            tokio::time::sleep(caps::RELOAD_INTERVAL * 4).await;
            assert_eq!(**current.load(), expected, "after {contents:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn certificate_that_is_not_valid_yet_is_tried_again() {
        let (file, mut attempts) = (tempfile::NamedTempFile::new().unwrap(), 0);
        let build = move |_: &[Vec<u8>]| {
            attempts += 1;
            if attempts == 2 { Err(Error::NotValidYet { path: PathBuf::new(), at: 0 }) } else { Ok(attempts) }
        };
        let current = follow("test", vec![file.path().to_owned()], build).await.unwrap();
        std::fs::write(&file, "new").unwrap();
        tokio::time::sleep(caps::RELOAD_INTERVAL * 8).await;
        assert_eq!(**current.load(), 3);
    }

    #[tokio::test]
    async fn oversized_file_is_refused_by_name() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(caps::FILE_BYTES + 1).unwrap();
        let error = read_all(&[file.path().to_owned()]).await.unwrap_err().to_string();
        assert_eq!(error, format!("cannot read {}: it is larger than 1 MiB", file.path().display()));
    }
}
