//! An API with a free and a paid plan. It warns customers at 80% of their monthly quota, and has a billing service's
//! routes for a payment provider's events and for exporting totals.
//!
//! The API's checks name only the policies and the customer. The cluster knows each customer's plan and billing day.

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "examples print their output")]

mod provider;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Extension, Request, State};
use axum::http::{StatusCode, request::Parts};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use quorate_client::admin::{Admin, UsageQuery};
use quorate_client::identity::FromExtension;
use quorate_client::layer::{Decided, RateLimitLayer};
use quorate_client::{Anchor, Assignment, Client, ErrorKind, NextPlan, PlanSync, Stamp};
use quorate_examples::Shutdown;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::Mutex;

use self::provider::{Provider, Subscription};

const BURST: &str = "saas-burst";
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

/// The reports that were made, by customer and request ID. In production, this is a table that all workers share.
type Reports = Arc<Mutex<HashMap<(&'static str, String), Value>>>;

#[derive(Clone)]
struct Billing {
    admin: Admin,
    provider: Provider,
}

struct Failure(StatusCode, String);

impl From<quorate_client::Error> for Failure {
    fn from(error: quorate_client::Error) -> Self {
        let status = if error.kind() == ErrorKind::NotFound { StatusCode::NOT_FOUND } else { StatusCode::BAD_GATEWAY };
        Failure(status, error.to_string())
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        (self.0, self.1 + "\n").into_response()
    }
}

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

/// Returns an ID that covers all that the route reads, so that different orders with one key are each billed. A route
/// that reads a body must add its hash.
fn request_id(request: &Parts) -> Option<String> {
    let key = request.headers.get("idempotency-key")?.to_str().ok()?;
    Some(format!("{} {} {key}", request.method, request.uri))
}

/// The route that customers pay for. A repeat is not billed, so it gets the stored report instead of a new one.
async fn report(
    State(reports): State<Reports>,
    Extension(customer): Extension<Customer>,
    decided: Decided,
    request: Parts,
) -> Json<Value> {
    let Some(id) = request_id(&request) else { return Json(make_report(customer, &decided)) };
    let name = (customer.name, id);
    let mut reports = reports.lock().await;
    if decided.replayed
        && let Some(stored) = reports.get(&name)
    {
        return Json(stored.clone());
    }
    let body = make_report(customer, &decided);
    reports.insert(name, body.clone());
    Json(body)
}

fn make_report(customer: Customer, decided: &Decided) -> Value {
    let mut body = json!({ "report": customer.name });
    if let Some(quota) = decided.limits.iter().find(|limit| &*limit.policy == MONTHLY) {
        body["used"] = quota.used.into();
        // An unlimited customer is only counted, like a limit in shadow mode.
        if !quota.shadow && quota.used * 100 >= quota.limit * WARNING_PERCENT {
            body["warning"] =
                format!("you have used {} of your {} requests this month", quota.used, quota.limit).into();
        }
    }
    body
}

/// An event of the payment provider. Only its customer matters, because the rest may be out of date.
#[derive(Deserialize)]
struct Event {
    customer: String,
}

/// Reads a customer's subscription, and returns the state to sync.
async fn read(provider: &Provider, customer: &str) -> Result<PlanSync, Failure> {
    let is_served = |it: &Subscription| ["trialing", "active", "past_due"].contains(&it.status.as_str());
    let Some(it) = provider.subscription(customer).await.filter(is_served) else { return Ok(PlanSync::new(None)) };
    let next = it.changes_at.map(|at| NextPlan::new(it.next_plan.as_deref(), Stamp(i64::from(at) * 1_000_000)));
    let anchor = it.anchor.and_then(|at| Anchor::new(at.into(), true));
    Ok(PlanSync::new(Some(&it.plan)).with_anchor(anchor).with_next(next))
}

/// Syncs an event's customer. Events may come late, twice or at the same time. After an error, the provider sends it again.
async fn on_event(State(billing): State<Billing>, Json(event): Json<Event>) -> Result<Json<Value>, Failure> {
    let customer = event.customer.as_str();
    let result = Box::pin(billing.admin.plan_sync_with(customer, || read(&billing.provider, customer))).await?;
    let name = |assignment: Option<Assignment>| assignment.map_or("none".to_owned(), |it| it.plan.to_string());
    let next = result.current.scheduled.map(|change| name(change.assignment));
    Ok(Json(json!({ "next": next, "plan": name(result.current.assignment) })))
}

/// Returns the final totals of billing periods. A total is listed for 40 days, so invoice each `(customer, end)` once.
async fn totals(State(billing): State<Billing>) -> Result<Json<Vec<Value>>, Failure> {
    let (mut query, mut next, mut rows) = (UsageQuery::new(MONTHLY), None, Vec::new());
    query.ended = true;
    loop {
        let page = billing.admin.usage_list(&query, next.as_deref()).await?;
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

fn app(client: &Client, admin: Admin) -> Router {
    let customer = FromExtension::new(|customer: &Customer| Some(customer.name.into()));
    let limits = RateLimitLayer::new(client.clone(), BURST)
        .key(customer.clone())
        .also(MONTHLY, customer)
        .request_id(request_id)
        .refund_on(|status: StatusCode| status.as_u16() >= 400);
    let api = Router::new()
        .route("/report", get(report))
        .layer(limits)
        .layer(from_fn(authenticate_customer))
        .with_state(Reports::default());
    let provider = Provider::default();
    let billing = Router::new()
        .route("/provider/subscriptions", post(provider::store).with_state(provider.clone()))
        .route("/billing/events", post(on_event))
        .route("/billing/totals", get(totals))
        .layer(from_fn(authenticate_billing))
        .with_state(Billing { admin, provider });
    api.merge(billing)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().init();
    let endpoints = std::env::var("QUORATE_ENDPOINTS").unwrap_or_else(|_| "127.0.0.1:7600".into());
    let deadline = std::env::var("DEADLINE_MS").map_or(Ok(250), |text| text.parse())?;
    let builder = Client::builder().endpoints([&endpoints]).deadline(Duration::from_millis(deadline));
    let client = builder.connect().await?;
    // In production, billing is a service of its own, whose token has the role `billing`.
    let admin = Admin::new([endpoints])?;
    let listen = std::env::var("LISTEN").unwrap_or_else(|_| "127.0.0.1:8082".into());
    let listener = TcpListener::bind(listen).await?;
    let shutdown = Shutdown::listen()?;
    println!("listening on http://{}", listener.local_addr()?);
    shutdown.finish(axum::serve(listener, app(&client, admin)).with_graceful_shutdown(shutdown.requested())).await?;
    client.close().await;
    Ok(())
}
