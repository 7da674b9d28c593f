//! A bucket of 100 units and 200 a second that all users share, beside 2,000 checks a second from users who are over their limit.
//!
//! With `QUORATE_LONG=1`, each run is long enough for each of 10,000 users to call twice.

use std::time::Duration;

use futures::future::join_all;
use quorate_client::{Client, limit};
use tokio::time::{Instant, sleep_until};

use super::{Coordinator, Service, with_cluster};
use crate::schedule::action::Action;

const CAPACITY: i64 = 100;
const REFILL_US: i64 = 5_000;
const DENIED_PER_SECOND: u32 = 2_000;

fn policies(options: &str) -> String {
    format!(
        "policy = [{{ name = 'user', algorithm = 'fixed_window', limit = 1, window = '366d' }},
         {{ name = 'shared', algorithm = 'token_bucket', capacity = {CAPACITY}, refill = '200/s'{options} }}]"
    )
}

fn is_long() -> bool {
    std::env::var_os("QUORATE_LONG").is_some()
}

/// Sends `calls` checks of exhausted `users`, and one of a new user after every `per_honest` of them. Returns the stamps of
/// the bucket's grants.
async fn flood(service: Service, by: Coordinator, users: u32, calls: u32, per_honest: u32) -> Vec<i64> {
    let name = format!("{by:?}/{users}/");
    let [shared, prefix] = [1, 2].map(|shard| service.key_on(shard, &name));
    let exhausted = Vec::from_iter((0..users.min(calls)).map(|user| format!("{prefix}{user}")));
    for keys in exhausted.chunks(500) {
        let checks = Vec::from_iter(keys.iter().map(|key| limit("user", key)));
        assert!(service.client.check_many(checks).await.iter().all(|result| result.as_ref().unwrap().allowed));
    }
    let spawn = |user: String, id| {
        let (service, shared) = (service.clone(), shared.clone());
        tokio::spawn(async move {
            let answers = service.check(by, [("user", &user), ("shared", &shared)], 1, id).await.ok()?;
            answers.iter().all(|answer| answer.allowed).then(|| answers[1].stamp_us)
        })
    };
    let (start, mut denied, mut honest) = (Instant::now(), Vec::new(), Vec::new());
    for number in 0..calls {
        sleep_until(start + Duration::from_secs(number.into()) / DENIED_PER_SECOND).await;
        denied.push(spawn(exhausted[(number % users) as usize].clone(), format!("{name}{number}")));
        if number % per_honest == 0 {
            honest.push(spawn(format!("{prefix}new-{number}"), format!("{name}new-{number}")));
        }
    }
    assert!(join_all(denied).await.into_iter().all(|grant| grant.unwrap().is_none()));
    join_all(honest).await.into_iter().filter_map(Result::unwrap).collect()
}

/// Asserts that a bucket that saw only these grants would have allowed each.
fn assert_within_limit(mut stamps: Vec<i64>) {
    stamps.sort_unstable();
    let mut full_at = 0;
    for stamp in stamps {
        full_at = stamp.max(full_at) + REFILL_US;
        assert!(full_at - stamp <= CAPACITY * REFILL_US, "the grant at {stamp} exceeds the limit");
    }
}

#[test]
fn denied_users_take_nothing_from_honest_ones() {
    let calls = if is_long() { 20_000 } else { 600 };
    with_cluster(3, &policies(""), Client::builder(), |world, service| {
        for by in [Coordinator::Client, Coordinator::Node, Coordinator::NodeWithRequestId] {
            for users in [10, 10_000] {
                let served = world.finish(flood(service.clone(), by, users, calls, 20));
                assert_eq!(served.len() as u32, calls / 20, "{by:?} with {users} exhausted users");
            }
        }
    });
}

#[test]
fn rollbacks_keep_an_overloaded_bucket_within_its_limit_through_failovers() {
    let (calls, kills) = if is_long() { (24_000, 3) } else { (5_000, 1) };
    for options in ["", ", escrow = '20%'"] {
        with_cluster(3, &policies(options), Client::builder(), |world, service| {
            let mut last_kill_us = 0;
            let flooding = world.clients.spawn(flood(service.clone(), Coordinator::Client, 10_000, calls, 4));
            for kill in 0..kills {
                world.run_for(if kill == 0 { 700_000 } else { 4_000_000 });
                let topology = service.client.topology();
                let leader = topology.shards[0].leader.unwrap();
                let members = world.members(&world.control_state().unwrap());
                let (machine_id, _) = members.into_iter().find(|(_, node)| *node == leader).unwrap();
                world.schedule(0, Action::Kill(vec![machine_id], 1_000_000, false));
                last_kill_us = crate::environment::clock::EPOCH + world.now;
            }
            let served = world.finish(flooding).unwrap();
            assert!(served.iter().filter(|stamp| **stamp > last_kill_us).count() as i64 > CAPACITY, "service resumes");
            assert_within_limit(served);
        });
    }
}
