//! The axum application, with ways to fail.

#[path = "../axum/app.rs"]
mod app;
#[path = "../axum/orders.rs"]
mod orders;

use std::error::Error;
use std::future::pending;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Extension, Request, State};
use axum::http::{StatusCode, request::Parts};
use axum::middleware::{Next, from_fn, map_request};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router, routing::post};
use quorate_client::Client;
use quorate_client::identity::FromExtension;
use quorate_client::layer::{Decided, RateLimitLayer};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;

use self::app::{Customer, authenticate};

mod reports {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::{StatusCode, Steps, Value};

    pub(crate) async fn make_report(topic: &str) -> Result<Value, StatusCode> {
        static MADE: AtomicU64 = AtomicU64::new(0);
        assert_eq!(Steps::of(topic).await.next().await, "200", "the work has failed");
        Ok(serde_json::json!({ "topic": topic, "report": MADE.fetch_add(1, Ordering::Relaxed) }))
    }
}

struct Steps(Lines<BufReader<TcpStream>>);

impl Steps {
    async fn of(topic: &str) -> Steps {
        let port = std::env::var("GATE_PORT").expect("the test sets GATE_PORT");
        let mut gate = TcpStream::connect(format!("127.0.0.1:{port}")).await.expect("the test listens");
        gate.write_all(format!("{topic}\n").as_bytes()).await.expect("the test reads");
        Steps(BufReader::new(gate).lines())
    }

    async fn next(&mut self) -> String {
        self.0.next_line().await.ok().flatten().unwrap_or_else(|| "raise".to_owned())
    }

    fn into_body(self) -> Body {
        Body::from_stream(futures::stream::unfold(self, async |mut steps| match steps.next().await.as_str() {
            "end" => None,
            "chunk" => Some((Ok("chunk\n"), steps)),
            _ => Some((Err(io::Error::other("the stream has failed")), steps)),
        }))
    }
}

/// A timeout that expires when the handler says so. The two kinds stand inside and around the limiter.
#[derive(Clone, Default)]
struct Timeout<const IS_INSIDE: bool>(Arc<Notify>);

async fn timeout<const IS_INSIDE: bool>(mut request: Request, next: Next) -> Response {
    let timeout = Timeout::<IS_INSIDE>::default();
    request.extensions_mut().insert(timeout.clone());
    tokio::select! {
        response = next.run(request) => response,
        () = timeout.0.notified() => StatusCode::GATEWAY_TIMEOUT.into_response(),
    }
}

async fn play(
    State(client): State<Client>,
    Extension(inside): Extension<Timeout<true>>,
    Extension(around): Extension<Timeout<false>>,
    decided: Decided,
    Json(body): Json<Value>,
) -> Response {
    let mut steps = Steps::of(body["topic"].as_str().expect("an order has a topic")).await;
    loop {
        match steps.next().await.as_str() {
            "refund" => {
                if !decided.replayed {
                    client.refund(decided.take_charge().expect("a grant has a charge")).await.expect("it is refunded");
                }
                continue;
            }
            "keep" => {
                decided.keep_charge();
                continue;
            }
            // hyper drops the handler.
            "await hang-up" => {}
            "cancel" => inside.0.notify_one(),
            "time out" => around.0.notify_one(),
            "stream" => return steps.into_body().into_response(),
            "raise" => panic!("the handler has failed"),
            step => return step.trim_start_matches("raise ").parse::<StatusCode>().expect("a status").into_response(),
        }
        pending::<()>().await;
    }
}

fn header<'a>(request: &'a Parts, name: &str) -> Option<&'a str> {
    request.headers.get(name)?.to_str().ok()
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().with_writer(io::stderr).init();
    let endpoints = std::env::var("QUORATE_ENDPOINTS")?;
    let mut builder = Client::builder().endpoints([endpoints]);
    if let Ok(milliseconds) = std::env::var("QUORATE_DEADLINE_MS") {
        builder = builder.deadline(Duration::from_millis(milliseconds.parse()?));
    }
    let client = builder.connect_lazily()?;
    let bare = RateLimitLayer::new(client.clone(), "monthly")
        .key(FromExtension::new(|customer: &Customer| Some(customer.0.clone())))
        .cost(|request: &Parts| header(request, "x-cost").and_then(|cost| cost.parse::<u64>().ok()).unwrap_or(1))
        .request_id(|request| header(request, "idempotency-key").map(str::to_owned));
    let behind = |limiter: RateLimitLayer| post(play).route_layer(from_fn(timeout::<true>)).route_layer(limiter);
    let endings = Router::new()
        .route("/endings", behind(app::bill(&client)))
        .route("/cancelable", behind(app::bill(&client).refund_if_canceled()))
        .route("/bare", behind(bare))
        .route_layer(from_fn(timeout::<false>))
        .route_layer(map_request(authenticate))
        .with_state(client.clone());
    let listener = TcpListener::bind(format!("127.0.0.1:{}", std::env::var("PORT")?)).await?;
    Ok(axum::serve(listener, app::app(&client).merge(endings)).await?)
}
