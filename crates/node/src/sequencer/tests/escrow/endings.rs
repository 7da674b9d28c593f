//! Tests of how an open escrow ends: by a close when it is idle or handed over, or by a forfeit.

use quorate_core::caps::ESCROW_HORIZON;

use super::*;
use crate::caps::{ESCROW_IDLE_TIMEOUT, HANDOVER_DELAY_TIMEOUT, TICK_MIN_INTERVAL};

const HORIZON_MILLIS: i64 = ESCROW_HORIZON.0 / 1_000;
const NO_LEADER: Failure = Failure::NotLeader { leader: None };

impl Leader {
    /// Drops the entries in flight, and makes this node the leader of a later term.
    pub(super) async fn fail_over(&self) {
        let term = self.fake.leadership().borrow().term.0;
        self.fake.lead(term + 1, OTHER);
        self.settle().await;
        self.fake.inner().waiting.clear();
        self.fake.lead(term + 2, ME);
        self.settle().await;
    }

    async fn begin_handover(&self) -> JoinHandle<impl Sized + use<>> {
        let handover = self.fake.handover();
        let task = tokio::spawn(async move { handover.begin().await });
        self.settle().await;
        task
    }

    fn forfeits(&self) -> u64 {
        self.fake.2.escrow.forfeits()
    }
}

#[tokio::test(start_paused = true)]
async fn idle_escrow_closes_so_that_a_crash_forfeits_nothing() {
    let mut leader = Leader::open().await;
    assert!(leader.early(check(1, 1)).await.is_some());
    leader.run(ESCROW_IDLE_TIMEOUT.as_millis() as i64).await;
    assert!(leader.is_open());
    assert_eq!(leader.run(200).await.last(), Some(&"close"));
    leader.fail_over().await;
    leader.send([check(1, 1)]);
    assert_eq!((leader.commit_all().await, leader.verdicts()), (vec!["batch"], vec![Ok((true, LIMIT - 2))]));
}

#[tokio::test(start_paused = true)]
async fn handover_waits_for_the_close_and_forfeits_nothing() {
    let mut leader = Leader::open().await;
    for key in 0..PROPOSALS_IN_FLIGHT as u64 {
        assert!(leader.early(check(key, 1)).await.is_some() && leader.early(check(key, ESCROW - 1)).await.is_some());
    }
    assert!(leader.early(check(7, 1)).await.is_some());
    let handover = leader.begin_handover().await;
    assert_eq!(leader.proposed()[PROPOSALS_IN_FLIGHT..], ["steps", "close"], "a full pipeline delays no close");
    assert_eq!(leader.early(check(8, 1)).await, None);
    assert!(!handover.is_finished());
    assert_eq!(leader.commit_all().await.last(), Some(&"batch"));
    assert!(handover.is_finished() && !leader.is_open());
    assert_eq!(leader.verdicts(), [Ok((true, LIMIT - 1))]);
    assert_eq!(leader.create_demand().await, ["batch"], "the escrow stays closed during the hand-over");

    leader.fail_over().await;
    assert!(leader.commit_all().await.is_empty());
    assert_eq!((leader.applied_remaining(7), leader.applied_remaining(9)), (LIMIT - 1, LIMIT));
    drop(handover.await.unwrap());
    assert_eq!(leader.create_demand().await, ["batch", "open"]);
}

#[tokio::test(start_paused = true)]
async fn handover_closes_an_escrow_that_is_still_opening() {
    let leader = Leader::closed().await;
    (0..ESCROW_DEMAND_FRAMES as u64).for_each(|key| leader.send([check(key, 1)]));
    leader.settle().await;
    let handover = leader.begin_handover().await;
    assert_eq!(leader.commit_all().await, ["batch", "open", "close"]);
    assert!(handover.is_finished() && !leader.is_open());
}

#[tokio::test(start_paused = true)]
async fn handover_waits_a_bounded_time_and_not_at_all_for_a_closed_escrow() {
    assert!(Leader::closed().await.begin_handover().await.is_finished());
    let (leader, began) = (Leader::open().await, tokio::time::Instant::now());
    drop(leader.fake.handover().begin().await);
    assert_eq!((began.elapsed(), leader.proposed()), (HANDOVER_DELAY_TIMEOUT, vec!["close"]));
}

#[tokio::test(start_paused = true)]
async fn stopping_node_closes_the_escrow_for_good() {
    let mut leader = Leader::open().await;
    leader.fake.handover().announce_stop();
    assert_eq!(leader.commit_all().await, ["close"]);
    assert_eq!(leader.create_demand().await, ["batch"]);
}

