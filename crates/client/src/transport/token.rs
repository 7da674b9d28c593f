//! [`Token`]: a bearer token that can be replaced while a client runs. No message or log line quotes it.

use std::fmt;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tonic::metadata::AsciiMetadataValue;

use crate::caps;
use crate::error::Error;

/// The start of every token that a cluster issues.
const PREFIX: &str = "qrt_";

/// A bearer token, as `quorate token create` prints it. Clones share their value, and `Debug` does not show it.
///
/// To rotate a token, create a new one, give it to the client, and revoke the old one a few seconds later. The client
/// moves to new connections within a second, and no call fails. An empty or malformed value never replaces a good one.
///
/// ```
/// use quorate_client::{Client, Token};
/// let token = Token::new("first");
/// let builder = Client::builder().endpoints(["https://limits.internal:7600"]).token(token.clone());
/// token.set("second");
/// # let _ = builder;
/// ```
#[derive(Clone)]
pub struct Token(Arc<Shared>);

/// The reason why a token has no new value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TokenError {
    #[error("cannot read the token file {}: {why}; check the path and its permissions", path.display())]
    Unreadable { path: PathBuf, why: String },
    #[error(
        "cannot read the token file: {why}; its path is not shown because it looks like a token: give the path of a \
         file, or give the token with QUORATE_TOKEN"
    )]
    TokenAsPath { why: String },
    #[error("the token {0}; use exactly what `quorate token create` printed")]
    Malformed(Defect),
    #[error("the token in {} {defect}; use exactly what `quorate token create` printed", path.display())]
    MalformedFile { path: PathBuf, defect: Defect },
    #[error("the token's provider panicked; fix it")]
    ProviderPanicked,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Defect {
    #[error("is empty")]
    Empty,
    #[error("is longer than {} bytes", caps::TOKEN_BYTES)]
    TooLong,
    #[error("has spaces, line breaks or other characters that no token has")]
    BadCharacters,
}

type Provider = dyn Fn() -> Result<String, TokenError> + Send + Sync;

struct Shared {
    provider: Option<Box<Provider>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The `authorization` header of the latest good value.
    header: Option<AsciiMetadataValue>,
    /// The problem with the latest value.
    problem: Option<TokenError>,
    generation: u64,
}

impl Token {
    /// Creates a token from its value. Surrounding whitespace is ignored.
    pub fn new(value: impl Into<String>) -> Token {
        let token = Token::with_provider(None);
        token.set(value);
        token
    }

    /// Reads a token from a file, which a client reads again twice a second.
    ///
    /// # Errors
    /// [`ErrorKind::Invalid`](crate::ErrorKind::Invalid) if the file cannot be read or holds no token.
    pub fn from_file(path: impl Into<PathBuf>) -> Result<Token, Error> {
        let path = path.into();
        let first = read(&path).map_err(|problem| Error::invalid(problem.to_string()))?;
        // A pipe can be read only once.
        let token = Token::with_provider(path.is_file().then(|| Box::new(move || read(&path)) as _));
        token.set(first);
        Ok(token)
    }

    /// Creates a token whose value `provider` returns. It is called on tokio's blocking pool, before each connection
    /// and twice a second, so it should return a cached value.
    pub fn from_fn(provider: impl Fn() -> String + Send + Sync + 'static) -> Token {
        Token::with_provider(Some(Box::new(move || Ok(provider()))))
    }

    fn with_provider(provider: Option<Box<Provider>>) -> Token {
        Token(Arc::new(Shared { provider, state: Mutex::default() }))
    }

    /// Replaces the value for all clones. A file or provider replaces it again when it is next read.
    pub fn set(&self, value: impl Into<String>) {
        self.update(Ok(value.into()));
    }

    fn update(&self, value: Result<String, TokenError>) {
        let mut state = self.lock();
        match value.and_then(|value| header(&value).map_err(TokenError::Malformed)) {
            Ok(header) => {
                state.generation += u64::from(state.header.as_ref() != Some(&header));
                (state.header, state.problem) = (Some(header), None);
            }
            Err(problem) => {
                if state.header.is_some() && state.problem.as_ref() != Some(&problem) {
                    let problem = problem.to_string();
                    tracing::warn!(problem, "cannot update the token, so the previous one stays in use");
                }
                state.problem = Some(problem);
            }
        }
    }

