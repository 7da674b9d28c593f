//! Accepts TCP connections and limits their number.
//!
//! Each connection costs a file descriptor and memory, both of which the log needs too. A connection therefore takes a
//! *slot*, and there are fewer slots than the process's limit on open files. Slots are [limited per
//! address](PerAddressBudget), so that one client cannot take all of them.
//!
//! No number of clients may cut nodes off from each other or from the operator. If no common slot is available, a
//! connection gets one of [a few reserved slots](caps::RESERVED_CONNECTIONS), which serve only calls from nodes and
//! operators. If authentication is required, such a call needs a node's or an operator's credentials. Anyone can hold a
//! reserved slot until its timeout, so these slots are limited per address too.
//!
//! ```text
//!  connection ─► common slot? ── no ──► reserved slot? ── no ──► closed
//!                 │ preface              │ node or operator call
//!                 ▼ in time              ▼ in time
//!                stays open             stays open for such calls; a client call instead is rejected and closes it
//! ```

use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::{FutureExt as _, Stream};
use quorate_http::unserved::{Reason, Unserved};
use quorate_tls::{Identity, IdentityError};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, Sleep, sleep};
use tonic::transport::server::TcpIncoming;

use super::per_address::{Allotment, PerAddressBudget};
use crate::caps;

/// An accepted connection from which nothing has been read.
pub(super) struct Accepted {
    pub(super) stream: TcpStream,
    pub(super) caller: Caller,
    pub(super) slot: Allotment,
    /// The time by which the connection must have sent its preface, or on a reserved slot, a node or operator call.
    pub(super) deadline: Instant,
}

/// A stream of accepted connections, each holding a slot.
pub(super) struct Connections {
    incoming: TcpIncoming,
    common: PerAddressBudget,
    /// The slots for nodes and operators, used when no common slot is available.
    reserved: PerAddressBudget,
    limit: usize,
    /// The number of connections that got no common slot since the last warning.
    refused: u64,
    /// The time of the last warning.
    warned_at: Option<Instant>,
    /// The backoff after a failed `accept`.
    backoff: Option<Pin<Box<Sleep>>>,
    unserved: Arc<Unserved>,
}

impl Connections {
    /// Accepts up to `limit` concurrent connections from `listener`, plus the reserved ones for nodes and operators.
    pub(super) fn new(listener: TcpListener, limit: usize) -> Connections {
        let incoming =
            TcpIncoming::from(listener).with_nodelay(Some(true)).with_keepalive(Some(Duration::from_secs(60)));
        let (common, reserved) = (PerAddressBudget::new(limit), PerAddressBudget::new(caps::RESERVED_CONNECTIONS));
        Connections {
            incoming,
            common,
            reserved,
            limit,
            refused: 0,
            warned_at: None,
            backoff: None,
            unserved: Arc::default(),
        }
    }

    /// Counts the connections that get no slot at all in `unserved`. One with a reserved slot counts when its call is rejected.
    pub(super) fn counting(self, unserved: Arc<Unserved>) -> Connections {
        Connections { unserved, ..self }
    }

    /// Counts a connection from `from` that got no common slot, and logs a rate-limited warning.
    fn warn_refused(&mut self, from: IpAddr) {
        self.refused += 1;
        let now = Instant::now();
        if self.warned_at.is_none_or(|warned_at| now - warned_at >= caps::CONNECTION_LIMIT_LOG_INTERVAL) {
            tracing::warn!(
                room = self.limit,
                without = self.refused,
                %from,
                "client connection refused: per-address connection limit reached; look for a client at that address \
                 that opens too many connections, or raise `connections`"
            );
            (self.refused, self.warned_at) = (0, Some(now));
        }
    }
}

