//! Tells TLS from plaintext by a connection's first byte, and performs the node's side of the TLS handshake.
//!
//! Callers are not authenticated yet, so a handshake is bounded in time, in [bytes](caps::TLS_HANDSHAKE_BYTES) and in
//! [number](caps::TLS_HANDSHAKES). At that number, an old handshake is evicted rather than the new one refused, so
//! stalled handshakes cannot lock out anyone, not even callers at the same address.

use std::collections::{HashMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};

use quorate_http::unserved::{Reason, Unserved};
use quorate_tls::rustls::ServerConfig;
use quorate_tls::tokio_rustls::TlsAcceptor;
use quorate_tls::tokio_rustls::server::TlsStream;
use quorate_tls::{HandshakeError, Identity, Socket, Tls};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout, timeout_at};

use super::connection::Connection;
use super::connections::Accepted;
use crate::caps;
use crate::mutex::locked;
use crate::tls::{Chain, NodeTls, key_of};

/// The first byte of a TLS connection: the content type of a handshake record (RFC 8446, section 5.1).
const HANDSHAKE_RECORD: u8 = 22;

/// The reason why a handshake did not complete.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("{0}")]
    Tls(HandshakeError, Reason),
    #[error("the caller sent more than {} bytes; use a shorter certificate chain", caps::TLS_HANDSHAKE_BYTES)]
    TooLong,
    #[error("the caller did not complete it in time")]
    TimedOut,
    #[error("it was evicted, because {} others are in progress", caps::TLS_HANDSHAKES)]
    Evicted,
}

/// The handshakes of one listener.
pub(super) struct Handshakes {
    tls: NodeTls,
    unserved: Arc<Unserved>,
    in_progress: Mutex<InProgress>,
    /// The time of the last warning.
    warned_at: Mutex<Option<Instant>>,
}

/// The address of each handshake, oldest first, with a sender that evicts the handshake when it is dropped. The senders
/// of finished handshakes are closed.
#[derive(Default)]
struct InProgress(VecDeque<(IpAddr, oneshot::Sender<()>)>);

impl InProgress {
    /// Adds a handshake to at most `limit`. The receiver resolves if it is evicted.
    fn add(&mut self, address: IpAddr, limit: usize) -> oneshot::Receiver<()> {
        if self.0.len() >= limit {
            self.0.retain(|(_, sender)| !sender.is_closed());
        }
        if self.0.len() >= limit {
            let mut counts = HashMap::<IpAddr, usize>::new();
            self.0.iter().for_each(|(address, _)| *counts.entry(*address).or_default() += 1);
            let most = counts.values().max();
            let oldest = self.0.iter().position(|(address, _)| counts.get(address) == most);
            self.0.remove(oldest.unwrap_or_default());
        }
        let (sender, evicted) = oneshot::channel();
        self.0.push_back((address, sender));
        evicted
    }
}

impl Handshakes {
    pub(super) fn new(tls: NodeTls, unserved: Arc<Unserved>) -> Handshakes {
        Handshakes { tls, unserved, in_progress: Mutex::default(), warned_at: Mutex::default() }
    }

    /// Performs the TLS handshake if the caller starts one and the node has certificates. Returns the connection with
    /// the caller's verified certificates, or `None` if it has failed.
    pub(super) async fn negotiate(&self, accepted: Accepted) -> Option<(Connection, Option<Chain>)> {
        if !self.tls.is_enabled() || first_byte(&accepted).await? != HANDSHAKE_RECORD {
            return Some((accepted.into(), None));
        }
        let Accepted { stream, mut caller, slot, deadline } = accepted;
        let config = self.tls.certificates().and_then(Tls::server_config)?;
        let evicted = locked(&self.in_progress).add(caller.address, caps::TLS_HANDSHAKES);
        let stream = tokio::select! {
            // Boxed, so that the task of every connection does not keep this much memory.
            done = timeout_at(deadline, Box::pin(accept(config, stream))) => done.unwrap_or(Err(Failure::TimedOut)),
            _ = evicted => Err(Failure::Evicted),
        };
        let stream = stream.inspect_err(|failure| self.report(caller.remote, failure)).ok()?;
        let chain = stream.get_ref().1.peer_certificates().map(<[_]>::to_vec);
        caller.is_tls = true;
        caller.certificate = chain.iter().flatten().next().map(|leaf| Arc::new(Identity::from_certificate(leaf)));
        caller.key = chain.as_ref().and_then(key_of);
        Some((Connection::new(stream, caller, slot, deadline), chain))
    }

