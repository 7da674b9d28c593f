//! `quorate-gateway healthcheck`: probes the gateway on this machine, for images that have no `curl`.

use std::io;

use quorate_http::server::Address;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::caps;
use crate::error::Error;
use crate::settings::Listeners;

/// Succeeds if `/healthcheck` answers 200.
pub(super) async fn run(listeners: &Listeners) -> Result<(), Error> {
    // The debug listener needs no certificate.
    let mut address = if listeners.http_tls()?.is_some() { listeners.debug() } else { listeners.http() };
    match address.host.as_str() {
        "0.0.0.0" => "127.0.0.1".clone_into(&mut address.host),
        "::" => "::1".clone_into(&mut address.host),
        _ => {}
    }
    let probed = timeout(caps::HEALTHCHECK_TIMEOUT, is_ready(&address)).await.unwrap_or_else(|late| Err(late.into()));
    let is_ready = probed.map_err(Error::io(format!("reach the gateway at {address}")))?;
    if is_ready { Ok(()) } else { Err(Error::NotReady(address.to_string())) }
}

async fn is_ready(address: &Address) -> io::Result<bool> {
    let mut stream = TcpStream::connect((address.host.as_str(), address.port)).await?;
    stream.write_all(b"GET /healthcheck HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").await?;
    let mut status = [0; 12];
    stream.read_exact(&mut status).await?;
    Ok(&status == b"HTTP/1.1 200")
}
