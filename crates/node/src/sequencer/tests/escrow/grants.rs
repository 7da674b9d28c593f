//! Tests of the conditions for an early grant, and of when its entry is proposed.

use super::*;

#[tokio::test(start_paused = true)]
async fn early_grants_are_answered_within_submit_and_logged_together() {
    let mut leader = Leader::open().await;
    for key in [1, 2, 1] {
        leader.send([check(key, 1)]);
    }
    let answers: Vec<_> = leader.outcomes().into_iter().map(Result::unwrap).collect();
    assert_eq!(answers.iter().map(verdict).collect::<Vec<_>>(), [(true, 99), (true, 99), (true, 98)]);
    let index = Index(leader.fake.inner().index);
    assert!(answers.iter().all(|answer| !answer.receipt.is_logged() && answer.receipt.index == index));
    assert!(answers.is_sorted_by(|a, b| a.receipt.place < b.receipt.place));
    assert_eq!((leader.commit_all().await, leader.applied_remaining(1)), (vec![], LIMIT));
    assert_eq!((leader.run(100).await, leader.applied_remaining(1)), (vec!["steps"], 98));
    assert_eq!(leader.fake.2.escrow.early_grants(), 3);
}

#[tokio::test(start_paused = true)]
async fn timed_flushes_fall_on_multiples_of_the_interval() {
    let interval = ESCROW_FLUSH_INTERVAL.0 / 1_000;
    for opened_at in [0, 13, 90] {
        let mut leader = Leader::closed().await;
        leader.pass(opened_at).await;
        leader.create_demand().await;
        for nth in 1..=3 {
            assert!(leader.early(check(1, 1)).await.is_some());
            leader.pass(nth * interval - 1 - leader.time.monotonic().0 / 1_000).await;
            assert!(leader.proposed().is_empty());
            leader.pass(1).await;
            assert_eq!(leader.commit_all().await, ["steps"]);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn early_grant_is_stamped_later_than_every_earlier_entry() {
    let mut leader = Leader::open().await;
    for key in 0..3 {
        // The clock stands still, and a key that repeats and uses its whole escrow flushes at once.
        assert!(leader.early(check(key, ESCROW - 1)).await.is_some());
        assert!(leader.proposed().is_empty(), "a first grant flushes nothing");
        let (before, grant) = (leader.fake.stamp(), leader.ask(check(key, 1)).await.unwrap());
        assert_eq!(leader.commit_all().await, ["steps"]);
        assert!(before < grant.receipt.stamp && grant.receipt.stamp == leader.fake.stamp());
    }
}

#[tokio::test(start_paused = true)]
async fn check_waits_once_its_key_has_used_the_escrow() {
    let mut leader = Leader::open().await;
    for used in 1..=ESCROW {
        assert_eq!(leader.early(check(1, 1)).await, Some((true, LIMIT - used)));
        assert_eq!(leader.proposed().len() as u64, used / (ESCROW / 2), "half of the escrow is flushed at once");
    }
    assert_eq!((leader.early(check(1, 1)).await, leader.waits("escrow_used")), (None, 1));
    assert_eq!(leader.commit_all().await, ["steps"; 3]);
    assert_eq!(leader.verdicts(), [Ok((true, LIMIT - ESCROW - 1))]);
    assert_eq!(leader.early(check(1, 1)).await, Some((true, LIMIT - ESCROW - 2)));
}

#[tokio::test(start_paused = true)]
async fn resent_frame_waits_and_is_proposed_at_once() {
    let mut leader = Leader::open().await;
    assert!(leader.early(check(1, 1)).await.is_some());
    leader.sequencer.enqueue(QueuedFrame { first: false, ..leader.frame([check(1, 1)]) });
    assert_eq!((leader.outcomes(), leader.waits("retry")), (vec![], 1));
    assert_eq!(leader.commit_all().await, ["steps"]);
    assert_eq!(leader.verdicts(), [Ok((true, LIMIT - 2))]);
}

#[tokio::test(start_paused = true)]
async fn no_early_answer_unless_the_leader_lease_holds_after_the_state_was_read() {
    let mut leader = Leader::open().await;
    leader.fake.inner().loses_lease_on_read = true;
    leader.send([check(1, 1)]);
    assert_eq!(leader.verdicts(), [Err(Failure::Unknown)]);
    assert_eq!((leader.early(check(2, 1)).await, leader.waits("leader_lease")), (None, 1));
    assert_eq!(leader.commit_all().await, ["steps"]);
    assert_eq!((leader.verdicts(), leader.fake.2.escrow.early_grants()), (vec![Ok((true, LIMIT - 1))], 0));
}

#[tokio::test(start_paused = true)]
async fn no_early_grant_beyond_the_committed_horizon() {
    let mut leader = Leader::open().await;
    leader.pass(quorate_core::caps::ESCROW_HORIZON.0 / 1_000).await;
    assert!(leader.early(check(1, 1)).await.is_some());
    leader.time.advance(Micros(1));
    assert_eq!((leader.early(check(2, 1)).await, leader.waits("horizon")), (None, 1));
    leader.commit_all().await;
    assert_eq!(leader.verdicts(), [Ok((true, LIMIT - 1))]);
    assert!(leader.early(check(2, 1)).await.is_some());
}

#[tokio::test(start_paused = true)]
async fn ticks_keep_the_horizon_ahead_between_sparse_checks() {
    let mut leader = Leader::open().await;
    for used in 1..=4 {
        assert!(leader.run(900).await.iter().all(|kind| *kind == "steps"));
        assert_eq!(leader.early(check(1, 1)).await, Some((true, LIMIT - used)));
    }
}

#[tokio::test(start_paused = true)]
async fn no_early_answer_past_an_uncommitted_reset() {
    let mut leader = Leader::open().await;
    for command in [check(1, LIMIT), check(1, 1), exact(1), exact(1)] {
        leader.send([command]);
        leader.commit_all().await;
    }
    assert_eq!(leader.verdicts(), [Ok((true, 0)), Ok((false, 0)), Ok((true, 0)), Ok((false, 0))]);
    // With the pipeline full, the resets stay in the pending entry.
    for key in (10..).take(PROPOSALS_IN_FLIGHT) {
        assert!(leader.early(check(key, 1)).await.is_some() && leader.early(check(key, ESCROW - 1)).await.is_some());
    }
    assert_eq!(leader.early(exact(1)).await, Some((false, 0)));
    leader.send([ESCROWED, EXACT].map(|policy| ShardCommand::Reset { policy, key: fingerprint(1) }));
    assert_eq!((leader.early(check(1, 1)).await, leader.early(exact(1)).await), (None, None));
    assert_eq!(leader.commit_all().await, ["steps"; PROPOSALS_IN_FLIGHT + 1]);
    let answers: Vec<_> = leader.outcomes().into_iter().skip(1).map(|answer| verdict(&answer.unwrap())).collect();
    assert_eq!(answers, [(true, LIMIT - 1), (true, 0)]);
}

#[tokio::test(start_paused = true)]
async fn early_denials_and_peeks_include_uncommitted_grants() {
    let mut leader = Leader::open().await;
    // The logged denial makes the key a candidate for denials from the applied state.
    leader.send([check(1, 95), check(1, 6)]);
    leader.commit_all().await;
    leader.outcomes();
    assert_eq!(leader.early(check(1, 2)).await, Some((true, 3)));
    assert_eq!(leader.early(check(1, 6)).await, Some((false, 3)));
    let peek = ShardCommand::Check(Check { peek: true, ..check_of(ESCROWED, 1, 4) });
    assert_eq!(leader.early(peek).await, Some((false, 3)));
    leader.pass(100).await;
    let entry = leader.fake.inner().waiting[0].1.clone();
    assert!(entry.sequence().is_some() && entry.steps().len() == 1, "{entry:?}");
}

#[tokio::test(start_paused = true)]
async fn early_decisions_are_counted_except_for_allowed_peeks() {
    let mut leader = Leader::open().await;
    let peek = |cost| ShardCommand::Check(Check { peek: true, ..check_of(ESCROWED, 1, cost) });
    leader.send([check(1, 1), peek(1), check(1, 1), peek(LIMIT), check(1, LIMIT)]);
    assert_eq!(leader.verdicts(), [Ok((true, LIMIT - 1))]);
    assert_eq!((leader.fake.2.verdicts(), leader.fake.2.escrow.early_grants()), (vec![(ESCROWED, [2, 2, 0])], 2));
}

#[tokio::test(start_paused = true)]
async fn stalled_log_allows_early_grants_until_the_pending_entry_is_full() {
    use quorate_core::caps::{COMMANDS_PER_BATCH, COMMANDS_PER_FRAME};
    let mut leader = Leader::open().await;
    for key in 0..PROPOSALS_IN_FLIGHT as u64 {
        assert_eq!(leader.early(exact(key)).await, None);
    }
    let frames = COMMANDS_PER_BATCH / COMMANDS_PER_FRAME;
    for nth in 0..=frames {
        leader.send((nth * COMMANDS_PER_FRAME..).take(COMMANDS_PER_FRAME).map(|key| check(key as u64, 1)));
    }
    leader.settle().await;
    let granted = leader.verdicts();
    assert!((frames - 1..=frames).contains(&granted.len()) && granted.iter().all(Result::is_ok), "{granted:?}");
    assert_eq!(leader.waiting(), PROPOSALS_IN_FLIGHT);

    let deadline = Monotonic(leader.time.monotonic().0 + 10_000);
    leader.sequencer.enqueue(QueuedFrame { deadline, ..leader.frame([check(1, 1)]) });
    leader.pass(60).await;
    assert_eq!(leader.verdicts(), [Err(Failure::Deadline)]);
    leader.commit_all().await;
    let rest = leader.verdicts();
    assert!(rest.len() == PROPOSALS_IN_FLIGHT + frames + 1 - granted.len() && rest.iter().all(Result::is_ok));
}

#[tokio::test(start_paused = true)]
async fn overdue_frame_in_the_pending_entry_fails_but_is_logged() {
    let mut leader = Leader::open().await;
    for key in 0..PROPOSALS_IN_FLIGHT as u64 {
        assert_eq!(leader.early(exact(key)).await, None);
    }
    let deadline = Monotonic(leader.time.monotonic().0 + 10_000);
    leader.sequencer.enqueue(QueuedFrame { deadline, first: false, ..leader.frame([check(1, 1)]) });
    leader.pass(60).await;
    assert_eq!(leader.verdicts(), [Err(Failure::Unknown)]);
    leader.commit_all().await;
    assert_eq!(leader.applied_remaining(1), LIMIT - 1);
}

#[tokio::test(start_paused = true)]
async fn frames_that_wait_in_the_pending_entry_count_against_the_queue() {
    let mut leader = Leader::open().await;
    for key in 0..PROPOSALS_IN_FLIGHT as u64 {
        assert_eq!(leader.early(exact(key)).await, None);
    }
    let more_than_half = || (0..QUEUE.commands as u64 / 2 + 1).map(exact);
    leader.send(more_than_half());
    leader.settle().await;
    leader.send(more_than_half());
    assert_eq!(leader.verdicts(), [Err(Failure::Overloaded)]);
    leader.commit_all().await;
    leader.send(more_than_half());
    leader.commit_all().await;
    assert_eq!(leader.outcomes().iter().flatten().count(), PROPOSALS_IN_FLIGHT + 2);
}

#[tokio::test(start_paused = true)]
async fn admission_control_limits_the_frames_that_wait_for_a_slow_log() {
    let mut leader = Leader::open().await;
    let hurried = |leader: &Leader, keys: std::ops::Range<u64>| {
        let deadline = Monotonic(leader.time.monotonic().0 + 20_000);
        leader.sequencer.enqueue(QueuedFrame { deadline, ..leader.frame(keys.map(exact)) });
    };
    for round in 0..20 {
        hurried(&leader, round * 100..(round + 1) * 100);
        leader.pass(40).await;
        leader.commit_all().await;
    }
    assert!(leader.is_open() && leader.outcomes().iter().all(Result::is_ok));
    hurried(&leader, 10_000..10_100);
    hurried(&leader, 20_000..20_100);
    assert_eq!(leader.verdicts(), [Err(Failure::Overloaded)]);
}
