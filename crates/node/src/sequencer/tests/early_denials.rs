//! Tests of denials that are answered without the log.

use super::*;

/// Returns a harness whose shard allows one check per key and second, and in which key 7 has used its allowance and has
/// been denied once.
async fn exhausted_key() -> Harness {
    let mut harness = harness(LARGE_QUEUE);
    harness.fake.lead(1, ME);
    harness.settle().await;
    let mut policy = PolicyDef::new("p", AlgorithmDef::FixedWindow { limit: 1, window: Micros(1_000_000) });
    policy.id = PolicyId(1);
    harness.publish_policies(&PolicyDefs::new(PolicyVersion(1), [policy])).await;
    assert!(harness.fake.commit());
    for allowed in [true, false] {
        harness.check(1, &[7]);
        harness.settle().await;
        assert!(harness.fake.commit(), "the key has not been denied before, so the check must be logged");
        assert_eq!(harness.verdicts().await, [(allowed, true)]);
    }
    harness
}

/// Returns a frame with one check for each key.
fn check_frame(tag: u64, keys: &[u64], to: &mpsc::UnboundedSender<Reply>) -> QueuedFrame {
    let check = |key: u64| {
        let key = Fingerprint { ring: key, table: key };
        let limit = Limit { policy: PolicyId(1), key, cost: Cost::ONE };
        ShardCommand::Check(Check { limits: [limit].into_iter().collect(), ..Check::default() })
    };
    let group = CommandList::of(keys.iter().copied().map(check));
    let (arrived, deadline) = (Monotonic(0), Monotonic(LONG_TIMEOUT));
    let reply = ReplySlot::new(tag, ShardId(1), to.clone());
    QueuedFrame { group, from: None, arrived, deadline, first: true, reply }
}

impl Harness {
    /// Submits a frame with one check for each key, as a first transmission.
    fn check(&self, tag: u64, keys: &[u64]) {
        self.send(tag, keys, true);
    }

    /// Submits a frame with one check for each key, as a retransmission.
    fn check_again(&self, tag: u64, keys: &[u64]) {
        self.send(tag, keys, false);
    }

    fn send(&self, tag: u64, keys: &[u64], first: bool) {
        self.sequencer.enqueue(QueuedFrame { first, ..check_frame(tag, keys, &self.to) });
    }

