//! Measures checks that the client answers without contacting the cluster. Run `cargo bench -p quorate-client --bench
//! unasked` for CPU time, or add `-- --instructions` for instruction counts.
//!
//! The cases are a cached denial (of one limit and of two), and a check while the shard's circuit breaker is open, for
//! each `on_unavailable` setting. A round trip to the in-memory cluster serves as the baseline. Prints the minimum and
//! the median of the rounds, on one thread.

#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "benchmark code")]

mod cost;

use std::hint::black_box;
use std::time::Duration;

use cost::Costs;
use quorate_client::testing::FakeCluster;
use quorate_client::{Client, DecidedBy, limit};
use tokio::time::Instant;

const TIMES: u32 = 200_000;
/// Deadline of the checks that do reach the cluster. It is long because callgrind and busy machines are slow.
const PATIENCE: Duration = Duration::from_secs(60);
const KEY: &str = "customer-4711/endpoint-12";
const POLICIES: &str = r#"
[[policy]]
name = "per-user"
algorithm = "fixed_window"
limit = 1
window = "1h"
[[policy]]
name = "closed"
algorithm = "token_bucket"
capacity = 1000000
refill = "1000000/s"
on_unavailable = "fail_closed"
[[policy]]
name = "open"
algorithm = "token_bucket"
capacity = 1000000
refill = "1000000/s"
on_unavailable = "fail_open"
[[policy]]
name = "local"
algorithm = "token_bucket"
capacity = 1000000000
refill = "1000000/s"
on_unavailable = "local"
share = 0.5
"#;

fn main() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let costs = Costs::asked();
    runtime.block_on(async {
        let cluster = FakeCluster::builder().toml(POLICIES).shards(1).build().unwrap();
        let remembering = Client::builder().remember_denials(Duration::from_secs(3_600));
        let client = cluster.connect_with(remembering).await.unwrap();
        let pair = [limit("per-user", "{acme}"), limit("per-user", "{acme}/7")];
        for allowed in [true, false] {
            assert_eq!(client.check("per-user", KEY).deadline(PATIENCE).await.unwrap().allowed, allowed);
            assert_eq!(client.check_all(pair.clone()).deadline(PATIENCE).await.unwrap().allowed, allowed);
        }
        tell(&costs, "round trip, in memory", TIMES / 50, || async {
            let _ = black_box(client.peek("per-user", KEY).deadline(PATIENCE).await.unwrap());
        })
        .await;
        tell(&costs, "cached denial, one limit", TIMES, || async {
            assert!(black_box(client.check("per-user", KEY).await.unwrap()).remembered);
        })
        .await;
        tell(&costs, "cached denial, two limits", TIMES, || async {
            assert!(black_box(client.check_all(pair.clone()).await.unwrap()).remembered);
        })
        .await;

        cluster.hang();
        breaker_opens(&client).await;
        tell(&costs, "breaker open, fail_closed", TIMES, || async {
            assert!(black_box(client.check("closed", KEY).await).unwrap_err().kind().is_unavailable());
        })
        .await;
        for (policy, by) in [("open", DecidedBy::FailOpen), ("local", DecidedBy::Local)] {
            let what = format!("breaker open, {by}");
            tell(&costs, &what, TIMES, || async {
                assert_eq!(black_box(client.check(policy, KEY).await.unwrap()).decided_by, by);
            })
            .await;
        }
    });
}

/// Sends checks until one fails immediately, which means that the circuit breaker is open.
async fn breaker_opens(client: &Client) {
    loop {
        let asked = Instant::now();
        let refused = client.check("closed", KEY).await.unwrap_err();
        if refused.kind().is_unavailable() && asked.elapsed() < Duration::from_micros(100) {
            return;
        }
    }
}

async fn tell<F: Future<Output = ()>>(costs: &Costs, what: &str, times: u32, mut once: impl FnMut() -> F) {
    let mut all = Vec::new();
    for _ in 0..costs.rounds() {
        all.push(costs.each(what, times, &mut once).await);
    }
    all.sort_unstable();
    println!("{what}: {} {}, median {}", all[0], costs.unit(), all[all.len() / 2]);
}
