//! The encoding of the answers that a session stores for retries.
//!
//! ```text
//! answers = term:uint  index:uint  stamp:int  answer*
//! answer  = kind:byte  [(place - the one expected):int  (ordinal - the one expected):int]  body
//! ```
//!
//! The deltas of place (index in the frame) and ordinal (index in the log entry) are omitted if the kind has the `NEXT`
//! flag. Most answers have kind `REPEAT`: a single-limit check that was granted and charged with the same policy and
//! cost as the previous such grant. Only its `remaining` and `reset_after` are stored, in about 10 bytes.
//!
//! A *run* holds the answers that one log entry produced for one frame. These bytes are replicated state, so existing
//! encodings must never change. New kinds and flags may be added.

use smallvec::SmallVec;

use super::{DecodeError, Reader};
use crate::answer::{Answer, CommandResult, Decision, LimitAnswer, Receipt, Refusal};
use crate::ids::{Index, PolicyId, PolicyVersion, SessionId, ShardId, Term};
use crate::units::{Cost, Micros, Stamp};
use crate::varint::{put_int, put_uint, put_wide_int};

const ALLOWED: u8 = 1;
const SHADOW: u8 = 2;
const DEGRADED: u8 = 4;
const RETRY: u8 = 8;
const DELAY: u8 = 16;
const MARK: u8 = 32;
const CHARGED: u8 = 64;

/// Flag on the kind byte: place and ordinal both follow those of the previous answer, so no deltas are stored.
const NEXT: u8 = 128;
const DECISION: u8 = 1;
const REPEAT: u8 = 5;

/// The fields that consecutive single-limit grants share until the policy or the cost changes.
#[derive(Clone, Copy, PartialEq, Eq)]
struct GrantTemplate {
    version: PolicyVersion,
    policy: PolicyId,
    limit: u64,
    cost: Cost,
}

impl GrantTemplate {
    /// Returns the template of a plain grant: enforced, charged, and without a delay or refund mark.
    fn of(answer: &LimitAnswer, version: PolicyVersion) -> Option<GrantTemplate> {
        let LimitAnswer { policy, limit, cost, .. } = *answer;
        let is_plain = answer.allowed && answer.charged && !answer.shadow && answer.ordinal == 0;
        (is_plain && answer.delay.is_none() && answer.mark.is_none()).then_some(GrantTemplate {
            version,
            policy,
            limit,
            cost,
        })
    }

    /// Returns the template of a non-degraded decision that consists of one plain grant.
    fn of_decision(decision: &Decision) -> Option<GrantTemplate> {
        match decision.limits.as_slice() {
            [limit] if !decision.degraded => GrantTemplate::of(limit, decision.version),
            _ => None,
        }
    }
}

/// Encodes one run: the answers that one log entry produced for one frame.
pub(crate) struct RunWriter {
    place: u32,
    ordinal: u32,
    last: Option<GrantTemplate>,
}

impl RunWriter {
    /// Starts a run by writing the term, index and stamp of the entry's receipt.
    pub(crate) fn begin(out: &mut Vec<u8>, receipt: &Receipt) -> RunWriter {
        put_uint(out, receipt.term.0);
        put_uint(out, receipt.index.0);
        put_int(out, receipt.stamp.0);
        RunWriter { place: 0, ordinal: 0, last: None }
    }

    /// Appends the answer to the command at index `place` of the frame and index `ordinal` of the log entry.
    pub(crate) fn add(&mut self, out: &mut Vec<u8>, place: u32, ordinal: u32, answer: &Answer) {
        let template = match answer {
            Answer::Decision(decision) => GrantTemplate::of_decision(decision),
            _ => None,
        };
        match answer {
            Answer::Decision(Decision { limits, .. }) if template.is_some() && template == self.last => {
                self.put_repeat(out, place, ordinal, &limits[0]);
            }
            answer => {
                self.put_kind(out, place, ordinal, kind(answer));
                put_answer(out, answer);
            }
        }
        self.last = template.or(self.last);
    }

    /// Appends the answer to a single-limit check that was decided under policy set `version`.
    #[inline]
    pub(crate) fn add_single(
        &mut self,
        out: &mut Vec<u8>,
        place: u32,
        ordinal: u32,
        answer: &LimitAnswer,
        version: PolicyVersion,
    ) {
        if self.last.is_some() && GrantTemplate::of(answer, version) == self.last {
            return self.put_repeat(out, place, ordinal, answer);
        }
        self.add(out, place, ordinal, &Answer::Decision(Decision::single(answer.clone(), version)));
    }

