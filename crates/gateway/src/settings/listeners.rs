//! The addresses, certificates and connection limits of the listeners.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use quorate_http::api::RemoteCallers;
use quorate_http::server::{Address, TlsFiles};
use rustls::pki_types::ServerName;

use crate::caps;
use crate::error::Error;
use crate::values;

#[derive(Debug, Args)]
pub(crate) struct Listeners {
    /// Host of the HTTP listener
    #[arg(long, env = "HOST", default_value = "0.0.0.0")]
    host: String,
    /// Port of the HTTP listener
    #[arg(long, env = "PORT", default_value_t = 8080)]
    port: u16,
    /// Serve /json on the HTTP listener, where callers need no token
    #[arg(long, env = "QUORATE_GATEWAY_SERVE_JSON", value_name = "BOOL", value_parser = values::boolean)]
    #[arg(action = clap::ArgAction::Set, default_value = "true")]
    pub(crate) serve_json: bool,
    /// Host of the gRPC listener
    #[arg(long, env = "GRPC_HOST", value_name = "HOST", default_value = "0.0.0.0")]
    grpc_host: String,
    /// Port of the gRPC listener
    #[arg(long, env = "GRPC_PORT", value_name = "PORT", default_value_t = 8081)]
    grpc_port: u16,
    /// Unix socket for gRPC, in place of its host and port
    #[arg(long, env = "GRPC_UDS", value_name = "PATH")]
    pub(crate) grpc_uds: Option<PathBuf>,
    /// Host of the debug listener, which serves metrics and health in plaintext
    #[arg(long, env = "DEBUG_HOST", value_name = "HOST", default_value = "0.0.0.0")]
    debug_host: String,
    /// Port of the debug listener
    #[arg(long, env = "DEBUG_PORT", value_name = "PORT", default_value_t = 6070)]
    debug_port: u16,
    /// Serve the metrics on a listener of their own, too
    #[arg(long, env = "USE_PROMETHEUS", value_parser = values::boolean)]
    pub(crate) use_prometheus: bool,
    /// Address of that listener
    #[arg(long, env = "PROMETHEUS_ADDR", value_name = "[HOST]:PORT", default_value = ":9090")]
    pub(crate) prometheus_addr: Address,
    /// Path of the metrics on that listener
    #[arg(long, env = "PROMETHEUS_PATH", value_name = "PATH", default_value = "/metrics", value_parser = values::route)]
    pub(crate) prometheus_path: String,

    /// Let callers on other machines use /v1, and rules with key_from, without TLS or credentials
    #[arg(long, env = "QUORATE_GATEWAY_INSECURE", value_parser = values::boolean)]
    pub(crate) insecure: bool,
    /// Serve HTTP and gRPC over TLS with this certificate chain
    #[arg(long, env = "QUORATE_GATEWAY_TLS_CERT", value_name = "FILE")]
    listen_tls_cert: Option<PathBuf>,
    /// Private key of that certificate
    #[arg(long, env = "QUORATE_GATEWAY_TLS_KEY", value_name = "FILE")]
    listen_tls_key: Option<PathBuf>,
    /// Require a client certificate from one of these CAs
    #[arg(long, env = "QUORATE_GATEWAY_TLS_CLIENT_CA", value_name = "FILE")]
    listen_tls_client_ca: Option<PathBuf>,
    /// Serve gRPC over TLS with the following four settings instead
    #[arg(long, env = "GRPC_SERVER_USE_TLS", value_parser = values::boolean)]
    grpc_server_use_tls: bool,
    /// Certificate chain of the gRPC listener
    #[arg(long, env = "GRPC_SERVER_TLS_CERT", value_name = "FILE")]
    grpc_server_tls_cert: Option<PathBuf>,
    /// Private key of that certificate
    #[arg(long, env = "GRPC_SERVER_TLS_KEY", value_name = "FILE")]
    grpc_server_tls_key: Option<PathBuf>,
    /// Require a client certificate from one of these CAs for gRPC
    #[arg(long, env = "GRPC_CLIENT_TLS_CACERT", value_name = "FILE")]
    grpc_client_tls_cacert: Option<PathBuf>,
    /// Require that client certificate to be valid for this name
    #[arg(long, env = "GRPC_CLIENT_TLS_SAN", value_name = "NAME")]
    #[arg(value_parser = |name: &str| ServerName::try_from(name.to_owned()))]
    grpc_client_tls_san: Option<ServerName<'static>>,

