//! The cluster's address and the gateway's own credentials, under the names that the `quorate` tool uses.

use std::convert::Infallible;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use quorate_client::admin::Admin;
use quorate_client::{Client, ClientBuilder, Tls, Token, address};

use crate::error::Error;
use crate::values;

#[derive(Debug, Args)]
pub(crate) struct Cluster {
    /// Nodes to contact, as host:port,host:port; a bare port reuses the previous host
    #[arg(long, env = "QUORATE_ENDPOINTS", value_name = "NODES", default_value = "127.0.0.1:7600,7601,7602")]
    pub(crate) endpoints: String,
    /// Time that a check waits for the cluster, before the policy's on_unavailable decides [default: 1s, or 3s if it fails closed]
    #[arg(long, env = "QUORATE_GATEWAY_DEADLINE", value_name = "DURATION")]
    #[arg(value_parser = values::nonzero_duration)]
    pub(crate) deadline: Option<Duration>,
    /// Connect over TLS, trusting the CAs in this PEM file
    #[arg(long, env = "QUORATE_TLS_CA", value_name = "FILE")]
    tls_ca: Option<PathBuf>,
    /// Client certificate to authenticate with
    #[arg(long, env = "QUORATE_TLS_CERT", value_name = "FILE")]
    tls_cert: Option<PathBuf>,
    /// Private key of the client certificate
    #[arg(long, env = "QUORATE_TLS_KEY", value_name = "FILE")]
    tls_key: Option<PathBuf>,
    /// Token to authenticate with; other users can see a flag
    #[arg(long, env = "QUORATE_TOKEN", value_parser = |text: &str| Ok::<_, Infallible>(Token::new(text)))]
    token: Option<Token>,
    /// File that holds the token
    #[arg(long, env = "QUORATE_TOKEN_FILE", value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Send tokens to the cluster even without TLS
    #[arg(long, env = "QUORATE_TOKEN_ALLOW_PLAINTEXT", value_parser = values::boolean)]
    pub(crate) allow_plaintext_token: bool,
}

impl Cluster {
    /// Returns whether the gateway has a token or a certificate of its own.
    pub(crate) fn has_credentials(&self) -> bool {
        self.token.is_some() || self.token_file.is_some() || self.tls_cert.is_some()
    }

    /// Loads the CAs to trust, without the gateway's certificate. Returns `None` if the cluster is reached in
    /// plaintext.
    pub(crate) fn trust(&self) -> Result<Option<Tls>, Error> {
        Ok(match &self.tls_ca {
            Some(ca) => Some(Tls::from_ca_file(ca)?),
            None if address::is_https(&self.endpoints) || self.tls_cert.is_some() => Some(Tls::from_system_roots()?),
            None => None,
        })
    }

    /// Returns a client builder and an admin that have the gateway's credentials. `trust` is from [`Cluster::trust`].
    pub(crate) fn clients(&self, trust: Option<Tls>) -> Result<(ClientBuilder, Admin), Error> {
        let certificate = ("QUORATE_TLS_CERT", self.tls_cert.as_deref());
        let tls = match values::identity_files(certificate, ("QUORATE_TLS_KEY", self.tls_key.as_deref()))? {
            Some((certificate, key)) => trust.map(|tls| tls.with_identity_files(certificate, key)).transpose()?,
            None => trust,
        };
        let token = match (&self.token, &self.token_file) {
            (Some(_), Some(_)) => {
                return Err(Error::setting("QUORATE_TOKEN", "QUORATE_TOKEN_FILE is set too; keep one"));
            }
            (None, Some(file)) => {
                Some(Token::from_file(file).map_err(|why| Error::setting("QUORATE_TOKEN_FILE", why))?)
            }
            (token, None) => token.clone(),
        };
        if token.is_some() && tls.is_none() && !self.allow_plaintext_token {
            let problem = "the token would be sent in plaintext; set QUORATE_TLS_CA, or QUORATE_TOKEN_ALLOW_PLAINTEXT";
            return Err(Error::setting(
                if self.token.is_some() { "QUORATE_TOKEN" } else { "QUORATE_TOKEN_FILE" },
                problem,
            ));
        }
        let mut admin = Admin::new([&self.endpoints]).map_err(|why| Error::setting("QUORATE_ENDPOINTS", why))?;
        let mut builder =
            self.deadline.into_iter().fold(Client::builder(), ClientBuilder::deadline).endpoints([&self.endpoints]);
        if let Some(tls) = tls {
            (builder, admin) = (builder.tls(tls.clone()), admin.tls(tls));
        }
        if let Some(token) = token {
            (builder, admin) = (builder.token(token.clone()), admin.token(token));
        }
        let allow = self.allow_plaintext_token;
        Ok((builder.allow_plaintext_token(allow), admin.allow_plaintext_token(allow)))
    }
}
