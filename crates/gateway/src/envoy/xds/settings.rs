//! The settings of configuration by xDS. Their variables are those of envoyproxy/ratelimit.

use std::time::Duration;

use clap::Args;
use clap::ValueHint::FilePath;
use rustls::pki_types::ServerName;
use tonic::metadata::{AsciiMetadataKey, AsciiMetadataValue};

use crate::envoy::caps;
use crate::envoy::config::ConfigError;
use crate::outbound::{Server, client_tls};
use crate::values::{self, Deferred, InvalidSetting, ValueError, parse};

#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
#[command(next_help_heading = "Envoy's rules by xDS", about = None, long_about = None)]
#[group(id = "xds")]
pub(in crate::envoy) struct Settings {
    /// Source of the rules: FILE or GRPC_XDS_SOTW [default: FILE]
    #[arg(long, env = "CONFIG_TYPE", value_name = "TYPE")]
    config_type: Option<Deferred>,
    /// Address of the xDS server [default: localhost:18000]
    #[arg(long, env = "CONFIG_GRPC_XDS_SERVER_URL", value_name = "HOST:PORT")]
    xds_server: Option<Deferred>,
    /// Node ID for which the server has the rules [default: default]
    #[arg(long, env = "CONFIG_GRPC_XDS_NODE_ID", value_name = "ID")]
    xds_node_id: Option<Deferred>,
    /// Metadata of the node, separated by commas
    #[arg(long, env = "CONFIG_GRPC_XDS_NODE_METADATA", value_name = "KEY=VALUE", value_delimiter = ',')]
    xds_node_metadata: Vec<Deferred>,
    /// Headers for the server, separated by commas
    #[arg(long, env = "CONFIG_GRPC_XDS_CLIENT_ADDITIONAL_HEADERS", value_name = "NAME:VALUE", value_delimiter = ',')]
    xds_headers: Vec<Deferred>,
    /// Connect with TLS
    #[arg(long, env = "CONFIG_GRPC_XDS_SERVER_USE_TLS", value_name = "BOOL")]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    xds_use_tls: Option<Deferred>,
    /// CAs of the server's certificate [default: the system's]
    #[arg(long, env = "CONFIG_GRPC_XDS_SERVER_TLS_CACERT", value_name = "FILE", value_hint = FilePath)]
    xds_tls_ca: Option<Deferred>,
    /// Name for which that certificate must be valid [default: the server's host]
    #[arg(long, env = "CONFIG_GRPC_XDS_SERVER_TLS_SAN", value_name = "NAME")]
    xds_tls_name: Option<Deferred>,
    /// Client certificate
    #[arg(long, env = "CONFIG_GRPC_XDS_CLIENT_TLS_CERT", value_name = "FILE", value_hint = FilePath)]
    xds_tls_cert: Option<Deferred>,
    /// Key of the client certificate
    #[arg(long, env = "CONFIG_GRPC_XDS_CLIENT_TLS_KEY", value_name = "FILE", value_hint = FilePath)]
    xds_tls_key: Option<Deferred>,
    /// First wait before connecting again; it doubles after each failure [default: 1s]
    #[arg(long, env = "XDS_CLIENT_BACKOFF_INITIAL_INTERVAL", value_name = "DURATION")]
    xds_backoff: Option<Deferred>,
    /// Longest such wait [default: 60s]
    #[arg(long, env = "XDS_CLIENT_BACKOFF_MAX_INTERVAL", value_name = "DURATION")]
    xds_max_backoff: Option<Deferred>,
    /// Largest response, up to 16 MiB [default: 16 MiB]
    #[arg(long, env = "XDS_CLIENT_MAX_MSG_SIZE_IN_BYTES", value_name = "BYTES")]
    xds_max_message_bytes: Option<Deferred>,
}

/// The parsed [`Settings`].
#[derive(Clone, Debug)]
pub(super) struct Options {
    pub(super) server: Server,
    pub(super) node_id: String,
    pub(super) node_metadata: Vec<(String, String)>,
    pub(super) headers: Vec<(AsciiMetadataKey, AsciiMetadataValue)>,
    pub(super) backoff: Duration,
    pub(super) max_backoff: Duration,
    pub(super) max_message_bytes: usize,
}

impl Settings {
    /// Returns whether the rules come from something other than files. [`Settings::options`] rejects an unknown source.
    pub(in crate::envoy) fn is_on(&self) -> bool {
        self.is_xds().unwrap_or(true)
    }