    /// Most connections of the HTTP listener, and of the gRPC listener
    #[arg(long, env = "QUORATE_GATEWAY_MAX_CONNECTIONS", value_name = "COUNT", default_value_t = caps::CONNECTIONS)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub(crate) max_connections: u32,
    /// Age at which a gRPC client is asked to reconnect; 0s means never
    #[arg(long, env = "GRPC_MAX_CONNECTION_AGE", value_name = "DURATION", default_value = "24h")]
    #[arg(value_parser = values::duration)]
    pub(crate) grpc_max_connection_age: Duration,
    /// Time that the calls on such a connection get to finish; 0s means no limit
    #[arg(long, env = "GRPC_MAX_CONNECTION_AGE_GRACE", value_name = "DURATION", default_value = "1h")]
    #[arg(value_parser = values::duration)]
    pub(crate) grpc_max_connection_age_grace: Duration,
}

impl Listeners {
    pub(crate) fn http(&self) -> Address {
        Address::new(&self.host, self.port)
    }

    pub(crate) fn grpc(&self) -> Address {
        Address::new(&self.grpc_host, self.grpc_port)
    }

    pub(crate) fn debug(&self) -> Address {
        Address::new(&self.debug_host, self.debug_port)
    }

    /// Returns the certificates of the HTTP listener, or `None` if it serves plaintext.
    pub(crate) fn http_tls(&self) -> Result<Option<TlsFiles>, Error> {
        let client_ca = self.listen_tls_client_ca.clone();
        match (self.listen_tls_cert.clone(), self.listen_tls_key.clone()) {
            (Some(chain), Some(key)) => Ok(Some(TlsFiles { chain, key, client_ca, client_name: None })),
            (None, None) if client_ca.is_none() => Ok(None),
            (None, _) => Err(Error::setting("QUORATE_GATEWAY_TLS_CERT", "it is missing, but other TLS files are set")),
            (_, None) => Err(Error::setting("QUORATE_GATEWAY_TLS_CERT", "it needs QUORATE_GATEWAY_TLS_KEY")),
        }
    }

    /// Returns the callers on other machines that may use `/v1`, given whether the cluster is reached over TLS.
    pub(crate) fn remote_callers(&self, cluster_has_tls: bool) -> Result<RemoteCallers, Error> {
        Ok(match self.http_tls()? {
            _ if self.insecure => RemoteCallers::All,
            None => RemoteCallers::NoneInPlaintext,
            Some(files) if files.client_ca.is_some() => RemoteCallers::All,
            Some(_) if cluster_has_tls => RemoteCallers::WithToken,
            Some(_) => RemoteCallers::NoneUnverified,
        })
    }

    /// Returns the certificates of the gRPC listener, if it has its own.
    pub(crate) fn grpc_tls(&self) -> Result<Option<TlsFiles>, Error> {
        let (client_ca, client_name) = (self.grpc_client_tls_cacert.clone(), self.grpc_client_tls_san.clone());
        match (self.grpc_server_tls_cert.clone(), self.grpc_server_tls_key.clone()) {
            (None, None) if !self.grpc_server_use_tls && client_ca.is_none() && client_name.is_none() => Ok(None),
            _ if !self.grpc_server_use_tls => {
                tracing::warn!(
                    "GRPC_SERVER_TLS_* and GRPC_CLIENT_TLS_* have no effect without GRPC_SERVER_USE_TLS=true"
                );
                Ok(None)
            }
            _ if client_name.is_some() && client_ca.is_none() => {
                Err(Error::setting("GRPC_CLIENT_TLS_SAN", "it needs GRPC_CLIENT_TLS_CACERT"))
            }
            (Some(chain), Some(key)) => Ok(Some(TlsFiles { chain, key, client_ca, client_name })),
            _ => Err(Error::setting("GRPC_SERVER_USE_TLS", "it needs GRPC_SERVER_TLS_CERT and GRPC_SERVER_TLS_KEY")),
        }
    }
}