    /// Returns `(allowed, logged)` for each check in the next reply.
    async fn verdicts(&mut self) -> Vec<(bool, bool)> {
        let answers = self.reply().await.outcome.unwrap();
        assert!(answers.iter().enumerate().all(|(at, answer)| answer.place as usize == at));
        let verdict = |answer: CommandResult| match answer.answer {
            Answer::Decision(decision) => (decision.allowed, answer.receipt.is_logged()),
            other => panic!("{other:?}"),
        };
        answers.into_iter().map(verdict).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn repeated_denials_write_nothing_to_the_log() {
    let mut harness = exhausted_key().await;
    let logged = harness.fake.inner().log.len();
    for round in 0..1_000 {
        harness.check(round, &[7, 7, 7]);
        assert_eq!(harness.verdicts().await, [(false, false); 3]);
    }
    assert_eq!((harness.waiting(), harness.fake.inner().log.len()), (0, logged));
    // In the next window the key is allowed again, which goes through the log.
    harness.time.advance(Micros(1_000_000));
    harness.check(1, &[7]);
    harness.settle().await;
    assert!(harness.fake.commit());
    assert_eq!(harness.verdicts().await, [(true, true)]);
}

#[tokio::test(start_paused = true)]
async fn early_denials_do_not_starve_batches_in_flight() {
    let mut harness = exhausted_key().await;
    harness.check(1, &[8]);
    harness.settle().await;
    let (sequencer, to, mut limits_in_flight) = (harness.sequencer.clone(), harness.to.clone(), 3..100);
    harness.fake.inner().on_deny = Some(Box::new(move |fake: &FakeShard| {
        fake.commit();
        if let Some(tag) = limits_in_flight.next() {
            sequencer.enqueue(check_frame(tag, &[7], &to));
        }
    }));
    harness.check(2, &[7]);
    let replies = [harness.reply().await.tag, harness.reply().await.tag, harness.reply().await.tag];
    assert_eq!(replies, [2, 1, 3]);
}

#[tokio::test(start_paused = true)]
async fn overdue_frames_fail_during_a_stream_of_early_denials() {
    let mut harness = exhausted_key().await;
    let deadline = Monotonic(harness.time.monotonic().0 + 1_000);
    harness.sequencer.enqueue(QueuedFrame { deadline, ..check_frame(1, &[8], &harness.to) });
    harness.settle().await;
    harness.time.advance(Micros(1_001));
    for tag in 2..12 {
        harness.check(tag, &[7]);
        tokio::time::sleep(crate::caps::OVERDUE_CHECK_INTERVAL / 4).await;
    }
    let replies: Vec<_> = std::iter::from_fn(|| harness.replies.try_recv().ok()).collect();
    let is_overdue_reply = |reply: &Reply| reply.tag == 1 && reply.outcome == Err(Failure::Unknown);
    assert!(replies.iter().any(is_overdue_reply), "{replies:?}");
}

#[tokio::test(start_paused = true)]
async fn early_denials_are_sent_with_the_rest_of_their_frame() {
    let mut harness = exhausted_key().await;
    harness.check(1, &[7, 8, 7, 9]);
    harness.settle().await;
    assert_eq!(harness.replies.try_recv().unwrap_err(), mpsc::error::TryRecvError::Empty);
    assert_eq!(command_count(&harness.fake.inner().waiting[0].1), 2);
    assert!(harness.fake.commit());
    assert_eq!(harness.verdicts().await, [(false, false), (true, true), (false, false), (true, true)]);
    // If the logged part has an unknown outcome, so does the whole frame.
    harness.check(2, &[7, 10]);
    harness.settle().await;
    harness.fake.lead(2, OTHER);
    assert_eq!(harness.failure().await, (2, Failure::Unknown));
}

#[tokio::test(start_paused = true)]
async fn no_early_denial_with_a_reset_in_flight_on_a_retry_or_without_a_lease() {
    let mut harness = exhausted_key().await;
    let reset = ShardCommand::Reset { policy: PolicyId(1), key: Fingerprint { ring: 7, table: 7 } };
    let group = CommandList::of([reset]);
    let reply = ReplySlot::new(1, ShardId(1), harness.to.clone());
    let (from, arrived, deadline) = (None, Monotonic(0), Monotonic(LONG_TIMEOUT));
    harness.sequencer.enqueue(QueuedFrame { group, from, arrived, deadline, first: true, reply });
    harness.settle().await;
    harness.check(2, &[7]);
    harness.settle().await;
    assert_eq!(harness.waiting(), 2);
    while harness.fake.commit() {}
    assert_eq!(harness.reply().await.outcome.unwrap()[0].answer, Answer::Done);
    assert_eq!(harness.verdicts().await, [(true, true)]);

    harness.check(3, &[7]);
    assert_eq!(harness.verdicts().await, [(false, false)]);
    // A retransmission must be logged, because another copy of the frame may still be in flight.
    harness.check_again(4, &[7]);
    harness.settle().await;
    assert!(harness.fake.commit());
    assert_eq!(harness.verdicts().await, [(false, true)]);
    harness.fake.inner().lease = false;
    harness.check(4, &[7]);
    harness.settle().await;
    assert!(harness.fake.commit());
    assert_eq!(harness.verdicts().await, [(false, true)]);
}

const KEY: Fingerprint = Fingerprint { ring: 7, table: 7 };

/// Returns a check of [`KEY`] with a caller's limit, as the aligned adapters send it.
fn hit(cost: u64, limit: u64) -> ShardCommand {
    let one = Limit { policy: PolicyId(1), key: KEY, cost: Cost::new(cost).unwrap() };
    let check = Check { limits: [one].into_iter().collect(), ..Check::default() };
    ShardCommand::from_check(
        check,
        quorate_core::CheckKind::Check,
        &[quorate_core::LimitOptions { limit: Some(limit), ..Default::default() }],
    )
}

impl Harness {
    fn send_commands(&self, commands: impl IntoIterator<Item = ShardCommand>) {
        self.sequencer.enqueue(QueuedFrame { group: CommandList::of(commands), ..check_frame(1, &[], &self.to) });
    }

    /// Commits entries until none is in flight, and returns their number.
    async fn commit_entries(&self) -> usize {
        let mut entries = 0;
        loop {
            self.settle().await;
            if !self.fake.commit() {
                return entries;
            }
            entries += 1;
        }
    }
}

/// Returns a harness in which [`KEY`] has used up its caller's limit of 10, and the logged denial of one more unit.
async fn exhausted_callers_limit(escrow: Option<Portion>) -> (Harness, Answer) {
    let mut harness = harness(LARGE_QUEUE);
    harness.fake.lead(1, ME);
    harness.commit_entries().await;
    let algorithm = AlgorithmDef::FixedWindow { limit: 1_000, window: Micros(60_000_000) };
    let mut policy = PolicyDef::new("p", algorithm).with_id(PolicyId(1));
    policy.caller_limit = true;
    policy.escrow = escrow;
    harness.publish_policies(&PolicyDefs::new(PolicyVersion(1), [policy])).await;
    harness.commit_entries().await;
    harness.send_commands([hit(10, 10), hit(1, 10)]);
    assert_eq!(harness.commit_entries().await, 1);
    let denial = harness.reply().await.outcome.unwrap().remove(1).answer;
    assert!(matches!(&denial, Answer::Decision(decision) if !decision.allowed), "{denial:?}");
    (harness, denial)
}

#[tokio::test(start_paused = true)]
async fn denial_under_a_callers_limit_makes_no_entry_and_equals_the_logged_one() {
    for escrow in [None, Some(Portion::Ppm(20_000))] {
        let (mut harness, logged) = exhausted_callers_limit(escrow).await;
        for _ in 0..20 {
            harness.send_commands([hit(1, 10)]);
            assert_eq!(harness.commit_entries().await, 0);
            assert_eq!(harness.reply().await.outcome.unwrap()[0].answer, logged);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn each_check_is_denied_early_by_its_own_limit() {
    let (mut harness, _) = exhausted_callers_limit(None).await;
    harness.send_commands([hit(1, 11), hit(1, 10), hit(1, 11)]);
    harness.settle().await;
    harness.send_commands([hit(1, 10)]);
    assert_eq!(harness.verdicts().await, [(false, false)]);
    assert_eq!(harness.commit_entries().await, 1);
    assert_eq!(harness.verdicts().await, [(true, true), (false, false), (false, true)]);
}

#[tokio::test(start_paused = true)]
async fn check_with_a_callers_limit_does_not_overtake_returned_units() {
    let (mut harness, _) = exhausted_callers_limit(None).await;
    harness.send_commands([ShardCommand::Adjust { policy: PolicyId(1), key: KEY, units: -1, window: None }]);
    harness.settle().await;
    harness.send_commands([hit(1, 10)]);
    assert_eq!(harness.commit_entries().await, 2);
    assert!(harness.reply().await.outcome.is_ok());
    assert_eq!(harness.verdicts().await, [(true, true)]);

    harness.send_commands([ShardCommand::Reset { policy: PolicyId(1), key: KEY }, hit(1, 10)]);
    assert_eq!(harness.commit_entries().await, 1);
    let answer = harness.reply().await.outcome.unwrap().remove(1).answer;
    assert!(matches!(&answer, Answer::Decision(decision) if decision.allowed), "{answer:?}");
}
