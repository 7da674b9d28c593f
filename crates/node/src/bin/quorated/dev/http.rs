//! The gateway's HTTP API, served by the supervisor.
//!
//! A taken default port is no error, because several clusters may run on one machine.

use std::net::{Ipv4Addr, SocketAddr};

use quorate_gateway::http::{Api, Options};
use tokio::net::TcpListener;

use crate::dev::certificates::Certificates;
use crate::dev::directory::Layout;
use crate::dev::error::DevError;
use crate::report::print_notice;

const DEFAULT_PORT: u16 = 8080;

/// The value of `--http`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Listen {
    Off,
    At(SocketAddr),
}

#[derive(Debug, thiserror::Error)]
#[error("expected a port, an address such as 127.0.0.1:8080, or off")]
pub(super) struct InvalidListen;

impl std::str::FromStr for Listen {
    type Err = InvalidListen;

    fn from_str(text: &str) -> Result<Listen, InvalidListen> {
        if text.eq_ignore_ascii_case("off") {
            return Ok(Listen::Off);
        }
        let port = text.strip_prefix("localhost:").unwrap_or(text).parse().map(loopback);
        port.or_else(|_| text.parse()).map(Listen::At).map_err(|_| InvalidListen)
    }
}

/// Opens the API's port, unless it is off.
pub(super) async fn listen(flag: Option<Listen>, layout: &Layout) -> Result<Option<TcpListener>, DevError> {
    let bind = async |address: SocketAddr| {
        // The nodes do not listen yet.
        if (1..=layout.nodes).any(|number| layout.port(number) == address.port()) {
            return Err(DevError::HttpListen { address, source: std::io::ErrorKind::AddrInUse.into() });
        }
        TcpListener::bind(address).await.map_err(|source| DevError::HttpListen { address, source })
    };
    match flag {
        Some(Listen::Off) => Ok(None),
        Some(Listen::At(address)) => bind(address).await.map(Some),
        None => match bind(loopback(DEFAULT_PORT)).await {
            Ok(listener) => Ok(Some(listener)),
            Err(_) => {
                print_notice(format!("dev: port {DEFAULT_PORT} is taken, so the HTTP API uses a free port"));
                bind(loopback(0)).await.map(Some)
            }
        },
    }
}

/// A running HTTP API.
pub(super) struct Server {
    pub(super) url: String,
    api: Api,
    task: tokio::task::JoinHandle<()>,
}

impl Server {
    /// Serves the API of the cluster with `layout`. With `certificates`, it uses TLS with that of the first node.
    pub(super) fn start(
        listener: TcpListener,
        layout: &Layout,
        certificates: Option<&Certificates>,
    ) -> Result<Server, DevError> {
        let mut options = Options::new(layout.addresses());
        options.trust = certificates.map(Certificates::trust).transpose()?;
        let tls = certificates.map(Certificates::server).transpose()?;
        let address = listener.local_addr().map_err(|source| DevError::HttpListen { address: loopback(0), source })?;
        let address = if address.ip().is_unspecified() { loopback(address.port()) } else { address };
        let url = format!("{}://{address}", if tls.is_some() { "https" } else { "http" });
        let api = Api::new(options)?;
        let task = tokio::spawn(quorate_gateway::serve_router(listener, api.router(), tls, std::future::pending()));
        Ok(Server { url, api, task })
    }

    /// Closes the port, and settles the callers' leases while the nodes still run.
    pub(super) async fn stop(self) {
        self.task.abort();
        self.api.close().await;
    }
}

fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flag_is_a_port_an_address_or_off() {
        let at = |text: &str| Some(Listen::At(text.parse().unwrap()));
        for (text, expected) in [
            ("off", Some(Listen::Off)),
            ("9000", at("127.0.0.1:9000")),
            ("localhost:9000", at("127.0.0.1:9000")),
            ("[::1]:9000", at("[::1]:9000")),
            ("70000", None),
        ] {
            assert_eq!(text.parse().ok(), expected, "{text}");
        }
    }
}
