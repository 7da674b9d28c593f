//! Divides a limited resource, such as connections or memory, among remote addresses.
//!
//! Callers use these resources before they are authenticated, when their address is the only thing that they cannot
//! choose freely. There is one rule: an address may not hold more than remains free. A single address thus gets at most
//! half, a second one half of the rest, and so on, so that a greedy client cannot lock out other addresses.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// A pool of interchangeable units with a limit per address. Clones share the pool.
#[derive(Clone, Debug)]
pub struct PerAddressBudget(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    free: usize,
    held: HashMap<IpAddr, usize>,
}

/// The units that one holder has taken from a [`PerAddressBudget`]. They are returned on drop.
#[derive(Debug)]
pub struct Allotment {
    budget: PerAddressBudget,
    address: IpAddr,
    amount: usize,
}

impl PerAddressBudget {
    /// Creates a pool of `total` units.
    pub fn new(total: usize) -> PerAddressBudget {
        PerAddressBudget(Arc::new(Mutex::new(State { free: total, held: HashMap::new() })))
    }

    /// Takes one unit for `address`, unless the address would then hold more units than remain free.
    pub fn take(&self, address: IpAddr) -> Option<Allotment> {
        let mut allotment = self.empty_allotment(address);
        allotment.resize(1).then_some(allotment)
    }

    /// Returns an allotment of zero units for `address`, which can grow with [`Allotment::resize`].
    pub fn empty_allotment(&self, address: IpAddr) -> Allotment {
        Allotment { budget: self.clone(), address: network(address), amount: 0 }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Allotment {
    /// Returns the address that the allotment belongs to; for IPv6, its /64 network.
    pub fn address(&self) -> IpAddr {
        self.address
    }

    /// Resizes the allotment to `amount` units, and returns whether that succeeded. Shrinking always succeeds. Growing
    /// fails if the address would then hold more units than remain free.
    pub fn resize(&mut self, amount: usize) -> bool {
        if amount == self.amount {
            return true;
        }
        let mut state = self.budget.lock();
        let before = state.held.get(&self.address).copied().unwrap_or(0);
        let held = before - self.amount + amount;
        let free = (state.free + self.amount).saturating_sub(amount);
        if amount > self.amount && held > free {
            return false;
        }
        state.free = free;
        match held {
            0 => state.held.remove(&self.address),
            _ => state.held.insert(self.address, held),
        };
        drop(state);
        self.amount = amount;
        true
    }
}

impl Drop for Allotment {
    fn drop(&mut self) {
        self.resize(0);
    }
}

/// Returns the owner of an allotment: an IPv4 address itself, or the /64 network of an IPv6 address, because one host
/// usually controls a whole /64.
pub(crate) fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_address_holds_more_than_it_leaves_free() {
        let budget = PerAddressBudget::new(100);
        let from = |address: &str| address.parse().unwrap();
        let take_all = |address| -> Vec<Allotment> { std::iter::from_fn(|| budget.take(from(address))).collect() };
        let first = take_all("192.0.2.1");
        let second = take_all("2001:db8::1");
        assert_eq!((first.len(), second.len()), (50, 25));
        // An IPv4-mapped address, or another address in the same /64, counts as the same client.
        assert_eq!(take_all("::ffff:192.0.2.1").len() + take_all("2001:db8::ffff:2").len(), 0);
        assert_eq!(take_all("2001:db8:0:1::1").len(), 12);
        drop((first, second));
        let mut allotment = budget.empty_allotment(from("192.0.2.1"));
        assert_eq!(
            [50, 51, 49, 50, usize::MAX].map(|amount| allotment.resize(amount)),
            [true, false, true, true, false]
        );
        drop(allotment);
        let state = budget.lock();
        assert_eq!((state.free, state.held.len()), (100, 0));
    }
}
