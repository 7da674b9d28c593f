//! The reference model of a concurrency limit: a list of permits, each known by the ID of its charge.

use num_bigint::BigInt;

use crate::numbers::Time;

#[derive(Clone, Debug, PartialEq)]
struct Permit {
    /// `None` for the overrun of a settlement, which nobody can renew or release.
    id: Option<u64>,
    /// The time at which it was taken or last renewed.
    since: Time,
    units: u64,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Concurrency {
    pub(crate) limit: u64,
    ttl: Time,
    now: Time,
    permits: Vec<Permit>,
}

impl Concurrency {
    pub fn new(limit: u64, ttl: Time) -> Self {
        Concurrency { limit, ttl, now: 0, permits: Vec::new() }
    }

    pub fn pass(&mut self, t: Time) {
        self.now = t;
        self.permits.retain(|permit| permit.since > t - self.ttl);
    }

    fn sum(&self) -> u64 {
        self.permits.iter().map(|permit| permit.units).sum()
    }

    pub fn grants(&self, cost: u64, _: Option<Time>) -> bool {
        self.sum() + cost <= self.limit
    }

    pub fn limit(&self) -> BigInt {
        self.limit.into()
    }

    pub fn remaining(&self) -> BigInt {
        self.limit.saturating_sub(self.sum()).into()
    }

    pub fn is_new(&self) -> bool {
        self.permits.is_empty()
    }

    pub fn charge(&mut self, id: Option<u64>, units: u64) {
        if units > 0 {
            self.permits.push(Permit { id, since: self.now, units });
        }
    }

    pub fn release(&mut self, id: u64, units: u64) {
        for permit in self.permits.iter_mut().filter(|permit| permit.id == Some(id)) {
            permit.units = permit.units.saturating_sub(units);
        }
        self.permits.retain(|permit| permit.units > 0);
    }

    pub fn renew(&mut self, id: u64) -> bool {
        let permit = self.permits.iter_mut().find(|permit| permit.id == Some(id));
        permit.map(|permit| permit.since = self.now).is_some()
    }

    pub fn inherit(&mut self, old: Concurrency) {
        self.permits = old.permits;
        self.pass(self.now);
    }
}