#[tokio::test(start_paused = true)]
async fn new_leader_forfeits_after_the_horizon_and_before_anything_else() {
    let mut leader = Leader::open().await;
    assert_eq!(leader.early(check(1, 3)).await, Some((true, LIMIT - 3)));
    let horizon = leader.fake.inner().state.escrow().unwrap().horizon;
    leader.fail_over().await;
    leader.policies.send_replace(policy_defs(2));
    leader.send([check(1, 1)]);
    let deadline = Monotonic(leader.time.monotonic().0 + 10_000);
    leader.sequencer.enqueue(QueuedFrame { deadline, ..leader.frame([check(1, 1)]) });
    assert!(leader.run(HORIZON_MILLIS).await.is_empty());
    assert_eq!(leader.verdicts(), [Err(Failure::Deadline)]);
    leader.pass(2).await;
    assert_eq!(leader.proposed(), ["forfeit"]);
    assert!(matches!(leader.fake.inner().waiting[0].1, ShardEntry::Forfeit { stamp } if stamp > horizon));
    assert_eq!(leader.commit_all().await, ["forfeit", "policies", "batch"]);
    assert_eq!((leader.verdicts(), leader.forfeits()), (vec![Ok((true, LIMIT - ESCROW - 1))], 1));
}

#[tokio::test(start_paused = true)]
async fn rejected_steps_are_replaced_by_a_forfeit() {
    let mut leader = Leader::open().await;
    let lost = leader.ask(check(1, ESCROW)).await.unwrap();
    for key in 0..PROPOSALS_IN_FLIGHT as u64 {
        assert_eq!(leader.early(exact(key)).await, None);
    }
    leader.reject_oldest().await;
    assert_eq!(leader.verdicts(), [Err(NO_LEADER)], "the pending entry is dropped");
    assert_eq!(leader.commit_all().await, ["steps"; PROPOSALS_IN_FLIGHT - 1]);
    assert_eq!(leader.verdicts(), [Err(Failure::Unknown); PROPOSALS_IN_FLIGHT - 1], "the shard ignores later entries");
    assert_eq!(leader.early(check(1, 1)).await, None);
    assert!(leader.run(HORIZON_MILLIS).await.is_empty());
    assert_eq!(leader.run(10).await, ["forfeit", "batch"]);
    assert!(leader.fake.stamp() > lost.receipt.stamp);
    assert_eq!((leader.verdicts(), leader.forfeits()), (vec![Ok((true, LIMIT - ESCROW - 1))], 1));
    assert_eq!(leader.create_demand().await, ["batch", "open"]);
    assert_eq!(leader.early(check(1, 1)).await, Some((true, LIMIT - ESCROW - 2)));
}

#[tokio::test(start_paused = true)]
async fn leader_sends_clients_away_while_its_forfeit_is_rejected() {
    let mut leader = Leader::open().await;
    leader.fail_over().await;
    leader.send([check(1, 1)]);
    leader.pass(HORIZON_MILLIS + 2).await;
    leader.reject_oldest().await;
    leader.send([check(1, 1)]);
    assert_eq!((leader.verdicts(), leader.proposed()), (vec![Err(NO_LEADER); 2], vec![]));
    leader.pass(TICK_MIN_INTERVAL.as_millis() as i64).await;
    assert_eq!(leader.commit_all().await, ["forfeit"]);
    assert_eq!((leader.sequencer.leads(), leader.forfeits()), (Ok(()), 1));
}

#[tokio::test(start_paused = true)]
async fn policy_change_after_a_rejected_close_is_proposed_again_after_the_forfeit() {
    let leader = Leader::open().await;
    leader.policies.send_replace(policy_defs(2));
    leader.settle().await;
    leader.reject_oldest().await;
    assert_eq!(leader.run(HORIZON_MILLIS + 10).await, ["policies", "forfeit", "policies"]);
    assert_eq!(leader.fake.policy_defs(), policy_defs(2));
}

#[tokio::test(start_paused = true)]
async fn rejected_opening_forfeits_nothing() {
    let mut leader = Leader::closed().await;
    (0..ESCROW_DEMAND_FRAMES as u64).for_each(|key| leader.send([check(key, 1)]));
    leader.settle().await;
    leader.fake.commit();
    leader.reject_oldest().await;
    leader.outcomes();
    leader.send([check(9, 1)]);
    leader.commit_all().await;
    assert_eq!((leader.verdicts(), leader.forfeits()), (vec![Ok((true, LIMIT - 1))], 0));
}

#[tokio::test(start_paused = true)]
async fn lost_leadership_redirects_the_frames_of_the_pending_entry() {
    let mut leader = Leader::open().await;
    for key in 0..=PROPOSALS_IN_FLIGHT as u64 {
        assert_eq!(leader.early(exact(key)).await, None);
    }
    let handover = leader.fake.handover();
    leader.fake.lead(2, OTHER);
    leader.settle().await;
    let mut expected = vec![Err(Failure::Unknown); PROPOSALS_IN_FLIGHT];
    expected.push(Err(Failure::NotLeader { leader: Some(OTHER) }));
    assert_eq!(leader.verdicts(), expected);
    let began = tokio::time::Instant::now();
    drop(handover.begin().await);
    assert_eq!(began.elapsed(), Duration::ZERO);
}