    #[inline]
    fn put_repeat(&mut self, out: &mut Vec<u8>, place: u32, ordinal: u32, answer: &LimitAnswer) {
        self.put_kind(out, place, ordinal, REPEAT);
        put_uint(out, answer.remaining);
        put_int(out, answer.reset_after.0);
    }

    #[inline]
    fn put_kind(&mut self, out: &mut Vec<u8>, place: u32, ordinal: u32, kind: u8) {
        if (place, ordinal) == (self.place, self.ordinal) {
            out.push(kind | NEXT);
        } else {
            out.push(kind);
            put_int(out, i64::from(place) - i64::from(self.place));
            put_int(out, i64::from(ordinal) - i64::from(self.ordinal));
        }
        self.place = place.wrapping_add(1);
        self.ordinal = ordinal.wrapping_add(1);
    }
}

#[cfg(test)]
thread_local! {
    /// The number of stored answers decoded on this thread. Tests use it to detect repeated decoding.
    pub(crate) static DECODED_ANSWERS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// Decodes the answers of a run in order.
pub(crate) struct RunReader<'a> {
    reader: Reader<'a>,
    receipt: Receipt,
    place: u32,
    ordinal: u32,
    last: Option<GrantTemplate>,
}

impl<'a> RunReader<'a> {
    pub(crate) fn new(shard: ShardId, bytes: &'a [u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let (term, index) = (Term(reader.uint()?), Index(reader.uint()?));
        let receipt = Receipt { shard, term, index, place: 0, stamp: Stamp(reader.int()?) };
        Ok(RunReader { reader, receipt, place: 0, ordinal: 0, last: None })
    }

    pub(crate) fn next(&mut self) -> Result<Option<CommandResult>, DecodeError> {
        if self.reader.left() == 0 {
            return Ok(None);
        }
        #[cfg(test)]
        DECODED_ANSWERS.set(DECODED_ANSWERS.get() + 1);
        let kind = self.reader.byte()?;
        let (mut place, mut ordinal) = (self.place, self.ordinal);
        if kind & NEXT == 0 {
            place = apply_delta(place, self.reader.int()?)?;
            ordinal = apply_delta(ordinal, self.reader.int()?)?;
        }
        self.place = place.wrapping_add(1);
        self.ordinal = ordinal.wrapping_add(1);
        let receipt = Receipt { place: ordinal, ..self.receipt };
        let answer = match kind & !NEXT {
            REPEAT => self.read_repeat()?,
            kind => get_answer(kind, &mut self.reader)?,
        };
        if let Answer::Decision(decision) = &answer {
            self.last = GrantTemplate::of_decision(decision).or(self.last);
        }
        Ok(Some(CommandResult { place, receipt, answer }))
    }

    fn read_repeat(&mut self) -> Result<Answer, DecodeError> {
        let GrantTemplate { version, policy, limit, cost } =
            self.last.ok_or(DecodeError::OutOfBounds("a repeated answer without a predecessor"))?;
        let answer = LimitAnswer {
            policy,
            allowed: true,
            charged: true,
            limit,
            remaining: self.reader.uint()?,
            reset_after: Micros(self.reader.int()?),
            cost,
            ..LimitAnswer::default()
        };
        Ok(Answer::Decision(Decision::single(answer, version)))
    }
}

fn apply_delta(expected: u32, by: i64) -> Result<u32, DecodeError> {
    let place = i64::from(expected).checked_add(by).and_then(|place| u32::try_from(place).ok());
    place.ok_or(DecodeError::OutOfBounds("a command index"))
}

fn kind(answer: &Answer) -> u8 {
    match answer {
        Answer::Done => 0,
        Answer::Decision(_) => DECISION,
        Answer::Undone(_) => 2,
        Answer::SessionOpened(_) => 3,
        Answer::Refused(_) => 4,
    }
}

fn put_answer(out: &mut Vec<u8>, answer: &Answer) {
    match answer {
        Answer::Done => {}
        Answer::Decision(decision) => put_decision(out, decision),
        Answer::Undone(limits) => put_uint(out, (*limits).into()),
        Answer::SessionOpened(session) => put_uint(out, session.0),
        Answer::Refused(refusal) => put_refusal(out, refusal),
    }
}

