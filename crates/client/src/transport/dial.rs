//! Opens connections to nodes, in plaintext or over TLS.

use std::io;
use std::net::SocketAddr;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::Name;
use hyper_util::rt::TokioIo;
use quorate_tls::{Cause, HandshakeError, Socket, Tls};
use tokio::sync::oneshot;
use tonic::codegen::{Service, StdError};
use tonic::transport::{Channel, Endpoint, Uri};

use super::connection::{Chain, Connection, FirstResponse, Stream};
use super::resolve::{Resolver, SYSTEM};
use super::wire::{Refusal, WireError, error_chain};
use crate::caps;

/// A connector for `Endpoint::connect_with_connector` that resolves names like the client does.
///
/// Do not set `Endpoint::connect_timeout` with it, because that timeout would include the name lookup.
pub struct Connector {
    tcp: HttpConnector<Resolver>,
    tls: Option<Tls>,
    may_fall_back: bool,
    responded: Option<oneshot::Sender<FirstResponse>>,
}

/// A channel on whose connection the node may not have responded yet.
pub(super) struct Dialed {
    pub(super) channel: Channel,
    first_response: oneshot::Receiver<FirstResponse>,
}

impl Connector {
    /// Creates a connector that allows the TCP handshake `timeout`, counted from the end of the name lookup.
    pub fn new(timeout: Duration) -> Connector {
        Connector::with_resolver(SYSTEM.clone(), timeout)
    }

    fn with_resolver(resolver: Resolver, timeout: Duration) -> Connector {
        let mut tcp = HttpConnector::new_with_resolver(resolver);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(timeout));
        Connector { tcp, tls: None, may_fall_back: false, responded: None }
    }

    /// Connects over TLS. The endpoint's scheme stays `http`.
    pub fn tls(self, tls: Tls) -> Connector {
        Connector { tls: Some(tls), may_fall_back: false, ..self }
    }

    /// Connects over TLS, or in plaintext if the port does not speak TLS. A rejected certificate is still an error.
    /// Anyone on the path can force plaintext, so use this only while a cluster migrates.
    pub fn tls_or_plaintext(self, tls: Tls) -> Connector {
        Connector { may_fall_back: true, ..self.tls(tls) }
    }

    /// Opens a channel to `endpoint`. With TLS it also waits for the node's first response, because that is when a
    /// rejected client certificate shows.
    ///
    /// # Errors
    /// Fails if the node cannot be reached, or either side rejects the other.
    pub async fn open(self, endpoint: Endpoint) -> Result<Channel, WireError> {
        Ok(self.open_peer(endpoint).await?.0)
    }

    /// Like [`open`](Self::open), and also returns the node's certificates, unless the connection is in plaintext.
    ///
    /// # Errors
    /// Fails like [`open`](Self::open).
    pub async fn open_peer(self, endpoint: Endpoint) -> Result<(Channel, Chain), WireError> {
        let has_tls = self.tls.is_some();
        let dialed = self.dial(endpoint).await?;
        if has_tls { dialed.responded().await } else { Ok((dialed.channel, None)) }
    }

    /// Calls `Endpoint::connect_with_connector`. The box keeps each calling crate from compiling an HTTP/2 client.
    #[doc(hidden)]
    #[inline(never)]
    pub fn channel(self, endpoint: Endpoint) -> BoxFuture<'static, Result<Channel, tonic::transport::Error>> {
        async move { endpoint.connect_with_connector(self).await }.boxed()
    }

    pub(super) async fn dial(mut self, mut endpoint: Endpoint) -> Result<Dialed, WireError> {
        if self.tls.is_some() && !self.may_fall_back {
            // A proxy may check the scheme of each request.
            let origin = endpoint.uri().authority().and_then(|authority| format!("https://{authority}").parse().ok());
            endpoint = origin.into_iter().fold(endpoint, Endpoint::origin);
        }
        let mut first_response = self.first_response();
        match self.channel(endpoint).await {
            Ok(channel) => Ok(Dialed { channel, first_response }),
            Err(error) => Err(failure(&mut first_response).unwrap_or_else(|| WireError::new(error_chain(&error)))),
        }
    }

    /// Opens a connection to the node at `address` that carries no HTTP/2. The caller bounds the wait, because the name
    /// lookup has no timeout.
    #[doc(hidden)]
    pub async fn connect(mut self, address: &str) -> Result<Connection, StdError> {
        let uri = format!("http://{address}").parse()?;
        Ok(self.call(uri).await?.into_inner())
    }

    /// Returns a receiver for the first response on the next connection. It fails if the connection closes first.
    fn first_response(&mut self) -> oneshot::Receiver<FirstResponse> {
        let (sender, receiver) = oneshot::channel();
        self.responded = Some(sender);
        receiver
    }
}

