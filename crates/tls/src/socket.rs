//! The socket under a TLS stream.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// A TCP stream that carries TLS records.
///
/// rustls always writes vectored, although it usually has one record. This sends a single record with `send`, which
/// costs less than `writev` because it bypasses the kernel's file layer.
#[derive(Debug)]
pub struct Socket {
    tcp: TcpStream,
    read_limit: Option<u64>,
}

impl Socket {
    /// Wraps `tcp`, without a read limit.
    pub fn new(tcp: TcpStream) -> Socket {
        Socket { tcp, read_limit: None }
    }

    /// Sets the number of bytes after which the input ends. A server bounds a handshake with this.
    pub fn set_read_limit(&mut self, bytes: Option<u64>) {
        self.read_limit = bytes;
    }

    /// Returns the number of bytes that may still be read, if there is a limit.
    pub fn read_limit(&self) -> Option<u64> {
        self.read_limit
    }
}

impl AsyncRead for Socket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Socket { tcp, read_limit } = &mut *self;
        let Some(limit) = read_limit else { return Pin::new(tcp).poll_read(cx, buffer) };
        let mut limited = tcp.take(*limit);
        ready!(Pin::new(&mut limited).poll_read(cx, buffer))?;
        *limit = limited.limit();
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.tcp).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match slices {
            [only] => self.poll_write(cx, only),
            _ => Pin::new(&mut self.tcp).poll_write_vectored(cx, slices),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn input_ends_at_the_limit_and_continues_when_it_is_lifted() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut near = Socket::new(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap());
        let mut far = Socket::new(listener.accept().await.unwrap().0);
        assert_eq!(near.write_vectored(&[IoSlice::new(b"one ")]).await.unwrap(), 4);
        assert_eq!(near.write_vectored(&[IoSlice::new(b"two "), IoSlice::new(b"three")]).await.unwrap(), 9);
        near.shutdown().await.unwrap();
        let mut read = async |limit| {
            let mut text = String::new();
            far.set_read_limit(limit);
            far.read_to_string(&mut text).await.unwrap();
            (text, far.read_limit())
        };
        assert_eq!(read(Some(6)).await, ("one tw".to_owned(), Some(0)));
        assert_eq!(read(None).await, ("o three".to_owned(), None));
    }
}
