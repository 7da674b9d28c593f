//! Makes the calls of the scenarios through the Rust client. `drivers.py` describes the protocol.
//!
//! With `--fake`, the client talks to a `FakeCluster`, and further calls inject its faults and read its totals.

use std::collections::HashMap;
use std::convert::Infallible;
use std::io::Write as _;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_client::identity::Parts;
use quorate_client::layer::{Decided, RateLimitLayer};
use quorate_client::testing::FakeCluster;
use quorate_client::{Charge, Client, ClientBuilder, Decision, Error, RequestId, Reservation};
use quorate_core::Amounts;
use serde_json::{Value, json};
use tower::{Layer as _, ServiceExt as _};

const FAKE_ELECTION_TIME: Duration = Duration::from_millis(300);
/// The deadline of middleware that does not use the defaults.
const PATIENT_DEADLINE: Duration = Duration::from_millis(1500);

enum Grant {
    Check(Decision),
    Reservation(Reservation),
    Handle(String),
}

struct Driver {
    client: Client,
    default_client: Client,
    fake: Option<FakeCluster>,
    /// The latest grant of each key.
    grants: Mutex<HashMap<String, Grant>>,
}

/// Calls the builder's `method` if the option has a value.
fn with<B, T>(builder: B, option: Option<T>, method: impl FnOnce(B, T) -> B) -> B {
    match option {
        Some(value) => method(builder, value),
        None => builder,
    }
}

fn describe(decision: &Decision) -> Value {
    json!({
        "allowed": decision.allowed,
        "degraded": decision.degraded,
        "used": decision.used(),
        "can_retry": decision.retry_after.is_some(),
        "replayed": decision.replayed,
        "ended": decision.ended.as_ref().map(|ended| ended.cause.as_str()),
        "stays_charged": decision.ended.as_ref().map(|ended| ended.charged[0]),
    })
}

impl Driver {
    async fn answer(&self, call: &Value) -> Value {
        let made = Box::pin(self.make(call));
        let result = match call["cancel_ms"].as_u64() {
            None => Some(made.await),
            Some(0) => None,
            Some(ms) => tokio::time::timeout(Duration::from_millis(ms), made).await.ok(),
        };
        match result {
            Some(Ok(answer)) => answer,
            Some(Err(error)) => json!({
                "error": if error.kind().is_unavailable() { "unavailable" } else { error.kind().as_str() },
                "may_have_charged": error.may_have_charged(),
                "detail": error.to_string(),
            }),
            None => json!({ "error": "canceled" }),
        }
    }

    async fn make(&self, call: &Value) -> Result<Value, Error> {
        if let Some(fake) = &self.fake
            && let Some(action) = call["fake"].as_str()
        {
            return control(fake, action, call).await;
        }
        let [method, policy, key] = ["do", "policy", "key"].map(|name| call[name].as_str().expect(name));
        let time = |name: &str| call[name].as_u64().map(Duration::from_millis);
        let timeout = time("timeout_ms").expect("every call has a timeout");
        let units = call["units"].as_u64().expect("every call has units");
        let id = call["id"].as_str().map(|id| RequestId::new(id).retry(call["retry"] == true));
        let id = id.map(|id| with(id, time("request_ttl_ms"), RequestId::ttl));
        let has_defaults = call["defaults"] == true;
        let client = if has_defaults { &self.default_client } else { &self.client };
        Ok(match method {
            "check" => {
                let check = client.check(policy, key);
                let check = if has_defaults { check } else { check.deadline(timeout) };
                let decision = with(check.cost(units), id, |it, id| it.request_id(id)).await?;
                self.keep(key, describe(&decision), Grant::Check(decision))
            }
            "acquire" => {
                let acquire = with(client.acquire(policy, key).cost(units), id, |it, id| it.request_id(id));
                describe(&with(acquire, time("wait_ms"), |it, wait| it.deadline(wait)).await?)
            }
            "reserve" => {
                let reserve = client.reserve(policy, key).cost(units).deadline(timeout);
                let reserve = with(reserve, time("ttl_ms"), |it, ttl| it.ttl(ttl));
                let reserve = with(reserve, time("wait_ms"), |it, wait| it.wait(wait));
                let reservation = with(reserve, id, |it, id| it.request_id(id)).await?;
                self.keep(key, describe(reservation.decision()), Grant::Reservation(reservation))
            }
            "adjust" => {
                let adjust = client.adjust(policy, key, units as i64).deadline(timeout);
                let adjusted = with(adjust, id, |it, id| it.request_id(id)).await?;
                json!({ "used": adjusted.used, "replayed": adjusted.replayed })
            }
            "settle" => self.correct(key, Some(Amounts::named([(policy, units)])), timeout).await?,
            "refund" => self.correct(key, None, timeout).await?,
            "serve" => serve(client, layer(client, call), call).await,
            "locate" => json!({ "shard": client.shard_of(key).map(|shard| shard.to_string()) }),
            _ => panic!("unknown call {call}"),
        })
    }

    fn keep(&self, key: &str, answer: Value, grant: Grant) -> Value {
        if answer["allowed"] == true {
            self.grants.lock().expect("no holder panics").insert(key.to_owned(), grant);
        }
        answer
    }

