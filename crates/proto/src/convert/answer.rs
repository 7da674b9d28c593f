//! Answers to a frame: the node packs them and the client unpacks them.
//!
//! One [`v1::FrameAnswer`] carries the results of one log entry under one policy set. Columns that usually hold a
//! single repeated value are *folded* to one element when they do. A decision's overall `retry_after` and `delay` are
//! not sent: the client derives them from the per-limit values.

use quorate_core::{
    Answer, CommandResult, Cost, Decision, Index, LimitAnswer, Micros, PolicyId, PolicyVersion, Receipt, SessionId,
    ShardId, Term, caps,
};
use smallvec::SmallVec;

use super::Malformed;
use super::common::{
    check_length, check_optional_length, decode_duration, encode_duration, mark_from_wire, mark_to_wire,
    refusal_to_wire, stamp,
};
use super::frame::{push, push_place};
use crate::v1::{self, place_answer::Answer as Wire};

const ALLOWED: u32 = 1;
const SHADOW_DENIED: u32 = 2;
const DEGRADED: u32 = 4;
const CHARGED: u32 = 2;
const SHADOW: u32 = 4;

/// The result of one command in a frame.
#[derive(Clone, Debug, PartialEq)]
pub struct PlaceOutcome {
    /// The command's position in the frame.
    pub place: u32,
    /// The command's position in the shard's log.
    pub receipt: Receipt,
    /// The answer or error.
    pub outcome: Outcome,
}

/// The answer to a command, or the error that prevented one.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    /// The shard executed the command. The costs of a decision's limits are not sent; they are 0 here, and the caller
    /// fills them in.
    Answer(Answer),
    /// The shard rejected the command.
    Error(v1::Error),
}

/// Packs a frame's answers in order, starting a new message whenever the log entry or the policy version changes.
///
/// ```
/// use quorate_core::{Answer, CommandResult, Receipt, ShardId};
/// use quorate_proto::convert::pack_answers;
/// let answers = [CommandResult { place: 0, receipt: Receipt::default(), answer: Answer::Done }];
/// assert_eq!(pack_answers(7, ShardId(1), &answers)[0].tag, 7);
/// ```
pub fn pack_answers(tag: u64, shard: ShardId, answers: &[CommandResult]) -> SmallVec<[v1::FrameAnswer; 1]> {
    let mut packed = SmallVec::new();
    let mut open: Option<Packer> = None;
    for answer in answers {
        let fits = open.as_mut().is_some_and(|packer| packer.accepts(answer));
        if !fits {
            packed.extend(open.take().map(|packer| packer.out));
        }
        open.get_or_insert_with(|| Packer::new(tag, shard, answer, answers.len())).add(answer);
    }
    packed.extend(open.map(|packer| packer.out));
    packed
}

/// Appends to a folded column, which keeps a single element while all values are equal. `len` is the number of values
/// appended so far.
fn push_folded<T: Copy + PartialEq>(column: &mut Vec<T>, len: usize, element: T) {
    if let [only] = *column.as_slice()
        && len > 0
    {
        if element == only {
            return;
        }
        column.resize(len, only);
    }
    column.push(element);
}

/// Returns the value at index `at` of a column built by [`push_folded`].
fn unfold<T: Copy>(column: &[T], at: usize) -> T {
    column[if column.len() == 1 { 0 } else { at }]
}

/// Builds one [`v1::FrameAnswer`].
struct Packer {
    out: v1::FrameAnswer,
    decisions: usize,
    /// The policy version of the message's decisions, or `None` until the first decision is added.
    version: Option<PolicyVersion>,
}

fn version_of(answer: &CommandResult) -> Option<PolicyVersion> {
    match &answer.answer {
        Answer::Decision(decision) => Some(decision.version),
        _ => None,
    }
}

