//! Serves a router on a socket: HTTP/1 and HTTP/2, TLS, limits on connections and slow clients, and graceful shutdown.

mod activity;
mod address;
mod body;
mod connection;
mod file_limit;
mod index;
mod listener;
mod probes;
mod resets;
mod slots;
#[cfg(test)]
mod tests;
mod tls;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::response::Response;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::HeaderMap;
use tokio::sync::watch;
use tokio::task::JoinSet;

use self::activity::Activity;
pub use self::address::Address;
pub use self::file_limit::connection_limit;
pub use self::index::Index;
pub use self::listener::{Io, Listener, listen};
pub use self::probes::{IsReady, PROBE_PATHS, probes};
pub use self::resets::ResetBudget;
use self::slots::{Slots, address_of};
pub use self::tls::{Acceptor, TlsFiles};
use crate::per_address::PerAddressBudget;
use crate::throttle::Throttle;
use crate::unserved::{self, Reason};
use crate::{caps, metrics};

/// A source of spans.
pub trait Tracer: Send + Sync {
    /// Starts the span of a request, unless it is not sampled or is no call, such as a health check.
    fn start(&self, route: metrics::Route, headers: &HeaderMap) -> Option<Box<dyn CallSpan>>;
}

/// The span of a sampled call. It ends when it is dropped, also if the caller cancels.
pub trait CallSpan: Send {
    fn record(&mut self, response: &Response);
}

/// A router, and the terms on which it is served.
pub struct Server {
    /// The listener's name in logs and metrics.
    pub name: &'static str,
    pub tls: Option<Acceptor>,
    pub max_connections: usize,
    /// The time after which a connection that has served a request is closed if it serves no other.
    pub idle_timeout: Duration,
    /// The age at which a connection is asked to close.
    pub max_age: Duration,
    /// The time that the requests of a closing connection get to finish.
    pub grace: Duration,
    pub traces: Option<Arc<dyn Tracer>>,
    responses: metrics::Responses,
    router: Router,
    index: Index,
    requests: PerAddressBudget,
    /// The bytes of unfinished request bodies.
    body_budget: PerAddressBudget,
    log: Throttle,
}

impl Server {
    /// Returns a plaintext server whose connections end only when they are idle. It serves the paths in `index`.
    pub fn new(name: &'static str, router: Router, index: Index, max_connections: usize) -> Server {
        Server {
            name,
            tls: None,
            max_connections,
            idle_timeout: caps::IDLE_TIMEOUT,
            max_age: caps::LONGEST_SETTING,
            grace: caps::LONGEST_SETTING,
            traces: None,
            responses: metrics::Responses::default(),
            // This builds the routes once, instead of for each request.
            router: router.with_state(()),
            index,
            requests: PerAddressBudget::new(caps::REQUESTS),
            body_budget: PerAddressBudget::new(caps::UNFINISHED_BODY_BYTES),
            log: Throttle::default(),
        }
    }

    /// Returns a server for probes and scrapes, which need few connections.
    pub fn for_probes(name: &'static str, router: Router, index: Index) -> Server {
        Server::new(name, router, index, caps::DEBUG_CONNECTIONS)
    }

    /// Serves until the sender of `stopped` is dropped, and returns once the requests in flight have finished. Dropping the
    /// future closes every connection at once. The box keeps the server's code out of the calling crate.
    #[inline(never)]
    pub fn run_until(self, listener: Listener, stopped: watch::Receiver<()>) -> BoxFuture<'static, ()> {
        Box::pin(self.accept(listener, stopped))
    }

    async fn accept(self, listener: Listener, mut stopped: watch::Receiver<()>) {
        let server = Arc::new(self);
        let (mut connections, mut slots) = (JoinSet::new(), Slots::default());
        let stop_signal = stopped.clone();
        let admit = |connections: &mut JoinSet<()>, slots: &mut Slots, stream, peer| {
            metrics::connections_changed(server.name, 1);
            let activity = Arc::new(Activity::new());
            let served =
                connection::serve(Arc::clone(&server), stream, peer, Arc::clone(&activity), stop_signal.clone());
            slots.insert(address_of(peer), activity, connections.spawn(served));
        };
        loop {
            tokio::select! {
                biased;
                _ = stopped.changed() => break,
                Some(ended) = connections.join_next_with_id() => {
                    slots.close(ended.map_or_else(|error| error.id(), |(task, ())| task));
                    metrics::connections_changed(server.name, -1);
                }
                accepted = listener.accept() => match accepted {
                    Ok((stream, peer)) => {
                        if slots.len() < server.max_connections || server.evict(&mut slots, peer) {
                            admit(&mut connections, &mut slots, stream, peer);
                        }
                    }
                    Err(error) => {
                        if let Some(reason) = Reason::of_accept(&error) {
                            unserved::OF_SERVERS.add(reason, 1, &error.to_string());
                        }
                        if server.log.admits() {
                            tracing::warn!(listener = server.name, %error, "cannot accept a connection");
                        }
                        tokio::time::sleep(caps::ACCEPT_RETRY_INTERVAL).await;
                    }
                },
            }
        }
        // Closing the listener would reset the connections in its backlog, whose clients may have sent their requests.
        while slots.len() < server.max_connections
            && let Some(Ok((stream, peer))) = tokio::task::unconstrained(listener.accept()).now_or_never()
        {
            admit(&mut connections, &mut slots, stream, peer);
        }
        drop(listener);
        while connections.join_next().await.is_some() {
            metrics::connections_changed(server.name, -1);
        }
    }

    /// Frees a slot of a full listener for a connection from `peer`, and returns whether that has succeeded.
    fn evict(&self, slots: &mut Slots, peer: Option<SocketAddr>) -> bool {
        let cause = format!("all {} connections are in use", self.max_connections);
        let Some(holder) = slots.evict_for(address_of(peer)) else {
            self.refused(Reason::ConnectionLimit, &cause);
            return false;
        };
        metrics::connection_refused(self.name, "limit");
        if self.log.admits() {
            tracing::warn!(listener = self.name, %holder, "closed a connection of the address that holds the most: {cause}");
        }
        true
    }

    fn refused(&self, reason: Reason, cause: &str) {
        metrics::connection_refused(self.name, if reason == Reason::ConnectionLimit { "limit" } else { "tls" });
        unserved::OF_SERVERS.add(reason, 1, cause);
        if self.log.admits() {
            tracing::warn!(listener = self.name, "refused a connection: {cause}");
        }
    }
}
