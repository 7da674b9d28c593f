//! The route `/items` of the axum application in `examples/protect-an-api`, with a Lua script in place of Quorate.
//!
//! `tests/apps/bench.py` runs it, and passes `PORT`, `REDIS_PORT`, `SCRIPT` and `SCRIPT_ARGUMENTS`. Without a script, it has no
//! limiter. The requests share one connection and are pipelined, which costs Redis the least.

#[expect(dead_code, reason = "the other benchmarks use the rest")]
mod resp;

use std::error::Error;

use axum::extract::{Request, State};
use axum::http::{HeaderName, HeaderValue, StatusCode, header::AUTHORIZATION};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::{Router, response::Response, routing::get};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot};
use tower_http::cors::CorsLayer;

use crate::resp::Connection;

const MAX_PIPELINED_CALLS: usize = 256;
const HEADERS: [&str; 3] = ["x-ratelimit-limit", "x-ratelimit-remaining", "x-ratelimit-reset"];

#[derive(Clone)]
struct User(u32);

/// Whether the script has granted the request, and the values of [`HEADERS`].
type Reply = [i64; 4];

struct Call {
    keys: [String; 2],
    reply: oneshot::Sender<Reply>,
}

async fn authenticate(mut request: Request, next: Next) -> Result<Response, StatusCode> {
    let header = request.headers().get(AUTHORIZATION);
    let id = header.and_then(|it| it.to_str().ok()?.strip_prefix("Bearer token-")?.parse().ok());
    request.extensions_mut().insert(User(id.ok_or(StatusCode::UNAUTHORIZED)?));
    Ok(next.run(request).await)
}

async fn limit(State(redis): State<mpsc::Sender<Call>>, request: Request, next: Next) -> Result<Response, StatusCode> {
    let User(user) = request.extensions().get().ok_or(StatusCode::UNAUTHORIZED)?;
    let address = request.headers().get("x-forwarded-for").and_then(|it| it.to_str().ok());
    let keys = [format!("user:{user}"), format!("address:{}", address.ok_or(StatusCode::BAD_REQUEST)?)];
    let (reply, replied) = oneshot::channel();
    redis.send(Call { keys, reply }).await.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)?;
    let [allowed, figures @ ..] = replied.await.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)?;
    if allowed == 0 {
        return Err(StatusCode::TOO_MANY_REQUESTS);
    }
    let mut response = next.run(request).await;
    for (name, value) in HEADERS.into_iter().zip(figures) {
        response.headers_mut().insert(name, value.into());
    }
    Ok(response)
}

async fn pipeline(mut calls: mpsc::Receiver<Call>, port: u16, script: String, arguments: String) -> Result<(), String> {
    let mut connection = Connection::to(port).await?;
    let sha = connection.text(&["SCRIPT", "LOAD", &script]).await?;
    let arguments = Vec::from_iter(arguments.split(' '));
    let mut waiting = Vec::new();
    while calls.recv_many(&mut waiting, MAX_PIPELINED_CALLS).await > 0 {
        for Call { keys: [user, address], .. } in &waiting {
            connection.add(&[&["EVALSHA", &sha, "3", user, address, "global"], &arguments[..]].concat());
        }
        let (replies, _) = connection.call(waiting.len()).await?.as_chunks();
        for (call, reply) in waiting.drain(..).zip(replies) {
            // The caller may have hung up.
            let _ = call.reply.send(*reply);
        }
    }
    Ok(())
}

fn setting(name: &str) -> Result<String, String> {
    std::env::var(name).map_err(|error| format!("{name}: {error}"))
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let (redis, calls) = mpsc::channel(MAX_PIPELINED_CALLS);
    let script = setting("SCRIPT").unwrap_or_default();
    let mut app = Router::new().route("/items", get("[]"));
    if !script.is_empty() {
        app = app.route_layer(from_fn_with_state(redis.clone(), limit));
    }
    let cors = CorsLayer::new()
        .allow_origin(HeaderValue::from_static("https://app.example.com"))
        .allow_headers([AUTHORIZATION])
        .expose_headers(HEADERS.map(HeaderName::from_static));
    let app = app.route_layer(from_fn(authenticate)).layer(cors).route("/health", get("ok"));
    let listener = TcpListener::bind(format!("127.0.0.1:{}", setting("PORT")?)).await?;
    let pipeline = tokio::spawn(pipeline(calls, setting("REDIS_PORT")?.parse()?, script, setting("SCRIPT_ARGUMENTS")?));
    tokio::select! {
        served = axum::serve(listener, app) => Ok(served?),
        ended = pipeline => Ok(ended??),
    }
}
