//! A stand-in for the payment provider, which keeps its subscriptions in memory. Times are in Unix seconds.

use std::collections::HashMap;
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use serde::Deserialize;
use tokio::sync::Mutex;

#[derive(Clone, Deserialize)]
pub(crate) struct Subscription {
    customer: String,
    /// The plan in force, or none once the subscription has ended.
    pub(crate) plan: Option<String>,
    /// The original billing anchor, not the start of the current period.
    pub(crate) anchor: u32,
    pub(crate) next: Option<Change>,
    #[serde(default)]
    pub(crate) unpaid: bool,
}

/// A downgrade or, without a plan, a cancellation.
#[derive(Clone, Deserialize)]
pub(crate) struct Change {
    pub(crate) plan: Option<String>,
    pub(crate) at: u32,
}

#[derive(Clone, Default)]
pub(crate) struct Provider(Arc<Mutex<HashMap<String, Subscription>>>);

impl Provider {
    /// Returns the customer's subscription as it is now.
    pub(crate) async fn subscription(&self, customer: &str) -> Option<Subscription> {
        self.0.lock().await.get(customer).cloned()
    }
}

/// Stores a subscription, for the script `event`.
pub(crate) async fn store(State(provider): State<Provider>, Json(subscription): Json<Subscription>) {
    provider.0.lock().await.insert(subscription.customer.clone(), subscription);
}
