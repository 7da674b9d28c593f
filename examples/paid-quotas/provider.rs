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
    /// One of Stripe's, such as `trialing`, `active`, `past_due`, `unpaid` or `canceled`.
    pub(crate) status: String,
    pub(crate) plan: String,
    /// The billing anchor, not the start of the current period.
    pub(crate) anchor: Option<u32>,
    /// The time of a downgrade to `next_plan` or, without that, of a cancellation.
    pub(crate) changes_at: Option<u32>,
    pub(crate) next_plan: Option<String>,
}

#[derive(Clone, Default)]
pub(crate) struct Provider(Arc<Mutex<HashMap<String, Subscription>>>);

impl Provider {
    /// Returns the customer's subscription as it is now.
    pub(crate) async fn subscription(&self, customer: &str) -> Option<Subscription> {
        self.0.lock().await.get(customer).cloned()
    }
}

/// Stores a subscription, for the script `event`. Without an anchor, it keeps the one that it has.
pub(crate) async fn store(State(provider): State<Provider>, Json(mut subscription): Json<Subscription>) {
    let mut all = provider.0.lock().await;
    subscription.anchor = subscription.anchor.or(all.get(&subscription.customer).and_then(|old| old.anchor));
    all.insert(subscription.customer.clone(), subscription);
}
