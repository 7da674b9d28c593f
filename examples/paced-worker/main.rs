//! Workers that share the rate limit of a fragile API, no matter how many workers run on how many machines.
//!
//! A leaky bucket assigns each call a slot in one shared queue, and the worker waits for its slot. If the queue is
//! full, the worker backs off for the time that the denial specifies.

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "examples print their output")]

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use quorate_client::{Client, ErrorKind};
use quorate_examples::Shutdown;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// The longest that a worker waits in the queue. If the wait would be longer, it prints a message and backs off first.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(30);

/// Waits until the next call may be made.
async fn turn(client: &Client) -> Result<(), Box<dyn Error + Send + Sync>> {
    loop {
        match client.acquire("fragile-api", "partner").deadline(QUEUE_TIMEOUT).await {
            Ok(turn) if turn.allowed => return Ok(()),
            Ok(busy) => {
                println!("no turn within {QUEUE_TIMEOUT:?}; it would take {:?}", busy.retry_after);
                // Back off until the remaining wait fits within the timeout.
                let pause = busy.retry_after.map_or(QUEUE_TIMEOUT, |needed| needed.saturating_sub(QUEUE_TIMEOUT));
                sleep(pause.max(Duration::from_secs(1))).await;
            }
            // The failed call may have taken a slot. Wasting that slot is better than calling the API too fast.
            Err(error) if error.kind().is_transient() => {
                println!("{error}; retrying in one second");
                sleep(Duration::from_secs(1)).await;
            }
            Err(error) if error.kind() == ErrorKind::UnknownPolicy => {
                return Err(format!("{error}: quorate policy apply -f examples/paced-worker/policies.toml").into());
            }
            Err(error) => return Err(error.into()),
        }
    }
}

async fn work(
    name: usize,
    client: Client,
    next: Arc<AtomicUsize>,
    jobs: usize,
    done: mpsc::UnboundedSender<Instant>,
    shutdown: Shutdown,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    loop {
        // Claim the next job number.
        let job = next.fetch_add(1, Ordering::Relaxed);
        if job > jobs {
            return Ok(());
        }
        // On shutdown, a worker finishes a call in progress but gives up a slot that it is still waiting for.
        tokio::select! {
            result = turn(&client) => result?,
            () = shutdown.requested() => return Ok(()),
        }
        let called = Instant::now();
        println!("worker {name} calls for job {job}");
        // The real API call would go here. Its duration does not affect the pacing.
        sleep(Duration::from_millis(300)).await;
        done.send(called)?;
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error + Send + Sync>> {
    tracing_subscriber::fmt().init();
    let mut numbers = std::env::args().skip(1).map(|text| text.parse::<usize>());
    let jobs = numbers.next().unwrap_or(Ok(25))?;
    let workers = numbers.next().unwrap_or(Ok(4))?;
    let endpoints = std::env::var("QUORATE_ENDPOINTS").unwrap_or_else(|_| "127.0.0.1:7600".into());
    let client = Client::builder().endpoints([endpoints]).connect().await?;

    let shutdown = Shutdown::listen()?;
    let next = Arc::new(AtomicUsize::new(1));
    let (done, mut calls) = mpsc::unbounded_channel();
    let mut tasks = JoinSet::new();
    for name in 1..=workers {
        tasks.spawn(work(name, client.clone(), next.clone(), jobs, done.clone(), shutdown.clone()));
    }
    drop(done);
    let all_jobs = async {
        while let Some(worker) = tasks.join_next().await {
            worker??;
        }
        Ok::<_, Box<dyn Error + Send + Sync>>(())
    };
    let ended = shutdown.finish(all_jobs).await;
    // If a worker failed, cancel the ones that are still waiting. Closing the client then refunds their queue slots.
    tasks.shutdown().await;

    let mut times = Vec::new();
    while let Some(at) = calls.recv().await {
        times.push(at);
    }
    times.sort();
    if let (Some(first), Some(last)) = (times.first(), times.last()) {
        let span = last.duration_since(*first);
        let gaps = times.windows(2).map(|pair| pair[1].duration_since(pair[0]));
        println!("{} calls in {span:?}; the closest two {:?} apart", times.len(), gaps.min().unwrap_or_default());
    }
    client.close().await;
    ended
}

#[cfg(test)]
mod tests {
    use quorate_client::testing::FakeCluster;
    use tokio::task::yield_now;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn worker_backs_off_if_the_queue_is_longer_than_its_timeout() {
        let slow = include_str!("policies.toml").replace("5/s", "1/m");
        let cluster = FakeCluster::builder().toml(&slow).follow_tokio_time().build().unwrap();
        let client = cluster.connect().await.unwrap();
        assert!(client.check("fragile-api", "partner").await.unwrap().allowed);
        let began = Instant::now();
        let worker = tokio::spawn(async move { turn(&client).await });
        // Yielding does not advance the paused clock, so the worker can only make its first attempt.
        for _ in 0..1_000 {
            yield_now().await;
        }
        assert_eq!(cluster.asked("fragile-api", "partner"), 2, "the granted check, plus one attempt by the worker");
        worker.await.unwrap().unwrap();
        assert!(began.elapsed() >= Duration::from_secs(59), "{:?}", began.elapsed());
    }
}