    /// Reads the file or calls the provider, if there is one.
    pub(crate) async fn refresh(&self) {
        if self.0.provider.is_none() {
            return;
        }
        let token = self.clone();
        #[expect(clippy::disallowed_methods, reason = "a token's source may block, and is not simulated")]
        let reading = tokio::task::spawn_blocking(move || token.0.provider.as_ref().map(|read| token.update(read())));
        if reading.await.is_err() {
            self.update(Err(TokenError::ProviderPanicked));
        }
    }

    /// Returns the `authorization` header, `None` before a provider's first call, or the reason why there is no value.
    pub(crate) fn header(&self) -> Result<Option<AsciiMetadataValue>, TokenError> {
        match &*self.lock() {
            State { header: None, problem: Some(problem), .. } => Err(problem.clone()),
            State { header, .. } => Ok(header.clone()),
        }
    }

    /// Returns the number of times that the value has changed.
    pub(super) fn generation(&self) -> u64 {
        self.lock().generation
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn read(path: &Path) -> Result<String, TokenError> {
    let mut bytes = Vec::new();
    // Twice the maximum leaves room for whitespace, and anything longer is rejected as too long.
    let read = File::open(path).and_then(|file| file.take(2 * caps::TOKEN_BYTES as u64).read_to_end(&mut bytes));
    read.map_err(|why| match path.to_string_lossy().contains(PREFIX) {
        true => TokenError::TokenAsPath { why: why.to_string() },
        false => TokenError::Unreadable { path: path.to_owned(), why: why.to_string() },
    })?;
    let value = String::from_utf8_lossy(&bytes).into_owned();
    header(&value).map(|_| value).map_err(|defect| TokenError::MalformedFile { path: path.to_owned(), defect })
}

fn header(value: &str) -> Result<AsciiMetadataValue, Defect> {
    let value = value.trim_start_matches('\u{feff}').trim();
    match format!("Bearer {value}").parse::<AsciiMetadataValue>() {
        _ if value.is_empty() => Err(Defect::Empty),
        _ if value.len() > caps::TOKEN_BYTES => Err(Defect::TooLong),
        Ok(mut header) if value.bytes().all(|byte| byte.is_ascii_graphic()) => {
            header.set_sensitive(true);
            Ok(header)
        }
        _ => Err(Defect::BadCharacters),
    }
}

impl From<String> for Token {
    fn from(value: String) -> Token {
        Token::new(value)
    }
}

impl From<&String> for Token {
    fn from(value: &String) -> Token {
        Token::new(value)
    }
}

impl From<&str> for Token {
    fn from(value: &str) -> Token {
        Token::new(value)
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Token").finish_non_exhaustive()
    }
}

// The provider runs on its own thread and outside the lock, so its panic leaves the state intact.
impl std::panic::UnwindSafe for Token {}
impl std::panic::RefUnwindSafe for Token {}

#[cfg(test)]
mod tests {
    use super::*;

    fn sent(token: &Token) -> String {
        token.header().unwrap().unwrap().to_str().unwrap().to_owned()
    }

    #[test]
    fn value_is_trimmed_and_never_shown() {
        let token = Token::new("\u{feff} s3cret\r\n");
        assert_eq!(sent(&token), "Bearer s3cret");
        assert!(!format!("{token:?} {:?}", token.header()).contains("s3cret"));
        for (bad, problem) in [("\n", "is empty"), ("s3cret s3cret", "has spaces"), (&"s3cret".repeat(999), "longer")] {
            let error = Token::new(bad).header().unwrap_err().to_string();
            assert!(error.contains(problem) && !error.contains("s3cret"), "{error}");
        }
    }

    #[test]
    fn token_in_place_of_its_file_is_not_shown() {
        for path in ["qrt_s3cret", "Bearer qrt_s3cret\n", "missing/qrt_s3cret"] {
            let error = Token::from_file(path).unwrap_err().to_string();
            assert!(error.contains("looks like a token") && !error.contains("s3cret"), "{error}");
        }
    }

    #[tokio::test]
    async fn file_is_followed_and_a_bad_one_keeps_the_previous_value() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("token");
        assert!(Token::from_file(&path).unwrap_err().to_string().contains("cannot read the token file"));
        std::fs::write(&path, "one\n").unwrap();
        let token = Token::from_file(&path).unwrap();
        for (text, expected, generation) in [("one", "Bearer one", 1), ("", "Bearer one", 1), ("two", "Bearer two", 2)]
        {
            std::fs::write(&path, text).unwrap();
            token.refresh().await;
            assert_eq!((sent(&token).as_str(), token.generation()), (expected, generation));
        }
    }
}