impl Packer {
    fn new(tag: u64, shard: ShardId, first: &CommandResult, max: usize) -> Packer {
        let receipt = &first.receipt;
        let out = v1::FrameAnswer {
            tag,
            shard: shard.0,
            term: receipt.term.0,
            index: receipt.index.0,
            stamp_us: receipt.stamp.0,
            remaining: Vec::with_capacity(max),
            reset_after_us: Vec::with_capacity(max),
            ..v1::FrameAnswer::default()
        };
        Packer { out, decisions: 0, version: None }
    }

    /// Returns whether `answer` has the same log entry and policy version as the answers added so far.
    fn accepts(&self, answer: &CommandResult) -> bool {
        let (out, receipt) = (&self.out, &answer.receipt);
        let same_entry = (out.term, out.index, out.stamp_us) == (receipt.term.0, receipt.index.0, receipt.stamp.0);
        let same_version = match (self.version, version_of(answer)) {
            (Some(ours), Some(theirs)) => ours == theirs,
            _ => true,
        };
        same_entry && same_version
    }

    fn add(&mut self, answer: &CommandResult) {
        let other = match &answer.answer {
            Answer::Decision(decision) => {
                self.version = Some(decision.version);
                self.out.policy_version = decision.version.0;
                return self.add_decision(answer.place, answer.receipt.place, decision);
            }
            Answer::Undone(count) => Wire::Undone(u32::from(*count)),
            Answer::SessionOpened(session) => Wire::Session(session.0),
            Answer::Done => Wire::Done(true),
            Answer::Refused(refusal) => Wire::Error(refusal_to_wire(refusal)),
        };
        let receipt_place = answer.receipt.place;
        self.out.others.push(v1::PlaceAnswer { place: answer.place, receipt_place, answer: Some(other) });
    }

    fn add_decision(&mut self, place: u32, receipt_place: u32, decision: &Decision) {
        let (out, len) = (&mut self.out, self.decisions);
        push_place(&mut out.places, len, place);
        if len == 0 {
            out.first_receipt_place = receipt_place;
        } else if out.receipt_places.is_empty() && receipt_place != out.first_receipt_place.wrapping_add(len as u32) {
            let first = out.first_receipt_place;
            out.receipt_places.extend((0..len as u32).map(|nth| first.wrapping_add(nth)));
        }
        if !out.receipt_places.is_empty() {
            out.receipt_places.push(receipt_place);
        }
        let flag = |set: bool, flag: u32| if set { flag } else { 0 };
        let verdict = flag(decision.allowed, ALLOWED)
            | flag(decision.shadow_denied, SHADOW_DENIED)
            | flag(decision.degraded, DEGRADED);
        push_folded(&mut out.verdicts, len, verdict);
        push(&mut out.limit_counts, len, decision.limits.len() as u32, 1);
        for limit in &decision.limits {
            let len = out.remaining.len();
            push_folded(&mut out.policies, len, limit.policy.0);
            push(&mut out.ordinals, len, u32::from(limit.ordinal), 0);
            let flags = flag(limit.allowed, ALLOWED) | flag(limit.charged, CHARGED) | flag(limit.shadow, SHADOW);
            push_folded(&mut out.limit_flags, len, flags);
            push_folded(&mut out.limits, len, limit.limit);
            out.remaining.push(limit.remaining);
            out.reset_after_us.push(limit.reset_after.0.max(0) as u64);
            push(&mut out.retry_after_us, len, encode_duration(limit.retry_after), 0);
            push(&mut out.delays_us, len, encode_duration(limit.delay), 0);
            let mut mark = limit.mark;
            if !limit.allowed
                && let Some(reason) = limit.stated_reason()
            {
                let mut plain = limit.clone();
                plain.set_stated_reason(None);
                mark = plain.mark;
                push(&mut out.reasons, len, reason.name().to_owned(), String::new());
            } else if !out.reasons.is_empty() {
                out.reasons.push(String::new());
            }
            push(&mut out.marks, len, mark_to_wire(mark), bytes::Bytes::new());
        }
        self.decisions += 1;
    }
}

