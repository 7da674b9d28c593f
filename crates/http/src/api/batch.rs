//! `POST /v1/batch`: several independent calls in one request.
//!
//! Each call takes the path of its own route, and gets that route's status, headers and body. The results come in one document,
//! or as lines in the order of their completion, so that a shard without a leader delays no other call.
//!
//! Invariant: if the batch is refused as a whole, none of its calls has started.

use std::convert::Infallible;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::response::{IntoResponse as _, Response};
use futures::StreamExt as _;
use futures::stream::{self, FuturesOrdered, FuturesUnordered};
use http::header::{ACCEPT, CACHE_CONTROL, CONTENT_TYPE};
use http::{HeaderMap, HeaderName};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::call::Route;
use super::caps;
use super::execute::{Executor, RequestContext};
use super::json::{Json, Members};
use super::problem::{Code, Problem};
use super::request::read_body;
use super::response::Response as CallResponse;
use super::routes;
use super::schema::{IdempotencyKey, Operation, Schema, Success, Type, required};
use crate::{metrics, unserved};

pub(super) const PATH: &str = "/v1/batch";
#[cfg_attr(not(test), expect(dead_code, reason = "only the generator of the document reads it"))]
pub(super) const OPERATION: Operation = Operation {
    id: "batch",
    summary: "Make several independent calls",
    description: "Each call gets the status, headers and body of its own route, also if it is malformed. If the \
                  batch's own status is 4xx, no call has started.",
    example: r#"{"calls": [{"check": {"policy": "per-user", "key": "alice"}}]}"#,
    idempotency_key: IdempotencyKey::Unused,
    success: Success::new(
        "BatchResults",
        "The results in the order of the calls. With Accept: application/x-ndjson, each is a line that is sent when \
         its call completes.",
    ),
};
pub(super) const BODY: Schema = Schema::object("BatchRequest", &[required("calls", CALLS)]);
const CALLS: Schema = Schema::array(&Schema::of(Type::BatchCall).named("BatchCall"), caps::BATCH_CALLS)
    .about("The calls. Each has one member: a route without /v1/, with that route's body.");

/// The response to a single call with this header has it too, with the most calls of a batch.
pub(super) const DISCOVERY: HeaderName = HeaderName::from_static("quorate-batch");
/// Keeps nginx from holding back the lines until the slowest call has completed.
const UNBUFFERED: (&str, &str) = ("x-accel-buffering", "no");
pub(super) const LINES: &str = "application/x-ndjson";
/// The size that the result of a check of one limit fits in.
const USUAL_RESULT_BYTES: usize = 640;

/// The parts of a request that all its calls share.
struct Batch {
    executor: Arc<Executor>,
    context: RequestContext,
    started: Instant,
}

pub(super) async fn serve(executor: Arc<Executor>, request: Request) -> Result<Response, Problem> {
    let started = Instant::now();
    let (request, body) = request.into_parts();
    let body = read_body(body).await?;
    let mut context = executor.context(&request);
    let headers = context.headers()?;
    if headers.idempotency_key.is_some() {
        return Err(Problem::malformed("a batch takes no Idempotency-Key; give each call a `request_id`"));
    }
    let calls = Members::parse(&body, BODY.fields())?.required("calls")?.bodies()?;
    let permits = Arc::clone(&executor.batched_calls).try_acquire_many_owned(calls.len() as u32);
    let refusal = match permits {
        // A bad token also fails the calls that need no client, so it costs the cluster one request.
        Ok(_) if headers.token.is_some() => executor.caller(&context).await.err(),
        Ok(_) => None,
        Err(_) => Some(Problem::new(Code::Overloaded, "too many batched calls are in progress; retry shortly")),
    };
    context.refusal = refusal;
    let mut common = HeaderMap::new();
    executor.name_leader(&mut common);
    let batch = Batch { executor, context, started };
    let wants_lines = request.headers.get_all(ACCEPT).iter().any(|it| it.to_str().is_ok_and(|it| it.contains(LINES)));
    if !wants_lines {
        return Ok((common, respond("application/json", batch.document(calls).await.into())).into_response());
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
    let lines = respond(LINES, Body::from_stream(chunks.map(Ok::<_, Infallible>)));
    Ok((common, [UNBUFFERED], lines).into_response())
}

fn respond(media_type: &'static str, body: Body) -> Response {
    ([(CONTENT_TYPE, media_type), (CACHE_CONTROL, "no-store")], body).into_response()
}

impl Batch {
    async fn document(&self, calls: Vec<Json>) -> Vec<u8> {
        let mut out = Vec::with_capacity(calls.len() * USUAL_RESULT_BYTES);
        let mut results = FuturesOrdered::from_iter((0..).zip(calls).map(|(index, call)| self.result(index, call)));
        out.extend_from_slice(b"{\"results\":[\n");
        while let Some((index, response)) = results.next().await {
            if index > 0 {
                out.push(b',');
            }
            write_result(&mut out, index, &response);
        }
        out.extend_from_slice(b"]}\n");
        out
    }

    /// Sends the results that complete together as one chunk. The channel has space for all.
    async fn send_lines(&self, calls: Vec<Json>, sender: &mpsc::Sender<Vec<u8>>) {
        let count = calls.len();
        let results = FuturesUnordered::from_iter((0..).zip(calls).map(|(index, call)| self.result(index, call)));
        let mut chunks = results.ready_chunks(count);
        while let Some(ready) = chunks.next().await {
            let mut out = Vec::with_capacity(ready.len() * USUAL_RESULT_BYTES);
            for (index, response) in ready {
                write_result(&mut out, index, &response);
            }
            let _ = sender.try_send(out);
        }
    }

    /// Executes one call, and returns `index` with its response.
    async fn result(&self, index: usize, call: Json) -> (usize, CallResponse) {
        let (route, body) = match route_of(call) {
            Ok(named) => named,
            Err(problem) => return (index, problem.encode()),
        };
        let decoded = Members::of(body, "", route.body.fields()).and_then(|members| route.decode_members(members));
        let result = self.executor.serve(&self.context, decoded).await;
        let response = result.unwrap_or_else(|problem| self.executor.refuse(&self.context, problem));
        unserved::OF_SERVERS.add_response(&response, true);
        self.executor.batched_responses.record(metrics::Route::of(route.path), &response, self.started.elapsed());
        (index, response)
    }
}

/// Returns the route that an element of `calls` names, and its body.
fn route_of(call: Json) -> Result<(&'static Route, Json), Problem> {
    let named = call.into_only_member().and_then(|(name, body)| {
        let route = routes::batched().find(|route| route.name() == name)?;
        Some((route, body))
    });
    named.ok_or_else(|| {
        let names = Vec::from_iter(routes::batched().map(Route::name)).join(", ");
        Problem::malformed(format!("a call must be an object with exactly one of the members {names}"))
    })
}

/// Writes the result of a call as a line of JSON.
fn write_result(out: &mut Vec<u8>, index: usize, response: &CallResponse) {
    let body = response.body().trim_ascii_end();
    debug_assert!(body.starts_with(b"{") && !body.contains(&b'\n'), "every route answers with one line of JSON");
    out.extend_from_slice(b"{\"index\":");
    let _ = serde_json::to_writer(&mut *out, &index);
    out.extend_from_slice(b",\"status\":");
    out.extend_from_slice(response.status().as_str().as_bytes());
    out.extend_from_slice(b",\"headers\":{");
    write_headers(out, response.headers());
    out.extend_from_slice(b"},\"body\":");
    out.extend_from_slice(body);
    out.extend_from_slice(b"}\n");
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
