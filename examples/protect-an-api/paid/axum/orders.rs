use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use axum::http::StatusCode;
use serde_json::Value;

type Row = Arc<tokio::sync::Mutex<Option<Value>>>;

/// A stand-in for a table that all workers share, and for its row locks. Delete its rows after 10 minutes.
#[derive(Clone, Default)]
pub(crate) struct Results(Arc<Mutex<HashMap<(String, String), Row>>>);

impl Results {
    /// Returns the order's stored result, or else does the work.
    pub(crate) async fn once(
        &self,
        customer: String,
        order: Option<&str>,
        work: impl Future<Output = Result<Value, StatusCode>>,
    ) -> Result<Value, StatusCode> {
        let Some(order) = order else { return work.await };
        let row = self.0.lock().expect("no holder panics").entry((customer, order.to_owned())).or_default().clone();
        let mut result = row.try_lock().map_err(|_| StatusCode::CONFLICT)?;
        match &*result {
            Some(stored) => Ok(stored.clone()),
            None => Ok(result.insert(work.await?).clone()),
        }
    }
}
