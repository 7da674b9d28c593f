//! Stands in for the work that customers pay for.

use axum::http::StatusCode;
use serde_json::{Value, json};

pub(crate) async fn make_report(topic: &str) -> Result<Value, StatusCode> {
    tokio::task::yield_now().await;
    Ok(json!({ "topic": topic, "report": topic.to_uppercase() }))
}