fn get_answer(kind: u8, from: &mut Reader<'_>) -> Result<Answer, DecodeError> {
    Ok(match kind {
        0 => Answer::Done,
        DECISION => Answer::Decision(get_decision(from)?),
        2 => Answer::Undone(from.uint16("a count of limits")?),
        3 => Answer::SessionOpened(SessionId(from.uint()?)),
        4 => Answer::Refused(get_refusal(from)?),
        other => return Err(DecodeError::Version(other.into())),
    })
}

fn flag(set: bool, flag: u8) -> u8 {
    if set { flag } else { 0 }
}

fn put_durations(out: &mut Vec<u8>, durations: [Option<Micros>; 2]) {
    durations.into_iter().flatten().for_each(|duration| put_int(out, duration.0));
}

fn get_duration(from: &mut Reader<'_>, is_present: bool) -> Result<Option<Micros>, DecodeError> {
    if is_present { Ok(Some(Micros(from.int()?))) } else { Ok(None) }
}

fn put_decision(out: &mut Vec<u8>, decision: &Decision) {
    out.push(
        flag(decision.allowed, ALLOWED)
            | flag(decision.shadow_denied, SHADOW)
            | flag(decision.degraded, DEGRADED)
            | flag(decision.retry_after.is_some(), RETRY)
            | flag(decision.delay.is_some(), DELAY),
    );
    put_uint(out, decision.version.0);
    put_durations(out, [decision.retry_after, decision.delay]);
    put_uint(out, decision.limits.len() as u64);
    for limit in &decision.limits {
        out.push(
            flag(limit.allowed, ALLOWED)
                | flag(limit.charged, CHARGED)
                | flag(limit.shadow, SHADOW)
                | flag(limit.retry_after.is_some(), RETRY)
                | flag(limit.delay.is_some(), DELAY)
                | flag(limit.mark.is_some(), MARK),
        );
        for number in [limit.policy.0.into(), limit.ordinal.into(), limit.limit, limit.remaining, limit.cost.get()] {
            put_uint(out, number);
        }
        put_int(out, limit.reset_after.0);
        put_durations(out, [limit.retry_after, limit.delay]);
        if let Some(mark) = limit.mark {
            put_wide_int(out, mark);
        }
    }
}

fn get_decision(from: &mut Reader<'_>) -> Result<Decision, DecodeError> {
    let flags = from.byte()?;
    let version = PolicyVersion(from.uint()?);
    let retry_after = get_duration(from, flags & RETRY != 0)?;
    let delay = get_duration(from, flags & DELAY != 0)?;
    let count = from.count(7)?;
    let mut limits = SmallVec::with_capacity(count);
    for _ in 0..count {
        limits.push(get_limit_answer(from)?);
    }
    Ok(Decision {
        allowed: flags & ALLOWED != 0,
        shadow_denied: flags & SHADOW != 0,
        retry_after,
        delay,
        limits,
        version,
        degraded: flags & DEGRADED != 0,
    })
}

fn get_limit_answer(from: &mut Reader<'_>) -> Result<LimitAnswer, DecodeError> {
    let flags = from.byte()?;
    Ok(LimitAnswer {
        policy: PolicyId(from.uint32("a policy ID")?),
        ordinal: from.uint16("a limit index")?,
        allowed: flags & ALLOWED != 0,
        charged: flags & CHARGED != 0,
        shadow: flags & SHADOW != 0,
        limit: from.uint()?,
        remaining: from.uint()?,
        cost: super::fields::get_cost(from)?,
        reset_after: Micros(from.int()?),
        retry_after: get_duration(from, flags & RETRY != 0)?,
        delay: get_duration(from, flags & DELAY != 0)?,
        mark: if flags & MARK != 0 { Some(from.wide_int()?) } else { None },
    })
}

