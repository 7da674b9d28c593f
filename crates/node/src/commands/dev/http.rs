//! The HTTP API, served by the supervisor.
//!
//! A taken default port is no error, because several clusters may run on one machine.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use quorate_http::embedded::{Embedded, Listen};
use quorate_http::server::connection_limit;
use tokio::net::TcpListener;

use crate::commands::dev::certificates::Certificates;
use crate::commands::dev::directory::Layout;
use crate::commands::dev::error::DevError;
use crate::commands::report::print_notice;

const DEFAULT_PORT: u16 = 8080;

/// Opens the API's port, unless it is off.
pub(super) async fn listen(
    flag: Option<Listen>,
    layout: &Layout,
    may_leave_loopback: bool,
) -> Result<Option<TcpListener>, DevError> {
    let bind = async |address: SocketAddr| {
        // The nodes do not listen yet.
        if (1..=layout.nodes).any(|number| layout.port(number) == address.port()) {
            return Err(DevError::HttpListen { address, source: std::io::ErrorKind::AddrInUse.into() });
        }
        TcpListener::bind(address).await.map_err(|source| DevError::HttpListen { address, source })
    };
    match flag {
        Some(Listen::Off) => Ok(None),
        Some(Listen::At(address)) if !address.ip().is_loopback() && !may_leave_loopback => {
            Err(DevError::HttpExposed(address))
        }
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

/// Serves the API of the cluster with `layout`. With `certificates`, it uses TLS with that of the first node.
pub(super) fn serve(
    listener: TcpListener,
    layout: &Layout,
    certificates: Option<&Certificates>,
    is_insecure: bool,
) -> Result<Embedded, DevError> {
    let tls = certificates.map(Certificates::server).transpose()?;
    let connections = connection_limit(quorate_http::caps::CONNECTIONS);
    Ok(Embedded::start(listener, layout.addresses(), tls, is_insecure, connections, Arc::new(|| true), None)?)
}

fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}
