//! Fuzzes the client's decoding of a frame's answers. Re-encoding the decoded answers must preserve them.

use prost::Message as _;
use quorate_core::{
    Answer, CommandResult, Cost, Decision, DenialReason, Index, LimitAnswer, Micros, PolicyId, PolicyVersion, Receipt,
    Refusal, SessionId, ShardId, Stamp, Term, caps,
};
use quorate_proto::convert::{Outcome, PlaceOutcome, pack_answers, unpack_answer};
use quorate_proto::v1;

use super::Target;

pub(super) const TARGET: Target = Target { name: "answer", run, seeds, load: None };

fn run(bytes: &[u8]) {
    let Ok(message) = v1::FrameAnswer::decode(bytes) else { return };
    let Ok(outcomes) = unpack_answer(&message) else { return };
    assert!(outcomes.len() <= caps::COMMANDS_PER_FRAME);
    // Only answers are re-encoded: errors carry text that only a node produces.
    let answers: Vec<CommandResult> = outcomes.iter().filter_map(answer).collect();
    let again = pack_answers(message.tag, ShardId(message.shard), &answers);
    let unpacked = again.iter().flat_map(|message| unpack_answer(message).expect("a re-encoded answer decodes"));
    let expected: Vec<PlaceOutcome> = outcomes.into_iter().filter(|outcome| answer(outcome).is_some()).collect();
    assert_eq!(unpacked.collect::<Vec<_>>(), expected);
}

fn answer(outcome: &PlaceOutcome) -> Option<CommandResult> {
    let PlaceOutcome { place, receipt, outcome } = outcome;
    match outcome {
        Outcome::Answer(answer) => Some(CommandResult { place: *place, receipt: *receipt, answer: answer.clone() }),
        Outcome::Error(_) => None,
    }
}

fn seeds() -> Vec<(&'static str, Vec<u8>)> {
    let granted = |policy, remaining| LimitAnswer {
        policy: PolicyId(policy),
        allowed: true,
        charged: true,
        limit: 100,
        remaining,
        reset_after: Micros(600_000),
        cost: Cost::ONE,
        ..LimitAnswer::default()
    };
    let decided = |limits: &[LimitAnswer], allowed| {
        Answer::Decision(Decision {
            allowed,
            limits: limits.iter().cloned().collect(),
            version: PolicyVersion(4),
            ..Decision::default()
        })
    };
    let denied = LimitAnswer { allowed: false, charged: false, retry_after: Some(Micros(7)), ..granted(1, 0) };
    let paced = LimitAnswer { ordinal: 1, delay: Some(Micros(5)), mark: Some(1 << 90), ..granted(2, 3) };
    let packed = |answers: Vec<Answer>| {
        let receipt = Receipt { shard: ShardId(2), term: Term(1), index: Index(70), place: 0, stamp: Stamp(1 << 50) };
        let placed = (0..).zip(answers).map(|(place, answer)| {
            let receipt = Receipt { place: place + 3, ..receipt };
            CommandResult { place, receipt, answer }
        });
        pack_answers(9, ShardId(2), &placed.collect::<Vec<_>>())[0].encode_to_vec()
    };
    let mut credited = granted(1, 5).with_used(107);
    credited.set_credits(-7);
    let mut blocked = denied.clone();
    blocked.set_stated_reason(Some(DenialReason::Block));
    vec![
        ("marks", packed(vec![decided(&[credited], true), decided(&[blocked], false)])),
        ("usual", packed((0..5).map(|left| decided(&[granted(1, left)], true)).collect())),
        ("denied", packed(vec![decided(&[denied], false), decided(&[granted(1, 5), paced], true)])),
        (
            "others",
            packed(vec![
                Answer::Undone(1),
                Answer::SessionOpened(SessionId(4)),
                Answer::Done,
                Answer::Refused(Refusal::TableFull),
            ]),
        ),
    ]
}
