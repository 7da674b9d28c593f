//! [`Slots`]: the open connections of one listener, and the choice of the one to close when the listener is full.
//!
//! Invariant: a new connection is refused only if no address holds more than its own would, so one address cannot lock
//! out another.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use tokio::task::{AbortHandle, Id};

use super::activity::Activity;
use crate::per_address::network;

#[derive(Default)]
pub(super) struct Slots {
    by_task: HashMap<Id, Slot>,
    /// The number of slots of each address that has any.
    held: HashMap<IpAddr, usize>,
}

struct Slot {
    address: IpAddr,
    activity: Arc<Activity>,
    task: AbortHandle,
}

/// Returns the address that `peer`'s resources count against. The callers of a Unix socket share one.
pub(super) fn address_of(peer: Option<SocketAddr>) -> IpAddr {
    peer.map_or(Ipv4Addr::UNSPECIFIED.into(), |peer| network(peer.ip()))
}

impl Slots {
    pub(super) fn len(&self) -> usize {
        self.by_task.len()
    }

    /// Records the connection that `task` serves.
    pub(super) fn insert(&mut self, address: IpAddr, activity: Arc<Activity>, task: AbortHandle) {
        *self.held.entry(address).or_default() += 1;
        self.by_task.insert(task.id(), Slot { address, activity, task });
    }

    /// Closes the connection of `task` and frees its slot, unless that has happened.
    pub(super) fn close(&mut self, task: Id) {
        let Some(slot) = self.by_task.remove(&task) else { return };
        slot.task.abort();
        let held = self.held.get_mut(&slot.address).expect("each slot is counted");
        *held -= 1;
        if *held == 0 {
            self.held.remove(&slot.address);
        }
    }

    /// Frees a slot for a connection from `newcomer`, and returns the address that has lost it.
    ///
    /// It closes the longest idle connection of the address that holds the most. If all of those have a request in
    /// flight, it closes one only for an address that would still hold fewer.
    pub(super) fn evict_for(&mut self, newcomer: IpAddr) -> Option<IpAddr> {
        let own = self.held.get(&newcomer).map_or(1, |held| held + 1);
        let most = self.held.values().copied().fold(own, usize::max);
        let holds_most = |address: IpAddr| if address == newcomer { own == most } else { self.held[&address] == most };
        let candidates = self.by_task.values().filter(|slot| holds_most(slot.address));
        let victim = candidates.max_by_key(|slot| slot.activity.idle_since().map(Reverse))?;
        if own == most && victim.activity.idle_since().is_none() {
            return None;
        }
        let (address, task) = (victim.address, victim.task.id());
        self.close(task);
        Some(address)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use http::Version;

    use super::super::activity::InFlight;
    use super::*;

    fn address(last: u8) -> IpAddr {
        Ipv4Addr::new(192, 0, 2, last).into()
    }

    /// Opens a connection from each of `addresses`, a second apart, and returns their tasks and activities.
    async fn open(slots: &mut Slots, addresses: &[u8]) -> Vec<(Id, Arc<Activity>)> {
        let mut opened = Vec::new();
        for &last in addresses {
            let (activity, task) = (Arc::new(Activity::new()), tokio::spawn(std::future::pending::<()>()));
            slots.insert(address(last), Arc::clone(&activity), task.abort_handle());
            opened.push((task.id(), activity));
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        opened
    }

    #[tokio::test(start_paused = true)]
    async fn longest_idle_connection_of_the_largest_holder_is_closed() {
        let mut slots = Slots::default();
        let opened = open(&mut slots, &[1, 2, 2, 2, 2, 1]).await;
        let _busy = opened[1].1.begin(Version::HTTP_11);
        drop(opened[2].1.begin(Version::HTTP_11));
        let still_open = |slots: &Slots| Vec::from_iter((0..6).filter(|at| slots.by_task.contains_key(&opened[*at].0)));
        assert_eq!((slots.evict_for(address(3)), still_open(&slots)), (Some(address(2)), vec![0, 1, 2, 4, 5]));
        assert_eq!((slots.evict_for(address(2)), still_open(&slots)), (Some(address(2)), vec![0, 1, 2, 5]));
        assert_eq!((slots.evict_for(address(1)), still_open(&slots)), (Some(address(1)), vec![1, 2, 5]));
    }

    #[tokio::test(start_paused = true)]
    async fn busy_connection_is_closed_only_for_an_address_that_holds_fewer() {
        let mut slots = Slots::default();
        let opened = open(&mut slots, &[1, 1, 1, 2, 2]).await;
        let _busy: Vec<InFlight> = opened.iter().map(|(_, activity)| activity.begin(Version::HTTP_11)).collect();
        assert_eq!([1, 2, 3].map(|last| slots.evict_for(address(last))), [None, None, Some(address(1))]);
        opened.iter().for_each(|(task, _)| slots.close(*task));
        assert_eq!((slots.len(), slots.held.len()), (0, 0));
    }
}
