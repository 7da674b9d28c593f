//! A TCP proxy in front of a node, used to simulate network partitions on loopback.

use std::io;
use std::net::Ipv4Addr;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::lab::Cut;

/// Forwards traffic in both directions. During a partition, connections stay open and new ones are accepted, but data
/// is held back. When the partition heals, the held data is delivered late.
pub struct Link {
    port: u16,
    cut: watch::Sender<Option<Cut>>,
    accepting: JoinHandle<()>,
}

impl Link {
    /// Starts a proxy to the loopback port `port`.
    ///
    /// # Errors
    ///
    /// Returns an error if no port is free.
    pub async fn to(port: u16) -> io::Result<Link> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let own = listener.local_addr()?.port();
        let cut = watch::Sender::new(None);
        let accepting = tokio::spawn(accept(listener, port, cut.clone()));
        Ok(Link { port: own, cut, accepting })
    }

    /// Returns the port on which the proxy listens.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Sets the partition, with directions as seen from the node. `None` heals it.
    pub fn cut(&self, cut: Option<Cut>) {
        self.cut.send_replace(cut);
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.accepting.abort();
    }
}

async fn accept(listener: TcpListener, to: u16, cut: watch::Sender<Option<Cut>>) {
    while let Ok((caller, _)) = listener.accept().await {
        tokio::spawn(join(caller, to, cut.subscribe()));
    }
}

async fn join(caller: TcpStream, to: u16, mut cut: watch::Receiver<Option<Cut>>) -> io::Result<()> {
    if cut.wait_for(|cut| !cut.is_some_and(Cut::is_deaf)).await.is_err() {
        return Ok(());
    }
    let node = TcpStream::connect((Ipv4Addr::LOCALHOST, to)).await?;
    caller.set_nodelay(true)?;
    node.set_nodelay(true)?;
    let ((from_caller, to_caller), (from_node, to_node)) = (caller.into_split(), node.into_split());
    // If either side closes, close both.
    tokio::select! {
        ended = hand_on(from_caller, to_node, cut.clone(), Cut::is_deaf) => ended,
        ended = hand_on(from_node, to_caller, cut, Cut::is_mute) => ended,
    }
}

async fn hand_on(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    mut cut: watch::Receiver<Option<Cut>>,
    stops: fn(Cut) -> bool,
) -> io::Result<()> {
    let mut buffer = vec![0; 64 << 10];
    loop {
        let read = from.read(&mut buffer).await?;
        if cut.wait_for(|cut| !cut.is_some_and(stops)).await.is_err() || read == 0 {
            return Ok(());
        }
        to.write_all(&buffer[..read]).await?;
    }
}
