use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use axum::body::Bytes;
use axum::extract::Request;
use axum::http::{StatusCode, request::Parts};
use axum::{middleware::Next, response::Response};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct Order {
    pub(crate) customer: String,
    /// A request ID that covers all that the route reads.
    pub(crate) id: Option<String>,
}

/// Adds the `Order` to a request. The extractor `Bytes` refuses a body of over 2 MB.
pub(crate) async fn read_order(mut request: Parts, body: Bytes, next: Next) -> Result<Response, StatusCode> {
    // Your authentication. Here, `Bearer token-acme` is the customer acme.
    let token = request.headers.get("authorization").and_then(|it| it.to_str().ok()?.strip_prefix("Bearer token-"));
    let customer = token.ok_or(StatusCode::UNAUTHORIZED)?.to_owned();
    let key = request.headers.get("idempotency-key").filter(|key| !key.is_empty());
    let key = key.map(|key| key.to_str()).transpose().map_err(|_| StatusCode::BAD_REQUEST)?;
    let digest = Sha256::digest(&body).iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat();
    let id = key.map(|key| json!([request.method.as_str(), request.uri.to_string(), key, digest]).to_string());
    request.extensions.insert(Order { customer, id });
    Ok(next.run(Request::from_parts(request, body.into())).await)
}

type Row = Arc<tokio::sync::Mutex<Option<Value>>>;

/// A stand-in for a table that all workers share, and for its row locks. Delete its rows after 10 minutes.
#[derive(Clone, Default)]
pub(crate) struct Results(Arc<Mutex<HashMap<Order, Row>>>);

impl Results {
    /// Returns the order's stored result, or else does the work.
    pub(crate) async fn once(
        &self,
        order: Order,
        work: impl Future<Output = Result<Value, StatusCode>>,
    ) -> Result<Value, StatusCode> {
        if order.id.is_none() {
            return work.await;
        }
        let row = self.0.lock().expect("no holder panics").entry(order).or_default().clone();
        let mut result = row.try_lock().map_err(|_| StatusCode::CONFLICT)?;
        match &*result {
            Some(stored) => Ok(stored.clone()),
            None => Ok(result.insert(work.await?).clone()),
        }
    }
}
