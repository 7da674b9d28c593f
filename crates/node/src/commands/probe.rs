//! Finds out which nodes are running, for the safety checks of `restore` and `salvage`.

use std::path::PathBuf;

use crate::identity::ClusterId;
use crate::settings::Auth;
use crate::tls::{NodeTls, TlsError};
use crate::transport::{Probe, TlsJoinTransport};
use clap::Args;
use futures::future::join_all;
use quorate_tls::Tls;

/// The node's certificates, with which a command asks the other nodes who they are.
#[derive(Debug, Default, Args)]
pub(crate) struct ProbeArgs {
    /// The cluster's CA file; needed only if running nodes require TLS
    #[arg(long, value_name = "FILE", env = "QUORATE_NODE_TLS_CA", requires_all = ["tls_cert", "tls_key"])]
    tls_ca: Option<PathBuf>,
    /// This node's certificate
    #[arg(long, value_name = "FILE", env = "QUORATE_NODE_TLS_CERT", requires = "tls_ca")]
    tls_cert: Option<PathBuf>,
    /// This node's private key
    #[arg(long, value_name = "FILE", env = "QUORATE_NODE_TLS_KEY", requires = "tls_ca")]
    tls_key: Option<PathBuf>,
}

/// A running node could not be identified. Taking it for a stopped one would defeat the safety check.
#[derive(Debug, thiserror::Error)]
#[error(
    "a node is running, but cannot be identified ({0}); nothing was done. Pass this node's --tls-ca, --tls-cert and \
    --tls-key, or stop that node"
)]
pub(crate) struct Unidentified(String);

impl ProbeArgs {
    /// Reads the files, and returns the transport for [`running`].
    pub(crate) fn transport(&self) -> Result<TlsJoinTransport, TlsError> {
        let (Some(ca), Some(cert), Some(key)) = (&self.tls_ca, &self.tls_cert, &self.tls_key) else {
            return Ok(TlsJoinTransport::default());
        };
        Ok(TlsJoinTransport::new(NodeTls::new(Tls::for_node(ca, cert, key)?, Auth::Optional)))
    }
}

/// Returns each address at which a cluster's node responds, with the ID of that cluster.
pub(crate) async fn running<'a>(
    transport: &TlsJoinTransport,
    addresses: impl IntoIterator<Item = &'a String>,
) -> Result<Vec<(&'a str, ClusterId)>, Unidentified> {
    let asked = addresses.into_iter().map(|address| async move {
        match transport.probe(address).await {
            Probe::Identified(answer) => Some(Ok((address.as_str(), ClusterId::from_bytes(&answer.cluster_id)?))),
            Probe::Refused(reason) => Some(Err(Unidentified(reason))),
            _ => None,
        }
    });
    join_all(asked).await.into_iter().flatten().collect()
}
