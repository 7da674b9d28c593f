//! Tests of the slower heartbeats of idle groups.

use tokio::time::sleep;

use super::elections::{FAST, Replicas};
use super::*;

const STEP: Duration = Duration::from_millis(5);

/// Starts three replicas whose nodes slow their heartbeats, and returns them and the leader once they are idle.
async fn idle_group(seed: u64) -> (Replicas, Group<ShardMachine>) {
    let replicas = Replicas::start(seed, &[FAST; 3]).await;
    let clock = replicas.net.clock.clone();
    tokio::spawn(async move {
        loop {
            sleep(STEP).await;
            clock.advance(Micros(STEP.as_micros() as i64));
        }
    });
    for (group, _) in replicas.nodes.values() {
        let group = group.clone();
        let mut heartbeats = IdleHeartbeats::new(group.raft.config()).unwrap();
        tokio::spawn(async move {
            loop {
                heartbeats.next_turn().await;
                heartbeats.visit(&group, true).await;
            }
        });
    }
    let leader = replicas.leader_other_than(None).await;
    sleep(caps::IDLE_GROUP_DELAY + Duration::from_secs(1)).await;
    assert!(is_slowed(&leader));
    (replicas, leader)
}

fn is_slowed(group: &Group<ShardMachine>) -> bool {
    !group.raft.runtime_config().is_tick_enabled()
}

/// Asserts that `leader` holds its lease throughout the next `millis`.
async fn assert_lease_holds(leader: &Group<ShardMachine>, millis: u64) {
    let (term, until) = (leader.status().leadership.term, Instant::now() + Duration::from_millis(millis));
    while Instant::now() < until {
        assert!(leader.leads() && leader.has_lease(term));
        sleep(STEP).await;
    }
}

#[tokio::test(start_paused = true)]
async fn idle_leader_keeps_its_lease_with_a_third_of_the_heartbeats() {
    let (replicas, leader) = idle_group(1).await;
    replicas.net.appends.store(0, Ordering::Relaxed);
    assert_lease_holds(&leader, 10_500).await;
    assert_eq!(replicas.net.appends.load(Ordering::Relaxed), 2 * 32);

    // Reads fall at every point of the interval, and their heartbeats replace some of the idle ones.
    *replicas.net.round_trip.lock().unwrap() = Duration::from_millis(80);
    for _ in 0..20 {
        assert!(leader.confirm_leadership(LONG_TIMEOUT).await);
        assert_lease_holds(&leader, 595).await;
    }
    assert!(is_slowed(&leader));
    propose(&leader).await.unwrap();
    assert_lease_holds(&leader, 330).await;
    assert!(!is_slowed(&leader), "an entry ends the idle time");
}

#[tokio::test(start_paused = true)]
async fn slow_link_or_lost_follower_restores_all_heartbeats() {
    let (mut replicas, leader) = idle_group(2).await;
    *replicas.net.round_trip.lock().unwrap() = Duration::from_millis(150);
    assert_lease_holds(&leader, 700).await;
    assert!(!is_slowed(&leader));

    *replicas.net.round_trip.lock().unwrap() = Duration::ZERO;
    assert_lease_holds(&leader, 4_500).await;
    assert!(is_slowed(&leader));
    replicas.kill(NodeId(leader.me.0 % 3 + 1), false).await;
    assert_lease_holds(&leader, 700).await;
    assert!(!is_slowed(&leader));
}

#[tokio::test(start_paused = true)]
async fn idle_leader_is_replaced_as_soon_as_a_busy_one() {
    for seed in 0..4 {
        let (mut replicas, leader) = idle_group(seed).await;
        sleep(Duration::from_millis(85 * seed)).await;
        replicas.kill(leader.me, seed % 2 == 0).await;
        let killed = Instant::now();
        replicas.leader_other_than(None).await;
        assert!(killed.elapsed() < Duration::from_millis(800), "seed {seed}: {:?}", killed.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn idle_leadership_can_be_transferred_and_returned_at_once() {
    let (replicas, leader) = idle_group(3).await;
    leader.transfer_leadership().await;
    replicas.leader_other_than(Some(leader.me)).await.transfer_leadership_to(leader.me).await;
    wait_until_leader(&leader).await;
    assert_lease_holds(&leader, 5_000).await;
}

#[tokio::test]
async fn heartbeats_that_are_already_rare_are_not_slowed() {
    let config = |heartbeat_interval| Config { heartbeat_interval, election_timeout_max: 700, ..Config::default() };
    assert_eq!([109, 110].map(|millis| IdleHeartbeats::new(&config(millis)).is_some()), [true, false]);
}