/// Unpacks the per-command results of a message. The caller must first check `answer.error`, which reports the failure
/// of the whole frame.
///
/// # Errors
/// Fails if the column lengths are inconsistent or a value is out of range.
///
/// ```
/// use quorate_core::{Answer, CommandResult, Receipt, ShardId};
/// use quorate_proto::convert::{Outcome, pack_answers, unpack_answer};
/// let answers = [CommandResult { place: 3, receipt: Receipt::default(), answer: Answer::Done }];
/// let outcomes = unpack_answer(&pack_answers(7, ShardId(0), &answers)[0]).unwrap();
/// assert_eq!((outcomes[0].place, &outcomes[0].outcome), (3, &Outcome::Answer(Answer::Done)));
/// ```
pub fn unpack_answer(answer: &v1::FrameAnswer) -> Result<Vec<PlaceOutcome>, Malformed> {
    check_columns(answer)?;
    let entry_receipt = Receipt {
        shard: ShardId(answer.shard),
        term: Term(answer.term),
        index: Index(answer.index),
        place: 0,
        stamp: stamp("stamp_us", answer.stamp_us)?,
    };
    let decisions = decisions(answer);
    let mut out = Vec::with_capacity(decisions + answer.others.len());
    let mut limit_at = 0;
    for at in 0..decisions {
        let place = answer.places.get(at).copied().unwrap_or(at as u32);
        let count = answer.limit_counts.get(at).copied().unwrap_or(1) as usize;
        let decision = unpack_decision(answer, at, limit_at..limit_at + count)?;
        limit_at += count;
        let nth = answer.first_receipt_place.wrapping_add(at as u32);
        let receipt = Receipt { place: answer.receipt_places.get(at).copied().unwrap_or(nth), ..entry_receipt };
        out.push(PlaceOutcome { place, receipt, outcome: Outcome::Answer(Answer::Decision(decision)) });
    }
    for (at, other) in answer.others.iter().enumerate() {
        let outcome =
            match &other.answer {
                Some(Wire::Session(session)) => Outcome::Answer(Answer::SessionOpened(SessionId(*session))),
                Some(Wire::Undone(count)) => {
                    let count = u16::try_from(*count);
                    Outcome::Answer(Answer::Undone(count.map_err(|_| {
                        Malformed::at("others.undone", at, format!("exceeds the maximum of {}", u16::MAX))
                    })?))
                }
                Some(Wire::Done(_)) => Outcome::Answer(Answer::Done),
                Some(Wire::Error(error)) => Outcome::Error(error.clone()),
                None => {
                    return Err(Malformed::at("others.answer", at, "missing, or of an unknown kind"));
                }
            };
        out.push(PlaceOutcome {
            place: other.place,
            receipt: Receipt { place: other.receipt_place, ..entry_receipt },
            outcome,
        });
    }
    Ok(out)
}

/// Returns the number of decisions in a message, assuming that its column lengths are consistent.
pub fn decisions(answer: &v1::FrameAnswer) -> usize {
    if answer.limit_counts.is_empty() { answer.remaining.len() } else { answer.limit_counts.len() }
}

/// Checks that the column lengths are consistent, and that there are no more answers than a frame can have commands.
fn check_columns(answer: &v1::FrameAnswer) -> Result<(), Malformed> {
    let (decisions, limits) = (decisions(answer), answer.remaining.len());
    let (answers, max) = (decisions + answer.others.len(), caps::COMMANDS_PER_FRAME);
    if answers > max {
        let column = if answer.limit_counts.is_empty() { "remaining" } else { "limit_counts" };
        return Err(Malformed::new(column, format!("{answers} answers; a frame has at most {max} commands")));
    }
    check_optional_length("places", answer.places.len(), decisions)?;
    check_optional_length("receipt_places", answer.receipt_places.len(), decisions)?;
    check_folded_length("verdicts", answer.verdicts.len(), decisions)?;
    if !answer.limit_counts.is_empty() {
        for (at, &count) in answer.limit_counts.iter().enumerate() {
            if count as usize > caps::LIMITS_PER_CHECK {
                let max = caps::LIMITS_PER_CHECK;
                return Err(Malformed::at("limit_counts", at, format!("{count} limits; expected 0 to {max}")));
            }
        }
        let sum: usize = answer.limit_counts.iter().map(|&count| count as usize).sum();
        check_length("remaining", limits, sum)?;
    }
    check_folded_length("policies", answer.policies.len(), limits)?;
    check_folded_length("limit_flags", answer.limit_flags.len(), limits)?;
    check_folded_length("limits", answer.limits.len(), limits)?;
    check_length("reset_after_us", answer.reset_after_us.len(), limits)?;
    check_optional_length("ordinals", answer.ordinals.len(), limits)?;
    check_optional_length("retry_after_us", answer.retry_after_us.len(), limits)?;
    check_optional_length("delays_us", answer.delays_us.len(), limits)?;
    check_optional_length("reasons", answer.reasons.len(), limits)?;
    check_optional_length("marks", answer.marks.len(), limits)
}

