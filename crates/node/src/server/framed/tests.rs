//! Tests of one framed connection over an in-memory pipe, with a handler that echoes each frame's tag.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use quorate_proto::framing::PREFACE;
use tokio::io::{AsyncWriteExt as _, DuplexStream, ReadBuf, duplex};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::*;
use crate::server::memory_budget::MemoryBudget;
use crate::server::per_address::PerAddressBudget;

const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
const PIPE_BYTES: usize = 8 << 10;
/// The memory budget, of which one address may use half.
const BUDGET_BYTES: usize = 2 << 20;

#[derive(Default)]
struct Echo(VecDeque<u64>);

impl FrameHandler for Echo {
    fn has_space(&self) -> bool {
        self.0.len() < caps::FRAMES_IN_FLIGHT
    }

    fn submit(&mut self, frame: &mut v1::Frame) {
        self.0.push_back(frame.tag);
    }

    fn poll_answer(&mut self, _: &mut Context<'_>) -> Poll<Option<v1::FrameAnswer>> {
        Poll::Ready(self.0.pop_front().map(|tag| v1::FrameAnswer { tag, ..v1::FrameAnswer::default() }))
    }
}

/// Counts the reads and writes that succeed.
struct Counted(DuplexStream, Arc<[AtomicUsize; 2]>);

impl AsyncRead for Counted {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let read = ready!(Pin::new(&mut self.0).poll_read(cx, buffer));
        self.1[0].fetch_add(1, Ordering::Relaxed);
        Poll::Ready(read)
    }
}

