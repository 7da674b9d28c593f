//! Leases: the client reserves a *slice* of a hot key's limit, and grants checks from it without a round trip.
//!
//! ```text
//!            hot     peek   reserve A      reserve B      settle A          idle: settle B
//!   task   ───┼───────┼────────┼──────────────┼──────────────┼───────────────────┼───►
//!   checks ─ sent to the cluster ─┼──── granted from A ─────┼── granted from B ──┼
//! ```
//!
//! This file is the table of leases. `hot_keys` decides which keys enter it, `lease` is the state of one key, and
//! `terms` bounds its slices. The task that sends a lease's commands is in `dispatch`.
//!
//! Invariants: a lease only ever grants, so a check that it does not cover goes to the cluster; a key has at most one
//! lease, which only its [`LeaseHandle`] removes; the table has a fixed size.

mod hot_keys;
mod lease;
mod terms;

use std::hash::BuildHasher as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use foldhash::quality::FixedState;
use quorate_core::PolicyVersion;
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use self::hot_keys::HotKeys;
use self::lease::Lease;
pub(crate) use self::lease::{Now, Spend, Step};
use self::terms::Terms;
use crate::caps;
use crate::telemetry::observe;
use crate::transport::wire::Wire;
use crate::types::charge::ShardCharge;
use crate::types::check_spec::Limit;
use crate::types::decision::LimitDecision;
use crate::types::policies::{CurrentPolicyVersion, Policies};

/// The leases of one client.
pub(crate) struct Leases {
    /// Indexed by the hash of the key alone, because a refund does not know its policy's name.
    buckets: Box<[Mutex<Bucket>]>,
    hash_state: FixedState,
    lifetime: Duration,
    wire: Arc<dyn Wire>,
    origin: Instant,
    /// Runs the leases' tasks.
    pub(crate) runtime: Handle,
    /// The number of leases in the table.
    count: watch::Sender<usize>,
    is_closed: AtomicBool,
}

#[derive(Default)]
struct Bucket {
    leases: Vec<Lease>,
    hot_keys: HotKeys,
}

/// The reason why a lease did not grant a limit.
pub(crate) enum Miss {
    /// The key has no lease. Pass the check to [`Leases::count`].
    NoLease,
    /// The key's lease does not cover the check.
    NotCovered,
}

impl Leases {
    /// Returns `None` if `lifetime` is zero, which disables leases. Must be called within a tokio runtime.
    pub(crate) fn new(lifetime: Duration, seed: u64, wire: Arc<dyn Wire>) -> Option<Arc<Leases>> {
        (!lifetime.is_zero()).then(|| {
            Arc::new(Leases {
                buckets: std::iter::repeat_with(Mutex::default).take(caps::LEASE_BUCKETS).collect(),
                hash_state: FixedState::with_seed(seed),
                lifetime: lifetime.min(caps::LEASE_LIFETIME_MAX),
                origin: wire.at(Instant::now()),
                wire,
                runtime: Handle::current(),
                count: watch::Sender::new(0),
                is_closed: AtomicBool::new(false),
            })
        })
    }

    /// Grants `limit` from its lease, and returns the result without its key. The caller must pass a provisional charge
    /// to [`release`](Self::release).
    #[inline]
    pub(crate) fn spend(
        &self,
        limit: &Limit<'_>,
        how: Spend,
        current: &CurrentPolicyVersion,
        now: Instant,
    ) -> Result<(LimitDecision, PolicyVersion), Miss> {
        let clock = self.clock(now);
        let mut bucket = self.bucket(self.hash(limit.key.as_bytes()));
        let lease = bucket.find(limit.policy, &limit.key).ok_or(Miss::NoLease)?;
        let version = lease.terms.version;
        if !current.is(lease.terms.policy.cluster, version) {
            lease.end();
        }
        lease.spend(limit.cost, how, clock).map(|granted| (granted, version)).ok_or(Miss::NotCovered)
    }

    /// Makes a provisional charge final, or undoes it. Returns `false` if it has already been settled as used.
    pub(crate) fn release(&self, granted: &LimitDecision, undo: bool) -> bool {
        let (undone, clock) = (if undo { granted.cost } else { 0 }, self.now().clock);
        let mut bucket = self.bucket(self.hash(granted.key.as_bytes()));
        let lease = bucket.find(&granted.policy, &granted.key);
        let lease = lease.filter(|lease| lease.terms.policy.cluster == granted.cluster);
        lease.is_some_and(|lease| lease.release(&granted.receipt, undone, clock))
    }