    /// Counts a failure, and logs a rate-limited warning unless the caller merely went away.
    fn report(&self, from: SocketAddr, failure: &Failure) {
        self.tls.count_handshake_failure();
        let reason = match failure {
            Failure::Tls(_, reason) => *reason,
            Failure::TooLong | Failure::TimedOut | Failure::Evicted => Reason::Unauthenticated,
        };
        self.unserved.add(reason, 1, &format!("from {}: {failure}", from.ip()));
        let is_notable = !matches!(failure, Failure::Tls(error, _) if !error.is_refusal());
        let mut warned_at = locked(&self.warned_at);
        if is_notable && warned_at.is_none_or(|at| at.elapsed() >= caps::TLS_FAILURE_LOG_INTERVAL) {
            *warned_at = Some(Instant::now());
            tracing::warn!(%from, "a TLS handshake failed: {failure}");
        } else {
            tracing::debug!(%from, "a TLS handshake failed: {failure}");
        }
    }
}

/// Waits for the connection's first byte, without consuming it.
async fn first_byte(accepted: &Accepted) -> Option<u8> {
    let mut byte = [0];
    let peeked = timeout_at(accepted.deadline, accepted.stream.peek(&mut byte)).await;
    matches!(peeked, Ok(Ok(1))).then_some(byte[0])
}

async fn accept(config: Arc<ServerConfig>, stream: TcpStream) -> Result<Box<TlsStream<Socket>>, Failure> {
    let mut socket = Socket::new(stream);
    socket.set_read_limit(Some(caps::TLS_HANDSHAKE_BYTES));
    match TlsAcceptor::from(config).accept(socket).into_fallible().await {
        Ok(mut stream) => {
            stream.get_mut().0.set_read_limit(None);
            Ok(Box::new(stream))
        }
        Err((_, socket)) if socket.read_limit() == Some(0) => Err(Failure::TooLong),
        Err((error, mut socket)) => {
            // The alert has been written. Closing a socket with unread data would reset the connection.
            let _ = socket.shutdown().await;
            let _ = timeout(caps::TLS_ALERT_GRACE, tokio::io::copy(&mut socket, &mut tokio::io::sink())).await;
            Err(Failure::Tls(HandshakeError::from_server_io(&error), Reason::of_handshake(&error)))
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt as _;
    use quorate_tls::issue;
    use tokio::net::TcpListener;
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;
    use crate::server::connections::Connections;
    use crate::settings::{Auth, SecuritySettings};

    #[tokio::test]
    async fn stalled_handshake_times_out_and_is_counted() {
        let dir = tempfile::tempdir().unwrap();
        issue::init(dir.path()).unwrap().node("a", &["a"]).unwrap().write(dir.path(), "a").unwrap();
        let [ca, cert, key] = ["ca.crt", "a.crt", "a.key"].map(|file| dir.path().join(file));
        let tls = NodeTls::load(&SecuritySettings::new(ca, cert, key, Auth::Required), "a:1").unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        client.write_all(&[HANDSHAKE_RECORD, 3, 1]).await.unwrap();
        let accepted = Connections::new(listener, 2).next().await.unwrap();
        accepted.stream.readable().await.unwrap();
        let deadline = accepted.deadline;
        tokio::time::pause();
        assert!(Handshakes::new(tls.clone(), Arc::default()).negotiate(accepted).await.is_none());
        assert!((deadline..deadline + caps::PREFACE_TIMEOUT).contains(&Instant::now()));
        assert_eq!(tls.reading().unwrap().handshake_failures, 1);
    }

    #[test]
    fn oldest_handshake_of_the_busiest_address_is_evicted() {
        let mut in_progress = InProgress::default();
        let mut add = |host: u8| in_progress.add([192, 0, 2, host].into(), 3);
        let is_evicted = |handshake: &mut oneshot::Receiver<()>| handshake.try_recv() == Err(TryRecvError::Closed);
        let mut open = vec![add(1), add(2)];
        // Finished handshakes do not count.
        (0..10).for_each(|_| drop(add(3)));
        open.push(add(2));
        assert!(!open.iter_mut().any(is_evicted));
        open.extend([add(2), add(4)]);
        assert_eq!(open.iter_mut().map(is_evicted).collect::<Vec<_>>(), [false, true, true, false, false]);
    }
}
