//! The settings of configuration by xDS. Their variables are those of envoyproxy/ratelimit.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use tonic::metadata::{AsciiMetadataKey, AsciiMetadataValue};

use crate::envoy::caps;
use crate::envoy::config::ConfigError;
use crate::outbound::{Server, client_tls};
use crate::values::{self, ValueError};

const DEFAULT_SERVER: &str = "localhost:18000";

#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Envoy's rules by xDS", about = None, long_about = None)]
#[group(id = "xds")]
pub(in crate::envoy) struct Settings {
    /// Source of the rules
    #[arg(long, env = "CONFIG_TYPE", value_name = "TYPE", default_value = "FILE", ignore_case = true)]
    config_type: ConfigType,
    /// Address of the xDS server
    #[arg(long, env = "CONFIG_GRPC_XDS_SERVER_URL", value_name = "HOST:PORT", default_value = DEFAULT_SERVER)]
    xds_server: String,
    /// Node ID for which the server has the rules
    #[arg(long, env = "CONFIG_GRPC_XDS_NODE_ID", value_name = "ID", default_value = "default")]
    pub(super) xds_node_id: String,
    /// Metadata of the node, separated by commas
    #[arg(long, env = "CONFIG_GRPC_XDS_NODE_METADATA", value_name = "KEY=VALUE", value_delimiter = ',', value_parser = pair)]
    pub(super) xds_node_metadata: Vec<(String, String)>,
    /// Headers for the server, separated by commas
    #[arg(long, env = "CONFIG_GRPC_XDS_CLIENT_ADDITIONAL_HEADERS", value_name = "NAME:VALUE", value_delimiter = ',')]
    xds_headers: Vec<Header>,
    /// Connect with TLS
    #[arg(long, env = "CONFIG_GRPC_XDS_SERVER_USE_TLS", value_parser = values::boolean)]
    xds_use_tls: bool,
    /// CAs of the server's certificate [default: the system's]
    #[arg(long, env = "CONFIG_GRPC_XDS_SERVER_TLS_CACERT", value_name = "FILE")]
    xds_tls_ca: Option<PathBuf>,
    /// Name for which that certificate must be valid [default: the server's host]
    #[arg(long, env = "CONFIG_GRPC_XDS_SERVER_TLS_SAN", value_name = "NAME")]
    xds_tls_name: Option<String>,
    /// Client certificate
    #[arg(long, env = "CONFIG_GRPC_XDS_CLIENT_TLS_CERT", value_name = "FILE", requires = "xds_tls_key")]
    xds_tls_cert: Option<PathBuf>,
    /// Key of the client certificate
    #[arg(long, env = "CONFIG_GRPC_XDS_CLIENT_TLS_KEY", value_name = "FILE", requires = "xds_tls_cert")]
    xds_tls_key: Option<PathBuf>,
    /// First wait before connecting again; it doubles after each failure
    #[arg(long, env = "XDS_CLIENT_BACKOFF_INITIAL_INTERVAL", value_name = "DURATION", default_value = "1s")]
    #[arg(value_parser = values::nonzero_duration)]
    pub(super) xds_backoff: Duration,
    /// Longest such wait
    #[arg(long, env = "XDS_CLIENT_BACKOFF_MAX_INTERVAL", value_name = "DURATION", default_value = "60s")]
    #[arg(value_parser = values::nonzero_duration)]
    pub(super) xds_max_backoff: Duration,
    /// Largest response, up to 16 MiB [default: 16 MiB]
    #[arg(long, env = "XDS_CLIENT_MAX_MSG_SIZE_IN_BYTES", value_name = "BYTES")]
    xds_max_message_bytes: Option<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "SCREAMING_SNAKE_CASE")]
enum ConfigType {
    File,
    GrpcXdsSotw,
}

/// A header as it was given. It may hold a password, so it is parsed where no error quotes it.
#[derive(Clone)]
struct Header(String);

impl From<String> for Header {
    fn from(text: String) -> Header {
        Header(text)
    }
}

impl std::fmt::Debug for Header {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Header")
    }
}

fn pair(text: &str) -> Result<(String, String), ValueError> {
    let is_json = text.trim_start().starts_with('{');
    let parts = text.split_once('=').or(text.split_once(':')).filter(|_| !is_json);
    let (key, value) = parts.ok_or(ValueError::Expected("KEY=VALUE"))?;
    Ok((key.trim().to_owned(), value.trim().to_owned()))
}

fn invalid_setting(variable: &str, problem: &str) -> ConfigError {
    ConfigError::of_path(variable.as_ref(), problem.to_owned())
}

impl Settings {
    pub(in crate::envoy) fn is_on(&self) -> bool {
        self.config_type == ConfigType::GrpcXdsSotw
    }

    /// Returns a warning for each setting that has no effect.
    pub(in crate::envoy) fn warnings(&self) -> impl Iterator<Item = &'static str> {
        let has_tls_settings = self.xds_tls_ca.is_some() || self.xds_tls_name.is_some() || self.xds_tls_cert.is_some();
        let warnings = [
            (
                !self.is_on() && self.xds_server != DEFAULT_SERVER,
                "ignoring CONFIG_GRPC_XDS_SERVER_URL: rules come from files, unless CONFIG_TYPE=GRPC_XDS_SOTW",
            ),
            (
                self.is_on() && has_tls_settings && !self.xds_use_tls,
                "the xDS server is reached in plaintext: its TLS settings need CONFIG_GRPC_XDS_SERVER_USE_TLS=true",
            ),
            (
                self.is_on() && self.xds_max_message_bytes > Some(caps::CONFIG_BYTES),
                "ignoring XDS_CLIENT_MAX_MSG_SIZE_IN_BYTES: the maximum is 16 MiB",
            ),
        ];
        warnings.into_iter().filter_map(|(applies, warning)| applies.then_some(warning))
    }

    pub(super) fn max_message_bytes(&self) -> usize {
        self.xds_max_message_bytes.filter(|bytes| *bytes > 0).unwrap_or(usize::MAX).min(caps::CONFIG_BYTES)
    }

    pub(super) fn server(&self) -> Result<Server, ConfigError> {
        let identity = self.xds_tls_cert.as_deref().zip(self.xds_tls_key.as_deref());
        let tls = self.xds_use_tls.then(|| client_tls(self.xds_tls_ca.as_deref(), identity)).transpose();
        let tls = tls.map_err(|error| invalid_setting("CONFIG_GRPC_XDS_SERVER_USE_TLS", &error.to_string()))?;
        let address = self.xds_server.trim_start_matches("dns:///");
        let server = Server::new(address, tls, self.xds_tls_name.as_deref());
        server.map_err(|problem| invalid_setting("CONFIG_GRPC_XDS_SERVER_URL", problem))
    }

    pub(super) fn headers(&self) -> Result<Vec<(AsciiMetadataKey, AsciiMetadataValue)>, ConfigError> {
        let parse = |Header(text): &Header| {
            let (name, value) = text.split_once(':')?;
            Some((name.trim().parse().ok()?, value.trim().parse().ok()?))
        };
        let invalid = || invalid_setting("CONFIG_GRPC_XDS_CLIENT_ADDITIONAL_HEADERS", "each header must be NAME:VALUE");
        self.xds_headers.iter().map(parse).collect::<Option<_>>().ok_or_else(invalid)
    }
}