impl AsyncWrite for Counted {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.0).poll_write(cx, bytes));
        self.1[1].fetch_add(1, Ordering::Relaxed);
        Poll::Ready(written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

struct Server {
    task: JoinHandle<()>,
    budget: PerAddressBudget,
    calls: Arc<[AtomicUsize; 2]>,
}

impl Server {
    /// Serves one connection, and returns the client's end of it.
    fn start() -> (Server, DuplexStream) {
        Server::until(std::future::pending().boxed())
    }

    /// Like [`start`](Self::start), for a connection whose certificate is accepted until `ended` resolves.
    fn until(ended: BoxFuture<'static, Status>) -> (Server, DuplexStream) {
        let accept = async |request: Request<Body>| {
            let mut response = Response::new(Body::empty());
            let handler = Arc::new(|_| Box::new(Echo::default()) as _);
            response.extensions_mut().insert(Upgrade { call: request.extensions().clone(), handler });
            Ok(response)
        };
        let budget = PerAddressBudget::new(BUDGET_BYTES);
        let services = MemoryBudget::new(tower::service_fn(accept), budget.clone(), PerAddressBudget::new(0));
        let ((client, node), calls) = (duplex(PIPE_BYTES), Arc::default());
        let caller = Caller { address: ADDRESS, ..Caller::for_test(false, None) };
        let task = tokio::spawn(serve(Counted(node, Arc::clone(&calls)), caller, services, ended));
        (Server { task, budget, calls }, client)
    }

    async fn connected() -> (Server, Framed<DuplexStream>) {
        let (server, client) = Server::start();
        let mut client = Framed::new(client, 1024, Duration::from_secs(3600));
        client.request(&HeaderMap::new()).await.unwrap();
        (server, client)
    }

    /// Returns the number of reads and of writes since the last call.
    fn take_calls(&self) -> [usize; 2] {
        self.calls.each_ref().map(|calls| calls.swap(0, Ordering::Relaxed))
    }

    fn holds_less_than(&self, bytes: usize) -> bool {
        self.budget.empty_allotment(ADDRESS).resize(BUDGET_BYTES / 2 - bytes + 1)
    }
}

fn frame(tag: u64, key_bytes: usize) -> v1::Frame {
    v1::Frame { tag, keys: vec![0; key_bytes].into(), ..v1::Frame::default() }
}

/// Writes what is queued, and returns the tag of the next answer or the error that ends the connection.
async fn next_tag(client: &mut Framed<DuplexStream>) -> Result<u64, String> {
    let answer = poll_fn(|cx| {
        let answer = client.poll_receive::<v1::FrameAnswer>(cx);
        let _ = client.poll_flush(cx);
        answer
    });
    Ok(answer.await.map_err(|error| error.to_string())?.ok_or("ended")?.tag)
}

#[tokio::test(start_paused = true)]
async fn frames_that_arrive_together_take_one_read_and_one_write() {
    let (server, mut client) = Server::connected().await;
    for frames in [1, 1, 20, 1] {
        server.take_calls();
        (0..frames).for_each(|tag| client.send(&frame(tag, 20)));
        for tag in 0..frames {
            assert_eq!(next_tag(&mut client).await, Ok(tag));
        }
        assert_eq!(server.take_calls(), [1, 1]);
    }
}

#[tokio::test(start_paused = true)]
async fn client_that_reads_late_gets_backpressure_and_then_every_answer() {
    const FRAMES: u64 = 30_000;
    let (server, mut client) = Server::connected().await;
    (0..FRAMES).for_each(|tag| client.send(&frame(tag, 0)));
    assert!(timeout(Duration::from_secs(1), poll_fn(|cx| client.poll_flush(cx))).await.is_err());
    assert!(server.holds_less_than(8 * caps::FRAMED_UNSENT_BYTES) && !server.holds_less_than(1));
    for tag in 0..FRAMES {
        assert_eq!(next_tag(&mut client).await, Ok(tag));
    }
}

#[tokio::test(start_paused = true)]
async fn silent_client_is_disconnected_and_its_bytes_released() {
    let ((mut server, mut client), start) = (Server::connected().await, Instant::now());
    assert!(timeout(10 * caps::KEEPALIVE_INTERVAL, next_tag(&mut client)).await.is_err(), "pongs keep it open");
    let silent_since = start.elapsed();
    (&mut server.task).await.unwrap();
    assert!(start.elapsed() - silent_since <= 3 * caps::KEEPALIVE_INTERVAL);
    assert!(next_tag(&mut client).await.unwrap_err().starts_with("keepalive timed out"));
    assert!(server.holds_less_than(1));
}

#[tokio::test(start_paused = true)]
async fn idle_connection_is_closed_with_the_reason_when_its_certificate_ends() {
    let (lifetime, start) = (Duration::from_secs(1), Instant::now());
    let (_server, client) = Server::until(sleep(lifetime).map(|()| Status::unauthenticated("expired")).boxed());
    let mut client = Framed::new(client, 1024, Duration::from_secs(3600));
    client.request(&HeaderMap::new()).await.unwrap();
    client.send(&frame(1, 0));
    assert_eq!(next_tag(&mut client).await, Ok(1));
    assert_eq!((next_tag(&mut client).await, start.elapsed()), (Err("access refused: expired".to_owned()), lifetime));
}

#[tokio::test(start_paused = true)]
async fn stalled_handshake_times_out() {
    let ((server, mut client), start) = (Server::start(), Instant::now());
    client.write_all(PREFACE).await.unwrap();
    sleep(caps::PREFACE_TIMEOUT / 2).await;
    client.write_all(&[0, 0, 0, 0, 9, b'a']).await.unwrap();
    server.task.await.unwrap();
    assert_eq!(start.elapsed(), caps::PREFACE_TIMEOUT);
}

#[tokio::test(start_paused = true)]
async fn message_over_the_budget_closes_the_connection() {
    let (_server, mut client) = Server::connected().await;
    client.send(&frame(1, BUDGET_BYTES / 4));
    client.send(&frame(2, BUDGET_BYTES));
    assert_eq!(next_tag(&mut client).await, Ok(1));
    assert!(next_tag(&mut client).await.unwrap_err().contains("exhausted the per-address memory budget"));
}

#[tokio::test(start_paused = true)]
async fn frames_before_a_message_over_the_limit_are_answered() {
    let (_server, mut client) = Server::connected().await;
    client.send(&frame(1, 0));
    client.send(&frame(2, caps::CLIENT_MESSAGE_BYTES));
    assert_eq!(next_tag(&mut client).await, Ok(1));
    assert!(next_tag(&mut client).await.unwrap_err().ends_with("the limit is 4194304 bytes"));
}
