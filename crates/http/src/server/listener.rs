//! TCP and Unix sockets that accept connections.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpSocket, UnixListener, UnixStream, lookup_host};

use super::address::Address;
use crate::caps;
use crate::error::Error;

pub trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

pub(super) type Stream = Box<dyn Io>;

pub enum Listener {
    Tcp(TcpListener),
    /// A Unix socket and its file, which is removed with it.
    Unix(UnixListener, PathBuf),
}

/// Listens on `address`, with an accept queue that holds a fleet of clients that connect at once.
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    listen_with(socket, address)
}

fn listen_with(socket: TcpSocket, address: SocketAddr) -> io::Result<TcpListener> {
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(caps::BACKLOG)
}

impl Listener {
    /// Listens on `address`. `setting` names the variables that chose it.
    pub async fn tcp(address: &Address, setting: &'static str) -> Result<Listener, Error> {
        let bound = async {
            let found = lookup_host((address.host.as_str(), address.port)).await?.min_by_key(SocketAddr::is_ipv6);
            listen(found.ok_or_else(|| io::Error::other("the host has no address"))?)
        };
        bound.await.map(Listener::Tcp).map_err(|source| Error::Listen { address: address.to_string(), setting, source })
    }

    /// Like [`tcp`](Self::tcp), but takes `0.0.0.0` for all addresses of both families, if the machine has IPv6.
    pub async fn dual_stack(address: &Address, setting: &'static str) -> Result<Listener, Error> {
        let bind = || {
            let socket = TcpSocket::new_v6()?;
            socket2::SockRef::from(&socket).set_only_v6(false)?;
            listen_with(socket, (Ipv6Addr::UNSPECIFIED, address.port).into())
        };
        match (address.host == "0.0.0.0").then(bind) {
            Some(Ok(listener)) => Ok(Listener::Tcp(listener)),
            _ => Listener::tcp(address, setting).await,
        }
    }

    /// Listens on a Unix socket, replacing one that a crashed process has left behind.
    pub async fn unix(path: &Path, setting: &'static str) -> Result<Listener, Error> {
        let failed = |source| Error::Listen { address: path.display().to_string(), setting, source };
        if path.symlink_metadata().is_ok_and(|found| found.file_type().is_socket())
            && UnixStream::connect(path).await.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
        {
            fs::remove_file(path).map_err(failed)?;
        }
        Ok(Listener::Unix(UnixListener::bind(path).map_err(failed)?, path.to_owned()))
    }

    /// Returns the next connection, and its peer's address if it has one.
    pub(super) async fn accept(&self) -> io::Result<(Stream, Option<SocketAddr>)> {
        match self {
            Listener::Tcp(listener) => {
                let (stream, peer) = listener.accept().await?;
                // This fails only if the peer has left, which the first read reports.
                let _ = stream.set_nodelay(true);
                Ok((Box::new(stream), Some(peer)))
            }
            Listener::Unix(listener, _) => Ok((Box::new(listener.accept().await?.0), None)),
        }
    }
}

impl fmt::Display for Listener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Listener::Tcp(listener) => listener.local_addr().unwrap_or((Ipv4Addr::UNSPECIFIED, 0).into()).fmt(f),
            Listener::Unix(_, path) => path.display().fmt(f),
        }
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        if let Listener::Unix(_, path) = self {
            // The next start replaces a file that stays.
            let _ = fs::remove_file(path);
        }
    }
}
