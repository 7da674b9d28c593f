//! Tests of the commands that the leader proposes by itself: policy changes, bounds and ticks.

use super::*;

#[tokio::test(start_paused = true)]
async fn new_policy_set_is_proposed_once() {
    let harness = harness(LARGE_QUEUE);
    harness.fake.lead(1, ME);
    harness.settle().await;
    harness.publish_policies(&policy_set(3, [])).await;
    harness.policies.send_replace(policy_set(3, []));
    harness.submit(1, 1, LONG_TIMEOUT);
    harness.settle().await;
    while harness.fake.commit() {
        harness.settle().await;
    }
    harness.fake.lead(2, OTHER);
    harness.settle().await;
    harness.fake.lead(3, ME);
    harness.settle().await;
    let installs = |fake: &FakeShard| {
        let is_install =
            |entry: &&ShardEntry| matches!(entry, ShardEntry::Policies { change, .. } if !change.is_amendment());
        fake.inner().policy_entries.iter().filter(is_install).count()
    };
    assert_eq!(
        (installs(&harness.fake), harness.fake.policy_defs().version(), harness.waiting()),
        (1, PolicyVersion(3), 0)
    );
    harness.publish_policies(&policy_set(4, [])).await;
    assert!(harness.fake.commit());
    assert_eq!((installs(&harness.fake), harness.fake.policy_defs().version()), (2, PolicyVersion(4)));
}

#[tokio::test(start_paused = true)]
async fn policy_changes_are_not_added_to_a_full_batch() {
    use quorate_core::caps::{COMMANDS_PER_BATCH, COMMANDS_PER_FRAME};
    let harness = harness(LARGE_QUEUE);
    harness.fake.lead(1, ME);
    harness.settle().await;
    for tag in 0..3 {
        harness.submit(tag, 1, LONG_TIMEOUT);
        harness.settle().await;
    }
    for tag in (3..).take(COMMANDS_PER_BATCH / COMMANDS_PER_FRAME) {
        harness.submit(tag, COMMANDS_PER_FRAME as u32, LONG_TIMEOUT);
    }
    harness.publish_policies(&policy_set(1, [1])).await;
    while harness.fake.commit() {
        harness.settle().await;
    }
    let commands: Vec<usize> = harness.fake.inner().log.iter().map(command_count).collect();
    assert_eq!(commands, [1, 1, 1, COMMANDS_PER_BATCH]);
    assert_eq!(harness.fake.policy_defs().version(), PolicyVersion(1));
}

#[tokio::test(start_paused = true)]
async fn only_changed_policies_are_proposed() {
    let harness = harness(LARGE_QUEUE);
    harness.fake.lead(1, ME);
    let first = policy_set(1, 1..=4_000);
    harness.publish_policies(&first).await;
    assert!(harness.fake.commit());
    harness.settle().await;

    let mut policies = first.as_slice().to_vec();
    policies[1_234].mode = Mode::Shadow;
    harness.publish_policies(&PolicyDefs::new(PolicyVersion(2), policies.clone())).await;
    policies.remove(7);
    let newest = PolicyDefs::new(PolicyVersion(3), policies);
    harness.publish_policies(&newest).await;
    assert_eq!(harness.waiting(), 1, "only one policy change may be in flight");
    while harness.fake.commit() {
        harness.settle().await;
    }
    assert_eq!(harness.fake.policy_defs(), newest);
    let encoded = |batch: &ShardEntry| {
        let mut bytes = Vec::new();
        batch.encode(&mut bytes);
        bytes.len()
    };
    let bytes: Vec<usize> = harness.fake.inner().policy_entries.iter().map(encoded).collect();
    assert!(bytes.len() == 3 && bytes[0] > 50_000 && bytes[1..].iter().all(|bytes| *bytes < 100), "{bytes:?}");
}

