//! A TCP proxy in front of a node, used to simulate network partitions on loopback.

use std::io;
use std::net::Ipv4Addr;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::faults::netns::Partition;

/// Forwards traffic in both directions. During a partition, connections stay open and new ones are accepted, but data
/// is held back. When the partition heals, the held data is delivered late.
pub struct Proxy {
    port: u16,
    partition: watch::Sender<Option<Partition>>,
    accepting: JoinHandle<()>,
}

impl Proxy {
    /// Starts a proxy to the loopback port `port`.
    ///
    /// # Errors
    ///
    /// Returns an error if no port is free.
    pub async fn to(port: u16) -> io::Result<Proxy> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let own = listener.local_addr()?.port();
        let partition = watch::Sender::new(None);
        let accepting = tokio::spawn(accept(listener, port, partition.clone()));
        Ok(Proxy { port: own, partition, accepting })
    }

    /// Returns the port on which the proxy listens.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Sets the partition, with directions as seen from the node. `None` heals it.
    pub fn partition(&self, partition: Option<Partition>) {
        self.partition.send_replace(partition);
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.accepting.abort();
    }
}

async fn accept(listener: TcpListener, to: u16, partition: watch::Sender<Option<Partition>>) {
    while let Ok((caller, _)) = listener.accept().await {
        tokio::spawn(join(caller, to, partition.subscribe()));
    }
}

async fn join(caller: TcpStream, to: u16, mut partition: watch::Receiver<Option<Partition>>) -> io::Result<()> {
    if partition.wait_for(|partition| !partition.is_some_and(Partition::drops_inbound)).await.is_err() {
        return Ok(());
    }
    let node = TcpStream::connect((Ipv4Addr::LOCALHOST, to)).await?;
    caller.set_nodelay(true)?;
    node.set_nodelay(true)?;
    let ((from_caller, to_caller), (from_node, to_node)) = (caller.into_split(), node.into_split());
    // If either side closes, close both.
    tokio::select! {
        ended = forward(from_caller, to_node, partition.clone(), Partition::drops_inbound) => ended,
        ended = forward(from_node, to_caller, partition, Partition::drops_outbound) => ended,
    }
}

async fn forward(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    mut partition: watch::Receiver<Option<Partition>>,
    stops: fn(Partition) -> bool,
) -> io::Result<()> {
    let mut buffer = vec![0; 64 << 10];
    loop {
        let read = from.read(&mut buffer).await?;
        if partition.wait_for(|partition| !partition.is_some_and(stops)).await.is_err() || read == 0 {
            return Ok(());
        }
        to.write_all(&buffer[..read]).await?;
    }
}
