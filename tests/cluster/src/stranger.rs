//! Whoever speaks to a node as no client of ours would: each part of HTTP/2 and gRPC as it wants it, from an address of its own.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use bytes::{BufMut, Bytes, BytesMut};
use h2::client::{ResponseFuture, SendRequest};
use h2::{Reason, RecvStream, SendStream};
use http::{HeaderMap, Request};
use tokio::net::{TcpSocket, TcpStream};

/// What every client of HTTP/2 begins with.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Connects to a node from that address of this machine.
///
/// # Errors
///
/// The node, or the system, does not take it.
///
/// # Panics
///
/// When the endpoint is no address.
pub async fn dial(endpoint: &str, from: Ipv4Addr) -> io::Result<TcpStream> {
    let to: SocketAddr = endpoint.parse().expect("an endpoint is an address");
    let socket = TcpSocket::new_v4()?;
    socket.bind((from, 0).into())?;
    let stream = socket.connect(to).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// A connection that keeps to HTTP/2, and to nothing else.
pub struct Stranger {
    requests: SendRequest<Bytes>,
    driver: tokio::task::JoinHandle<()>,
}

impl Stranger {
    /// Connects to a node; `window` bytes of each answer may come before they are read.
    ///
    /// # Errors
    ///
    /// The node does not take it.
    pub async fn connect(endpoint: &str, from: Ipv4Addr, window: u32) -> Result<Stranger, h2::Error> {
        let stream = dial(endpoint, from).await.map_err(|_| h2::Error::from(Reason::CONNECT_ERROR))?;
        let (requests, connection) = h2::client::Builder::new().initial_window_size(window).handshake(stream).await?;
        let driver = tokio::spawn(async move {
            // However it ends, its streams tell.
            let _ = connection.await;
        });
        Ok(Stranger { requests, driver })
    }

    /// Begins a call of that method, with more headers, and leaves its messages to the caller.
    ///
    /// # Errors
    ///
    /// The node does not take it.
    ///
    /// # Panics
    ///
    /// When they are no headers.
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
        self.requests.send_request(request.body(()).expect("they are headers"), false)
    }

    /// Makes a whole call of one message, and returns the status that it ends with.
    ///
    /// # Errors
    ///
    /// The node broke it off without one.
    pub async fn ask(
        &mut self,
        method: &str,
        headers: &[(&'static str, &str)],
        message: Bytes,
    ) -> Result<(u32, String), h2::Error> {
        let (response, mut request) = self.call(method, headers).await?;
        // What is refused may be so before all of it was sent.
        let (_, status) = futures::future::join(send(&mut request, message, true), status(response)).await;
        status
    }
}

impl Drop for Stranger {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

/// Sends all of that as the node makes room for it.
///
/// # Errors
///
/// The node has broken the stream off.
pub async fn send(stream: &mut SendStream<Bytes>, mut bytes: Bytes, ends: bool) -> Result<(), h2::Error> {
    while !bytes.is_empty() {
        stream.reserve_capacity(bytes.len());
        let room = match futures::future::poll_fn(|context| stream.poll_capacity(context)).await {
            Some(room) => room?,
            None => return Err(Reason::STREAM_CLOSED.into()),
        };
        let piece = bytes.split_to(room.min(bytes.len()));
        stream.send_data(piece, ends && bytes.is_empty())?;
    }
    Ok(())
}

/// Reads an answer to its end, and returns its status: the code, and what it says.
///
/// # Errors
///
/// The node broke it off without one.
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

/// Reads an answer until its first message has come, and gives back the rest of it; or its status, where it ends before.
///
/// # Errors
///
/// The node broke it off without one.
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

/// A message as gRPC frames it.
pub fn message(compressed: bool, body: &[u8]) -> Bytes {
    let mut bytes = BytesMut::with_capacity(5 + body.len());
    bytes.put_u8(compressed.into());
    bytes.put_u32(body.len() as u32);
    bytes.put_slice(body);
    bytes.freeze()
}

/// The first bytes of a connection, up to the client's settings, which are all as they are by default.
pub fn opening() -> Vec<u8> {
    [PREFACE, &frame(4, 0, 0, &[])].concat()
}

/// A frame of HTTP/2: its type, flags and stream as RFC 9113 numbers them.
pub fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(9 + payload.len());
    bytes.put_uint(payload.len() as u64, 3);
    bytes.put_u8(kind);
    bytes.put_u8(flags);
    bytes.put_u32(stream);
    bytes.put_slice(payload);
    bytes
}

/// The headers of a call of that method, packed as plainly as HPACK allows.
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

/// One header, packed in the same way.
///
/// # Panics
///
/// When a part has 127 bytes or more.
pub fn field(name: &str, value: &str) -> Vec<u8> {
    let mut bytes = vec![0];
    for part in [name, value] {
        assert!(part.len() < 127, "longer ones have their length in several bytes");
        bytes.push(part.len() as u8);
        bytes.extend(part.as_bytes());
    }
    bytes
}
