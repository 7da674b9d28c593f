//! Dials the endpoints of one admin call concurrently, and yields each connection once its node has responded.
//!
//! Dials start in the order of the endpoints, a short delay apart, and only while the call is waiting for a
//! connection. No request is sent here, so a change can go to a single node while other dials are pending.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use tokio::time::{Instant, sleep_until};
use tonic::transport::Channel;

use super::Admin;
use crate::dispatch::unary::FakeNodes;
use crate::transport::grpc::responsive_channel;
use crate::transport::wire::WireError;

/// An open connection to a node.
pub(super) enum Link<'a> {
    Grpc(Channel),
    Fake(&'a dyn FakeNodes),
}

impl Admin {
    /// Connects to `address`, which counts as unresponsive until it has answered a request.
    pub(super) async fn dial(&self, address: &str) -> Result<Link<'_>, WireError> {
        self.cluster.unresponsive().insert(address.to_owned());
        match self.fake.0.as_deref() {
            Some(nodes) => nodes.dial(address).map(|()| Link::Fake(nodes)),
            None => responsive_channel(address, &self.credentials).await.map(Link::Grpc),
        }
    }
}

type Dialed<'a> = (&'a str, Result<Link<'a>, WireError>);

pub(super) struct Dials<'a> {
    admin: &'a Admin,
    queued: VecDeque<&'a str>,
    running: FuturesUnordered<BoxFuture<'a, Dialed<'a>>>,
    /// The addresses of the dials in `running`.
    pending: BTreeSet<&'a str>,
    stagger: Duration,
    /// The time at which the latest dial has had its head start.
    next_start: Instant,
}

impl<'a> Dials<'a> {
    pub(super) fn new(admin: &'a Admin, stagger: Duration) -> Self {
        let (queued, running, pending) = Default::default();
        Dials { admin, queued, running, pending, stagger, next_start: Instant::now() }
    }

    /// Queues `endpoints` for a new round, except those whose dial from an earlier round is still pending.
    pub(super) fn start_round(&mut self, mut endpoints: VecDeque<&'a str>) {
        endpoints.retain(|address| !self.pending.contains(address));
        (self.queued, self.next_start) = (endpoints, Instant::now());
    }

    /// Returns the number of endpoints that this round has not yielded yet.
    pub(super) fn remaining(&self) -> usize {
        self.queued.len() + self.pending.len()
    }

    /// Returns the addresses whose dial has started and not finished.
    pub(super) fn pending(&self) -> impl Iterator<Item = &'a str> {
        self.pending.iter().copied()
    }

    /// Returns the next dial that finishes, or `None` at the end of the round. Unless `waits_for_all` is set, the round
    /// ends as soon as every dial has had its head start. Canceling this call loses no dial.
    pub(super) async fn next(&mut self, waits_for_all: bool) -> Option<Dialed<'a>> {
        while self.remaining() > 0 {
            if !self.running.is_empty() {
                let has_timer = !(waits_for_all && self.queued.is_empty());
                tokio::select! {
                    biased;
                    Some((address, dialed)) = self.running.next() => {
                        self.pending.remove(address);
                        self.next_start = Instant::now();
                        return Some((address, dialed));
                    }
                    () = sleep_until(self.next_start), if has_timer => {}
                }
            }
            let address = self.queued.pop_front()?;
            self.pending.insert(address);
            let admin = self.admin;
            self.running.push(async move { (address, admin.dial(address).await) }.boxed());
            self.next_start = Instant::now() + self.stagger;
        }
        None
    }
}
