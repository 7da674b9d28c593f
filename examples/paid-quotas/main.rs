//! An API with a free and a paid plan. It warns customers at 80% of their monthly quota, and has a billing service's
//! routes for changing a plan and exporting totals.
//!
//! The API's checks name only the policies and the customer. The cluster knows each customer's plan and billing day.

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "examples print their output")]

use std::error::Error;
use std::time::Duration;

use axum::extract::{Extension, Path, Request, State};
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, put};
use axum::{Json, Router};
use quorate_client::admin::{Admin, UsageQuery};
use quorate_client::identity::FromExtension;
use quorate_client::layer::{Decided, RateLimitLayer};
use quorate_client::{Assignment, Client, ErrorKind};
use quorate_examples::Shutdown;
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
    /// The start of the first billing period.
    signed_up: &'static str,
}

/// A stand-in for your database.
const CUSTOMERS: [Customer; 2] = [
    Customer { name: "acme", api_key: "key-acme", signed_up: "2026-03-15T10:22:00Z" },
    Customer { name: "globex", api_key: "key-globex", signed_up: "2026-01-31T08:00:00Z" },
];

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

/// Changes a customer's plan. It is safe to repeat, as a payment provider's webhook may.
async fn set_plan(State(admin): State<Admin>, Path((name, plan)): Path<(String, String)>) -> Result<String, Failure> {
    let customer = CUSTOMERS.into_iter().find(|customer| customer.name == name);
    let customer = customer.ok_or_else(|| (StatusCode::NOT_FOUND, "no such customer\n".to_owned()))?;
    // An assignment replaces the anchor too, so every change of plan repeats it.
    let anchor =
        customer.signed_up.parse().map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")))?;
    admin
        .plan_assign(Assignment::new(customer.name, &*plan).with_anchor(Some(anchor)))
        .await
        .map_err(|it| failure(&it))?;
    Ok(format!("{} has the plan {plan}\n", customer.name))
}

/// Returns the totals of ended billing periods. A total is listed for 40 days, so invoice each `(customer, end)` once.
async fn totals(State(admin): State<Admin>) -> Result<Json<Vec<Value>>, Failure> {
    let (mut query, mut next, mut rows) = (UsageQuery::new(MONTHLY), None, Vec::new());
    query.ended = true;
    loop {
        let page = admin.usage_list(&query, next.as_deref()).await.map_err(|it| failure(&it))?;
        for row in page.items {
            rows.push(json!({ "customer": row.key, "plan": row.plan, "end_us": row.end.0, "used": row.used }));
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
        .route("/billing/plans/{customer}/{plan}", put(set_plan))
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
