//! [`Started`]: the Rust client of one process, and the work that it must finish before it closes.
//!
//! Python destroys its objects only after the exit handlers have closed the clients, or never. So a client knows its open
//! reservations, and drops them first, which settles them at their estimates.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures::future::join_all;
use pyo3::prelude::*;
use quorate_client::layer::RateLimitLayer;
use quorate_client::{Client, Reservation};
use tokio::time::Instant;

use crate::call::Call;
use crate::process::{Process, lock};

/// How often a process's first calls look for the topology.
const CONNECT_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// How long [`close_all`] can find a client that Python has dropped. Its background corrections end within this time.
const LINGER_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest wait for the first connection if the policies are remembered, so that their fallbacks can decide.
const RESTART_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Only locked with the GIL, so it is never locked during `os.fork`.
static CLIENTS: Mutex<Vec<Weak<Closer>>> = Mutex::new(Vec::new());

/// Holds a reservation until it is corrected, or its client closes.
pub(crate) type OpenReservation = Mutex<Option<Reservation>>;

/// Adds `item` to `list`, and removes the dead entries before the list would grow.
fn register<T>(list: &Mutex<Vec<Weak<T>>>, item: &Arc<T>) {
    let mut list = lock(list);
    if list.len() == list.capacity() {
        list.retain(|entry| entry.strong_count() > 0);
        let live = list.len();
        list.reserve(live);
    }
    list.push(Arc::downgrade(item));
}

struct Closer {
    process: &'static Process,
    client: Client,
    reservations: Mutex<Vec<Weak<OpenReservation>>>,
    is_closed: AtomicBool,
}

impl Closer {
    async fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
        let reservations = std::mem::take(&mut *lock(&self.reservations));
        for open in reservations.iter().filter_map(Weak::upgrade) {
            drop(lock(&open).take());
        }
        self.client.clone().close().await;
    }
}

pub(crate) struct Started {
    closer: Arc<Closer>,
    /// The time until which calls wait for the first topology, apart from their own timeouts.
    connect_deadline: Instant,
    has_waited: AtomicBool,
    expects_corrections: AtomicBool,
    /// The longest timeout that middleware has [registered](Self::register_timeout).
    middleware_timeout: Mutex<Duration>,
}

impl Started {
    pub(crate) fn new(_: Python<'_>, process: &'static Process, client: Client, connect_timeout: Duration) -> Started {
        let longest = if client.has_remembered_policies() { RESTART_CONNECT_TIMEOUT } else { Duration::MAX };
        let closer = Arc::new(Closer { process, client, reservations: Mutex::default(), is_closed: false.into() });
        register(&CLIENTS, &closer);
        let now = Instant::now();
        let connect_deadline = now.checked_add(connect_timeout.min(longest)).unwrap_or(now);
        Started {
            closer,
            connect_deadline,
            has_waited: false.into(),
            expects_corrections: false.into(),
            middleware_timeout: Mutex::default(),
        }
    }

    pub(crate) fn process(&self) -> &'static Process {
        self.closer.process
    }

    pub(crate) fn client(&self) -> &Client {
        &self.closer.client
    }

    pub(crate) async fn connected(&self) -> Client {
        let client = self.client();
        while !self.has_waited.load(Ordering::Relaxed) {
            let is_connecting = client.topology().shards.is_empty() && client.refusal().is_none();
            if is_connecting && Instant::now() < self.connect_deadline {
                tokio::time::sleep(CONNECT_POLL_INTERVAL).await;
            } else {
                self.has_waited.store(true, Ordering::Relaxed);
            }
        }
        client.clone()
    }

    /// Makes the circuit breakers judge by the timeout of middleware for `policy`, as they do by the deadline of a layer.
    /// Otherwise a timeout above the client's marks a call that prefers to wait, and each request would wait it out.
    pub(crate) fn register_timeout(&self, _: Python<'_>, policy: &str, timeout: Duration) {
        let mut longest = lock(&self.middleware_timeout);
        if timeout > *longest {
            *longest = timeout;
            let _runtime = self.process().enter();
            drop(RateLimitLayer::new(self.client().clone(), policy).deadline(timeout));
        }
    }

    /// Makes the program's exit wait for this client's background corrections, even if Python has dropped it.
    pub(crate) fn expect_corrections(&self) {
        self.expects_corrections.store(true, Ordering::Relaxed);
    }

    /// Makes [`close`](Self::close) settle the reservation, if it is still open then.
    pub(crate) fn settle_on_close(&self, open: &Arc<OpenReservation>) {
        register(&self.closer.reservations, open);
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closer.is_closed.load(Ordering::Relaxed)
    }

    pub(crate) async fn close(&self) {
        self.closer.close().await;
    }
}

impl Drop for Started {
    fn drop(&mut self) {
        if *self.expects_corrections.get_mut() && !self.is_closed() {
            let closer = Arc::clone(&self.closer);
            self.process().spawn(async move {
                tokio::time::sleep(LINGER_TIMEOUT).await;
                drop(closer);
            });
        }
    }
}

/// Returns the call that closes the remaining clients of this process, if there are any.
#[pyfunction]
pub(crate) fn close_all() -> Option<Call> {
    let is_open = |closer: &Arc<Closer>| closer.process.is_current() && !closer.is_closed.load(Ordering::Relaxed);
    let open: Vec<_> = lock(&CLIENTS).iter().filter_map(Weak::upgrade).filter(is_open).collect();
    Some(Call::new(open.first()?.process, async move {
        join_all(open.iter().map(|closer| closer.close())).await;
        Ok(None::<bool>)
    }))
}
