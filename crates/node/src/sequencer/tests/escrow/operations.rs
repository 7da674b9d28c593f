//! Tests of frames with operations, and of the early answers around them.

use super::*;

fn override_of(policy: PolicyId, key: u64, limit: u64) -> Operation {
    let mut value = Override::new("key");
    value.limit = Some(limit);
    Operation::SetOverride { policy, key: fingerprint(key), value: value.into(), top_up: false }
}

fn adjust(policy: PolicyId, key: u64, units: i64) -> Operation {
    Operation::Adjust { policy, key: fingerprint(key), units }
}

impl Leader {
    fn operate(&self, operation: Operation) {
        self.sequencer.submit_with_operations(self.frame([]), vec![(0, operation)]);
    }

    /// Uses up key 1 of the policy without escrow, until its checks are denied without the log.
    async fn exhaust(&mut self) {
        (0..2).for_each(|_| self.send([exact(1)]));
        self.commit_all().await;
        assert_eq!(self.verdicts(), [Ok((true, 0)), Ok((false, 0))]);
        assert_eq!(self.early(exact(1)).await, Some((false, 0)));
    }
}

#[tokio::test(start_paused = true)]
async fn operations_are_refused_below_version_3_and_the_rest_of_the_frame_is_decided() {
    let mut leader = Leader::at_first_version().await;
    leader.sequencer.submit_with_operations(leader.frame([Command::Tick]), vec![(1, adjust(EXACT, 1, 1))]);
    assert_eq!(leader.commit_all().await, ["batch"]);
    let answers = leader.harness.reply().await.outcome.unwrap().into_iter().map(|result| result.answer);
    let refused = Answer::Refused(Refusal::Invalid(reasons::NEEDS_UPGRADE));
    assert_eq!(answers.collect::<Vec<_>>(), [Answer::Done, refused.clone()]);

    leader.operate(adjust(EXACT, 1, 1));
    assert_eq!(leader.outcomes().remove(0).unwrap().answer, refused);
    assert!(leader.commit_all().await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn check_is_not_denied_early_past_an_operation_that_helps_it() {
    let reset = Operation::Reset { policy: EXACT, key: fingerprint(1) };
    for operation in [override_of(EXACT, 1, 2), adjust(EXACT, 1, -1), reset] {
        let mut leader = Leader::closed().await;
        leader.exhaust().await;
        leader.operate(operation.clone());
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
    let mut frame = leader.frame([]);
    frame.group.commands.push((1, exact(1)));
    leader.sequencer.submit_with_operations(frame, vec![(0, adjust(EXACT, 1, -1))]);
    assert_eq!(leader.commit_all().await, ["operations"]);
    let answers = leader.harness.reply().await.outcome.unwrap();
    assert_eq!(answers.iter().map(verdict).collect::<Vec<_>>(), [(true, 1), (true, 0)]);
}

#[tokio::test(start_paused = true)]
async fn check_is_not_granted_early_past_an_operation_that_takes_its_allowance() {
    for operation in [override_of(ESCROWED, 1, 0), adjust(ESCROWED, 1, LIMIT as i64)] {
        let mut leader = Leader::open().await;
        leader.operate(operation.clone());
        assert_eq!(leader.early(check(1, 1)).await, None, "{operation:?}");
        assert!(leader.commit_all().await.iter().all(|kind| *kind == "steps"));
        assert_eq!(verdict(&leader.outcomes().remove(1).unwrap()), (false, 0), "{operation:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn denial_that_starts_a_block_is_logged_and_later_ones_are_not() {
    let mut leader = Leader::closed().await;
    leader.exhaust().await;
    let mut options = PolicyOptions::default();
    options.block_for = Some(Micros(10 * 86_400_000_000));
    leader.catalog.send_replace(PolicyCatalog::new(catalog(2).set().clone(), [(EXACT, options)]));
    assert_eq!(leader.commit_all().await, ["policies"]);

    assert_eq!(leader.early(exact(1)).await, None);
    assert_eq!(leader.commit_all().await, ["batch"]);
    assert_eq!(leader.verdicts(), [Ok((false, 0))]);
    let Some(Answer::Decision(blocked)) = leader.ask(exact(1)).await.map(|result| result.answer) else {
        panic!("a blocked key is denied at once");
    };
    assert!(blocked.retry_after > Some(Micros(9 * 86_400_000_000)), "{blocked:?}");
}