#[tokio::test(start_paused = true)]
async fn amendment_is_recomputed_if_an_earlier_term_changes_the_policies() {
    let harness = harness(LARGE_QUEUE);
    let [old, others, newest] = [policy_set(1, 1..9), policy_set(2, 1..10), policy_set(3, 2..10)];
    harness.fake.apply_foreign_policies(&old);
    harness.fake.lead(2, ME);
    harness.publish_policies(&newest).await;
    // The last entry of the previous term is applied before the amendment.
    harness.fake.apply_foreign_policies(&others);
    assert!(harness.fake.commit());
    assert_eq!(harness.fake.policy_defs(), others);
    harness.settle().await;
    assert!(harness.fake.commit());
    assert_eq!(harness.fake.policy_defs(), newest);
    harness.settle().await;
    assert_eq!(harness.waiting(), 0);
}

#[tokio::test(start_paused = true)]
async fn policy_set_rejected_by_the_shard_is_not_proposed_again() {
    let harness = harness(LARGE_QUEUE);
    harness.fake.lead(1, ME);
    // The shard rejects this set, because its IDs are not distinct.
    harness.publish_policies(&policy_set(1, [1, 1])).await;
    assert!(harness.fake.commit());
    harness.submit(1, 1, LONG_TIMEOUT);
    harness.settle().await;
    assert!(harness.fake.commit());
    assert_eq!(harness.fake.inner().log.iter().map(tags).collect::<Vec<_>>(), [[1]]);
    harness.settle().await;
    assert_eq!((harness.waiting(), harness.fake.policy_defs().version()), (0, PolicyVersion(0)));
    let newest = policy_set(2, [1, 2]);
    harness.publish_policies(&newest).await;
    assert!(harness.fake.commit());
    assert_eq!(harness.fake.policy_defs(), newest);
}

#[tokio::test(start_paused = true)]
async fn new_leader_proposes_its_bounds_only_if_they_differ() {
    let harness = harness(LARGE_QUEUE);
    let mut term = 0;
    for others in [false, true, false, true] {
        if others {
            harness.fake.apply_foreign_bounds();
        }
        for leader in [OTHER, ME] {
            term += 1;
            harness.fake.lead(term, leader);
            harness.settle().await;
        }
        for tag in 0..2 {
            harness.submit(tag, 1, LONG_TIMEOUT);
            harness.settle().await;
            while harness.fake.commit() {
                harness.settle().await;
            }
        }
        let log = std::mem::take(&mut harness.fake.inner().log);
        let sets_bounds = |batch: &ShardEntry| matches!(batch.steps()[0].group.commands[0].1, ShardCommand::Bounds(_));
        let expected = if others { vec![true, false, false] } else { vec![false; 2] };
        assert_eq!(log.iter().map(sets_bounds).collect::<Vec<_>>(), expected);
        assert_eq!(harness.fake.bounds(), Bounds::default());
    }
}

#[tokio::test(start_paused = true)]
async fn policy_set_rejected_by_raft_is_retried_in_the_same_term() {
    let harness = harness(LARGE_QUEUE);
    // Bounds are retried in the same way.
    harness.fake.apply_foreign_bounds();
    harness.policies.send_replace(policy_set(4, []));
    harness.fake.lead(1, ME);
    harness.settle().await;
    for _ in 0..3 {
        // Reject the proposal without ending the term, as Raft does while it has no quorum.
        let waiting = std::mem::take(&mut harness.fake.inner().waiting);
        assert_eq!(waiting.len(), 2, "the bounds and the policy set should be proposed");
        for (_, _, ticket) in waiting {
            ticket.send(Err(ProposeError::NotLeader { leader: None })).unwrap();
        }
        harness.settle().await;
        assert!(harness.fake.inner().waiting.is_empty(), "the retry must be delayed");
        tokio::time::sleep(crate::caps::TICK_MIN_INTERVAL).await;
        harness.settle().await;
    }
    assert!(harness.fake.commit() && harness.fake.commit());
    assert_eq!((harness.fake.policy_defs().version(), harness.fake.bounds()), (PolicyVersion(4), Bounds::default()));
    tokio::time::sleep(crate::caps::TICK_MIN_INTERVAL * 3).await;
    assert!(!harness.fake.commit(), "retries must stop after a success");
}

