//! The server on the node's one port for clients, operators and other nodes: the task of each connection, the HTTP/2
//! limits and the graceful shutdown. Connections that begin with the framing's preface go to [`framed`].

use std::convert::Infallible;
use std::future::{Future, poll_fn, ready};
use std::pin::pin;
use std::sync::Arc;

use futures::future::{self, BoxFuture};
use futures::{FutureExt as _, StreamExt as _, stream};
use quorate_client::task;
use quorate_http::unserved::Unserved;
use quorate_proto::framing::WakeFlag;
use quorate_tls::Tls;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::Status;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::Connected as _;

use super::authorizer::{Authorized, Authorizer};
use super::connection::Connection;
use super::connections::{Accepted, Connections};
use super::counted::Counted;
use super::framed;
use super::handshake::Handshakes;
use super::memory_budget::MemoryBudget;
use super::per_address::PerAddressBudget;
use crate::caps;
use crate::tls::NodeTls;

/// Serves `routes` on `listener`, with at most `connection_limit` client connections, until `stop` resolves. It then
/// accepts no new calls, and waits up to `caps::STOP_GRACE` for calls in flight. Streams that clients keep open do
/// not delay it any longer.
///
/// Every call passes through `authorizer`. `unserved` counts the calls and connections that are turned away.
pub(crate) async fn serve(
    listener: TcpListener,
    connection_limit: usize,
    routes: Routes,
    tls: NodeTls,
    authorizer: Option<Arc<dyn Authorizer>>,
    unserved: Arc<Unserved>,
    stop: impl Future<Output = ()>,
) {
    let services = layered(connection_limit, routes, &tls, authorizer, Arc::clone(&unserved));
    let port = Arc::new(Port { handshakes: Handshakes::new(tls.clone(), Arc::clone(&unserved)), tls, services });
    // Each connection holds a receiver while it is open.
    let stopping = watch::Sender::new(false);
    let accepting = async {
        let mut connections = Connections::new(listener, connection_limit).counting(unserved).enumerate();
        while let Some((count, accepted)) = connections.next().await {
            Arc::clone(&port).spawn(accepted, stopping.subscribe());
            if count % caps::ACCEPTS_PER_TURN == 0 {
                tokio::task::yield_now().await;
            }
        }
    };
    tokio::select! {
        () = accepting => {}
        () = stop => {}
    }
    stopping.send_replace(true);
    let _ = timeout(caps::STOP_GRACE, stopping.closed()).await;
}

/// The layers through which every call passes, outermost first.
pub(super) type Services = Counted<MemoryBudget<Authorized>>;

pub(super) fn layered(
    connection_limit: usize,
    routes: Routes,
    tls: &NodeTls,
    authorizer: Option<Arc<dyn Authorizer>>,
    unserved: Arc<Unserved>,
) -> Services {
    let common = caps::CALL_BUDGET_BYTES.max(connection_limit * caps::CALL_BUDGET_BYTES_PER_CONNECTION);
    let (common, privileged) = (PerAddressBudget::new(common), PerAddressBudget::new(caps::CALL_BUDGET_BYTES));
    let is_tls_required = tls.is_auth_required();
    let privileges = authorizer.clone().filter(|_| is_tls_required);
    let services = Authorized { services: routes.prepare(), authorizer, is_tls_required };
    Counted { services: MemoryBudget::new(services, common, privileged).with_privileges_from(privileges), unserved }
}

/// The state that the connections of one listener share.
struct Port {
    tls: NodeTls,
    handshakes: Handshakes,
    services: Services,
}

impl Port {
    /// Serves a connection on a task of its own, so that a slow caller delays no other.
    fn spawn(self: Arc<Self>, accepted: Accepted, stopping: watch::Receiver<bool>) {
        task::spawn(async move { self.serve(accepted, stopping).await });
    }

    async fn serve(&self, accepted: Accepted, mut stopping: watch::Receiver<bool>) {
        let opening = async {
            let (mut connection, chain) = self.handshakes.negotiate(accepted).await?;
            Some((connection.is_framed().await.ok()?, connection, chain))
        };
        let opened = tokio::select! {
            opened = opening => opened,
            _ = stopping.wait_for(|stopping| *stopping) => None,
        };
        let Some((is_framed, connection, chain)) = opened else { return };
        let caller = connection.connect_info();
        let _counted = self.tls.count_connection(caller.is_tls);
        let (tls, is_refused) = (self.tls.clone(), self.tls.is_auth_required() && !caller.is_tls);
        let from = caller.remote;
        let ended = async move {
            if is_refused {
                sleep(caps::REFUSED_CONNECTION_LIFETIME).await;
                return Status::unauthenticated("this node requires TLS");
            }
            let reason = format!("the client certificate {}", tls.distrusted(chain, Tls::trusts_client).await);
            tracing::info!(%from, "closing a connection: {reason}");
            Status::unauthenticated(reason)
        };
        if is_framed {
            let cut_off = async {
                drop(stopping.wait_for(|stopping| *stopping).await);
                sleep(caps::CONNECTION_END_GRACE).await;
            };
            // The flag keeps the polls of `cut_off` off the path of every frame.
            let (mut cut_off, mut is_woken) = (pin!(cut_off), WakeFlag::default());
            let serving = framed::serve(connection, caller, self.services.clone(), ended.boxed()).boxed();
            future::select(serving, poll_fn(|cx| is_woken.poll(cx, |cx| cut_off.as_mut().poll(cx)))).await;
        } else {
            serve_http2(connection, self.services.clone(), ended.boxed(), stopping).boxed().await;
        }
    }
}

/// Serves gRPC on one connection. When `ended` resolves or the node stops, the caller gets a `GOAWAY`, which moves its
/// new calls to another connection. The remaining ones are cut off after [`caps::CONNECTION_END_GRACE`].
async fn serve_http2(
    mut connection: Connection,
    services: Services,
    ended: BoxFuture<'static, Status>,
    mut stopping: watch::Receiver<bool>,
) {
    // tonic can only shut down a whole server gracefully, so each connection has its own.
    let mut handle = connection.handle();
    let (go_away, going_away) = tokio::sync::oneshot::channel::<()>();
    let incoming = stream::once(ready(Ok::<_, Infallible>(connection))).chain(stream::pending());
    let serving = Server::builder()
        .http2_keepalive_interval(Some(caps::KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(caps::KEEPALIVE_TIMEOUT))
        .max_concurrent_streams(caps::STREAMS_PER_CONNECTION)
        .http2_max_pending_accept_reset_streams(Some(quorate_http::caps::UNREAD_RESETS))
        .initial_stream_window_size(caps::STREAM_WINDOW_BYTES)
        .initial_connection_window_size(caps::CONNECTION_WINDOW_BYTES)
        .http2_max_header_list_size(caps::HEADER_BYTES)
        .serve_with_incoming_shutdown(services, incoming, going_away.map(drop));
    let mut serving = pin!(serving);
    tokio::select! {
        _ = &mut serving => return,
        () = handle.closed() => return,
        _ = ended => {}
        _ = stopping.wait_for(|stopping| *stopping) => {}
    }
    drop(go_away);
    let _ = timeout(caps::CONNECTION_END_GRACE, serving).await;
}