impl Stream for Connections {
    type Item = Accepted;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(backoff) = &mut self.backoff {
                ready!(backoff.poll_unpin(cx));
                self.backoff = None;
            }
            match ready!(Pin::new(&mut self.incoming).poll_next(cx)) {
                None => return Poll::Ready(None),
                Some(Err(error)) => {
                    // The client disconnected at once, or the system is short of resources. Neither is fatal for the
                    // server.
                    tracing::debug!(%error, "failed to accept a connection");
                    if let Some(reason) = Reason::of_accept(&error) {
                        self.unserved.add(reason, 1, &error.to_string());
                    }
                    self.backoff = Some(Box::pin(sleep(caps::ACCEPT_RETRY_DELAY)));
                }
                Some(Ok(stream)) => {
                    // This fails if the peer has already disconnected.
                    let Ok(from) = stream.peer_addr() else { continue };
                    let (slot, reserved) = match self.common.take(from.ip()) {
                        Some(slot) => (Some(slot), None),
                        None => {
                            self.warn_refused(from.ip());
                            (self.reserved.take(from.ip()), Some(Arc::default()))
                        }
                    };
                    let Some(slot) = slot else {
                        self.unserved.add(Reason::ConnectionLimit, 1, &format!("from {}", from.ip()));
                        continue;
                    };
                    let timeout =
                        if reserved.is_some() { caps::RESERVED_CONNECTION_TIMEOUT } else { caps::PREFACE_TIMEOUT };
                    let caller = Caller {
                        address: slot.address(),
                        remote: from,
                        is_tls: false,
                        certificate: None,
                        key: None,
                        reserved,
                    };
                    return Poll::Ready(Some(Accepted { stream, caller, slot, deadline: Instant::now() + timeout }));
                }
            }
        }
    }
}

/// The remote end of a connection. tonic adds it to the extensions of every request.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    /// The remote address; for IPv6, its /64 network.
    pub(crate) address: IpAddr,
    /// The exact remote address.
    pub(crate) remote: SocketAddr,
    /// True if the connection uses TLS.
    pub(crate) is_tls: bool,
    /// The identity in the caller's verified certificate, or the reason why it names none. `None` if the caller
    /// presented no certificate.
    pub(crate) certificate: Option<Arc<Result<Identity, IdentityError>>>,
    /// The fingerprint of that certificate.
    pub(crate) key: Option<quorate_tls::KeyFingerprint>,
    /// The state of the connection's reserved slot, or `None` if it has a common slot.
    pub(crate) reserved: Option<Arc<ReservedSlot>>,
}

/// Records how a connection in a reserved slot has been used.
#[derive(Debug, Default)]
pub(crate) struct ReservedSlot {
    /// True once a node or operator call has been made.
    pub(super) is_used: AtomicBool,
    /// True once a call has been rejected.
    pub(super) is_refused: AtomicBool,
}

impl Caller {
    /// Returns a caller on loopback with a common slot.
    #[cfg(test)]
    pub(crate) fn for_test(is_tls: bool, certificate: Option<Identity>) -> Caller {
        let remote = SocketAddr::from(([127, 0, 0, 1], 1));
        Caller {
            address: remote.ip(),
            remote,
            is_tls,
            certificate: certificate.map(Ok).map(Arc::new),
            key: None,
            reserved: None,
        }
    }

    /// Returns whether the connection's slot permits a call. A reserved slot permits only node and operator calls, and
    /// such a call lets the connection stay open.
    pub(super) fn may_call(&self, is_privileged: bool) -> bool {
        let Some(reserved) = &self.reserved else { return true };
        if is_privileged {
            reserved.is_used.store(true, Ordering::Relaxed);
        }
        is_privileged
    }

