//! The HTTP routes of the rate limit service: `/json`, `/rlconfig` and `/stats`.

use std::sync::LazyLock;

use axum::Router;
use axum::extract::{Request, State};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{any, get};
use http::StatusCode;
use http::header::{CONTENT_TYPE, RETRY_AFTER, X_CONTENT_TYPE_OPTIONS};
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor};
use quorate_core::text::escape;
use quorate_http::header::{FORM_REFUSAL, is_form_of_web_page};
use quorate_http::unserved::NotServed;

use super::error::CallError;
use super::proto::{self, Code, RateLimitRequest, RateLimitResponse};
use super::{Rls, caps, shortened};

static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(proto::DESCRIPTORS).expect("the build script wrote valid descriptors"));

impl Rls {
    /// Returns the route `/json`, which takes a request in protobuf JSON.
    pub fn json_routes(&self) -> Router {
        let handler = async |State(rls): State<Rls>, request: Request| {
            json(&rls, request).await.unwrap_or_else(JsonError::response)
        };
        Router::new().route("/json", any(handler)).with_state(self.clone())
    }

    /// Returns [`json_routes`](Self::json_routes) if `is_served`, and otherwise a route that says how to turn it on.
    pub(crate) fn json_routes_if(&self, is_served: bool) -> Router {
        if is_served {
            self.json_routes()
        } else {
            Router::new().route("/json", any(async || JsonError::Off.response()))
        }
    }

    /// Returns the routes `/rlconfig` and `/stats`.
    pub fn debug_routes(&self) -> Router {
        let rules = async |State(rls): State<Rls>| {
            plain(StatusCode::OK, rls.0.config.load().as_ref().map(|config| config.dump()).unwrap_or_default())
        };
        let stats = async |State(rls): State<Rls>| {
            let mut text = String::new();
            let _ = rls.0.stats.write_plain(&mut text);
            plain(StatusCode::OK, text)
        };
        Router::new().route("/rlconfig", get(rules)).route("/stats", get(stats)).with_state(self.clone())
    }
}

#[derive(Debug, thiserror::Error)]
enum JsonError {
    #[error("/json is turned off; QUORATE_GATEWAY_SERVE_JSON=true turns it on")]
    Off,
    #[error("{FORM_REFUSAL}")]
    Form,
    #[error("the body is larger than {} bytes", caps::REQUEST_BYTES)]
    TooLarge,
    #[error("the body cannot be read: {0}")]
    Unreadable(axum::BoxError),
    #[error("the body is no RateLimitRequest in protobuf JSON: {}", shortened(&.0.to_string()))]
    Malformed(serde_json::Error),
    #[error(transparent)]
    Call(#[from] CallError),
    #[error("the message cannot be converted: {0}")]
    Conversion(axum::BoxError),
}

impl JsonError {
    fn response(self) -> Response {
        let status = match self {
            JsonError::Off => StatusCode::NOT_FOUND,
            JsonError::Form => StatusCode::UNSUPPORTED_MEDIA_TYPE,
            JsonError::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            JsonError::Conversion(_) => StatusCode::INTERNAL_SERVER_ERROR,
            JsonError::Unreadable(_) | JsonError::Malformed(_) | JsonError::Call(_) => StatusCode::BAD_REQUEST,
        };
        let mut response = plain(status, format!("{}\n", escape::line(&self.to_string())));
        if let JsonError::Call(error) = self {
            NotServed::mark(&mut response, error.reason(), "");
        }
        response
    }
}

fn plain(status: StatusCode, text: String) -> Response {
    (status, [(X_CONTENT_TYPE_OPTIONS, "nosniff")], text).into_response()
}

async fn json(rls: &Rls, request: Request) -> Result<Response, JsonError> {
    if is_form_of_web_page(request.headers()) {
        return Err(JsonError::Form);
    }
    let body = Limited::new(request.into_body(), caps::REQUEST_BYTES).collect().await;
    let body =
        body.map_err(
            |error| if error.is::<LengthLimitError>() { JsonError::TooLarge } else { JsonError::Unreadable(error) },
        )?;
    let request = decode(&body.to_bytes())?;
    let answer = rls.decide(&request, None).await?;
    let is_denied = answer.response.overall_code() == Code::OverLimit;
    let status = if is_denied { StatusCode::TOO_MANY_REQUESTS } else { StatusCode::OK };
    let body = encode(&answer.response).map_err(JsonError::Conversion)?;
    let retry_after = answer.retry_after.map(|seconds| [(RETRY_AFTER, seconds)]);
    let mut response = (status, [(CONTENT_TYPE, "application/json")], retry_after, body).into_response();
    if let Some(reason) = answer.unserved {
        NotServed::mark(&mut response, reason, "");
    }
    Ok(response)
}

fn descriptor(message: &str) -> MessageDescriptor {
    POOL.get_message_by_name(message).expect("the protocol has this message")
}

fn decode(body: &[u8]) -> Result<RateLimitRequest, JsonError> {
    let mut json = serde_json::Deserializer::from_slice(body);
    let message = DynamicMessage::deserialize(descriptor("envoy.service.ratelimit.v3.RateLimitRequest"), &mut json);
    let message = message.and_then(|message| json.end().map(|()| message)).map_err(JsonError::Malformed)?;
    message.transcode_to().map_err(|error| JsonError::Conversion(error.into()))
}

fn encode(response: &RateLimitResponse) -> Result<Vec<u8>, axum::BoxError> {
    let mut message = DynamicMessage::new(descriptor("envoy.service.ratelimit.v3.RateLimitResponse"));
    message.transcode_from(response)?;
    Ok(serde_json::to_vec(&message)?)
}
