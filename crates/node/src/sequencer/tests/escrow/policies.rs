//! Tests of which policies an opening covers.

use super::*;

fn other(key: u64) -> ShardCommand {
    ShardCommand::Check(check_of(ALSO_ESCROWED, key, 1))
}

impl Leader {
    /// Sends the commands of `frames` every 100 ms for `millis`. Returns how many of the last round were answered
    /// early, and the openings and closes.
    async fn keep_busy(&mut self, millis: u64, frames: fn(u64) -> Vec<ShardCommand>) -> (usize, Vec<&'static str>) {
        let (mut early, mut entries) = (0, Vec::new());
        for round in 0..millis / 100 {
            self.outcomes();
            frames(1_000 + round).into_iter().for_each(|command| self.send([command]));
            self.settle().await;
            early = self.outcomes().len();
            entries.extend(self.run(100).await.into_iter().filter(|kind| ["open", "close"].contains(kind)));
        }
        self.outcomes();
        (early, entries)
    }

    /// Fails over, and returns the units that an unused key is then short of under each policy with escrow.
    async fn crash(&self) -> [u64; 2] {
        self.fail_over().await;
        self.run(700).await;
        let state = &self.fake.inner().state;
        let status = |policy| state.inspect().key_status(state.stamp(), policy, fingerprint(0)).unwrap();
        [ESCROWED, ALSO_ESCROWED].map(|policy| LIMIT - status(policy).remaining)
    }
}

#[tokio::test(start_paused = true)]
async fn policy_without_traffic_forfeits_nothing() {
    let mut leader = Leader::open().await;
    assert_eq!(leader.early(other(1)).await, None);
    assert_eq!(leader.keep_busy(1_500, |key| vec![check(key, 1)]).await, (1, vec![]), "one check is no demand");
    assert_eq!(leader.crash().await, [ESCROW, 0]);
}

#[tokio::test(start_paused = true)]
async fn policy_joins_a_busy_escrow_and_leaves_it_when_idle() {
    let mut leader = Leader::open().await;
    assert_eq!(leader.keep_busy(2_000, |key| vec![check(key, 1), other(key)]).await, (2, vec!["close", "open"]));
    assert_eq!(leader.keep_busy(2_000, |key| vec![other(key)]).await, (1, vec!["close", "open"]));
    assert_eq!(leader.early(check(1, 1)).await, None);
    assert_eq!(leader.crash().await, [0, ESCROW]);
}

#[tokio::test(start_paused = true)]
async fn policy_waits_for_commits_after_three_forfeits_while_another_goes_on() {
    let mut leader = Leader::closed().await;
    for crashes in 1..=3 {
        assert_eq!(leader.create_demand().await, ["batch", "open"]);
        assert_eq!(leader.crash().await, [crashes * ESCROW, 0]);
    }
    assert_eq!(leader.keep_busy(1_000, |key| vec![check(key, 1), other(key)]).await, (1, vec!["open"]));
    assert_eq!(leader.crash().await, [3 * ESCROW, ESCROW]);
}
