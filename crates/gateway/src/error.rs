//! The reasons why the program cannot start, or a file cannot be reloaded.

use std::fmt::Display;
use std::io;

use quorate_core::policy::file::Problem;

use crate::values::InvalidSetting;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Setting(#[from] InvalidSetting),
    #[error("{}", lines(.0))]
    Rules(Vec<Problem>),
    #[error(transparent)]
    Envoy(#[from] crate::envoy::ConfigError),
    #[error(transparent)]
    Api(#[from] quorate_http::api::SetupError),
    #[error(transparent)]
    Client(#[from] quorate_client::Error),
    #[error(transparent)]
    Tls(#[from] quorate_tls::Error),
    #[error(transparent)]
    Server(#[from] quorate_http::error::Error),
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
