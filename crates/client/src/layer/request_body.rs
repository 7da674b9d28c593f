//! Reads the body of a request that has an ID, so that the ID can be bound to it.

use std::any::Any;

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, TRANSFER_ENCODING};
use http::{Uri, Version};

use super::admission::order_id;
use crate::identity::Parts;
use crate::types::request::RequestId;

/// A request extension with your digest of the request's body. The layer then binds a
/// [request ID](super::RateLimitLayer::request_id) to the digest, and does not read the body.
///
/// It is needed for a body that is large or streamed, or whose type is neither axum's nor tonic's. Different bodies must
/// have different digests, so never take it from the caller unless the handler verifies it.
///
/// ```
/// let mut request = http::Request::new("{}");
/// request.extensions_mut().insert(quorate_client::layer::BodyDigest(b"44136fa3".to_vec()));
/// ```
#[derive(Clone, Debug)]
pub struct BodyDigest(
    /// The digest, in any encoding.
    pub Vec<u8>,
);

/// The reason why a body could not be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(any(feature = "axum", feature = "tonic")), expect(dead_code, reason = "no body is read"))]
pub(super) enum Unread {
    UnknownType,
    TooLarge,
    Broken,
}

/// Returns `id`, bound to the request. A `body` that is read is replaced by its copy.
pub(super) async fn bind(id: RequestId, request: &Parts, body: &mut (dyn Any + Send)) -> Result<RequestId, Unread> {
    let (method, target) = (request.method.as_str(), original_uri(request).path_and_query());
    let target = target.map_or("", |target| target.as_str()).as_bytes();
    if let Some(BodyDigest(digest)) = request.extensions.get() {
        return Ok(order_id(id, method, target, "", digest));
    }
    let content_type = request.headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
    Ok(order_id(id, method, target, content_type.unwrap_or_default(), &read(request, body).await?))
}

/// Returns the URI with the prefix that a nested router has removed.
fn original_uri(request: &Parts) -> &Uri {
    #[cfg(feature = "axum")]
    if let Some(original) = request.extensions.get::<axum::extract::OriginalUri>() {
        return &original.0;
    }
    &request.uri
}

#[cfg_attr(
    not(any(feature = "axum", feature = "tonic")),
    expect(unused_variables, clippy::unused_async, reason = "no body is read")
)]
async fn read(request: &Parts, body: &mut (dyn Any + Send)) -> Result<Bytes, Unread> {
    #[cfg(feature = "axum")]
    if let Some(body) = body.downcast_mut::<axum::body::Body>() {
        use axum::extract::FromRequest as _;
        // The extractor obeys `DefaultBodyLimit`.
        let whole = http::Request::from_parts(request.clone(), std::mem::take(body));
        let bytes = Bytes::from_request(whole, &()).await.map_err(|rejection| match rejection.status() {
            http::StatusCode::PAYLOAD_TOO_LARGE => Unread::TooLarge,
            _ => Unread::Broken,
        })?;
        *body = bytes.clone().into();
        return Ok(bytes);
    }
    #[cfg(feature = "tonic")]
    if let Some(body) = body.downcast_mut::<tonic::body::Body>() {
        use http_body_util::{BodyExt as _, Full, LengthLimitError, Limited};
        let collected = Limited::new(std::mem::take(body), crate::caps::GRPC_BODY_BYTES).collect().await;
        let is_too_large = |error: Box<dyn std::error::Error + Send + Sync>| error.is::<LengthLimitError>();
        let bytes = collected.map_err(|error| if is_too_large(error) { Unread::TooLarge } else { Unread::Broken })?;
        let bytes = bytes.to_bytes();
        *body = tonic::body::Body::new(Full::new(bytes.clone()));
        return Ok(bytes);
    }
    if has_body(request) { Err(Unread::UnknownType) } else { Ok(Bytes::new()) }
}

/// Returns whether the request may have a body. From HTTP/2 on, a body needs no header.
fn has_body(request: &Parts) -> bool {
    match request.headers.get(CONTENT_LENGTH) {
        _ if request.headers.contains_key(TRANSFER_ENCODING) => true,
        Some(length) => length != "0",
        None => request.version >= Version::HTTP_2 && !request.method.is_safe(),
    }
}