impl Dialed {
    /// Waits until the node has responded on the connection.
    pub(super) async fn responded(self) -> Result<(Channel, Chain), WireError> {
        match self.first_response.await {
            Ok(Ok(chain)) => Ok((self.channel, chain)),
            Ok(Err(error)) => Err(handshake_error(&error)),
            Err(_) => Err(WireError::new("the connection was accepted, but nothing responded on it")),
        }
    }

    /// Returns the failed handshake, if that is why a call on the channel has failed.
    pub(super) fn failure(mut self) -> Option<WireError> {
        failure(&mut self.first_response)
    }
}

fn failure(first_response: &mut oneshot::Receiver<FirstResponse>) -> Option<WireError> {
    first_response.try_recv().ok()?.err().as_ref().map(handshake_error)
}

fn handshake_error(error: &HandshakeError) -> WireError {
    if error.is_refusal() { WireError::refused(Refusal::Handshake, error) } else { WireError::new(error.to_string()) }
}

impl std::fmt::Debug for Connector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connector").finish_non_exhaustive()
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Connection>;
    type Error = StdError;
    type Future = BoxFuture<'static, Result<Self::Response, StdError>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), StdError>> {
        self.tcp.poll_ready(cx).map_err(Into::into)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let (mut tcp, responded) = (self.tcp.clone(), self.responded.take());
        let (tls, may_fall_back) = (self.tls.clone(), self.may_fall_back);
        async move {
            let socket = tcp.call(uri.clone()).await?.into_inner();
            let Some(tls) = tls else {
                return Ok(TokioIo::new(Connection { stream: Stream::Plain(socket), responded }));
            };
            let handshake = tls.connect(uri.host().unwrap_or_default(), Socket::new(socket));
            let silent = |_| format!("no response to the TLS handshake within {:?}", caps::TLS_HANDSHAKE_TIMEOUT);
            let stream = match tokio::time::timeout(caps::TLS_HANDSHAKE_TIMEOUT, handshake).await.map_err(silent)? {
                Ok(stream) => Stream::Tls(Box::new(stream)),
                // A plaintext server may reset the connection before its own first bytes can be read.
                Err(error) if may_fall_back && matches!(error.cause(), Cause::TlsToPlaintext | Cause::Interrupted) => {
                    Stream::Plain(tcp.call(uri).await?.into_inner())
                }
                Err(error) => {
                    // The receiver is gone if nobody waits for the first response.
                    drop(responded.map(|responded| responded.send(Err(error.clone()))));
                    return Err(error.into());
                }
            };
            Ok(TokioIo::new(Connection { stream, responded }))
        }
        .boxed()
    }
}

impl Service<Name> for Resolver {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        let resolver = self.clone();
        async move { resolver.resolve(name.as_str()).await.map(Vec::into_iter) }.boxed()
    }
}

/// Returns how long to wait for one of `endpoints` before also dialing the next. The last one is dialed within half of
/// `timeout`.
pub(crate) fn stagger(timeout: Duration, endpoints: usize) -> Duration {
    caps::DIAL_STAGGER_DELAY.min(timeout / (2 * endpoints.clamp(1, caps::ENDPOINTS) as u32))
}

#[cfg(test)]
mod tests {
    use std::sync::{Mutex, mpsc};

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn timeout_excludes_the_lookup_and_first_response_is_signaled() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let local = listener.local_addr().unwrap();
        let (finish, finished) = mpsc::channel();
        let finished = Mutex::new(finished);
        let resolver = Resolver::new(move |_| finished.lock().unwrap().recv().map_err(io::Error::other));
        let mut connector = Connector::with_resolver(resolver, Duration::from_secs(60));
        let mut responded = connector.first_response();
        let mut connecting = connector.call(format!("http://node.invalid:{}", local.port()).parse().unwrap());
        tokio::time::pause();
        assert!(timeout(Duration::from_secs(600), &mut connecting).await.is_err(), "the lookup is still running");
        tokio::time::resume();
        finish.send(vec![SocketAddr::new(local.ip(), 0)]).unwrap();
        let mut connection = connecting.await.unwrap().into_inner();
        let (mut accepted, _) = listener.accept().await.unwrap();
        assert!(connection.read_u8().now_or_never().is_none());
        assert_eq!(responded.try_recv().unwrap_err(), oneshot::error::TryRecvError::Empty);
        accepted.write_u8(7).await.unwrap();
        assert_eq!((connection.read_u8().await.unwrap(), responded.try_recv().unwrap().unwrap()), (7, None));
    }

    #[test]
    fn stagger_fits_all_endpoints_into_half_of_the_timeout() {
        let millis = |timeout, endpoints| stagger(Duration::from_millis(timeout), endpoints).as_millis();
        assert_eq!([millis(5_000, 3), millis(1_000, 3), millis(120, 3), millis(1_280, 64)], [100, 100, 20, 10]);
    }
}
