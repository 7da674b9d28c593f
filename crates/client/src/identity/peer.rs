//! Finds the peer address of a request's connection.

use std::net::{IpAddr, SocketAddr};

use http::Extensions;

/// A request extension that holds the peer address of the connection.
///
/// Insert it if the address is not found automatically. It is found for axum 0.8 (feature `axum`, served with
/// `into_make_service_with_connect_info`, or in a test with `MockConnectInfo`) and for tonic 0.14 (feature `tonic`).
///
/// ```
/// use quorate_client::identity::{ClientIp, Identify, Peer};
/// let mut request = http::Request::get("/").body(()).unwrap();
/// request.extensions_mut().insert(Peer("203.0.113.7:4711".parse().unwrap()));
/// let (parts, ()) = request.into_parts();
/// assert_eq!(ClientIp::peer().identify(&parts).as_deref(), Some("203.0.113.7"));
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Peer(
    /// The peer's address and port.
    pub SocketAddr,
);

/// Returns the peer address from a [`Peer`] extension, or else from axum's or tonic's connection info.
pub(super) fn peer(extensions: &Extensions) -> Option<IpAddr> {
    let own = extensions.get::<Peer>().map(|peer| peer.0);
    let found = own.or_else(|| from_axum(extensions)).or_else(|| from_tonic(extensions))?;
    Some(found.ip().to_canonical())
}

/// The advice to log if the server provides no peer address in a supported form.
pub(crate) const NO_PEER_ADVICE: &str = "the peer address of its connection is not known: serve axum 0.8 with \
                                 into_make_service_with_connect_info::<SocketAddr>(), and build quorate-client with the \
                                 feature axum; with tonic 0.14, build it with the feature tonic; for any other server, \
                                 insert identity::Peer into the request's extensions";

#[cfg(feature = "axum")]
fn from_axum(extensions: &Extensions) -> Option<SocketAddr> {
    use axum::extract::connect_info::{ConnectInfo, MockConnectInfo};
    let real = extensions.get::<ConnectInfo<SocketAddr>>().map(|info| info.0);
    real.or_else(|| extensions.get::<MockConnectInfo<SocketAddr>>().map(|info| info.0))
}

#[cfg(not(feature = "axum"))]
fn from_axum(_: &Extensions) -> Option<SocketAddr> {
    None
}

#[cfg(feature = "tonic")]
fn from_tonic(extensions: &Extensions) -> Option<SocketAddr> {
    extensions.get::<tonic::transport::server::TcpConnectInfo>().and_then(|info| info.remote_addr())
}

#[cfg(not(feature = "tonic"))]
fn from_tonic(_: &Extensions) -> Option<SocketAddr> {
    None
}