    /// Takes the key's grant. Its handle, if it has one, stays for a repeat.
    fn take(&self, key: &str) -> Grant {
        let mut grants = self.grants.lock().expect("no holder panics");
        let grant = grants.remove(key).expect("the key has a grant");
        let handle = match &grant {
            Grant::Check(_) => None,
            Grant::Reservation(reservation) => reservation.handle().map(|handle| &handle.text),
            Grant::Handle(text) => Some(text),
        };
        grants.extend(handle.map(|text| (key.to_owned(), Grant::Handle(text.clone()))));
        grant
    }

    async fn correct(&self, key: &str, actual: Option<Amounts>, timeout: Duration) -> Result<Value, Error> {
        let changed = match (self.take(key), actual) {
            (Grant::Check(decision), _) => self.client.refund(decision).deadline(timeout).await,
            (Grant::Reservation(held), Some(actual)) => held.settle_with(actual).deadline(timeout).await,
            (Grant::Reservation(held), None) => held.refund().deadline(timeout).await,
            (Grant::Handle(text), Some(actual)) => self.client.settle(&text, actual).deadline(timeout).await,
            (Grant::Handle(text), None) => self.client.refund(Charge::from_handle(text)).deadline(timeout).await,
        };
        Ok(json!({ "changed": changed? }))
    }
}

/// Does to the fake cluster what `cluster.py` does to the real one.
async fn control(fake: &FakeCluster, action: &str, call: &Value) -> Result<Value, Error> {
    match action {
        "pause" => fake.hang(),
        "resume" => fake.release(),
        "kill_leader" => {
            fake.set_leaderless(true);
            // This breaks the connections.
            fake.set_unavailable(true);
            fake.set_unavailable(false);
            let fake = fake.clone();
            tokio::spawn(async move {
                tokio::time::sleep(FAKE_ELECTION_TIME).await;
                fake.set_leaderless(false);
            });
        }
        "total" => {
            let [policy, key] = ["policy", "key"].map(|name| call[name].as_str().expect(name));
            let windows = fake.admin().usage_get(policy, key).await?;
            return Ok(json!({ "total": windows.iter().map(|window| window.used).sum::<u64>() }));
        }
        _ => panic!("unknown call {call}"),
    }
    Ok(json!({}))
}

/// Returns the middleware for one request.
fn layer(client: &Client, call: &Value) -> RateLimitLayer {
    let text = |value: &Value| value.as_str().map(str::to_owned);
    let constant = |value: Option<String>| move |_: &Parts| value.clone();
    let policy = |limit: &Value| text(&limit["policy"]).expect("every limit has a policy");
    let mut layer = RateLimitLayer::new(client.clone(), policy(call)).key(constant(text(&call["key"])));
    for limit in call["also"].as_array().into_iter().flatten() {
        layer = layer.also(policy(limit), constant(text(&limit["key"])));
    }
    let layer = with(layer, text(&call["id"]), |it, id| it.request_id(constant(Some(id))));
    if call["defaults"] == true { layer } else { layer.deadline(PATIENT_DEADLINE) }
}

/// Sends one request through `layer` to the handler.
async fn serve(client: &Client, layer: RateLimitLayer, call: &Value) -> Value {
    let (client, call) = (client.clone(), call.clone());
    let handler = tower::service_fn(move |request| handle(client.clone(), call.clone(), request));
    let Ok(response) = layer.layer(handler).oneshot(http::Request::new(String::new())).await;
    let retry_after = response.headers().get("retry-after").and_then(|value| value.to_str().ok());
    json!({ "status": response.status().as_u16(), "retry_after": retry_after })
}

async fn handle(
    client: Client,
    call: Value,
    request: http::Request<String>,
) -> Result<http::Response<String>, Infallible> {
    let report = |is_served: bool| drop(print(&json!({ "tag": call["tag"], "handler_serves": is_served })));
    let mut response = http::Response::new(String::new());
    report(true);
    if let Some(ms) = call["work_ms"].as_u64() {
        tokio::time::sleep(Duration::from_millis(ms)).await;
    }
    if call["fails"] == true {
        report(false);
        *response.status_mut() = http::StatusCode::BAD_GATEWAY;
        let charge = request.extensions().get::<Decided>().and_then(Decided::take_charge);
        if let Some(charge) = charge {
            // A refund that is lost shows in the totals.
            drop(client.refund(charge).await);
        }
    }
    Ok(response)
}

fn print(line: &Value) -> std::io::Result<()> {
    writeln!(std::io::stdout(), "{line}")
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let runtime = tokio::runtime::Runtime::new()?;
    let endpoints = std::env::var("QUORATE_ENDPOINTS")?;
    let create_fake = || FakeCluster::builder().toml(include_str!("policies.toml")).follow_tokio_time().build();
    let fake = std::env::args().any(|argument| argument == "--fake").then(create_fake).transpose()?;
    let connect = |builder: ClientBuilder| match &fake {
        Some(fake) => runtime.block_on(fake.connect_with(builder)),
        None => runtime.block_on(builder.endpoints(endpoints.split(',')).connect()),
    };
    let builder = Client::builder().connect_timeout(Duration::from_secs(60));
    let client = connect(builder.clone().deadline(PATIENT_DEADLINE))?;
    let default_client = connect(builder)?;
    let driver = Arc::new(Driver { client, default_client, fake, grants: Mutex::default() });
    for line in std::io::stdin().lines() {
        let call: Value = serde_json::from_str(&line?)?;
        let driver = Arc::clone(&driver);
        runtime.spawn(async move {
            let mut answer = driver.answer(&call).await;
            answer["tag"] = call["tag"].clone();
            print(&answer)
        });
    }
    Ok(())
}
