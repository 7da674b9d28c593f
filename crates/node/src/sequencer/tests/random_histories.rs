//! A property test: under any interleaving of frames, commits and leader changes, each frame gets one truthful reply.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;

#[derive(Clone, Debug)]
enum Step {
    Submit(u32, i64),
    Commit,
    Lead(bool),
    Advance(i64),
    Settle,
    Yield,
    Overdue,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => (1..4_u32, prop_oneof![Just(LONG_TIMEOUT), 0..2_000_i64]).prop_map(|(commands, timeout)| Step::Submit(commands, timeout)),
        4 => Just(Step::Commit),
        1 => any::<bool>().prop_map(Step::Lead),
        1 => (1..1_500_i64).prop_map(Step::Advance),
        3 => Just(Step::Settle),
        3 => Just(Step::Yield),
        1 => Just(Step::Overdue),
    ]
}

async fn random_history(steps: Vec<Step>) {
    let mut harness = harness(QueueCaps { commands: 12, bytes: 1 << 20 });
    let (mut term, mut tag) = (1, 0);
    harness.fake.lead(term, ME);
    for step in steps {
        match step {
            Step::Submit(commands, timeout) => {
                tag += 1;
                harness.submit(tag, commands, timeout);
            }
            Step::Commit => _ = harness.fake.commit(),
            Step::Lead(me) => {
                term += 1;
                harness.fake.lead(term, if me { ME } else { OTHER });
            }
            Step::Advance(us) => harness.time.advance(Micros(us)),
            Step::Settle => harness.settle().await,
            Step::Yield => tokio::task::yield_now().await,
            Step::Overdue => tokio::time::sleep(crate::caps::OVERDUE_CHECK_INTERVAL).await,
        }
    }
    harness.settle().await;
    while harness.fake.commit() {
        harness.settle().await;
    }
    harness.fake.inner().leadership = None;
    (&mut harness.task).await.unwrap();

    let mut logged: Vec<u64> = harness.fake.inner().log.iter().flat_map(tags).filter(|&tag| tag > 0).collect();
    let in_order = logged.clone();
    logged.sort_unstable();
    assert!(logged.windows(2).all(|pair| pair[0] != pair[1]), "a frame was proposed twice: {in_order:?}");
    assert_eq!(in_order, logged, "frames were logged out of order");
    let stamps: Vec<Stamp> = harness.fake.inner().log.iter().map(|batch| batch.steps()[0].stamp).collect();
    assert!(stamps.is_sorted(), "stamps decreased: {stamps:?}");
    let logged: BTreeSet<u64> = logged.into_iter().collect();
    let mut replied = BTreeMap::new();
    while let Ok(reply) = harness.replies.try_recv() {
        let was_logged = logged.contains(&reply.tag);
        match &reply.outcome {
            Ok(answers) => assert!(was_logged && !answers.is_empty(), "{reply:?}"),
            Err(Failure::Unknown) => assert!(was_logged, "{reply:?}"),
            Err(_) => assert!(!was_logged, "{reply:?}"),
        }
        assert!(replied.insert(reply.tag, reply.outcome.is_ok()).is_none(), "tag {} was replied to twice", reply.tag);
    }
    assert_eq!(replied.len() as u64, tag, "a reply was lost");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]
    #[test]
    fn every_frame_gets_exactly_one_reply_in_random_histories(steps in prop::collection::vec(step(), 1..80)) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        runtime.block_on(random_history(steps));
    }
}
