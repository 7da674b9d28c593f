//! The integration tests of the client, in one binary. `fake` and `wire` are their shared fixtures.

#![allow(clippy::unwrap_used, reason = "test code")]

mod acquire;
mod adjustments;
mod breaker;
mod budgets;
mod calls;
mod corrections;
mod credentials;
mod credits;
mod defaults;
mod denial_cache;
mod dialing;
mod failover;
mod fake;
mod fake_admin;
mod fake_cluster;
mod fallback;
mod faults;
mod fleet;
mod give_ups;
mod grpc;
mod histories;
mod identity;
mod in_flight;
mod layer;
mod layer_axum;
mod layer_bills;
mod layer_orders;
mod layer_plans;
mod layer_tonic;
mod layer_unchecked;
mod layer_vectors;
mod lazy;
mod lease_sharing;
mod leases;
mod limits;
mod logging;
#[cfg(feature = "metrics")]
mod metrics;
mod multi_shard;
mod outages;
mod permits;
mod plans;
mod prechecks;
mod request_ids;
mod share;
mod subscriptions;
mod waiting;
mod wire;
