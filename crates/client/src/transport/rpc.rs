//! Sends a gRPC call as a path and bytes, so that tonic's client is compiled once instead of once for each RPC.

use futures::future::BoxFuture;
use prost::Message;
use prost::bytes::{Buf as _, BufMut as _, Bytes};
use quorate_proto::codec::{Shape, Shaped};
use quorate_proto::rpc::Method;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

use crate::caps::ADMIN_BYTES;

/// An RPC and its encoded request.
#[derive(Clone)]
pub(crate) struct Encoded {
    pub(crate) path: &'static str,
    pub(crate) message: Bytes,
    pub(crate) response: &'static Shape,
}

pub(crate) fn encode<Q: Message, A: Shaped>(method: Method<Q, A>, request: &Q) -> Encoded {
    Encoded { path: method.path, message: request.encode_to_vec().into(), response: A::SHAPE }
}

/// Decodes a response, whose shape was checked when it arrived.
pub(crate) fn decode<A: Message + Default>(response: Bytes) -> Result<A, Status> {
    A::decode(response).map_err(|error| Status::internal(error.to_string()))
}

/// Makes one attempt of a unary call. The box keeps it from being compiled for each caller.
#[inline(never)]
pub(crate) fn unary(channel: Channel, call: Request<Encoded>) -> BoxFuture<'static, Result<Response<Bytes>, Status>> {
    Box::pin(async move {
        let (mut client, path, codec) = prepare(channel, call.get_ref()).await?;
        client.unary(call.map(|call| call.message), path, codec).await
    })
}

/// Starts a call that has a stream of responses.
pub(crate) async fn streaming(channel: Channel, call: Request<Encoded>) -> Result<Response<Streaming<Bytes>>, Status> {
    let (mut client, path, codec) = prepare(channel, call.get_ref()).await?;
    client.server_streaming(call.map(|call| call.message), path, codec).await
}

async fn prepare(channel: Channel, call: &Encoded) -> Result<(Grpc<Channel>, PathAndQuery, BytesCodec), Status> {
    let mut client = Grpc::new(channel);
    // The other services keep tonic's limit of 4 MiB on a response.
    if let Some("Admin" | "Keys" | "Monitoring" | "Plans" | "PolicyHistory") = call.path.rsplit(['.', '/']).nth(1) {
        client = client.max_decoding_message_size(ADMIN_BYTES).max_encoding_message_size(ADMIN_BYTES);
    }
    client.ready().await.map_err(|error| Status::unknown(format!("Service was not ready: {error}")))?;
    Ok((client, PathAndQuery::from_static(call.path), BytesCodec(call.response)))
}

/// Passes messages through, and checks each response against a shape.
#[derive(Clone, Copy)]
struct BytesCodec(&'static Shape);

impl Codec for BytesCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        *self
    }

    fn decoder(&mut self) -> Self {
        *self
    }
}

impl Encoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        // This splits tonic's buffer without copying.
        let message = buffer.copy_to_bytes(buffer.remaining());
        self.0.validate(&message)?;
        Ok(Some(message))
    }
}
