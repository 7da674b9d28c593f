use axum::extract::{Extension, State};
use axum::{Json, Router, http::StatusCode, middleware::from_fn, routing::post};
use quorate_client::Client;
use quorate_client::identity::{Everyone, Parts};
use quorate_client::layer::RateLimitLayer;
use serde_json::Value;

use crate::orders::{Order, Results, read_order};
use crate::reports::make_report;

pub(crate) fn bill(client: &Client) -> RateLimitLayer {
    let customer = |request: &Parts| Some(request.extensions.get::<Order>()?.customer.clone());
    RateLimitLayer::new(client.clone(), "monthly")
        .key(customer)
        .also("burst", customer)
        .also("service", Everyone)
        .request_id(|request| request.extensions.get::<Order>()?.id.clone())
        .refund_on(|status: StatusCode| status.as_u16() >= 400)
}

async fn create_report(
    State(results): State<Results>,
    Extension(order): Extension<Order>,
    Json(body): Json<Value>,
) -> Result<Json<Value>, StatusCode> {
    let topic = body["topic"].as_str().ok_or(StatusCode::UNPROCESSABLE_ENTITY)?;
    results.once(order, make_report(topic)).await.map(Json)
}

pub(crate) fn app(client: &Client) -> Router {
    // The layer added last runs first. Add a timeout before `bill`, so that `bill` sees its status.
    Router::new()
        .route("/reports", post(create_report))
        .route_layer(bill(client))
        .route_layer(from_fn(read_order))
        .with_state(Results::default())
}
