//! `quorated healthcheck`: asks the local node's probes, for container images that have no other HTTP client.

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::path::PathBuf;

use crate::caps;
use clap::{ArgMatches, Args, FromArgMatches as _};
use quorate_core::text::escape;

use crate::commands::daemon::read_file;
use crate::commands::report::Failure;

#[derive(Debug, Args)]
pub(crate) struct HealthcheckArgs {
    /// Ask whether the process responds (/livez), not whether it is ready (/readyz)
    #[arg(long)]
    live: bool,
    /// The node's `metrics.listen`
    #[arg(long, value_name = "ADDRESS", env = "QUORATE_METRICS_LISTEN")]
    metrics_listen: Option<SocketAddr>,
    /// The node's settings file, to read `metrics.listen` from
    #[arg(long, value_name = "FILE", env = "QUORATE_CONFIG")]
    config: Option<PathBuf>,
}

/// Probes the node. Every failure has exit code 1, because Docker reserves the code 2.
pub(crate) fn run(matches: &ArgMatches) -> Result<(), Failure> {
    let args = HealthcheckArgs::from_arg_matches(matches).map_err(Failure::failed)?;
    let mut address = args.address()?;
    if address.ip().is_unspecified() {
        address.set_ip(if address.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() });
    }
    let response = get(address, if args.live { "/livez" } else { "/readyz" })
        .map_err(|error| Failure::failed(format!("no response from {address}: {error}")))?;
    match response.split_once("\r\n\r\n").map(|(head, body)| (head.split(' ').nth(1), body.trim_end())) {
        Some((Some("200"), body)) => {
            // The exit code carries the result, so a closed output does not matter.
            let _ = writeln!(io::stdout().lock(), "{}", escape::line(body));
            Ok(())
        }
        Some((Some("503"), body)) if !body.is_empty() => Err(Failure::failed(body)),
        _ => Err(Failure::failed(format!("{address} does not serve a node's probes; give its metrics.listen"))),
    }
}

impl HealthcheckArgs {
    /// Returns the address of the probes. Only that one setting is read: the node may have others from its flags.
    fn address(&self) -> Result<SocketAddr, Failure> {
        let unset = "metrics.listen is not set, so the node has no probes; give the node and this command the same \
            QUORATE_METRICS_LISTEN or settings file";
        let path = match (self.metrics_listen, &self.config) {
            (Some(address), _) => return Ok(address),
            (None, path) => path.as_ref().ok_or_else(|| Failure::failed(unset))?,
        };
        let invalid = |problem: &str| Failure::failed(format!("{}: {problem}", path.display()));
        let text = read_file(path).map_err(|failure| Failure::failed(failure.message))?;
        let file: toml::Table = text.parse().map_err(|error: toml::de::Error| invalid(error.message()))?;
        let value = file.get("metrics").and_then(|metrics| metrics.get("listen")).ok_or_else(|| invalid(unset))?;
        let address = value.as_str().and_then(|text| text.trim().parse().ok());
        address.ok_or_else(|| invalid("metrics.listen must be an IP address and a port, such as 127.0.0.1:7680"))
    }
}

/// Sends `GET path`, and returns the whole response.
fn get(address: SocketAddr, path: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&address, caps::HEALTHCHECK_TIMEOUT)?;
    stream.set_read_timeout(Some(caps::HEALTHCHECK_TIMEOUT))?;
    stream.write_all(format!("GET {path} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n").as_bytes())?;
    let mut response = Vec::new();
    stream.take(caps::HEALTHCHECK_RESPONSE_BYTES).read_to_end(&mut response).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => io::ErrorKind::TimedOut.into(),
        _ => error,
    })?;
    Ok(String::from_utf8_lossy(&response).into_owned())
}
