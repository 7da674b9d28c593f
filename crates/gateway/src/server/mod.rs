//! Serves a router on a socket: HTTP/1 and HTTP/2, TLS, limits on connections and slow clients, and graceful shutdown.

mod address;
mod body;
mod connection;
mod file_limit;
mod listener;
#[cfg(test)]
mod tests;
mod tls;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use quorate_tls::Tls;
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};
use tokio::task::{AbortHandle, JoinSet};

pub(crate) use self::address::Address;
pub(crate) use self::file_limit::connection_limit;
pub(crate) use self::listener::Listener;
pub(crate) use self::tls::{Acceptor, TlsFiles};
use crate::throttle::Throttle;
use crate::traces::Traces;
use crate::{caps, metrics};

/// A router, and the terms on which it is served.
pub(crate) struct Server {
    /// The listener's name in logs and metrics.
    pub(crate) name: &'static str,
    pub(crate) tls: Option<Acceptor>,
    pub(crate) max_connections: usize,
    /// The time after which a connection that has served a request is closed if it serves no other.
    pub(crate) idle_timeout: Duration,
    /// The age at which a connection is asked to close.
    pub(crate) max_age: Duration,
    /// The time that the requests of a closing connection get to finish.
    pub(crate) grace: Duration,
    pub(crate) traces: Option<Traces>,
    responses: metrics::Responses,
    router: Router,
    requests: Semaphore,
    body_budget: Arc<Semaphore>,
    /// Whether a connection beyond the limit replaces the oldest one, instead of being closed.
    evicts_oldest: bool,
    log: Throttle,
}

impl Server {
    /// Returns a plaintext server whose connections end only when they are idle.
    pub(crate) fn new(name: &'static str, router: Router, max_connections: usize) -> Server {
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
        }
    }

    /// Returns a server for probes and scrapes, which idle connections cannot lock out.
    pub(crate) fn for_probes(name: &'static str, router: Router) -> Server {
        Server { evicts_oldest: true, ..Server::new(name, router, caps::DEBUG_CONNECTIONS) }
    }

    /// Serves until `shutdown` resolves, and returns once the requests in flight have finished. Dropping the future
    /// closes every connection at once.
    pub(crate) async fn run(self, listener: Listener, shutdown: impl Future<Output = ()>) {
        let (server, (stop, stopped), mut connections) = (Arc::new(self), watch::channel(()), JoinSet::new());
        let mut by_age = VecDeque::<AbortHandle>::new();
        tokio::pin!(shutdown);
        loop {
            tokio::select! {
                biased;
                () = &mut shutdown => break,
                Some(_) = connections.join_next() => metrics::connections_changed(server.name, -1),
                accepted = listener.accept() => match accepted {
                    Ok(_) if !server.evicts_oldest && connections.len() >= server.max_connections => {
                        server.refused("limit", &format_args!("all {} connections are in use", server.max_connections));
                    }
                    Ok((stream, peer)) => {
                        metrics::connections_changed(server.name, 1);
                        let serve = connection::serve(Arc::clone(&server), stream, peer, stopped.clone());
                        let task = connections.spawn(serve);
                        if server.evicts_oldest {
                            by_age.retain(|task| !task.is_finished());
                            by_age.push_back(task);
                            let excess = by_age.len().saturating_sub(server.max_connections);
                            by_age.drain(..excess).for_each(|task| task.abort());
                        }
                    }
                    Err(error) => {
                        if server.log.admits() {
                            tracing::warn!(listener = server.name, %error, "cannot accept a connection");
                        }
                        tokio::time::sleep(caps::ACCEPT_RETRY_INTERVAL).await;
                    }
                },
            }
        }
        drop((listener, stop));
        while connections.join_next().await.is_some() {
            metrics::connections_changed(server.name, -1);
        }
    }

    fn refused(&self, reason: &'static str, cause: &dyn std::fmt::Display) {
        metrics::connection_refused(self.name, reason);
        if self.log.admits() {
            tracing::warn!(listener = self.name, "refused a connection: {cause}");
        }
    }
}

/// Serves `router` with the gateway's limits on connections, headers and slow clients.
///
/// If `tls` is a node's configuration, the listener serves HTTPS with that node's certificate. Once `shutdown`
/// resolves, the listener closes, and the function returns when the requests in flight have finished.
pub async fn serve_router(listener: TcpListener, router: Router, tls: Option<Tls>, shutdown: impl Future<Output = ()>) {
    let server = Server::new("http", router, connection_limit(caps::CONNECTIONS));
    Server { tls: tls.map(Acceptor::Node), ..server }.run(Listener::Tcp(listener), shutdown).await;
}