    /// Records that a call is being rejected. A connection in a reserved slot is closed soon afterward, unless it has
    /// made a node or operator call.
    pub(super) fn note_rejection(&self) {
        if let Some(reserved) = &self.reserved {
            reserved.is_refused.store(true, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use futures::StreamExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tonic::transport::server::Connected as _;

    use super::*;
    use crate::server::connection::{Connection, PREFACE_BYTES};

    async fn accept(connections: &mut Connections) -> Connection {
        connections.next().await.unwrap().into()
    }

    /// Returns a listener on which one address can get `per_address` common slots.
    async fn connections(per_address: usize) -> (Connections, SocketAddr) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        (Connections::new(listener, 2 * per_address), address)
    }

    #[tokio::test]
    async fn connection_over_the_limit_is_closed_until_a_slot_is_free() {
        let (mut connections, address) = connections(2).await;
        let mut clients = Vec::new();
        let mut accepted = Vec::new();
        // One address also gets half of the reserved slots.
        for _ in 0..2 + caps::RESERVED_CONNECTIONS / 2 {
            clients.push(TcpStream::connect(address).await.unwrap());
            accepted.push(accept(&mut connections).await);
        }
        let mut more = TcpStream::connect(address).await.unwrap();
        let closed = async { assert_eq!(more.read(&mut [0]).await.unwrap(), 0) };
        tokio::select! {
            () = closed => {}
            _ = connections.next() => panic!("a connection over the limit was accepted"),
        }
        accepted.pop();
        let _another = TcpStream::connect(address).await.unwrap();
        assert!(connections.next().await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn connection_without_a_preface_times_out() {
        let (mut connections, address) = connections(1).await;
        let mut client = TcpStream::connect(address).await.unwrap();
        let mut silent = accept(&mut connections).await;
        client.write_all(&[b'P'; PREFACE_BYTES - 1]).await.unwrap();
        let mut read = [0; PREFACE_BYTES];
        silent.read_exact(&mut read[..PREFACE_BYTES - 1]).await.unwrap();
        let error = silent.read(&mut read).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        drop(silent);

        let mut client = TcpStream::connect(address).await.unwrap();
        let mut active = accept(&mut connections).await;
        client.write_all(&[b'P'; PREFACE_BYTES]).await.unwrap();
        active.read_exact(&mut read).await.unwrap();
        let later = async {
            sleep(caps::PREFACE_TIMEOUT * 2).await;
            client.write_all(b"!").await.unwrap();
        };
        let (byte, ()) = tokio::join!(active.read_u8(), later);
        assert_eq!(byte.unwrap(), b'!');
    }

    #[tokio::test(start_paused = true)]
    async fn reserved_slots_serve_only_nodes_and_operators() {
        let (mut connections, address) = connections(1).await;
        let (mut ends, mut accepted) = (Vec::new(), Vec::new());
        for _ in 0..3 {
            ends.push(TcpStream::connect(address).await.unwrap());
            accepted.push(accept(&mut connections).await);
        }
        let [first, node, client] = &mut accepted[..] else { panic!("expected three connections") };
        assert!(first.connect_info().may_call(false));
        assert!(node.connect_info().may_call(true) && !node.connect_info().may_call(false));
        assert!(!client.connect_info().may_call(false));
        ends[2].write_all(&[b'P'; PREFACE_BYTES]).await.unwrap();
        client.read_exact(&mut [0; PREFACE_BYTES]).await.unwrap();
        assert_eq!(client.read(&mut [0]).await.unwrap_err().kind(), io::ErrorKind::TimedOut);
        let later = async {
            sleep(caps::RESERVED_CONNECTION_TIMEOUT * 2).await;
            ends[1].write_all(b"!").await.unwrap();
        };
        let (byte, ()) = tokio::join!(node.read_u8(), later);
        assert_eq!(byte.unwrap(), b'!');
    }

    #[tokio::test(start_paused = true)]
    async fn rejected_client_loses_its_reserved_slot_early() {
        let (mut connections, address) = connections(1).await;
        let _first = TcpStream::connect(address).await.unwrap();
        let _common = accept(&mut connections).await;
        let _client = TcpStream::connect(address).await.unwrap();
        let reserved = accept(&mut connections).await;
        let (start, caller) = (Instant::now(), reserved.connect_info());
        let (mut calls, mut answers) = tokio::io::split(reserved);
        let refused = async {
            caller.note_rejection();
            answers.flush().await.unwrap();
        };
        let (ended, ()) = tokio::join!(calls.read_u8(), refused);
        assert_eq!(ended.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert!(start.elapsed() < caps::RESERVED_CONNECTION_TIMEOUT);
    }
}
