//! A paid service with three instances, and its customers. Each instance has its own client, and admits orders through
//! the rate limit layer or through calls that wait. Every order has a request ID, and can be repeated at any instance.
//!
//! An order is checked under three limits: two that bill only this order, and its customer's [`Gate`]. The [`Ledger`]
//! has what the handlers served and what the cluster billed, for the [checker](crate::check::served) to compare.
//!
//! Invariants, which let the checker demand an exact bill for every order:
//! - A waiting call that was canceled, or failed after it may have charged, keeps its charge for a repeat. Its customer
//!   therefore repeats the order until it is served.
//! - A handler whose customer hangs up has done its work, unless its layer refunds canceled requests.
//! - A customer who has paid for a denied order repeats it until it is served.
//! - No instance dies, no policy has a fallback, and IDs, reservations, settlements and windows outlast every outage.

mod accounts;
mod customer;
mod handler;
mod instance;
mod order;
pub mod policies;

use std::collections::BTreeMap;
use std::time::Duration;

pub use self::order::{Attempt, Order, Record, Reply};
use self::policies::Gate;

/// The way in which the service admits a customer's orders.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// The rate limit layer.
    Middleware,
    /// `acquire_all`.
    Acquire,
    /// `reserve_all` with a wait, and then a settlement.
    Reserve,
}

/// The way in which the service takes back the charge of a request that has failed behind the layer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Refunds {
    /// The handler refunds it.
    #[default]
    ByHandler,
    /// The handler refunds it, unless it is a replay.
    ExceptReplays,
    /// The layer refunds a status of 500 or above.
    ByStatus,
    /// The layer also refunds a request that is canceled in its handler.
    AlsoIfCanceled,
}

/// The terms under which all orders of one customer are checked.
#[derive(Clone, Debug)]
pub struct Customer {
    /// The customer's name, which is part of its keys.
    pub name: String,
    /// The way in which its orders are admitted.
    pub admission: Admission,
    /// The limit that its orders share.
    pub gate: Gate,
    /// Whether its limits have different tags, and so are usually on several shards.
    pub is_spread: bool,
    /// The longest time that its waiting calls wait.
    pub wait: Duration,
    /// The way in which its failed requests are refunded.
    pub refunds: Refunds,
    /// Whether all its requests have `retry`, as behind a proxy, so that a denial on one shard is stored too.
    pub is_proxied: bool,
    /// Whether it wants orders for free: they all have the same limits and costs, and the same ID.
    pub chooses_ids: bool,
}

impl Customer {
    /// Returns the customer's key under its gate.
    pub fn gate_key(&self) -> String {
        self.tag("gate")
    }

    fn tag(&self, limit: &str) -> String {
        if self.is_spread { format!("{{{}-{limit}}}", self.name) } else { format!("{{{}}}", self.name) }
    }
}

/// The result of a run of the service.
#[derive(Debug, Default)]
pub struct Ledger {
    /// Each customer with its orders.
    pub customers: Vec<(Customer, Vec<Order>)>,
    /// The recorded usage after all orders have ended, by policy and key.
    pub bills: BTreeMap<(&'static str, String), u64>,
}
