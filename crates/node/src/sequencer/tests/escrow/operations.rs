//! Tests of frames with operations, and of the early answers around them.

use super::*;

fn override_of(policy: PolicyId, key: u64, limit: u64) -> ShardCommand {
    let mut value = Override::new("key");
    value.limit = Some(limit);
    ShardCommand::SetOverride { policy, key: fingerprint(key), value: value.into(), top_up: false }
}

fn adjust(policy: PolicyId, key: u64, units: i64) -> ShardCommand {
    ShardCommand::Adjust { policy, key: fingerprint(key), units, window: None }
}

impl Leader {
    /// Uses up key 1 of the policy without escrow, until its checks are denied without the log.
    async fn exhaust(&mut self) {
        (0..2).for_each(|_| self.send([exact(1)]));
        self.commit_all().await;
        assert_eq!(self.verdicts(), [Ok((true, 0)), Ok((false, 0))]);
        assert_eq!(self.early(exact(1)).await, Some((false, 0)));
    }
}

#[tokio::test(start_paused = true)]
async fn check_is_not_denied_early_past_an_operation_that_helps_it() {
    let reset = ShardCommand::ResetAndCount { policy: EXACT, key: fingerprint(1) };
    for operation in [override_of(EXACT, 1, 2), adjust(EXACT, 1, -1), reset] {
        let mut leader = Leader::closed().await;
        leader.exhaust().await;
        leader.send([operation.clone()]);
        leader.settle().await;
        assert_eq!(leader.early(exact(1)).await, None, "{operation:?}");
        assert_eq!(leader.commit_all().await, ["operations", "batch"]);
        assert_eq!(verdict(&leader.outcomes().remove(1).unwrap()), (true, 0), "{operation:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn check_sees_an_earlier_operation_of_its_own_frame() {
    let mut leader = Leader::closed().await;
    leader.exhaust().await;
    leader.send([adjust(EXACT, 1, -1), exact(1)]);
    assert_eq!(leader.commit_all().await, ["operations"]);
    let answers = leader.harness.reply().await.outcome.unwrap();
    assert_eq!(answers.iter().map(verdict).collect::<Vec<_>>(), [(true, 1), (true, 0)]);
}

#[tokio::test(start_paused = true)]
async fn check_is_not_granted_early_past_an_operation_that_takes_its_allowance() {
    for operation in [override_of(ESCROWED, 1, 0), adjust(ESCROWED, 1, LIMIT as i64)] {
        let mut leader = Leader::open().await;
        leader.send([operation.clone()]);
        assert_eq!(leader.early(check(1, 1)).await, None, "{operation:?}");
        assert!(leader.commit_all().await.iter().all(|kind| *kind == "steps"));
        assert_eq!(verdict(&leader.outcomes().remove(1).unwrap()), (false, 0), "{operation:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn denial_that_starts_a_block_is_logged_and_later_ones_are_not() {
    let mut leader = Leader::closed().await;
    leader.exhaust().await;
    let mut policies = without_options();
    policies[1].block_for = Some(Micros(10 * 86_400_000_000));
    leader.policies.send_replace(PolicyDefs::new(PolicyVersion(2), policies));
    assert_eq!(leader.commit_all().await, ["policies"]);

    assert_eq!(leader.early(exact(1)).await, None);
    assert_eq!(leader.commit_all().await, ["batch"]);
    assert_eq!(leader.verdicts(), [Ok((false, 0))]);
    let Some(Answer::Decision(blocked)) = leader.ask(exact(1)).await.map(|result| result.answer) else {
        panic!("a blocked key is denied at once");
    };
    assert!(blocked.retry_after > Some(Micros(9 * 86_400_000_000)), "{blocked:?}");
}