#[tokio::test(start_paused = true)]
async fn idle_shard_ticks_only_while_state_can_expire() {
    let harness = harness(LARGE_QUEUE);
    harness.fake.lead(1, ME);
    tokio::time::sleep(crate::caps::TICK_MAX_INTERVAL * 3).await;
    assert_eq!(harness.waiting(), 0);
    harness.publish_policies(&policy_set(1, [1])).await;
    let limit = Limit { policy: PolicyId(1), key: Fingerprint { ring: 1, table: 1 }, cost: Cost::ONE };
    let check = ShardCommand::Check(Check { limits: [limit].into_iter().collect(), ..Check::default() });
    let group = CommandList::of([check]);
    let reply = ReplySlot::new(1, ShardId(1), harness.to.clone());
    let (from, arrived, deadline) = (None, Monotonic(0), Monotonic(LONG_TIMEOUT));
    harness.sequencer.enqueue(QueuedFrame { group, from, arrived, deadline, first: true, reply });
    harness.settle().await;
    while harness.fake.commit() {
        harness.settle().await;
    }
    assert_eq!(harness.fake.inner().state.keys(), 1);
    harness.time.advance(Micros(5_000_000));
    let mut ticks = 0;
    while harness.fake.expires_at().is_some() {
        tokio::time::sleep(crate::caps::TICK_MIN_INTERVAL).await;
        ticks += usize::from(harness.fake.commit());
        assert!(ticks < 100, "the key has not expired after {ticks} ticks");
    }
    assert!(ticks > 0);
    assert_eq!(harness.fake.inner().state.keys(), 0);
}

#[tokio::test(start_paused = true)]
async fn due_plan_changes_are_stored_by_ticks_ahead_of_an_edit_and_frames_pass_between_them() {
    use quorate_core::{Assign, Assignment, Override, PlanChange, PlanLimit, RingSecret, TableSecret};
    let with_plan = |version, limit| {
        let mut policy = PolicyDef::new("p", AlgorithmDef::FixedWindow { limit, window: Micros(1_000_000) });
        policy.set_plan(PlanLimit::new("pro", Override::default()));
        PolicyDefs::new(PolicyVersion(version), [policy.with_id(PolicyId(1))])
    };
    let harness = harness(LARGE_QUEUE);
    let change = PolicyChange::new(&PolicyDefs::default(), &with_plan(1, 5));
    harness
        .fake
        .inner()
        .state
        .apply_log_entry(Term(1), Index(0), &ShardEntry::Policies { stamp: Stamp(1), change }, false)
        .unwrap();
    for number in 0..300 {
        let change = PlanChange::assign(Assignment::new(number.to_string(), "pro")).with_at(Stamp(2));
        harness.fake.apply_foreign(&Assign::new(&RingSecret([1; 16]), &TableSecret([2; 16]), change).into());
    }
    harness.fake.lead(1, ME);
    harness.publish_policies(&with_plan(2, 6)).await;
    harness.submit(1, 1, LONG_TIMEOUT);
    harness.settle().await;
    while harness.fake.policy_defs().version() < PolicyVersion(2) {
        assert!(harness.fake.commit());
        harness.settle().await;
    }
    let is_tick = |entry: &ShardEntry| entry.steps()[0].group.commands[0].1 == ShardCommand::Tick;
    // The first tick stores 128 for the time that has passed, and the others 50 each. The last finds nothing left.
    let expected = [true, false, true, true, true, true, true];
    assert_eq!(Vec::from_iter(harness.fake.inner().log.iter().map(is_tick)), expected);
}
