//! `POST /v1/batch`: several independent calls in one request.
//!
//! Each call takes the path of its own route, and gets that route's status, headers and body. The results come in one document,
//! or as lines in the order of their completion, so that a shard without a leader delays no other call.
//!
//! Invariant: if the batch is refused as a whole, none of its calls has started.

use std::convert::Infallible;
use std::io::Write as _;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::response::{IntoResponse as _, Response};
use futures::StreamExt as _;
use futures::stream::{self, FuturesOrdered, FuturesUnordered};
use http::header::{ACCEPT, CACHE_CONTROL, CONTENT_TYPE};
use http::request::Parts;
use http::{HeaderMap, HeaderName};
use http_body_util::BodyExt as _;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::call::{BATCHED_ROUTES, Route};
use super::caps;
use super::execute::Executor;
use super::json::{Member, Members};
use super::problem::{Code, Problem};
use super::request::{Headers, read_body};
use crate::metrics;

pub(super) const PATH: &str = "/v1/batch";
/// The response to a single call with this header has it too, with the most calls of a batch.
pub(super) const DISCOVERY: HeaderName = HeaderName::from_static("quorate-batch");
const LINES: &str = "application/x-ndjson";
/// The size that a result usually has besides its body.
const ENVELOPE_BYTES: usize = 320;

/// The parts of a request that all its calls share.
struct Batch {
    executor: Arc<Executor>,
    request: Parts,
    /// Set if the token could not be verified. Each call would otherwise ask the cluster again.
    refusal: Option<Problem>,
    started: Instant,
}

pub(super) async fn serve(executor: Arc<Executor>, request: Request) -> Result<Response, Problem> {
    let started = Instant::now();
    let (request, body) = request.into_parts();
    let body = read_body(body).await?;
    let headers = Headers::read(&request)?;
    if headers.idempotency_key.is_some() {
        return Err(Problem::malformed("a batch takes no Idempotency-Key; give each call a `request_id`"));
    }
    let calls = Vec::from_iter(Members::parse(&body, &["calls"])?.required("calls")?.array(caps::BATCH_CALLS)?);
    let permits = Arc::clone(&executor.batched_calls).try_acquire_many_owned(calls.len() as u32);
    let refusal = match permits {
        Ok(_) => executor.admit(headers.token).await.err(),
        Err(_) => Some(Problem::new(Code::Overloaded, "too many batched calls are in progress; retry shortly")),
    };
    let wants_lines = request.headers.get_all(ACCEPT).iter().any(|it| it.to_str().is_ok_and(|it| it.contains(LINES)));
    let batch = Batch { executor, request, refusal, started };
    if !wants_lines {
        return Ok(respond("application/json", batch.document(calls).await.into()));
    }

    // The calls have a task of their own, so that a caller who stops reading holds no permits.
    let (sender, mut receiver) = mpsc::channel(calls.len());
    tokio::spawn(async move {
        let _permits = permits;
        tokio::select! {
            () = sender.closed() => {}
            () = batch.send_lines(calls, &sender) => {}
        }
    });
    // Waiting for the first lines lets them share a packet with the headers.
    let first = receiver.recv().await;
    let chunks = stream::iter(first).chain(stream::poll_fn(move |context| receiver.poll_recv(context)));
    Ok(respond(LINES, Body::from_stream(chunks.map(Ok::<_, Infallible>))))
}

fn respond(media_type: &'static str, body: Body) -> Response {
    ([(CONTENT_TYPE, media_type), (CACHE_CONTROL, "no-store")], body).into_response()
}

impl Batch {
    async fn document(&self, calls: Vec<Member>) -> Vec<u8> {
        let results = FuturesOrdered::from_iter((0..).zip(calls).map(|(index, call)| self.result(index, call)));
        let results: Vec<Vec<u8>> = results.collect().await;
        [b"{\"results\":[\n".as_slice(), &results.join(&b','), b"]}\n"].concat()
    }

    /// Sends the results that complete together as one chunk. The channel has space for all.
    async fn send_lines(&self, calls: Vec<Member>, sender: &mpsc::Sender<Vec<u8>>) {
        let results = FuturesUnordered::from_iter((0..).zip(calls).map(|(index, call)| self.result(index, call)));
        let mut chunks = results.ready_chunks(caps::BATCH_CALLS);
        while let Some(lines) = chunks.next().await {
            let _ = sender.try_send(lines.concat());
        }
    }

    /// Executes one call, and returns its result as a line of JSON.
    async fn result(&self, index: usize, call: Member) -> Vec<u8> {
        let response = match route_of(call) {
            Ok((route, body)) => {
                let decoded = body.object(route.members).and_then(|members| route.decode_members(members));
                let response = self.executor.serve(&self.request, decoded, self.refusal.as_ref()).await.into_response();
                self.executor.batched_responses.record(
                    metrics::Route::of(route.path),
                    &response,
                    self.started.elapsed(),
                );
                response
            }
            Err(problem) => problem.into_response(),
        };
        let (head, body) = response.into_parts();
        let body = body.collect().await.unwrap_or_default().to_bytes();
        let body = body.trim_ascii_end();
        debug_assert!(body.starts_with(b"{") && !body.contains(&b'\n'), "every route answers with one line of JSON");
        let mut line = Vec::with_capacity(ENVELOPE_BYTES + body.len());
        let _ = write!(line, "{{\"index\":{index},\"status\":{},\"headers\":{{", head.status.as_u16());
        write_headers(&mut line, &head.headers);
        for part in [b"},\"body\":".as_slice(), body, b"}\n"] {
            line.extend_from_slice(part);
        }
        line
    }
}

/// Returns the route that an element of `calls` names, and its body.
fn route_of(call: Member) -> Result<(&'static Route, Member), Problem> {
    let named = call.into_only_member().and_then(|(name, body)| {
        let route = BATCHED_ROUTES.iter().find(|route| route.name() == name)?;
        Some((route, body))
    });
    named.ok_or_else(|| {
        let names = Vec::from_iter(BATCHED_ROUTES.iter().map(Route::name)).join(", ");
        Problem::malformed(format!("a call must be an object with exactly one of the members {names}"))
    })
}

/// Writes `headers` as the members of an object. The values of a repeated header are joined, as in HTTP.
fn write_headers(out: &mut Vec<u8>, headers: &HeaderMap) {
    for (at, name) in headers.keys().enumerate() {
        let values = headers.get_all(name).iter().map(|value| String::from_utf8_lossy(value.as_bytes()));
        let value = values.reduce(|all, next| all + ", " + next);
        // A header's name needs no escapes.
        for part in [if at == 0 { "\"" } else { ",\"" }, name.as_str(), "\":"] {
            out.extend_from_slice(part.as_bytes());
        }
        let _ = serde_json::to_writer(&mut *out, &value);
    }
}