    /// Returns a warning for each setting that has no effect.
    pub(in crate::envoy) fn warnings(&self) -> impl Iterator<Item = &'static str> {
        let has_settings = *self != Settings { config_type: self.config_type.clone(), ..Settings::default() };
        let has_tls_settings = [&self.xds_tls_ca, &self.xds_tls_name, &self.xds_tls_cert, &self.xds_tls_key]
            .iter()
            .any(|tls| tls.is_some());
        let warnings = [
            (
                !self.is_on() && has_settings,
                "ignoring CONFIG_GRPC_XDS_* and XDS_CLIENT_*: rules come from files, unless CONFIG_TYPE=GRPC_XDS_SOTW",
            ),
            (
                self.is_on() && has_tls_settings && matches!(self.uses_tls(), Ok(false)),
                "the xDS server is reached in plaintext: its TLS settings need CONFIG_GRPC_XDS_SERVER_USE_TLS=true",
            ),
            (
                self.is_on() && self.max_message_bytes().is_ok_and(|bytes| bytes > caps::CONFIG_BYTES),
                "ignoring XDS_CLIENT_MAX_MSG_SIZE_IN_BYTES: the maximum is 16 MiB",
            ),
        ];
        warnings.into_iter().filter_map(|(applies, warning)| applies.then_some(warning))
    }

    /// Parses the settings, and loads their certificates.
    pub(super) fn options(&self) -> Result<Options, ConfigError> {
        let (metadata, headers) = (self.xds_node_metadata.iter(), self.xds_headers.iter());
        let metadata = metadata.map(|value| value.parse("CONFIG_GRPC_XDS_NODE_METADATA", pair));
        let headers = headers.map(|value| value.parse("CONFIG_GRPC_XDS_CLIENT_ADDITIONAL_HEADERS", header));
        let wait = |variable, value: &Option<Deferred>| parse(variable, value.as_ref(), values::nonzero_duration);

        let mut mistakes = Mistakes::default();
        mistakes.or_default(self.is_xds());
        let server = mistakes.or_default(self.server().map(Some));
        let node_id = mistakes.or_default(parse("CONFIG_GRPC_XDS_NODE_ID", self.xds_node_id.as_ref(), values::text));
        let node_metadata = mistakes.or_default(metadata.collect());
        let headers = mistakes.or_default(headers.collect());
        let backoff = mistakes.or_default(wait("XDS_CLIENT_BACKOFF_INITIAL_INTERVAL", &self.xds_backoff));
        let max_backoff = mistakes.or_default(wait("XDS_CLIENT_BACKOFF_MAX_INTERVAL", &self.xds_max_backoff));
        let max_message_bytes = mistakes.or_default(self.max_message_bytes());
        let Some(server) = server.filter(|_| mistakes.0.is_empty()) else {
            return Err(ConfigError::of_settings(mistakes.0));
        };
        Ok(Options {
            server,
            node_id: node_id.unwrap_or_else(|| "default".to_owned()),
            node_metadata,
            headers,
            backoff: backoff.unwrap_or(Duration::from_secs(1)),
            max_backoff: max_backoff.unwrap_or(Duration::from_secs(60)),
            max_message_bytes: max_message_bytes.min(caps::CONFIG_BYTES),
        })
    }

    fn is_xds(&self) -> Result<bool, InvalidSetting> {
        let is_xds = |text: &str| match text.to_ascii_uppercase().as_str() {
            "" | "FILE" => Ok(false),
            "GRPC_XDS_SOTW" => Ok(true),
            _ => Err(ValueError::Expected("FILE or GRPC_XDS_SOTW")),
        };
        Ok(parse("CONFIG_TYPE", self.config_type.as_ref(), is_xds)? == Some(true))
    }

    fn uses_tls(&self) -> Result<bool, InvalidSetting> {
        Ok(parse("CONFIG_GRPC_XDS_SERVER_USE_TLS", self.xds_use_tls.as_ref(), values::boolean)? == Some(true))
    }

    /// Returns the requested size. Zero asks for the default.
    fn max_message_bytes(&self) -> Result<usize, InvalidSetting> {
        let number = |text: &str| text.trim().parse().map_err(|_| ValueError::Expected("a number of bytes"));
        let bytes = parse("XDS_CLIENT_MAX_MSG_SIZE_IN_BYTES", self.xds_max_message_bytes.as_ref(), number)?;
        Ok(bytes.filter(|bytes| *bytes > 0).unwrap_or(caps::CONFIG_BYTES))
    }

    fn server(&self) -> Result<Server, InvalidSetting> {
        const ADDRESS: &str = "CONFIG_GRPC_XDS_SERVER_URL";
        let files = [
            ("CONFIG_GRPC_XDS_SERVER_TLS_CACERT", &self.xds_tls_ca),
            ("CONFIG_GRPC_XDS_CLIENT_TLS_CERT", &self.xds_tls_cert),
            ("CONFIG_GRPC_XDS_CLIENT_TLS_KEY", &self.xds_tls_key),
        ];
        let files = files.map(|(variable, file)| (variable, file.as_ref().map(Deferred::as_path)));
        let tls = self.uses_tls()?.then(|| client_tls(files)).transpose()?;
        let name = parse("CONFIG_GRPC_XDS_SERVER_TLS_SAN", self.xds_tls_name.as_ref(), |text| {
            ServerName::try_from(text.to_owned()).map_err(|_| ValueError::Expected("a DNS name or an IP address"))
        })?;
        let address = parse(ADDRESS, self.xds_server.as_ref(), values::text)?;
        let address = address.as_deref().unwrap_or("localhost:18000").trim_start_matches("dns:///");
        Server::new(address, tls, name).ok_or_else(|| InvalidSetting::new(ADDRESS, "it must have the form HOST:PORT"))
    }
}

/// Collects mistakes, so that all are reported at once.
#[derive(Default)]
struct Mistakes(Vec<InvalidSetting>);

impl Mistakes {
    fn or_default<T: Default>(&mut self, result: Result<T, InvalidSetting>) -> T {
        result.map_err(|mistake| self.0.push(mistake)).unwrap_or_default()
    }
}

fn pair(text: &str) -> Result<(String, String), ValueError> {
    let is_json = text.trim_start().starts_with('{');
    let parts = text.split_once('=').or(text.split_once(':')).filter(|_| !is_json);
    let (key, value) = parts.ok_or(ValueError::Expected("KEY=VALUE pairs, separated by commas"))?;
    Ok((key.trim().to_owned(), value.trim().to_owned()))
}

fn header(text: &str) -> Result<(AsciiMetadataKey, AsciiMetadataValue), ValueError> {
    let header = text.split_once(':').and_then(|(name, value)| name.trim().parse().ok().zip(value.trim().parse().ok()));
    header.ok_or(ValueError::Expected("NAME:VALUE pairs, separated by commas"))
}
