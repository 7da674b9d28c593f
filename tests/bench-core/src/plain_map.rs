//! The simplest possible rate limiter, as a baseline: token buckets in an in-process hash map.
//!
//! It is exact only to the nanosecond, never expires keys, and is neither persisted nor replicated.

use std::collections::HashMap;
use std::time::Instant;

/// Token buckets by key text.
#[derive(Debug)]
pub struct PlainMap {
    began: Instant,
    capacity_ns: u64,
    unit_ns: u64,
    /// The time at which each key's bucket will be full, in nanoseconds since creation.
    full_at: HashMap<String, u64>,
}

impl PlainMap {
    /// Creates a limiter whose buckets hold `capacity` units and regain one unit every `unit_ns` nanoseconds.
    #[allow(clippy::disallowed_methods, reason = "an in-process limiter reads the clock itself")]
    pub fn new(capacity: u64, unit_ns: u64) -> PlainMap {
        PlainMap { began: Instant::now(), capacity_ns: capacity * unit_ns, unit_ns, full_at: HashMap::new() }
    }

    /// Takes one unit from the key's bucket. Returns false if the bucket is empty.
    pub fn check(&mut self, key: &str) -> bool {
        let now = self.began.elapsed().as_nanos() as u64;
        let Some(full_at) = self.full_at.get_mut(key) else {
            self.full_at.insert(key.to_owned(), now + self.unit_ns);
            return true;
        };
        let after = now.max(*full_at) + self.unit_ns;
        let granted = after <= now + self.capacity_ns;
        if granted {
            *full_at = after;
        }
        granted
    }
}
