//! Opens gRPC connections to other nodes, and defines the metadata that identifies both ends of a call.

use quorate_client::wire::{WireError, error_chain};
use quorate_core::NodeId;
use quorate_proto::CLUSTER;
use quorate_proto::v1::peer_client::PeerClient;
use quorate_tls::{Identity as CertificateIdentity, Role};
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::transport::{Channel, Endpoint};

use crate::caps;
use crate::identity::Identity;
use crate::tls::{Chain, NodeTls, key_of};
use crate::transport::{CallError, Directory};

/// The metadata key for the node ID that the caller expects the receiver to have.
pub(super) const TO: &str = "quorate-to";

const NOT_A_NODE: &str = "its certificate is not that of a node; issue one with `quorate cert node`";
const REVOKED: &str = "its certificate has been revoked; give it one with a new key, from `quorate cert node`";

/// The failure to open a connection to an address.
#[derive(Debug, thiserror::Error)]
pub(super) enum DialError {
    #[error("{address}: {source}")]
    InvalidAddress { address: String, source: tonic::transport::Error },
    #[error("{address}: {}", error_chain(.source))]
    Connect { address: String, source: tonic::transport::Error },
    #[error("{address}: {source}")]
    Tls { address: String, source: WireError },
    #[error("{address}: {NOT_A_NODE}")]
    NotANode { address: String },
    #[error("{address}: {REVOKED}")]
    Revoked { address: String },
}

impl DialError {
    /// Converts the error for a call to `node`. A valid address is left out, because the node's status shows it.
    fn unreachable(self, node: NodeId) -> CallError {
        let problem = match &self {
            DialError::InvalidAddress { .. } => self.to_string(),
            DialError::Connect { source, .. } => error_chain(source),
            DialError::Tls { source, .. } => source.to_string(),
            DialError::NotANode { .. } => NOT_A_NODE.to_owned(),
            DialError::Revoked { .. } => REVOKED.to_owned(),
        };
        CallError::Unreachable { node, problem }
    }
}

/// Opens a new connection to node `to`, as [`dial`] does.
pub(super) async fn connect(
    directory: &Directory,
    to: NodeId,
    tls: &NodeTls,
) -> Result<(Channel, Option<Chain>), CallError> {
    let unknown = || CallError::Unreachable { node: to, problem: "no address is known for the node".to_owned() };
    let address = directory.address(to).ok_or_else(unknown)?;
    dial(&address, tls).await.map_err(|error| error.unreachable(to))
}

/// Opens a connection to `address`, with the timeouts and window sizes used between nodes. Also returns the peer's
/// certificates if the connection uses TLS.
pub(super) async fn dial(address: &str, tls: &NodeTls) -> Result<(Channel, Option<Chain>), DialError> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|source| DialError::InvalidAddress { address: address.to_owned(), source })?;
    let endpoint = endpoint
        .http2_keep_alive_interval(caps::LINK_PING_INTERVAL)
        .keep_alive_timeout(caps::LINK_PING_TIMEOUT)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(caps::STREAM_WINDOW_BYTES)
        .initial_connection_window_size(caps::CONNECTION_WINDOW_BYTES);
    // The connector's timeout excludes name resolution, which may take longer.
    let connector = tls.connector(caps::PEER_CONNECT_TIMEOUT);
    if tls.is_enabled() {
        let connected = connector.open_peer(endpoint).await;
        let (channel, chain) = connected.map_err(|source| DialError::Tls { address: address.to_owned(), source })?;
        // The CA may also sign other servers' certificates, and a peer receives the cluster's secrets.
        if chain.as_ref().is_some_and(|chain| !is_of_node(chain)) {
            return Err(DialError::NotANode { address: address.to_owned() });
        }
        if chain.as_ref().and_then(key_of).is_some_and(|key| tls.is_revoked(&key)) {
            return Err(DialError::Revoked { address: address.to_owned() });
        }
        return Ok((channel, chain));
    }
    let connected = connector.channel(endpoint).await;
    connected
        .map(|channel| (channel, None))
        .map_err(|source| DialError::Connect { address: address.to_owned(), source })
}

fn is_of_node(chain: &Chain) -> bool {
    chain
        .first()
        .and_then(|leaf| CertificateIdentity::from_certificate(leaf).ok())
        .is_some_and(|peer| peer.role == Role::Node)
}

/// Returns a client of the peer service on `channel`.
pub(super) fn client(channel: Channel) -> PeerClient<Channel> {
    PeerClient::new(channel)
        .max_decoding_message_size(caps::PEER_MESSAGE_BYTES)
        .max_encoding_message_size(caps::PEER_MESSAGE_BYTES)
}

/// Adds the metadata that identifies the cluster, the caller and the intended receiver.
pub(super) fn add_identity(metadata: &mut MetadataMap, me: Identity, to: NodeId) {
    let ascii = |value: String| AsciiMetadataValue::try_from(value).expect("digits are ASCII");
    metadata.insert(CLUSTER, ascii(me.cluster.to_string()));
    metadata.insert(TO, ascii(to.0.to_string()));
}

/// Returns the cluster ID that the caller claims in its metadata, or an empty string.
pub(crate) fn cluster_of(metadata: &MetadataMap) -> &str {
    metadata_value(metadata, CLUSTER)
}

pub(super) fn metadata_value<'m>(metadata: &'m MetadataMap, name: &str) -> &'m str {
    metadata.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// Returns a status's message, or the description of its code if the message is empty.
pub(super) fn status_message(status: &tonic::Status) -> String {
    match status.message() {
        "" => status.code().description().to_owned(),
        message => message.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use quorate_tls::issue::{Authority, CA_VALIDITY, Pair};
    use quorate_tls::rustls::pki_types::CertificateDer;
    use quorate_tls::rustls::pki_types::pem::PemObject as _;

    use super::*;

    #[test]
    fn only_a_node_certificate_identifies_a_peer() {
        let ca = Authority::new(CA_VALIDITY).unwrap();
        let is_peer =
            |pair: &Pair| is_of_node(&vec![CertificateDer::from_pem_slice(pair.certificate.as_bytes()).unwrap()]);
        assert!(is_peer(&ca.node("a", &["a"]).unwrap()));
        assert!(!is_peer(&ca.client("a", Role::Admin).unwrap()) && !is_peer(ca.pair()));
    }

    #[tokio::test]
    async fn refused_connection_names_each_cause_once() {
        // The socket reserves the port without listening on it.
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = socket.local_addr().unwrap().to_string();
        let refused = std::io::Error::from(rustix::io::Errno::CONNREFUSED);
        let error = dial(&address, &NodeTls::default()).await.unwrap_err();
        assert_eq!(error.to_string(), format!("{address}: tcp connect error: {refused}"));
        assert_eq!(error.unreachable(NodeId(3)).into_problem(), format!("tcp connect error: {refused}"));
    }
}