    /// Counts a check of a key that has no lease. If that makes the key hot and there is space, adds a lease. The
    /// caller must then start its task.
    pub(crate) fn count(self: &Arc<Self>, limit: &Limit<'_>, policies: &Policies, now: Instant) -> Option<LeaseHandle> {
        let policy = policies.leased(limit.policy)?;
        let hash = self.hash(limit.key.as_bytes());
        let mut bucket = self.bucket(hash);
        let is_new = bucket.hot_keys.count(hash ^ u64::from(policy.id.0), now)
            && bucket.leases.len() < caps::LEASES_PER_BUCKET
            && bucket.find(limit.policy, &limit.key).is_none()
            && !self.is_closed.load(Ordering::Relaxed);
        if !is_new {
            return None;
        }
        let terms = Terms::of(policies, limit.policy, self.lifetime)?;
        let lease = Lease::new(&limit.key, terms.clone(), limit.cost, now);
        let wake = Arc::clone(&lease.wake);
        bucket.leases.push(lease);
        self.count.send_modify(|count| *count += 1);
        drop(bucket);
        observe::leased_keys(1.0);
        Some(LeaseHandle { leases: Arc::clone(self), hash, key: limit.key.clone(), terms, wake })
    }

    /// Returns a leased charge to its slice if that is still open. Returns whether it was.
    pub(crate) fn refund(&self, part: &ShardCharge) -> bool {
        let [item] = &part.items[..] else { return false };
        let clock = self.now().clock;
        let mut bucket = self.bucket(self.hash(&item.key));
        let mut leases = bucket.leases.iter_mut().filter(|lease| lease.terms.policy.cluster == part.cluster);
        leases.any(|lease| lease.refund(&part.receipt, item.cost.get(), clock))
    }

    /// Ends the lease of `key` under `policy`, if there is one.
    pub(crate) fn end(&self, policy: &str, key: &str) {
        if let Some(lease) = self.bucket(self.hash(key.as_bytes())).find(policy, key) {
            lease.end();
        }
    }

    /// Ends all leases and admits no more. Resolves once their tasks have settled them.
    pub(crate) async fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
        for at in 0..caps::LEASE_BUCKETS {
            for lease in &mut self.bucket(at as u64).leases {
                lease.end();
                lease.wake.notify_one();
            }
        }
        drop(self.count.subscribe().wait_for(|count| *count == 0).await);
    }

    /// Reads both clocks.
    pub(crate) fn now(&self) -> Now {
        let timer = Instant::now();
        Now { timer, clock: self.clock(timer) }
    }

    #[inline]
    fn clock(&self, now: Instant) -> Duration {
        self.wire.boot_time().unwrap_or_else(|| self.wire.at(now).saturating_duration_since(self.origin))
    }

    #[inline]
    fn hash(&self, key: &[u8]) -> u64 {
        self.hash_state.hash_one(key)
    }

    #[inline]
    fn bucket(&self, hash: u64) -> MutexGuard<'_, Bucket> {
        self.buckets[hash as usize % caps::LEASE_BUCKETS].lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Bucket {
    #[inline]
    fn find(&mut self, policy: &str, key: &str) -> Option<&mut Lease> {
        self.leases.iter_mut().find(|lease| *lease.key == *key && *lease.terms.policy.name == *policy)
    }
}

/// The task's access to its lease. Dropping it removes the lease from the table.
pub(crate) struct LeaseHandle {
    pub(crate) leases: Arc<Leases>,
    hash: u64,
    pub(crate) key: String,
    pub(crate) terms: Terms,
    /// Notified if the lease may have a new step.
    pub(crate) wake: Arc<Notify>,
}

impl LeaseHandle {
    /// Returns the lease's next step. Ends the lease first if the policies have changed.
    pub(crate) fn next_step(&self, current: &CurrentPolicyVersion, now: Now) -> Step {
        let step = self.update(|lease| {
            if !current.is(self.terms.policy.cluster, self.terms.version) {
                lease.end();
            }
            // A closed client takes no new lease, so it need not wait for a reservation that is in doubt to expire.
            if lease.is_settled() && self.leases.is_closed.load(Ordering::Relaxed) {
                return Step::Exit;
            }
            lease.next_step(now)
        });
        step.unwrap_or(Step::Exit)
    }

    /// Calls `f` with the lease, under its lock.
    pub(crate) fn update<T>(&self, f: impl FnOnce(&mut Lease) -> T) -> Option<T> {
        self.leases.bucket(self.hash).find(&self.terms.policy.name, &self.key).map(f)
    }
}

impl Drop for LeaseHandle {
    fn drop(&mut self) {
        self.leases.bucket(self.hash).leases.retain(|lease| !Arc::ptr_eq(&lease.wake, &self.wake));
        self.leases.count.send_modify(|count| *count -= 1);
        observe::leased_keys(-1.0);
    }
}