fn put_refusal(out: &mut Vec<u8>, refusal: &Refusal) {
    let (kind, numbers): (u8, [u64; 3]) = match *refusal {
        Refusal::UnknownPolicy(policy) => (0, [policy.0.into(), 0, 0]),
        Refusal::CostAboveMax { cost, max } => (1, [cost.get(), max.get(), 0]),
        Refusal::CostTooLarge => (2, [0; 3]),
        Refusal::TableFull => (3, [0; 3]),
        Refusal::UnknownSession(session) => (4, [session.0, 0, 0]),
        Refusal::SessionSpan => (5, [0; 3]),
        Refusal::Acknowledged => (6, [0; 3]),
        Refusal::NotReservable => (7, [0; 3]),
        Refusal::Invalid(why) => (8, [invalid::number(why), 0, 0]),
    };
    out.push(kind);
    let last = numbers.iter().rposition(|&number| number != 0).map_or(0, |at| at + 1);
    out.push(last as u8);
    numbers[..last].iter().for_each(|&number| put_uint(out, number));
}

fn get_refusal(from: &mut Reader<'_>) -> Result<Refusal, DecodeError> {
    let kind = from.byte()?;
    let mut numbers = [0; 3];
    for at in 0..from.count(1)? {
        *numbers.get_mut(at).ok_or(DecodeError::OutOfBounds("the number of a refusal's fields"))? = from.uint()?;
    }
    let cost = |units| Cost::new(units).ok_or(DecodeError::OutOfBounds("a cost"));
    Ok(match kind {
        0 => Refusal::UnknownPolicy(PolicyId(
            u32::try_from(numbers[0]).map_err(|_| DecodeError::OutOfBounds("a policy ID"))?,
        )),
        1 => Refusal::CostAboveMax { cost: cost(numbers[0])?, max: cost(numbers[1])? },
        2 => Refusal::CostTooLarge,
        3 => Refusal::TableFull,
        4 => Refusal::UnknownSession(SessionId(numbers[0])),
        5 => Refusal::SessionSpan,
        6 => Refusal::Acknowledged,
        7 => Refusal::NotReservable,
        8 => Refusal::Invalid(invalid::text(numbers[0])),
        other => return Err(DecodeError::Version(other.into())),
    })
}

/// The reasons for [`Refusal::Invalid`]. Sessions store a reason as its index in `ALL`, so that order must never
/// change.
pub(crate) mod invalid {
    use crate::reasons;

    pub(crate) const NO_LIMITS: &str = "the check has no limits; add at least one";
    pub(crate) const TOO_MANY_LIMITS: &str = "the check has more than 16 limits; split it into several checks";
    pub(crate) const TTL: &str = "a reservation's ttl must be greater than 0 and at most one hour";
    pub(crate) const HOLDS: &str = "the key already has the maximum of 1024 open reservations; settle some first";
    pub(crate) const PEEK: &str = "a reservation cannot be a peek; use a check to peek";
    pub(crate) const ACTUAL: &str = "a settlement must give exactly one actual cost for each charge";
    pub(crate) const POLICIES: &str = "a policy set must list valid policies in ascending order of ID";
    const OTHER: &str = "the command is not valid";

    const ALL: [&str; 41] = [
        OTHER,
        NO_LIMITS,
        TOO_MANY_LIMITS,
        TTL,
        HOLDS,
        PEEK,
        ACTUAL,
        POLICIES,
        reasons::NO_CALLER_LIMIT,
        reasons::CALLER_LIMIT_RANGE,
        reasons::CALLER_LIMIT_COUNT,
        reasons::NOT_ADJUSTABLE,
        reasons::ADJUSTMENT_RANGE,
        reasons::LOG_OVERFLOW,
        reasons::OVERRIDE,
        reasons::TOO_MANY_OVERRIDES,
        reasons::LEASE_OVERRIDDEN,
        reasons::MOVED,
        reasons::UNKNOWN_PLAN,
        reasons::TOO_MANY_ASSIGNMENTS,
        reasons::ASSIGNMENT,
        reasons::NO_CALLER_WINDOW,
        reasons::CALLER_WINDOW_RANGE,
        reasons::REPEATED,
        reasons::KEY_REUSED,
        reasons::KEYS_FULL,
        reasons::DENIALS_FULL,
        reasons::NO_CREDITS,
        reasons::LOT_ID,
        reasons::LOT_UNITS,
        reasons::LOT_REUSED,
        reasons::TOO_MANY_LOTS_AT_VERSION_6,
        reasons::TOO_MANY_LOT_IDS,
        reasons::WINDOW_UNDER_CREDITS,
        reasons::STALE_REVISION,
        reasons::ERASE_NEEDS_FORCE,
        reasons::GIVEN_UP,
        reasons::SUPERSEDED,
        reasons::TOO_MANY_LOTS,
        reasons::VOID_UNITS,
        reasons::RESET_NEEDS_FORCE,
    ];

