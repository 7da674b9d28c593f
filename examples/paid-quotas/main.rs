//! An API with a free and a paid plan. It warns customers at 80% of their monthly quota, and has a billing service's
//! routes for a payment provider's events and for exporting totals.
//!
//! The API's checks name only the policies and the customer. The cluster knows each customer's plan and billing day.

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "examples print their output")]

use std::error::Error;
use std::time::Duration;

use axum::extract::{Extension, Request, State};
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use quorate_client::admin::{Admin, UsageQuery};
use quorate_client::identity::FromExtension;
use quorate_client::layer::{Decided, RateLimitLayer};
use quorate_client::{Anchor, Assignment, ChangeTime, Client, ErrorKind, PlanChange, Stamp};
use quorate_examples::Shutdown;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::net::TcpListener;

const MONTHLY: &str = "saas-monthly";
/// The percentage of the monthly quota from which responses carry a warning.
const WARNING_PERCENT: u64 = 80;
/// The API key of the billing service.
const BILLING_KEY: &str = "key-billing";

#[derive(Clone, Copy)]
struct Customer {
    name: &'static str,
    api_key: &'static str,
}

/// A stand-in for your database.
const CUSTOMERS: [Customer; 2] =
    [Customer { name: "acme", api_key: "key-acme" }, Customer { name: "globex", api_key: "key-globex" }];

type Failure = (StatusCode, String);

fn has_key(request: &Request, key: &str) -> bool {
    request.headers().get("x-api-key").is_some_and(|value| value == key)
}

async fn authenticate_customer(mut request: Request, next: Next) -> Response {
    let Some(customer) = CUSTOMERS.into_iter().find(|customer| has_key(&request, customer.api_key)) else {
        return (StatusCode::UNAUTHORIZED, "send a customer's X-Api-Key header\n").into_response();
    };
    request.extensions_mut().insert(customer);
    next.run(request).await
}

async fn authenticate_billing(request: Request, next: Next) -> Response {
    if !has_key(&request, BILLING_KEY) {
        return (StatusCode::UNAUTHORIZED, "send the billing service's X-Api-Key header\n").into_response();
    }
    next.run(request).await
}

/// The route that customers pay for.
async fn report(Extension(customer): Extension<Customer>, decided: Decided) -> Json<Value> {
    let mut body = json!({ "report": customer.name });
    if let Some(quota) = decided.limits.iter().find(|limit| &*limit.policy == MONTHLY) {
        body["used"] = quota.used.into();
        // An unlimited customer is only counted, like a limit in shadow mode.
        if !quota.shadow && quota.used * 100 >= quota.limit * WARNING_PERCENT {
            body["warning"] =
                format!("you have used {} of your {} requests this month", quota.used, quota.limit).into();
        }
    }
    Json(body)
}

/// An event of the payment provider. Its times are in Unix seconds.
#[derive(Deserialize)]
struct Event {
    kind: Kind,
    customer: String,
    created: u32,
    /// The subscription's original billing anchor. An assignment replaces the anchor too, so every event has it.
    anchor: u32,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Kind {
    Trial,
    Converted,
    Upgraded,
    Downgraded,
    Canceled,
    Resumed,
}

/// Applies an event. Events may come twice and out of order, and can be replayed after a restore.
async fn on_event(State(admin): State<Admin>, Json(event): Json<Event>) -> Result<Json<Value>, Failure> {
    let key = event.customer.as_str();
    let assign =
        |plan: &str| PlanChange::assign(Assignment::new(key, plan).with_anchor(Anchor::new(event.anchor.into(), true)));
    let change = match event.kind {
        Kind::Trial => assign("saas-free"),
        Kind::Converted => assign("saas-pro").with_end_period(true),
        Kind::Upgraded => assign("saas-pro"),
        Kind::Downgraded => assign("saas-free").with_at(ChangeTime::PeriodEnd),
        Kind::Canceled => PlanChange::unassign(key).with_at(ChangeTime::PeriodEnd),
        Kind::Resumed => PlanChange::unschedule(key),
    };
    let change = change.with_as_of(Stamp(i64::from(event.created) * 1_000_000));
    let result = admin.plan_change(change).await.map_err(|it| failure(&it))?;
    let name = |assignment: Option<Assignment>| assignment.map_or("none".to_owned(), |it| it.plan.to_string());
    let next = result.current.scheduled.map(|change| name(change.assignment));
    Ok(Json(json!({ "ignored": result.ignored, "next": next, "plan": name(result.current.assignment) })))
}

/// Returns the final totals of billing periods. A total is listed for 40 days, so invoice each `(customer, end)` once.
async fn totals(State(admin): State<Admin>) -> Result<Json<Vec<Value>>, Failure> {
    let (mut query, mut next, mut rows) = (UsageQuery::new(MONTHLY), None, Vec::new());
    query.ended = true;
    loop {
        let page = admin.usage_list(&query, next.as_deref()).await.map_err(|it| failure(&it))?;
        for row in page.items {
            // After a restore, check an incomplete total against your own records before you invoice it.
            rows.push(json!({
                "customer": row.key, "end_us": row.end.0, "incomplete": row.incomplete, "plan": row.plan, "used": row.used,
            }));
        }
        next = page.next;
        if next.is_none() {
            return Ok(Json(rows));
        }
    }
}

fn failure(error: &quorate_client::Error) -> Failure {
    let status = if error.kind() == ErrorKind::NotFound { StatusCode::NOT_FOUND } else { StatusCode::BAD_GATEWAY };
    (status, format!("{error}\n"))
}

fn app(client: &Client, admin: Admin) -> Router {
    let customer = FromExtension::new(|customer: &Customer| Some(customer.name.into()));
    let limits = RateLimitLayer::new(client.clone(), "saas-burst").key(customer.clone()).also(MONTHLY, customer);
    let api = Router::new().route("/report", get(report)).layer(limits).layer(from_fn(authenticate_customer));
    let billing = Router::new()
        .route("/billing/events", post(on_event))
        .route("/billing/totals", get(totals))
        .layer(from_fn(authenticate_billing))
        .with_state(admin);
    api.merge(billing)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().init();
    let endpoints = std::env::var("QUORATE_ENDPOINTS").unwrap_or_else(|_| "127.0.0.1:7600".into());
    let deadline = std::env::var("DEADLINE_MS").map_or(Ok(250), |text| text.parse())?;
    let builder = Client::builder().endpoints([&endpoints]).deadline(Duration::from_millis(deadline));
    let client = builder.connect().await?;
    // In production, give this one a token with the role `billing`.
    let admin = Admin::new([endpoints])?;
    let listen = std::env::var("LISTEN").unwrap_or_else(|_| "127.0.0.1:8082".into());
    let listener = TcpListener::bind(listen).await?;
    let shutdown = Shutdown::listen()?;
    println!("listening on http://{}", listener.local_addr()?);
    shutdown.finish(axum::serve(listener, app(&client, admin)).with_graceful_shutdown(shutdown.requested())).await?;
    client.close().await;
    Ok(())
}
