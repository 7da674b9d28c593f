//! A caller that speaks gRPC and the framing directly, so that it can make any call and send any frame.

use std::future::poll_fn;
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use http::HeaderMap;
use prost::Message as _;
use quorate_client::Tls;
use quorate_proto::framing::Framed;
use quorate_proto::v1;
use quorate_tls::tokio_rustls::client::TlsStream;
use tokio::net::TcpStream;

pub(super) const FRAMES: &str = "/quorate.v1.Checks/Frames";
pub(super) const PERMISSION_DENIED: u32 = 7;
pub(super) const UNIMPLEMENTED: u32 = 12;
pub(super) const UNAUTHENTICATED: u32 = 16;

/// A node's address, and the credentials with which to call it.
#[derive(Clone)]
pub(super) struct Caller {
    pub(super) address: String,
    pub(super) tls: Tls,
    pub(super) token: Option<String>,
}

/// The code and the message of a gRPC status.
pub(super) type Status = (u32, String);

/// An open gRPC call.
pub(super) struct Call {
    requests: h2::SendStream<Bytes>,
    responses: h2::RecvStream,
    received: BytesMut,
}

/// An open stream of frames.
pub(super) enum Frames {
    Grpc(Call),
    Framed(Box<Framed<TlsStream<TcpStream>>>),
}

fn status(headers: &HeaderMap) -> Option<Status> {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    Some((text("grpc-status")?.parse().ok()?, text("grpc-message").unwrap_or_default().replace("%20", " ")))
}

fn with_prefix(message: &[u8]) -> Bytes {
    [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat().into()
}

impl Caller {
    async fn connect(&self) -> TlsStream<TcpStream> {
        let tcp = TcpStream::connect(&self.address).await.expect("the node listens");
        tcp.set_nodelay(true).expect("the socket is open");
        self.tls.connect("127.0.0.1", tcp).await.expect("the TLS handshake succeeds")
    }

    fn headers(&self) -> HeaderMap {
        let bearer = |token| format!("Bearer {token}").parse().expect("the token is a header value");
        self.token.iter().map(|token| (http::header::AUTHORIZATION, bearer(token))).collect()
    }

    /// Opens an HTTP/2 connection.
    pub(super) async fn http2(&self) -> h2::client::SendRequest<Bytes> {
        let (sender, connection) = h2::client::handshake(self.connect().await).await.expect("the node speaks HTTP/2");
        tokio::spawn(connection);
        sender
    }

    /// Starts a call, and sends `only_message` if there is one. Fails if the node ends the call without a response.
    pub(super) async fn call(
        &self,
        connection: &h2::client::SendRequest<Bytes>,
        path: &str,
        only_message: Option<&[u8]>,
    ) -> Result<Call, Status> {
        let request = http::Request::post(format!("https://{}{path}", self.address));
        let mut request = request.header("content-type", "application/grpc").body(()).expect("the request is valid");
        request.headers_mut().extend(self.headers());
        let mut connection = connection.clone().ready().await.expect("the connection is open");
        let (response, mut requests) = connection.send_request(request, false).expect("a stream can be opened");
        if let Some(message) = only_message {
            // The node may already have refused the call.
            let _ = requests.send_data(with_prefix(message), true);
        }
        let response = response.await.map_err(|error| (0, error.to_string()))?;
        if response.status() != http::StatusCode::OK {
            return Err((0, response.status().to_string()));
        }
        match status(response.headers()) {
            Some(status) => Err(status),
            None => Ok(Call { requests, responses: response.into_body(), received: BytesMut::new() }),
        }
    }

    /// Returns the reason for which the node refuses a framed link. The handshake names no cluster, so it always does.
    pub(super) async fn refusal_of_framed_link(&self) -> String {
        let (mut framed, mut headers) = (Framed::new(self.connect().await, 0, Duration::from_secs(60)), self.headers());
        headers.insert(quorate_proto::framing::CALL, http::HeaderValue::from_static("/quorate.v1.Peer/Exchange"));
        framed.request(&headers).await.expect_err("the link is refused").to_string()
    }

    /// Opens a stream of frames, over the framing or else over gRPC. Fails with the node's reason.
    pub(super) async fn frames(&self, is_framed: bool) -> Result<Frames, String> {
        if !is_framed {
            return self.call(&self.http2().await, FRAMES, None).await.map(Frames::Grpc).map_err(|(_, text)| text);
        }
        let mut framed = Box::new(Framed::new(self.connect().await, 1 << 20, Duration::from_secs(60)));
        framed.request(&self.headers()).await.map_err(|error| error.to_string())?;
        Ok(Frames::Framed(framed))
    }
}

impl Call {
    /// Returns the next message, or the status with which the call ends.
    pub(super) async fn receive(&mut self) -> Result<Bytes, Status> {
        loop {
            let length = self.received.get(1..5).map(|mut length| length.get_u32() as usize);
            if let Some(length) = length.filter(|length| self.received.len() >= 5 + length) {
                return Ok(self.received.split_to(5 + length).split_off(5).freeze());
            }
            let Some(data) = self.responses.data().await else {
                let trailers = self.responses.trailers().await.expect("the call ends in order");
                return Err(trailers.as_ref().and_then(status).expect("the call ends with a status"));
            };
            // gRPC clients report a broken connection in the same way.
            let data = data.map_err(|error| (tonic::Code::Unavailable as _, error.to_string()))?;
            self.responses.flow_control().release_capacity(data.len()).expect("the stream stays open");
            self.received.extend_from_slice(&data);
        }
    }
}

impl Frames {
    /// Returns the next answer, or the reason with which the node ends the stream.
    pub(super) async fn receive(&mut self) -> Result<v1::FrameAnswer, String> {
        match self {
            Frames::Grpc(call) => {
                Ok(v1::FrameAnswer::decode(call.receive().await.map_err(|(_, text)| text)?).expect("a valid answer"))
            }
            Frames::Framed(framed) => {
                let answer = poll_fn(|cx| framed.poll_receive(cx)).await.map_err(|error| error.to_string())?;
                Ok(answer.expect("the node closes with a reason"))
            }
        }
    }

    /// Sends `frame`, and returns its first answer.
    pub(super) async fn ask(&mut self, frame: &v1::Frame) -> v1::FrameAnswer {
        match self {
            Frames::Grpc(call) => {
                call.requests.send_data(with_prefix(&frame.encode_to_vec()), false).expect("the stream is open");
            }
            Frames::Framed(framed) => {
                framed.send(frame);
                poll_fn(|cx| framed.poll_flush(cx)).await.expect("the connection is open");
            }
        }
        self.receive().await.expect("the frame is answered")
    }
}