    pub(super) fn number(why: &str) -> u64 {
        ALL.iter().position(|&known| known == why).unwrap_or(0) as u64
    }

    pub(super) fn text(number: u64) -> &'static str {
        usize::try_from(number).ok().and_then(|at| ALL.get(at)).copied().unwrap_or(OTHER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn granted(policy: u32, remaining: u64) -> LimitAnswer {
        LimitAnswer {
            policy: PolicyId(policy),
            allowed: true,
            charged: true,
            limit: 1_000_000,
            remaining,
            reset_after: Micros(600_000),
            cost: Cost::ONE,
            ..LimitAnswer::default()
        }
    }

    /// Returns answers of every kind, ordered so that similar grants are sometimes adjacent and sometimes not. The
    /// command indexes have a gap.
    fn answers() -> Vec<(u32, Answer)> {
        let decision = |limit: LimitAnswer, version| Answer::Decision(Decision::single(limit, PolicyVersion(version)));
        let denied = LimitAnswer { allowed: false, charged: false, retry_after: Some(Micros(7)), ..granted(1, 0) };
        let paced = LimitAnswer { delay: Some(Micros(5)), mark: Some(1 << 90), ..granted(1, 3) };
        let degraded = Decision { degraded: true, ..Decision::single(granted(1, 5), PolicyVersion(1)) };
        let shadowed = LimitAnswer { shadow: true, ..granted(1, 4) };
        let two = Decision { limits: [granted(1, 1), granted(2, 1)].into_iter().collect(), ..Decision::default() };
        let all = [
            decision(granted(1, 9), 1),
            decision(granted(1, 8), 1),
            decision(denied, 1),
            decision(granted(1, 7), 1),
            decision(paced, 1),
            Answer::Decision(degraded),
            decision(shadowed, 1),
            decision(granted(1, 6), 1),
            decision(granted(2, 6), 1),
            decision(granted(2, 6), 2),
            Answer::Decision(two),
            decision(granted(2, 5), 2),
            Answer::Undone(3),
            Answer::SessionOpened(SessionId(9)),
            Answer::Done,
            Answer::Refused(Refusal::TableFull),
            decision(LimitAnswer { cost: Cost::ZERO, charged: false, ..granted(2, 5) }, 2),
            decision(granted(2, 4), 2),
        ];
        (0..).zip(all).map(|(place, answer)| (if place < 8 { place } else { place + 5 }, answer)).collect()
    }

    #[test]
    fn stored_answers_round_trip() {
        let receipt = Receipt { shard: ShardId(3), term: Term(2), index: Index(900), place: 4, stamp: Stamp(77) };
        let mut bytes = Vec::new();
        let mut run = RunWriter::begin(&mut bytes, &receipt);
        let mut expected = Vec::new();
        for (ordinal, (place, answer)) in (receipt.place..).zip(answers()) {
            run.add(&mut bytes, place, ordinal, &answer);
            expected.push(CommandResult { place, receipt: Receipt { place: ordinal, ..receipt }, answer });
        }
        let mut reader = RunReader::new(receipt.shard, &bytes).unwrap();
        let read: Vec<_> = std::iter::from_fn(|| reader.next().unwrap()).collect();
        assert_eq!(read, expected);
    }

    #[test]
    fn repeated_grant_takes_at_most_ten_bytes() {
        let mut bytes = Vec::new();
        let mut run = RunWriter::begin(&mut bytes, &Receipt::default());
        for place in 0..3 {
            let before = bytes.len();
            run.add_single(&mut bytes, place, place, &granted(1, 999_999), PolicyVersion(1));
            assert!(place == 0 || bytes.len() - before <= 10, "{} bytes", bytes.len() - before);
        }
    }

    #[test]
    fn repeated_grant_without_a_predecessor_is_an_error() {
        let mut bytes = Vec::new();
        RunWriter::begin(&mut bytes, &Receipt::default());
        bytes.extend([REPEAT | NEXT, 1, 1]);
        let mut reader = RunReader::new(ShardId(1), &bytes).unwrap();
        assert_eq!(reader.next(), Err(DecodeError::OutOfBounds("a repeated answer without a predecessor")));
    }
}
