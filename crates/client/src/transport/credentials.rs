//! The TLS settings and the token with which a client or an admin reaches nodes.

use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use quorate_tls::Tls;
use tokio::time::{Instant, sleep};
use tonic::Request;

use super::dial::Connector;
use super::token::Token;
use super::wire::{Refusal, WireError};
use crate::caps;
use crate::error::Error;

#[derive(Clone, Debug, Default)]
pub(crate) struct Credentials {
    pub(crate) tls: Option<Tls>,
    /// Whether an endpoint starts with `https://`. Without `tls`, the system's CAs are then trusted.
    pub(crate) is_https: bool,
    /// Whether a node that does not speak TLS is reached in plaintext.
    pub(crate) may_fall_back: bool,
    pub(crate) token: Option<Token>,
    pub(crate) allows_plaintext_token: bool,
    system_roots: Arc<OnceLock<Result<Tls, quorate_tls::Error>>>,
    /// The time of the latest periodic refresh, which all streams of a client share.
    polled_at: Arc<Mutex<Option<Instant>>>,
}

/// Differs between two moments if a certificate or the token has changed in between.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Version(Option<u64>, Option<u64>);

impl Credentials {
    /// Fails if no connection could be made with these settings.
    pub(crate) fn validate(&self) -> Result<(), Error> {
        self.effective_tls().map_err(|why| Error::invalid(why.to_string()))?;
        let Some(token) = &self.token else { return Ok(()) };
        if !self.may_send_token() {
            return Err(Error::invalid(
                "the token would be sent in plaintext; configure TLS with `tls` or an https:// endpoint, or set \
                 `allow_plaintext_token`",
            ));
        }
        token.header().map(drop).map_err(|problem| Error::invalid(problem.to_string()))
    }

    /// Returns whether every connection is encrypted, or tokens may be sent in plaintext.
    pub(crate) fn may_send_token(&self) -> bool {
        ((self.tls.is_some() || self.is_https) && !self.may_fall_back) || self.allows_plaintext_token
    }

    fn effective_tls(&self) -> Result<Option<&Tls>, &quorate_tls::Error> {
        match &self.tls {
            None if self.is_https => self.system_roots.get_or_init(Tls::from_system_roots).as_ref().map(Some),
            tls => Ok(tls.as_ref()),
        }
    }

    pub(super) fn connector(&self) -> Result<Connector, WireError> {
        let connector = Connector::new(caps::TCP_CONNECT_TIMEOUT);
        Ok(match self.effective_tls().map_err(|why| WireError::refused(Refusal::Handshake, why))? {
            Some(tls) if self.may_fall_back => connector.tls_or_plaintext(tls.clone()),
            Some(tls) => connector.tls(tls.clone()),
            None => connector,
        })
    }

    /// Adds the token to `request`. Call [`refresh`](Self::refresh) first.
    pub(crate) fn authorize<T>(&self, request: &mut Request<T>) -> Result<(), WireError> {
        let header = self.token.as_ref().map_or(Ok(None), Token::header);
        if let Some(header) = header.map_err(|why| WireError::refused(Refusal::Denied, why))? {
            request.metadata_mut().insert("authorization", header);
        }
        Ok(())
    }

    /// Reads the certificates and the token again.
    pub(crate) async fn refresh(&self) {
        if let Some(tls) = &self.tls {
            tls.refresh().await;
        }
        if let Some(token) = &self.token {
            token.refresh().await;
        }
    }

    /// Like [`refresh`](Self::refresh), but at most once per poll interval.
    pub(crate) async fn refresh_if_due(&self) {
        if self.is_poll_due() {
            self.refresh().await;
        }
    }

    pub(super) fn can_change(&self) -> bool {
        self.tls.is_some() || self.token.is_some()
    }

    pub(super) fn version(&self) -> Version {
        Version(self.tls.as_ref().map(Tls::generation), self.token.as_ref().map(Token::generation))
    }

    /// Waits for at least one poll interval, and until the version differs from `known`.
    pub(super) async fn changed(&self, known: Version) {
        loop {
            sleep(caps::CREDENTIALS_POLL_INTERVAL).await;
            self.refresh_if_due().await;
            if self.version() != known {
                return;
            }
        }
    }

    fn is_poll_due(&self) -> bool {
        let mut polled_at = self.polled_at.lock().unwrap_or_else(PoisonError::into_inner);
        let is_due = polled_at.is_none_or(|at| at.elapsed() >= caps::CREDENTIALS_POLL_INTERVAL);
        if is_due {
            *polled_at = Some(Instant::now());
        }
        is_due
    }
}
