//! The reasons why the program cannot start, or a file cannot be reloaded.

use std::fmt::Display;
use std::io;
use std::path::PathBuf;

use quorate_core::policy::file::Problem;
use quorate_tls::format_time;

use crate::values::InvalidSetting;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Setting(#[from] InvalidSetting),
    #[error("cannot read {}: {source}", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("{}", lines(.0))]
    Rules(Vec<Problem>),
    #[error(transparent)]
    Envoy(#[from] crate::envoy::ConfigError),
    #[error(transparent)]
    Api(#[from] crate::http::SetupError),
    #[error(transparent)]
    Client(#[from] quorate_client::Error),
    #[error(transparent)]
    Tls(#[from] quorate_tls::Error),
    #[error("the certificate file {} expired at {}; issue a new one", path.display(), format_time(*at))]
    Expired { path: PathBuf, at: i64 },
    #[error("the certificate file {} is not valid before {}; check the clock", path.display(), format_time(*at))]
    NotValidYet { path: PathBuf, at: i64 },
    #[error("cannot listen on {address}: {source}; change {setting}")]
    Listen { address: String, setting: &'static str, source: io::Error },
    #[error("cannot {action}: {source}")]
    Io { action: String, source: io::Error },
    #[error("the gateway at {0} is not ready")]
    NotReady(String),
    #[error("{}", lines(.0))]
    Several(Vec<Error>),
}

impl Error {
    pub(crate) fn setting(name: &'static str, problem: impl Display) -> Error {
        InvalidSetting::new(name, problem).into()
    }

    /// Returns a function that wraps the failure of `action`, a phrase that follows "cannot".
    pub(crate) fn io(action: impl Into<String>) -> impl FnOnce(io::Error) -> Error {
        move |source| Error::Io { action: action.into(), source }
    }
}

fn lines(items: &[impl Display]) -> String {
    items.iter().map(|item| item.to_string().trim_end().to_owned()).collect::<Vec<_>>().join("\n")
}
