//! Serves a router on a socket: HTTP/1 and HTTP/2, TLS, limits on connections and slow clients, and graceful shutdown.

mod address;
mod body;
mod connection;
mod file_limit;
mod listener;
mod probes;
mod resets;
#[cfg(test)]
mod tests;
mod tls;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::response::Response;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::HeaderMap;
use tokio::sync::{Semaphore, watch};
use tokio::task::{AbortHandle, JoinSet};

pub use self::address::Address;
pub use self::file_limit::connection_limit;
pub use self::listener::{Io, Listener, listen};
pub use self::probes::{IsReady, probes};
pub use self::resets::ResetBudget;
pub use self::tls::{Acceptor, TlsFiles};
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
    requests: Semaphore,
    body_budget: Arc<Semaphore>,
    /// Whether a connection beyond the limit replaces the oldest one, instead of being closed.
    evicts_oldest: bool,
    log: Throttle,
    plaintext_token_log: Throttle,
}

impl Server {
    /// Returns a plaintext server whose connections end only when they are idle.
    pub fn new(name: &'static str, router: Router, max_connections: usize) -> Server {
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
            requests: Semaphore::new(caps::REQUESTS),
            body_budget: Arc::new(Semaphore::new(caps::UNFINISHED_BODY_BYTES)),
            evicts_oldest: false,
            log: Throttle::default(),
            plaintext_token_log: Throttle::default(),
        }
    }

    /// Returns a server for probes and scrapes, which idle connections cannot lock out.
    pub fn for_probes(name: &'static str, router: Router) -> Server {
        Server { evicts_oldest: true, ..Server::new(name, router, caps::DEBUG_CONNECTIONS) }
    }

    /// Serves until `shutdown` resolves, and returns once the requests in flight have finished. Dropping the future
    /// closes every connection at once.
    pub async fn run(self, listener: Listener, shutdown: impl Future<Output = ()>) {
        let (stop, stopped) = watch::channel(());
        let stop = async move {
            shutdown.await;
            drop(stop);
        };
        tokio::join!(stop, self.run_until(listener, stopped));
    }

    /// Like [`run`](Self::run), until the sender of `stopped` is dropped. The box keeps the server's code out of the
    /// calling crate.
    #[inline(never)]
    pub fn run_until(self, listener: Listener, stopped: watch::Receiver<()>) -> BoxFuture<'static, ()> {
        Box::pin(self.accept(listener, stopped))
    }

    async fn accept(self, listener: Listener, mut stopped: watch::Receiver<()>) {
        let server = Arc::new(self);
        let mut connections = JoinSet::new();
        let mut by_age = VecDeque::<AbortHandle>::new();
        let stop_signal = stopped.clone();
        let admit = |stream, peer| {
            metrics::connections_changed(server.name, 1);
            connection::serve(Arc::clone(&server), stream, peer, stop_signal.clone())
        };
        loop {
            tokio::select! {
                biased;
                _ = stopped.changed() => break,
                Some(_) = connections.join_next() => metrics::connections_changed(server.name, -1),
                accepted = listener.accept() => match accepted {
                    Ok(_) if !server.evicts_oldest && connections.len() >= server.max_connections => {
                        let cause = format!("all {} connections are in use", server.max_connections);
                        server.refused(Reason::ConnectionLimit, &cause);
                    }
                    Ok((stream, peer)) => {
                        let task = connections.spawn(admit(stream, peer));
                        if server.evicts_oldest {
                            by_age.retain(|task| !task.is_finished());
                            by_age.push_back(task);
                            let excess = by_age.len().saturating_sub(server.max_connections);
                            by_age.drain(..excess).for_each(|task| task.abort());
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
        while connections.len() < server.max_connections
            && let Some(Ok((stream, peer))) = tokio::task::unconstrained(listener.accept()).now_or_never()
        {
            connections.spawn(admit(stream, peer));
        }
        drop(listener);
        while connections.join_next().await.is_some() {
            metrics::connections_changed(server.name, -1);
        }
    }

    fn refused(&self, reason: Reason, cause: &str) {
        metrics::connection_refused(self.name, if reason == Reason::ConnectionLimit { "limit" } else { "tls" });
        unserved::OF_SERVERS.add(reason, 1, cause);
        if self.log.admits() {
            tracing::warn!(listener = self.name, "refused a connection: {cause}");
        }
    }
}
