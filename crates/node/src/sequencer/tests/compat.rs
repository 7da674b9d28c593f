//! Tests of the released ways to start a sequencer and to submit frames to it.

#![allow(deprecated, reason = "these tests are about the released API")]

use std::sync::Arc;

use super::*;

/// Returns a shard that this node leads, and the clock for its sequencer.
fn led_shard() -> (FakeShard, ClusterClock) {
    let (fake, clock) = (FakeShard::new(), ClusterClock::new(ME, Arc::new(ManualClock::at(Wall(START)))));
    clock.set_voters(vec![ME]);
    fake.lead(1, ME);
    (fake, clock)
}

async fn commit_all(fake: &FakeShard) {
    for _ in 0..256 {
        tokio::task::yield_now().await;
        fake.commit();
    }
}

#[tokio::test(start_paused = true)]
async fn sequencer_follows_a_channel_of_policy_sets() {
    let ((fake, clock), sets) = (led_shard(), watch::Sender::default());
    let _running = Sequencer::start(fake.clone(), clock, sets.subscribe(), Bounds::default(), LARGE_QUEUE);
    for policies in [policy_set(1, 1..9), policy_set(2, 2..9)] {
        sets.send_replace(Arc::clone(policies.stored().set()));
        commit_all(&fake).await;
        assert_eq!(fake.policy_defs(), policies);
    }
}

#[tokio::test(start_paused = true)]
async fn sequencer_follows_a_catalog_and_orders_commands_and_operations_by_place() {
    let ((fake, clock), policies) = (led_shard(), escrow::policy_defs(1));
    fake.inner().allowed_version.send_replace(ShardVersion::NEWEST);
    let catalog = watch::Sender::new(policies.stored().clone());
    let (sequencer, _task) =
        Sequencer::start_with_catalog(fake.clone(), clock, catalog.subscribe(), Bounds::default(), LARGE_QUEUE);
    commit_all(&fake).await;
    assert_eq!(fake.policy_defs(), policies);

    let (policy, key, (to, mut replies)) = (PolicyId(1), Fingerprint::default(), mpsc::unbounded_channel());
    let submission = || Submission {
        group: CommandGroup { frame: None, commands: vec![(1, Command::Reset { policy, key })] },
        from: None,
        arrived: Monotonic(0),
        deadline: Monotonic(LONG_TIMEOUT),
        first: true,
        reply: ReplySlot::new(0, ShardId(1), to.clone()),
    };
    sequencer.submit(submission());
    sequencer.submit_with_operations(submission(), vec![(0, Operation::Reset { policy, key })]);
    commit_all(&fake).await;
    for expected in [vec![(1, Answer::Done)], vec![(0, Answer::Undone(0)), (1, Answer::Done)]] {
        let results = replies.try_recv().unwrap().outcome.unwrap();
        assert_eq!(results.into_iter().map(|result| (result.place, result.answer)).collect::<Vec<_>>(), expected);
    }
}
