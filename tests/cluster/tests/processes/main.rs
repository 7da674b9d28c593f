//! Tests that run real `quorated` processes. They share one binary, so that slow tests overlap.
//!
//! The `outage` test has a binary of its own, because it counts the metrics of every client in its process.

mod access;
mod backup;
mod backup_schedule;
mod bootstrap;
mod chaos;
mod check_config;
mod combined;
mod control_store;
mod crash_loop;
mod crashes;
mod credentials;
mod denials;
mod dialing;
mod envoy;
mod escrow;
mod examples;
mod fixtures;
mod flood;
mod footprint;
mod forming;
mod gateway_environment;
mod http_api;
mod idempotency;
mod keys;
mod limits;
mod membership;
mod metrics;
mod monitoring;
mod operator_errors;
mod plans;
mod policies;
mod power_loss;
mod quick_start;
mod repair;
mod reports;
mod restarts;
mod rollout;
mod slow_disks;
mod snapshots;
mod splits;
mod tls;
mod transport;
mod tutorial;
