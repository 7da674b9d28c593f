//! Tests of the HTTP API on the fake cluster. [`send`] validates each response against the OpenAPI document.

mod batches;
mod billing;
mod callers;
mod checks;
mod openapi;
mod refusals;

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};

use axum::body::Body;
use futures::FutureExt as _;
use futures::future::{BoxFuture, ready};
use http::{HeaderMap, Request};
use http_body_util::BodyExt as _;
use quorate_client::Client;
use quorate_client::limits::Limits;
use quorate_client::testing::FakeCluster;
use serde_json::{Value, json};
use tower::ServiceExt as _;

use super::cluster::{Cluster, Rights};
use super::execute::Executor;
use super::problem::{Code, Problem};
use super::{Api, Options};

const POLICIES: &str = r#"
[[policy]]
name = "api"
algorithm = "fixed_window"
limit = 3
window = "1h"
max_cost = 5
on_unavailable = "fail_closed"

[[policy]]
name = "open"
algorithm = "fixed_window"
limit = 100
window = "1h"
caller_limit = true
on_unavailable = "fail_open"

[[policy]]
name = "paced"
algorithm = "leaky_bucket"
queue = 5
rate = "1/s"

[[policy]]
name = "wallet"
algorithm = "fixed_window"
limit = 0
window = "1h"
record_usage = true
keep_usage = "9d"
credits = true

[[policy]]
name = "exports"
algorithm = "concurrency"
limit = 1
ttl = "30s"

[[policy]]
name = "monthly"
algorithm = "fixed_window"
limit = 10
calendar = "month"
record_usage = true

[[plan]]
name = "pro"
limits.monthly = { limit = 100 }
"#;

/// The detail of every call of a caller without a client.
const UNARY: &str = "a unary call";

/// A fake cluster with authentication. A token that starts with `good` is valid, and `good-api` only for that policy.
struct Fake {
    nodes: FakeCluster,
    revoked: Mutex<HashSet<String>>,
    is_down: AtomicBool,
    verifications: AtomicUsize,
    clients: AtomicUsize,
}

impl Cluster for Fake {
    fn limits(&self, _: Option<&str>) -> Result<Limits, Problem> {
        Err(Problem::new(Code::Unsupported, UNARY))
    }

    fn admin(&self, _: Option<&str>) -> Result<quorate_client::admin::Admin, Problem> {
        Ok(self.nodes.admin())
    }

    fn verify<'a>(&'a self, token: Option<&'a str>) -> BoxFuture<'a, Result<Rights, Problem>> {
        self.verifications.fetch_add(1, SeqCst);
        let result: Result<Rights, Problem> = match token {
            _ if self.is_down.load(SeqCst) => Err(Problem::new(Code::Unavailable, "no node responds")),
            Some(token) if !token.starts_with("good") || self.revoked.lock().unwrap().contains(token) => {
                Err(Problem::new(Code::Unauthenticated, "invalid token"))
            }
            Some("good-api") => Ok(Box::new(|_, policy| policy == "api")),
            _ => Ok(Box::new(|_, _| true)),
        };
        ready(result).boxed()
    }

    fn connect(&self, _: Option<&str>) -> Result<Client, Problem> {
        self.clients.fetch_add(1, SeqCst);
        Ok(self.nodes.connect_lazily_with(Client::builder())?)
    }
}

impl Fake {
    fn go_down(&self) {
        self.is_down.store(true, SeqCst);
        self.nodes.set_unavailable(true);
    }
}

fn start() -> (Arc<Fake>, Api) {
    start_with(&Options::new(Vec::new()))
}

fn start_with(options: &Options) -> (Arc<Fake>, Api) {
    let fake = Arc::new(Fake {
        nodes: FakeCluster::from_toml(POLICIES).unwrap(),
        revoked: Mutex::default(),
        is_down: AtomicBool::new(false),
        verifications: AtomicUsize::new(0),
        clients: AtomicUsize::new(0),
    });
    (Arc::clone(&fake), Api(Arc::new(Executor::new(fake, options))))
}

#[derive(Debug)]
struct Answer {
    status: u16,
    headers: HeaderMap,
    body: Value,
}

impl Answer {
    fn outcome(&self) -> (u16, &str) {
        (self.status, self.body["code"].as_str().unwrap_or_default())
    }
}

async fn send(api: &Api, request: Request<Body>) -> Answer {
    let path = request.uri().path().to_owned();
    let (parts, body) = api.router().oneshot(request).await.unwrap().into_parts();
    let body = serde_json::from_slice(&body.collect().await.unwrap().to_bytes()).unwrap();
    let answer = Answer { status: parts.status.as_u16(), headers: parts.headers, body };
    openapi::assert_documented(&path, &answer);
    answer
}

async fn post(api: &Api, path: &str, headers: &[(&str, &str)], body: impl ToString) -> Answer {
    let request = headers.iter().fold(Request::post(path), |request, (name, value)| request.header(*name, *value));
    send(api, request.body(Body::from(body.to_string())).unwrap()).await
}

async fn check_as(api: &Api, token: &str, policy: &str) -> Answer {
    let authorization = format!("Bearer {token}");
    post(api, "/v1/check", &[("authorization", &authorization)], json!({ "policy": policy, "key": "alice" })).await
}
