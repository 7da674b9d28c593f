//! Billing: the calls about plans, usage and credits. Skip this folder unless you work on one of those.
//!
//! `assignments` and `sync` change the plans of keys, and `plans` is the `Plans` service. `usage` lists totals. `credits`
//! lists lots, `credit_changes` adds and voids them, and `credit_log` logs each change for a `recovery`. `erase` removes a key.

mod assignments;
mod credit_changes;
mod credit_log;
mod credits;
mod erase;
mod plans;
mod recovery;
mod sync;
mod usage;
