//! A low-level HTTP/2 client for sending a test node malformed or abusive gRPC traffic from a chosen loopback address.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use bytes::{BufMut, Bytes, BytesMut};
use h2::client::{ResponseFuture, SendRequest};
use h2::{Reason, RecvStream, SendStream};
use http::{HeaderMap, Request};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpSocket, TcpStream};

/// The HTTP/2 client connection preface.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Opens a TCP connection to `endpoint` from the local address `from`.
///
/// # Errors
///
/// Returns an error if binding or connecting fails.
///
/// # Panics
///
/// Panics if `endpoint` is not a socket address.
pub async fn dial(endpoint: &str, from: Ipv4Addr) -> io::Result<TcpStream> {
    let to: SocketAddr = endpoint.parse().expect("an endpoint is an address");
    let socket = TcpSocket::new_v4()?;
    socket.bind((from, 0).into())?;
    let stream = socket.connect(to).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// A connection that follows HTTP/2, but leaves gRPC framing and flow control to the test.
pub struct RawH2Client {
    requests: SendRequest<Bytes>,
    driver: tokio::task::JoinHandle<()>,
}

impl RawH2Client {
    /// Connects to a node. `window` is the initial flow-control window of each response, in bytes.
    ///
    /// # Errors
    ///
    /// Returns an error if the connection or the handshake fails.
    pub async fn connect(endpoint: &str, from: Ipv4Addr, window: u32) -> Result<RawH2Client, h2::Error> {
        let stream = dial(endpoint, from).await.map_err(|_| h2::Error::from(Reason::CONNECT_ERROR))?;
        RawH2Client::over(stream, window).await
    }

    /// Like [`connect`](Self::connect), on an open `stream` such as one with TLS.
    ///
    /// # Errors
    ///
    /// Fails if the stream breaks.
    pub async fn over<T>(stream: T, window: u32) -> Result<RawH2Client, h2::Error>
    where
        T: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let (requests, connection) = h2::client::Builder::new().initial_window_size(window).handshake(stream).await?;
        let driver = tokio::spawn(async move {
            // A connection error also surfaces on the streams, so it can be ignored here.
            let _ = connection.await;
        });
        Ok(RawH2Client { requests, driver })
    }

    /// Starts a call of `method` with extra `headers`. The caller sends the request messages.
    ///
    /// # Errors
    ///
    /// Returns an error if the connection is closed.
    ///
    /// # Panics
    ///
    /// Panics if a header is invalid.
    pub async fn call(
        &mut self,
        method: &str,
        headers: &[(&'static str, &str)],
    ) -> Result<(ResponseFuture, SendStream<Bytes>), h2::Error> {
        let mut request = Request::post(format!("http://node/quorate.v1.{method}"))
            .header("te", "trailers")
            .header("content-type", "application/grpc");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        futures::future::poll_fn(|context| self.requests.poll_ready(context)).await?;
        self.requests.send_request(request.body(()).expect("the headers are valid"), false)
    }

    /// Makes a unary call and returns its gRPC status code and message.
    ///
    /// # Errors
    ///
    /// Returns an error if the node ends the stream without a status.
    pub async fn ask(
        &mut self,
        method: &str,
        headers: &[(&'static str, &str)],
        message: Bytes,
    ) -> Result<(u32, String), h2::Error> {
        let (response, mut request) = self.call(method, headers).await?;
        // The node may reject the call before the message is fully sent, so send errors are ignored.
        let (_, status) = futures::future::join(send(&mut request, message, true), status(response)).await;
        status
    }
}

impl Drop for RawH2Client {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

/// Sends `bytes` as flow control allows, and closes the stream if `ends` is set.
///
/// # Errors
///
/// Returns an error if the node has reset the stream.
pub async fn send(stream: &mut SendStream<Bytes>, mut bytes: Bytes, ends: bool) -> Result<(), h2::Error> {
    while !bytes.is_empty() {
        stream.reserve_capacity(bytes.len());
        let capacity = match futures::future::poll_fn(|context| stream.poll_capacity(context)).await {
            Some(capacity) => capacity?,
            None => return Err(Reason::STREAM_CLOSED.into()),
        };
        let piece = bytes.split_to(capacity.min(bytes.len()));
        stream.send_data(piece, ends && bytes.is_empty())?;
    }
    Ok(())
}

/// Reads a response to its end and returns its gRPC status code and message.
///
/// # Errors
///
/// Returns an error if the node ends the stream without a status.
pub async fn status(response: ResponseFuture) -> Result<(u32, String), h2::Error> {
    let response = response.await?;
    if let Some(status) = status_in(response.headers()) {
        return Ok(status);
    }
    let mut body = response.into_body();
    while let Some(data) = body.data().await {
        let read = data?.len();
        body.flow_control().release_capacity(read)?;
    }
    ended(body).await
}

/// Reads the first message of a response and returns the rest of the stream, or the gRPC status if the response ends
/// before that.
///
/// # Errors
///
/// Returns an error if the node ends the stream without a status.
pub async fn first(response: ResponseFuture) -> Result<Result<RecvStream, (u32, String)>, h2::Error> {
    let response = response.await?;
    if let Some(status) = status_in(response.headers()) {
        return Ok(Err(status));
    }
    let (mut body, mut come) = (response.into_body(), Vec::new());
    while let Some(data) = body.data().await {
        let data = data?;
        body.flow_control().release_capacity(data.len())?;
        come.extend_from_slice(&data);
        if let Some([_, length @ ..]) = come.first_chunk::<5>()
            && come.len() >= 5 + u32::from_be_bytes(*length) as usize
        {
            return Ok(Ok(body));
        }
    }
    ended(body).await.map(Err)
}

async fn ended(mut body: RecvStream) -> Result<(u32, String), h2::Error> {
    let trailers = body.trailers().await?.unwrap_or_default();
    status_in(&trailers).ok_or_else(|| Reason::NO_ERROR.into())
}

fn status_in(headers: &HeaderMap) -> Option<(u32, String)> {
    let code = headers.get("grpc-status")?.to_str().ok()?.parse().ok()?;
    let text = headers.get("grpc-message").and_then(|text| text.to_str().ok()).unwrap_or_default();
    Some((code, text.replace("%20", " ")))
}

/// Wraps `body` in gRPC's length-prefixed message framing.
pub fn message(compressed: bool, body: &[u8]) -> Bytes {
    let mut bytes = BytesMut::with_capacity(5 + body.len());
    bytes.put_u8(compressed.into());
    bytes.put_u32(body.len() as u32);
    bytes.put_slice(body);
    bytes.freeze()
}

/// Returns the first bytes of a connection: the preface and an empty SETTINGS frame.
pub fn opening() -> Vec<u8> {
    [PREFACE, &frame(4, 0, 0, &[])].concat()
}

/// Encodes an HTTP/2 frame. `kind` and `flags` use the numbers of RFC 9113.
pub fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(9 + payload.len());
    bytes.put_uint(payload.len() as u64, 3);
    bytes.put_u8(kind);
    bytes.put_u8(flags);
    bytes.put_u32(stream);
    bytes.put_slice(payload);
    bytes
}

/// Encodes the request headers of a call of `method` as HPACK literals.
pub fn headers(method: &str) -> Vec<u8> {
    let path = format!("/quorate.v1.{method}");
    let fields = [
        (":method", "POST"),
        (":scheme", "http"),
        (":authority", "node"),
        (":path", &path),
        ("te", "trailers"),
        ("content-type", "application/grpc"),
    ];
    fields.iter().flat_map(|(name, value)| field(name, value)).collect()
}

/// Encodes one header as an HPACK literal.
///
/// # Panics
///
/// Panics if the name or the value has 127 bytes or more.
pub fn field(name: &str, value: &str) -> Vec<u8> {
    let mut bytes = vec![0];
    for part in [name, value] {
        assert!(part.len() < 127, "multi-byte HPACK lengths are not supported");
        bytes.push(part.len() as u8);
        bytes.extend(part.as_bytes());
    }
    bytes
}
