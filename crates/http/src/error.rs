//! The reasons why a listener cannot start, or a file cannot be loaded.

use std::io;
use std::path::PathBuf;

use quorate_tls::format_time;

#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    #[error("cannot read {}: {source}", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("the certificate file {} expired at {}; issue a new one", path.display(), format_time(*at))]
    Expired { path: PathBuf, at: i64 },
    #[error("the certificate file {} is not valid before {}; check the clock", path.display(), format_time(*at))]
    NotValidYet { path: PathBuf, at: i64 },
    #[error("cannot listen on {address}: {source}; change {setting}")]
    Listen { address: String, setting: &'static str, source: io::Error },
    #[error(transparent)]
    Tls(#[from] quorate_tls::Error),
    /// The caller of [`follow`](crate::reload::follow) has rejected a file's contents.
    #[error(transparent)]
    Contents(Box<dyn std::error::Error + Send + Sync>),
}

impl Error {
    pub fn contents(error: impl std::error::Error + Send + Sync + 'static) -> Error {
        Error::Contents(Box::new(error))
    }
}
