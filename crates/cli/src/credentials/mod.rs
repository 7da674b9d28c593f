//! The certificates and the token with which commands connect, and where they come from: flags first, then the
//! environment, then a named context.

pub(crate) mod contexts;
mod layers;

use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use clap::Args;
use quorate_client::admin::Admin;
use quorate_client::{ClientBuilder, Tls, Token};
use serde::{Deserialize, Serialize};

pub(crate) use self::layers::Environment;
use crate::exit::{Code, Failure};

/// Help heading for the options in [`Settings`].
const HEADING: &str = "Credentials";

// The settings of one source. Clap would show a doc comment here as the description of the program.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args, Deserialize, Serialize)]
#[group(id = "credential_settings")]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Settings {
    // Only a context sets this. The flag and the variable belong to `Global`.
    #[arg(skip)]
    pub(crate) endpoints: Option<String>,
    /// Connect over TLS, trusting the CAs in this PEM file [env: QUORATE_TLS_CA]
    #[arg(long, global = true, help_heading = HEADING, value_name = "FILE")]
    pub(crate) tls_ca: Option<PathBuf>,
    /// Client certificate to authenticate with [env: QUORATE_TLS_CERT]
    #[arg(long, global = true, help_heading = HEADING, value_name = "FILE")]
    pub(crate) tls_cert: Option<PathBuf>,
    /// Private key of the client certificate [env: QUORATE_TLS_KEY]
    #[arg(long, global = true, help_heading = HEADING, value_name = "FILE")]
    pub(crate) tls_key: Option<PathBuf>,
    /// Token to authenticate with; other users can see a flag [env: QUORATE_TOKEN]
    #[arg(long, global = true, help_heading = HEADING, value_name = "TOKEN")]
    pub(crate) token: Option<Secret>,
    /// File that holds the token [env: QUORATE_TOKEN_FILE]
    #[arg(long, global = true, help_heading = HEADING, value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// Send the token even without TLS [env: QUORATE_TOKEN_ALLOW_PLAINTEXT]
    #[arg(long, global = true, help_heading = HEADING)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) allow_plaintext_token: bool,
}

/// A token's value, which `Debug` does not show.
#[derive(Clone, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Secret(String);

impl From<String> for Secret {
    fn from(value: String) -> Secret {
        Secret(value)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

// The credentials of one run. Files are read when a command first connects, so offline commands never depend on them.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct Credentials {
    #[command(flatten)]
    pub(crate) settings: Settings,
    /// Take the remaining settings from this context, not the current one [env: QUORATE_CONTEXT]
    #[arg(long, global = true, help_heading = HEADING, value_name = "NAME")]
    pub(crate) context: Option<String>,
    #[arg(skip)]
    is_https: bool,
    #[arg(skip)]
    loaded: Arc<OnceLock<Result<Loaded, Failure>>>,
}

#[derive(Debug)]
struct Loaded {
    tls: Option<Tls>,
    token: Option<Token>,
}

impl Credentials {
    /// Returns `builder` with these credentials.
    pub(crate) fn client(&self, builder: ClientBuilder) -> Result<ClientBuilder, Failure> {
        let Loaded { tls, token } = self.loaded()?;
        let builder = tls.iter().cloned().fold(builder, ClientBuilder::tls);
        let builder = token.iter().cloned().fold(builder, ClientBuilder::token);
        Ok(builder.allow_plaintext_token(self.settings.allow_plaintext_token))
    }

    /// Returns `admin` with these credentials.
    pub(crate) fn admin(&self, admin: Admin) -> Result<Admin, Failure> {
        let Loaded { tls, token } = self.loaded()?;
        let admin = token.iter().cloned().fold(tls.iter().cloned().fold(admin, Admin::tls), Admin::token);
        Ok(admin.allow_plaintext_token(self.settings.allow_plaintext_token))
    }

    fn loaded(&self) -> Result<&Loaded, Failure> {
        self.loaded.get_or_init(|| self.load()).as_ref().map_err(Failure::clone)
    }

    fn load(&self) -> Result<Loaded, Failure> {
        let Settings { tls_ca, tls_cert, tls_key, token, token_file, .. } = &self.settings;
        self.settings.validate()?;
        let mut tls = match tls_ca {
            Some(ca) => Some(Tls::from_ca_file(ca).map_err(Failure::usage)?),
            None if self.is_https || tls_cert.is_some() => Some(Tls::from_system_roots().map_err(Failure::usage)?),
            None => None,
        };
        if let (Some(certificate), Some(key)) = (tls_cert, tls_key) {
            tls = tls.map(|tls| tls.with_identity_files(certificate, key)).transpose().map_err(Failure::usage)?;
        }
        if token.as_ref().is_some_and(|Secret(value)| value.trim().contains(char::is_whitespace)) {
            let text = "invalid token: it contains spaces; use exactly what `quorate token create` printed";
            return Err(Failure::new(Code::NotPermitted, text));
        }
        let from_file = token_file.as_ref().map(Token::from_file).transpose().map_err(Failure::usage)?;
        let token = from_file.or_else(|| token.as_ref().map(|Secret(value)| Token::new(value)));
        if token.is_some() && tls.is_none() && !self.settings.allow_plaintext_token {
            let text = "the token would be sent in plaintext, so nothing was sent; connect over TLS with --tls-ca or \
                        QUORATE_TLS_CA, or pass --allow-plaintext-token";
            return Err(Failure::new(Code::NotPermitted, text));
        }
        Ok(Loaded { tls, token })
    }
}

impl Settings {
    /// Fails if the settings contradict each other or are incomplete.
    pub(crate) fn validate(&self) -> Result<(), Failure> {
        let problem = match (&self.tls_cert, &self.tls_key) {
            (Some(_), None) => "the client certificate has no key; set --tls-key or QUORATE_TLS_KEY",
            (None, Some(_)) => "the key has no client certificate; set --tls-cert or QUORATE_TLS_CERT",
            _ if self.token.is_some() && self.token_file.is_some() => "both a token and a token file are set; keep one",
            _ => return Ok(()),
        };
        Err(Failure::usage(problem))
    }

    /// Fills in what these settings leave open from `lower`, a source of lower precedence.
    ///
    /// A node prefers a token to a certificate, so a certificate here also hides a token in `lower`.
    pub(crate) fn over(self, lower: Settings) -> Settings {
        let has_identity = self.token.is_some() || self.token_file.is_some() || self.tls_cert.is_some();
        let (token, token_file) =
            if has_identity { (self.token, self.token_file) } else { (lower.token, lower.token_file) };
        Settings {
            endpoints: self.endpoints.or(lower.endpoints),
            tls_ca: self.tls_ca.or(lower.tls_ca),
            tls_cert: self.tls_cert.or(lower.tls_cert),
            tls_key: self.tls_key.or(lower.tls_key),
            token,
            token_file,
            allow_plaintext_token: self.allow_plaintext_token || lower.allow_plaintext_token,
        }
    }

    /// Returns the paths, for changing them.
    pub(crate) fn paths_mut(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        [&mut self.tls_ca, &mut self.tls_cert, &mut self.tls_key, &mut self.token_file].into_iter().flatten()
    }
}
