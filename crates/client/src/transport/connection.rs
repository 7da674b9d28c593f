//! A connection to a node, in plaintext or over TLS, which reports how the node first responded on it.
//!
//! The first response tells a live node from a hung one, because an HTTP/2 server sends its settings unprompted. It is
//! also where two refusals show: a rejected client certificate in TLS 1.3, and a TLS server's alert about plaintext.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use quorate_tls::rustls::pki_types::CertificateDer;
use quorate_tls::tokio_rustls::client::TlsStream;
use quorate_tls::{HandshakeError, Socket};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::oneshot;

/// The first bytes of a TLS alert. No HTTP/2 server starts with them.
const TLS_ALERT: [u8; 2] = [0x15, 0x03];

/// The certificates that a node presented, or `None` in plaintext.
pub(super) type Chain = Option<Vec<CertificateDer<'static>>>;

/// The result of a connection's first read.
pub(super) type FirstResponse = Result<Chain, HandshakeError>;

#[derive(Debug)]
pub(super) enum Stream {
    Plain(TcpStream),
    Tls(Box<TlsStream<Socket>>),
}

/// An open connection to a node.
#[derive(Debug)]
pub struct Connection {
    pub(super) stream: Stream,
    /// Dropped without a value if the connection ends before any response.
    pub(super) responded: Option<oneshot::Sender<FirstResponse>>,
}

impl Connection {
    /// Returns the certificates that the node has presented, or `None` in plaintext.
    #[doc(hidden)]
    pub fn certificates(&self) -> Chain {
        match &self.stream {
            Stream::Plain(_) => None,
            Stream::Tls(tls) => tls.get_ref().1.peer_certificates().map(<[_]>::to_vec),
        }
    }

    fn report_first_read(&mut self, read: Result<&[u8], &io::Error>) {
        let response = match (&self.stream, read) {
            (Stream::Plain(_), Err(_)) | (_, Ok([])) => return,
            (Stream::Plain(_), Ok(bytes)) if bytes.starts_with(&TLS_ALERT) => Err(HandshakeError::plaintext_to_tls()),
            (_, Ok(_)) => Ok(self.certificates()),
            (Stream::Tls(_), Err(error)) => Err(HandshakeError::from_client_io(error)),
        };
        if let Some(responded) = self.responded.take() {
            // The receiver is gone if nobody waits for the first response.
            drop(responded.send(response));
        }
    }

    /// Calls `write`. A node that refuses the connection closes it, so a write may fail before anything has read the
    /// node's reason. It is then read here.
    fn poll_writing<T>(
        &mut self,
        cx: &mut Context<'_>,
        write: impl FnOnce(Pin<&mut (dyn AsyncWrite + Unpin)>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let written = ready!(match &mut self.stream {
            Stream::Plain(tcp) => write(Pin::new(tcp), cx),
            Stream::Tls(tls) => write(Pin::new(&mut **tls), cx),
        });
        if written.is_err() && self.responded.is_some() {
            let _ = Pin::new(self).poll_read(cx, &mut ReadBuf::new(&mut [0; TLS_ALERT.len()]));
        }
        Poll::Ready(written)
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let read = match &mut self.stream {
            Stream::Plain(tcp) => ready!(Pin::new(tcp).poll_read(cx, buf)),
            Stream::Tls(tls) => match ready!(Pin::new(&mut **tls).poll_read(cx, buf)) {
                // A node that dies sends no `close_notify`. HTTP/2 and the framing detect truncation themselves.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
                read => read,
            },
        };
        if self.responded.is_some() {
            self.report_first_read(read.as_ref().map(|()| &buf.filled()[before..]));
        }
        Poll::Ready(read)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_writing(cx, |io, cx| io.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_writing(cx, |io, cx| io.poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_writing(cx, |io, cx| io.poll_flush(cx))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_writing(cx, |io, cx| io.poll_shutdown(cx))
    }
}
