//! Integration tests of the shard state machine, built as one binary.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod corruption;
mod credit_histories;
mod credits;
mod denials;
mod deny_from_state;
mod erase;
mod escrow;
mod event_order;
mod eviction;
mod expiry;
mod fixture;
mod follow_ups;
mod forfeit_bounds;
mod idempotency;
mod kept_usage;
mod key_forfeits;
mod long_steps;
mod model;
mod operations;
mod option_files;
mod options;
mod other_limiters;
mod overrides;
mod plans;
mod policy_files;
mod provider;
mod replicas;
mod requests;
mod resizes;
mod rollbacks;
mod shares;
mod splits;
mod subscriptions;
mod supplied;
mod sync;
mod sync_order;
mod totals;
mod versions;