/// Like [`check_length`], but also accepts a column that was folded to one element.
fn check_folded_length(field: &'static str, actual: usize, expected: usize) -> Result<(), Malformed> {
    if actual == 1 && expected > 0 { Ok(()) } else { check_length(field, actual, expected) }
}

/// Unpacks decision number `at`, whose limits are at the indexes `limits` of the per-limit columns. The columns must
/// have passed [`check_columns`].
fn unpack_decision(answer: &v1::FrameAnswer, at: usize, limits: std::ops::Range<usize>) -> Result<Decision, Malformed> {
    let verdict = unfold(&answer.verdicts, at);
    let mut decision = Decision {
        allowed: verdict & ALLOWED != 0,
        shadow_denied: verdict & SHADOW_DENIED != 0,
        degraded: verdict & DEGRADED != 0,
        version: PolicyVersion(answer.policy_version),
        ..Decision::default()
    };
    for at in limits {
        let ordinal = answer.ordinals.get(at).copied().unwrap_or(0);
        let Some(ordinal) = u16::try_from(ordinal).ok().filter(|&nth| usize::from(nth) < caps::LIMITS_PER_CHECK) else {
            let max = caps::LIMITS_PER_CHECK - 1;
            return Err(Malformed::at("ordinals", at, format!("{ordinal} is out of range; expected 0 to {max}")));
        };
        let flags = unfold(&answer.limit_flags, at);
        let reset_after = decode_duration("reset_after_us", at, answer.reset_after_us[at].saturating_add(1))?;
        let mark = match answer.marks.get(at) {
            Some(mark) => {
                mark_from_wire(mark).map_err(|problem| Malformed { field: "marks", at: Some(at), ..problem })?
            }
            None => None,
        };
        decision.limits.push(LimitAnswer {
            policy: PolicyId(unfold(&answer.policies, at)),
            ordinal,
            allowed: flags & ALLOWED != 0,
            charged: flags & CHARGED != 0,
            shadow: flags & SHADOW != 0,
            limit: unfold(&answer.limits, at),
            remaining: answer.remaining[at],
            retry_after: duration_at("retry_after_us", at, &answer.retry_after_us)?,
            reset_after: reset_after.unwrap_or_default(),
            delay: duration_at("delays_us", at, &answer.delays_us)?,
            mark,
            cost: Cost::ZERO,
        });
        if let Some(reason) = answer.reasons.get(at).and_then(|name| quorate_core::DenialReason::from_name(name))
            && let Some(limit) = decision.limits.last_mut().filter(|limit| !limit.allowed)
        {
            limit.set_stated_reason(Some(reason));
        }
    }
    if decision.allowed {
        decision.delay = decision.limits.iter().filter_map(|limit| limit.delay).max();
    } else {
        let denied = decision.limits.iter().filter(|limit| !limit.allowed && !limit.shadow);
        let longest = denied.map(|limit| limit.retry_after).reduce(|longest, wait| Some(longest?.max(wait?)));
        decision.retry_after = longest.flatten();
    }
    Ok(decision)
}

fn duration_at(field: &'static str, at: usize, column: &[u64]) -> Result<Option<Micros>, Malformed> {
    decode_duration(field, at, column.get(at).copied().unwrap_or(0))
}
