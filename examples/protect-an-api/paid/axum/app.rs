use axum::extract::{Extension, Request, State};
use axum::{Json, Router, http::StatusCode, middleware::map_request, routing::post};
use quorate_client::Client;
use quorate_client::identity::{Everyone, Parts};
use quorate_client::layer::{Decided, RateLimitLayer};
use serde_json::Value;

use crate::orders::Results;
use crate::reports::make_report;

#[derive(Clone)]
pub(crate) struct Customer(pub(crate) String);

/// Yours. Here, `Bearer token-acme` is the customer acme.
pub(crate) async fn authenticate(mut request: Request) -> Result<Request, StatusCode> {
    let name = request.headers().get("authorization").and_then(|it| it.to_str().ok()?.strip_prefix("Bearer token-"));
    let customer = Customer(name.ok_or(StatusCode::UNAUTHORIZED)?.to_owned());
    request.extensions_mut().insert(customer);
    Ok(request)
}

pub(crate) fn bill(client: &Client) -> RateLimitLayer {
    let customer = |request: &Parts| Some(request.extensions.get::<Customer>()?.0.clone());
    let limits = RateLimitLayer::new(client.clone(), "monthly").key(customer);
    (limits.also("burst", customer).also("service", Everyone))
        .request_id(|request| Some(request.headers.get("idempotency-key")?.to_str().ok()?.to_owned()))
        .refund_on(|status| status.is_client_error())
}

async fn create_report(
    State(results): State<Results>,
    Extension(Customer(customer)): Extension<Customer>,
    decided: Decided,
    Json(body): Json<Value>,
) -> Result<Json<Value>, StatusCode> {
    let topic = body["topic"].as_str().ok_or(StatusCode::UNPROCESSABLE_ENTITY)?;
    results.once(customer, decided.request_id(), make_report(topic)).await.map(Json)
}

pub(crate) fn app(client: &Client) -> Router {
    // The layer added last runs first. Add a timeout before `bill`, so that `bill` sees its status.
    Router::new()
        .route("/reports", post(create_report))
        .route_layer(bill(client))
        .route_layer(map_request(authenticate))
        .with_state(Results::default())
}
