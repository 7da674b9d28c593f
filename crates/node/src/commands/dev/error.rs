//! Errors of `quorated dev`.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

/// An error that ends `quorated dev`.
#[derive(Debug, thiserror::Error)]
pub(super) enum DevError {
    #[error("cannot listen for signals: {0}")]
    Signals(#[source] io::Error),
    #[error("{}: {source}", path.display())]
    Directory { path: PathBuf, source: DirectoryError },
    #[error("{}: cannot write the file: {source}", path.display())]
    WriteLayout { path: PathBuf, source: io::Error },
    #[error("cannot set up TLS: {0}")]
    Certificates(#[from] quorate_tls::Error),
    #[error("port {0} is taken by another process; stop that process, or choose other ports with --port")]
    PortInUse(u16),
    #[error("cannot listen on port {port}: {source}; choose other ports with --port")]
    Listen { port: u16, source: io::Error },
    #[error("cannot serve the HTTP API on {address}: {source}; choose another port with --http, or pass --http off")]
    HttpListen { address: SocketAddr, source: io::Error },
    #[error(
        "--http is {0}, which is not loopback: anyone who reaches it would have all rights; pass --tls or --insecure"
    )]
    HttpExposed(SocketAddr),
    #[error(transparent)]
    HttpApi(#[from] quorate_http::embedded::StartError),
    #[error("{}", first_line(.0))]
    Client(#[source] quorate_client::Error),
    #[error("cannot {action}: {source}")]
    Admin { action: &'static str, source: AdminCallError },
    /// Nodes of a new cluster failed. Holds one message per node.
    #[error("{}", failures.join("; "))]
    NodesFailed { failures: Vec<String> },
    /// Half or more of an existing cluster's nodes failed. Holds one message per node.
    #[error("too few nodes are left: {}; repair them, or use another --data-dir to start over", failures.join("; "))]
    NoMajority { failures: Vec<String> },
    #[error("some nodes did not stop gracefully and were killed; no acknowledged decision is lost")]
    Killed,
}

/// The reason why a directory cannot be used for a development cluster.
#[derive(Debug, thiserror::Error)]
pub(super) enum DirectoryError {
    #[error("cannot use the directory: {0}")]
    Io(#[source] io::Error),
    #[error("is not empty and was not created by `quorated dev`; use another --data-dir")]
    Unrelated,
    #[error("cannot lock the directory: {0}")]
    Lock(#[source] io::Error),
    #[error("is in use by {holder}, another `quorated dev`; stop that process, or use another --data-dir")]
    InUse { holder: String },
    #[error("dev.toml has no valid `port` and `nodes`; fix the file, or use another --data-dir")]
    InvalidLayout,
    #[error(
        "holds a cluster of {nodes} nodes starting at port {port}; omit --port and --nodes, or use another \
        --data-dir"
    )]
    LayoutMismatch { nodes: u8, port: u16 },
}

/// The failure of an admin call, after any retries.
#[derive(Debug, thiserror::Error)]
pub(super) enum AdminCallError {
    #[error("no response within {0:?}; see the nodes' logs (nN/quorated.log)")]
    Timeout(Duration),
    #[error("{}", first_line(.0))]
    Failed(#[source] quorate_client::Error),
}

/// Returns the first line of a client error, because each error is printed as one line.
fn first_line(error: &quorate_client::Error) -> String {
    error.to_string().lines().next().unwrap_or("no reason given").to_owned()
}
