//! The HTTP API inside `quorated`.
//!
//! It calls the cluster like a gateway, with the callers' tokens and none of the node's rights. Checks that its own node
//! decides need no connection. It has a thread of its own, so that a flood of requests cannot delay Raft's heartbeats.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use quorate_core::text::word::parse_bool;
use quorate_tls::Tls;
use tokio::net::TcpListener;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::api::{self, Api, Host, Options, RemoteCallers, SetupError};
use crate::caps;
use crate::server::{Acceptor, Index, IsReady, Listener, PROBE_PATHS, Server, probes};

/// The value of `--http`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Listen {
    Off,
    At(SocketAddr),
}

#[derive(Debug, thiserror::Error)]
#[error("expected a port, an IP address and a port such as 127.0.0.1:8080, or off")]
pub struct InvalidListen;

impl std::str::FromStr for Listen {
    type Err = InvalidListen;

    fn from_str(text: &str) -> Result<Listen, InvalidListen> {
        if parse_bool(text) == Some(false) && text != "0" {
            return Ok(Listen::Off);
        }
        let text = text.strip_prefix("http://").unwrap_or(text).trim_end_matches('/');
        if let Some(Ok(port)) = text.strip_prefix(':').map(str::parse::<u16>) {
            return Ok(Listen::At((Ipv4Addr::UNSPECIFIED, port).into()));
        }
        let port =
            text.strip_prefix("localhost:").unwrap_or(text).parse().map(|port| (Ipv4Addr::LOCALHOST, port).into());
        port.or_else(|_| text.parse()).map(Listen::At).map_err(|_| InvalidListen)
    }
}

#[derive(Debug, thiserror::Error)]
#[error("cannot start the HTTP API: {0}")]
#[non_exhaustive]
pub enum StartError {
    Io(#[from] io::Error),
    Tls(#[from] quorate_tls::Error),
    Setup(#[from] SetupError),
}

/// A running HTTP API. Dropping it closes every connection at once.
pub struct Embedded {
    url: String,
    api: Api,
    stop: watch::Sender<()>,
    task: JoinHandle<()>,
    _thread: Thread,
}

/// A runtime that may be dropped within another.
struct Thread(Option<Runtime>);

impl Drop for Thread {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

impl Embedded {
    /// Serves the API of the cluster at `endpoints`. If `node_tls` is given, serves HTTPS with that node's certificate,
    /// and trusts its CAs. Unless `is_insecure`, callers on other machines need that, and a token.
    pub fn start(
        listener: TcpListener,
        endpoints: Vec<String>,
        node_tls: Option<Tls>,
        is_insecure: bool,
        max_connections: usize,
        is_ready: IsReady,
        host: Option<Arc<dyn Host>>,
    ) -> Result<Embedded, StartError> {
        let mut address = listener.local_addr()?;
        if address.ip().is_unspecified() {
            address.set_ip(Ipv4Addr::LOCALHOST.into());
        }
        let url = format!("{}://{address}", if node_tls.is_some() { "https" } else { "http" });

        let runtime = Builder::new_multi_thread().worker_threads(1).thread_name("http").enable_all().build()?;
        let handle = runtime.handle().clone();
        let thread = Thread(Some(runtime));
        let _entered = handle.enter();
        let listener = Listener::Tcp(TcpListener::from_std(listener.into_std()?)?);

        let mut options = Options { host, ..Options::new(endpoints) };
        options.trust = node_tls.as_ref().map(Tls::without_identity).transpose()?;
        if is_insecure {
            options.remote_callers = RemoteCallers::All;
        } else if node_tls.is_some() {
            options.remote_callers = RemoteCallers::WithToken;
        }
        let api = Api::new(options)?;
        let index = Index::default().with(api::PATHS).with(PROBE_PATHS);
        let mut server = Server::new("http", api.router().merge(probes(is_ready)), index, max_connections);
        server.tls = node_tls.map(Acceptor::Node);
        let (stop, stopped) = watch::channel(());
        let task = handle.spawn(server.run_until(listener, stopped));
        Ok(Embedded { url, api, stop, task, _thread: thread })
    }

    /// Returns the URL by which this machine reaches the API.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Closes the port, finishes the requests in flight, and settles the callers' leases. The nodes must still run.
    pub async fn stop(self) {
        drop(self.stop);
        if timeout(caps::DRAIN_TIMEOUT, self.task).await.is_err() {
            tracing::warn!("closing HTTP connections whose calls did not finish within {:?}", caps::DRAIN_TIMEOUT);
        }
        // The cluster frees by itself whatever is not returned in time.
        let _ = timeout(caps::CLOSE_TIMEOUT, self.api.close()).await;
    }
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
            ("false", Some(Listen::Off)),
            ("0", at("127.0.0.1:0")),
            (":9000", at("0.0.0.0:9000")),
            ("http://localhost:9000/", at("127.0.0.1:9000")),
            ("https://localhost:9000", None),
            ("70000", None),
        ] {
            assert_eq!(text.parse().ok(), expected, "{text}");
        }
    }
}
