//! Sends a fixed number of concurrent checks over many keys, and counts the grants.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::stream::{self, StreamExt};
use quorate_client::{Client, Receipt};

/// Deadline of each check. Longer than any failover in these tests, so every check gets a decision.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The results of a batch of checks.
#[derive(Default)]
pub struct Tally {
    /// Number of granted checks per key.
    pub granted: BTreeMap<String, u64>,
    /// The receipts of all grants, as shard, index and ordinal. They must be distinct.
    pub receipts: BTreeSet<(u32, u64, u32)>,
    /// Error messages of the checks that got no decision.
    pub failed: Vec<String>,
}

impl Tally {
    fn add(&mut self, key: String, receipt: &Receipt) {
        *self.granted.entry(key).or_default() += 1;
        let fresh = self.receipts.insert((receipt.shard.0, receipt.index.0, receipt.place));
        assert!(fresh, "two granted checks have the same receipt: {receipt:?}");
    }

    /// Adds the results in `other` to this tally.
    pub fn merge(&mut self, other: Tally) {
        for (key, count) in other.granted {
            *self.granted.entry(key).or_default() += count;
        }
        for receipt in other.receipts {
            assert!(self.receipts.insert(receipt), "two clients were granted one receipt: {receipt:?}");
        }
        self.failed.extend(other.failed);
    }
}

/// Checks every key `each` times, with the keys interleaved and at most `callers` checks in flight.
pub async fn ask(client: &Client, policy: &str, keys: &[String], each: usize, callers: usize) -> Tally {
    let asked: Vec<String> = (0..each).flat_map(|_| keys.to_vec()).collect();
    let answers = stream::iter(asked).map(|key| async move {
        let answer = client.check(policy, &key).deadline(TIMEOUT).await;
        (key, answer)
    });
    let fold = |mut tally: Tally, (key, answer): (String, Result<quorate_client::Decision, quorate_client::Error>)| async move {
        match answer {
            Ok(decision) if decision.allowed => tally.add(key, &decision.receipt),
            Ok(_) => {}
            Err(error) => tally.failed.push(format!("{key}: {error}")),
        }
        tally
    };
    answers.buffer_unordered(callers).fold(Tally::default(), fold).await
}
