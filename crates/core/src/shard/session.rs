//! Sessions, which make it safe to retry a frame.
//!
//! A client numbers its frames within a session, and the shard stores the answers to the commands that it has decided
//! until the client acknowledges them. If a frame is retried, on any leader, the commands that were already decided get
//! their original answers and the others are decided now. A frame acknowledges all frames below its
//! `lowest_unanswered`, whose answers are then discarded.
//!
//! With interval fsync, a power failure can lose the entry that opened a session while its client keeps using the ID.
//! Each Raft term therefore has its own range of session IDs. Terms are never lost, so no other client can get that ID.
//!
//! Sessions are bounded. A session's window covers at most [`caps::SESSION_SPAN`] frames. If the number or memory of
//! sessions exceeds its bound, the least recently used session expires, as does any session that is idle for
//! [`caps::SESSION_IDLE`] of logical time. A session's lifetime depends only on the log.
//!
//! Invariants:
//! - A session's frames are sorted by sequence number, and none is below its lowest unanswered frame.
//! - `bytes` is the accounted size of all sessions.
//! - `idle` holds each session once, under a log index at or before its last use, with that entry's stamp.

use std::collections::{BTreeMap, VecDeque};
use std::sync;

use smallvec::SmallVec;

use crate::answer::{CommandResult, Refusal};
use crate::caps;
use crate::codec::answer::RunReader;
use crate::command::{Bounds, FrameId};
use crate::digest::{Hash, Part, Sum};
use crate::ids::{Index, PolicyId, Sequence, SessionId, ShardId, Term};
use crate::invariant::{InvariantError, ensure_equal};
use crate::key::Fingerprint;
use crate::table::Key;
use crate::table::pages::{Pages, Slot};
use crate::units::Stamp;

/// The accounted size of a session, excluding its frames.
const SESSION_OVERHEAD_BYTES: u64 = 192;
/// The accounted size of a stored frame, excluding its answers.
const FRAME_OVERHEAD_BYTES: u64 = 64;

/// A frame for which at least one command has been decided.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Frame {
    pub(crate) sequence: Sequence,
    /// The encoded answers: one run for each log entry that decided some of the frame's commands.
    pub(crate) runs: SmallVec<[sync::Arc<[u8]>; 1]>,
}

/// One client's session on a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Session {
    pub(crate) id: SessionId,
    pub(crate) lowest: Sequence,
    /// The index and stamp of the last log entry that carried a frame of this session.
    pub(crate) used: Index,
    pub(crate) used_at: Stamp,
    pub(crate) frames: VecDeque<Frame>,
    /// The index under which the session is listed in the LRU order; at or before its last use. Not replicated state.
    pub(crate) lru_index: Index,
}

/// A session and its ID, as stored in the map.
#[derive(Clone, Debug)]
struct SessionSlot {
    id: SessionId,
    /// `None` in an unused slot.
    session: Option<sync::Arc<Session>>,
}

impl Slot for SessionSlot {
    fn key(&self) -> Key {
        key(self.id)
    }

    fn unused() -> Self {
        SessionSlot { id: SessionId(0), session: None }
    }
}

/// Returns the map key of a session. IDs are consecutive and the map needs uniform hashes, so the ID is scrambled by a
/// bijection.
fn key(id: SessionId) -> Key {
    Key { fingerprint: Fingerprint { table: id.0.wrapping_mul(0x9e37_79b9_7f4a_7c15), ring: 0 }, policy: PolicyId(0) }
}

/// All sessions of a shard.
#[derive(Debug)]
pub(crate) struct Sessions {
    shard: ShardId,
    next: u64,
    all: Pages<SessionSlot>,
    /// The sessions in LRU order, updated lazily. Not replicated state, and not copied by a capture.
    idle: BTreeMap<(Index, SessionId), Stamp>,
    bytes: u64,
    sum: Sum,
}

/// The stored answers of a frame, sorted by command index.
#[derive(Debug)]
pub(crate) struct Recorded(Vec<CommandResult>);

impl Recorded {
    /// Returns the stored answer to the command at index `place`, if it was decided.
    pub(crate) fn get(&self, place: u32) -> Option<&CommandResult> {
        let at = self.0.partition_point(|answer| answer.place < place);
        self.0.get(at).filter(|answer| answer.place == place)
    }
}

/// The way in which an incoming frame must be handled.
#[derive(Debug)]
pub(crate) enum Admitted {
    /// None of the frame's commands has been decided before.
    Fresh,
    /// The frame is a retry, and these commands have already been decided.
    Retry(Recorded),
    /// The whole frame is refused.
    Refused(Refusal),
}

impl Session {
    fn hash(&self) -> u128 {
        let words = [self.id.0, self.lowest.0, self.used.0, self.used_at.0 as u64];
        words.into_iter().fold(Hash::of(Part::Session), Hash::word).end()
    }

    fn accounted_bytes(&self) -> u64 {
        SESSION_OVERHEAD_BYTES + self.frames.iter().map(Frame::accounted_bytes).sum::<u64>()
    }

    /// Returns `Ok` with the index of the frame, or `Err` with the index at which to insert it.
    fn find(&self, sequence: Sequence) -> Result<usize, usize> {
        match self.frames.back() {
            Some(last) if last.sequence < sequence => Err(self.frames.len()),
            _ => self.frames.binary_search_by_key(&sequence, |frame| frame.sequence),
        }
    }
}

impl Frame {
    fn accounted_bytes(&self) -> u64 {
        FRAME_OVERHEAD_BYTES + self.runs.iter().map(|run| run_bytes(run)).sum::<u64>()
    }
}

fn run_bytes(run: &[u8]) -> u64 {
    run.len() as u64 + 32
}

fn run_hash(session: SessionId, sequence: Sequence, run: &[u8]) -> u128 {
    Hash::of(Part::Frame).word(session.0).word(sequence.0).bytes(run).end()
}

impl Sessions {
    pub(crate) fn new(shard: ShardId) -> Self {
        Self::restored(shard, 1)
    }

    /// Creates an empty set of sessions whose next session ID is `next`.
    pub(crate) fn restored(shard: ShardId, next: u64) -> Self {
        Sessions { shard, next, all: Pages::default(), idle: BTreeMap::new(), bytes: 0, sum: Sum::default() }
    }

    /// Adds a session read from a snapshot. Returns `false` if the session is inconsistent or a duplicate.
    pub(crate) fn restore(&mut self, session: Session) -> bool {
        let ascending = session.frames.iter().is_sorted_by(|a, b| a.sequence < b.sequence);
        let in_window = session.frames.iter().all(|frame| is_in_window(session.lowest, frame.sequence));
        if !ascending || !in_window || session.id.0 >= self.next || self.get(session.id).is_some() {
            return false;
        }
        self.bytes += session.accounted_bytes();
        self.sum.add(session.hash());
        for frame in &session.frames {
            frame.runs.iter().for_each(|run| self.sum.add(run_hash(session.id, frame.sequence, run)));
        }
        let session = Session { lru_index: session.used, ..session };
        self.idle.insert((session.lru_index, session.id), session.used_at);
        self.insert(session);
        true
    }

    /// Checks the accounted size against the sessions.
    pub(super) fn verify(&self) -> Result<(), InvariantError> {
        let recounted = self.sorted().iter().map(|session| session.accounted_bytes()).sum();
        ensure_equal("the bytes of the sessions", self.bytes, recounted)
    }

    pub(crate) fn len(&self) -> u64 {
        self.all.len()
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn next(&self) -> u64 {
        self.next
    }

    pub(crate) fn sum(&self) -> Sum {
        self.sum
    }

    /// Returns all sessions, sorted by ID.
    pub(crate) fn sorted(&self) -> Vec<&Session> {
        let all = self.all.from(Key::default()).filter_map(|slot| slot.session.as_deref());
        let mut all: Vec<_> = all.collect();
        all.sort_unstable_by_key(|session| session.id);
        all
    }

    /// Returns a read-only, copy-on-write copy of the sessions, without the LRU order.
    pub(crate) fn fork(&self) -> Self {
        Sessions { all: self.all.clone(), idle: BTreeMap::new(), ..*self }
    }

    fn get(&self, id: SessionId) -> Option<&Session> {
        self.all.get(key(id))?.session.as_deref()
    }

    fn insert(&mut self, session: Session) {
        self.all.put(SessionSlot { id: session.id, session: Some(sync::Arc::new(session)) });
    }

    /// Advances the next session ID into the range that belongs to `term`.
    pub(crate) fn use_ids_of_term(&mut self, term: Term) {
        // Real terms never reach 2^30. The clamp keeps the ID within what the snapshot decoder accepts.
        self.next = self.next.max(term.0.saturating_sub(1).min(1 << 30) << 32);
    }

    /// Opens a session. If the shard is at its session bound, the least recently used session expires.
    pub(crate) fn open(&mut self, index: Index, t: Stamp, bounds: &Bounds) -> SessionId {
        while self.len() >= bounds.sessions.max(1) && self.expire_least_recently_used(None) {}
        let id = SessionId(self.next);
        self.next += 1;
        let session =
            Session { id, lowest: Sequence(1), used: index, used_at: t, frames: VecDeque::new(), lru_index: index };
        self.bytes += session.accounted_bytes();
        self.sum.add(session.hash());
        self.idle.insert((index, id), t);
        self.insert(session);
        self.enforce_bounds(bounds, Some(id));
        id
    }

    /// Closes a session, if it exists.
    pub(crate) fn close(&mut self, id: SessionId) {
        let Some(session) = self.all.remove(key(id)).and_then(|slot| slot.session) else { return };
        self.idle.remove(&(session.lru_index, id));
        self.bytes -= session.accounted_bytes();
        self.sum.remove(session.hash());
        for frame in &session.frames {
            frame.runs.iter().for_each(|run| self.sum.remove(run_hash(id, frame.sequence, run)));
        }
    }

    /// Admits a frame: marks its session as used, discards the answers that it acknowledges, and returns how to handle
    /// its commands.
    pub(crate) fn admit(&mut self, frame: FrameId, index: Index, t: Stamp) -> Admitted {
        let Some(session) = get_mut(&mut self.all, frame.session) else {
            return Admitted::Refused(Refusal::UnknownSession(frame.session));
        };
        self.sum.remove(session.hash());
        (session.used, session.used_at) = (index, t);
        session.lowest = session.lowest.max(frame.lowest_unanswered);
        let mut keep_from = session.lowest.0;
        if crate::planted!(AwaitedFrameForgotten) && frame.sequence > session.lowest {
            keep_from += 1;
        }
        while let Some(first) = session.frames.pop_front_if(|first| first.sequence.0 < keep_from) {
            self.bytes -= first.accounted_bytes();
            first.runs.iter().for_each(|run| self.sum.remove(run_hash(session.id, first.sequence, run)));
        }
        // Discarded frames no longer count against the memory budget, so release their capacity too.
        if session.frames.capacity() > 4 * session.frames.len() + 16 {
            session.frames.shrink_to(2 * session.frames.len());
        }
        self.sum.add(session.hash());
        if frame.sequence < session.lowest {
            return Admitted::Refused(Refusal::Acknowledged);
        }
        if !is_in_window(session.lowest, frame.sequence) {
            return Admitted::Refused(Refusal::SessionSpan);
        }
        if crate::planted!(RetryChargesAgain) {
            return Admitted::Fresh;
        }
        match session.find(frame.sequence) {
            Ok(at) => recorded(self.shard, &session.frames[at]).map_or_else(Admitted::Refused, Admitted::Retry),
            Err(_) => Admitted::Fresh,
        }
    }

    /// Stores one run of a frame's answers, if the session still exists.
    pub(crate) fn record(&mut self, frame: FrameId, run: &[u8], bounds: &Bounds) {
        let Some(session) = get_mut(&mut self.all, frame.session) else { return };
        let at = match session.find(frame.sequence) {
            Ok(at) => at,
            Err(at) => {
                session.frames.insert(at, Frame { sequence: frame.sequence, runs: SmallVec::new() });
                self.bytes += FRAME_OVERHEAD_BYTES;
                at
            }
        };
        session.frames[at].runs.push(run.into());
        self.bytes += run_bytes(run);
        self.sum.add(run_hash(frame.session, frame.sequence, run));
        self.enforce_bounds(bounds, Some(frame.session));
    }

    /// Returns whether a frame may be answered without logging it: none of its commands was decided before, it is
    /// within the session's window, and the session is less than halfway to its idle timeout.
    pub(crate) fn can_skip_log(&self, frame: FrameId, t: Stamp) -> bool {
        self.get(frame.session).is_some_and(|session| {
            frame.sequence >= frame.lowest_unanswered
                && is_in_window(session.lowest.max(frame.lowest_unanswered), frame.sequence)
                && session.find(frame.sequence).is_err()
                && session.used_at.saturating_add(crate::units::Micros(caps::SESSION_IDLE.0 / 2)) > t
        })
    }

    /// Expires the sessions that have reached the idle timeout by `t`.
    pub(crate) fn expire(&mut self, t: Stamp) {
        while let Some(used_at) =
            self.least_recently_used(None).and_then(|id| self.get(id)).map(|session| session.used_at)
        {
            if used_at.saturating_add(caps::SESSION_IDLE) > t {
                return;
            }
            self.expire_least_recently_used(None);
        }
    }

    /// Returns a lower bound on the time at which the first session reaches the idle timeout.
    pub(crate) fn expires_at(&self) -> Option<Stamp> {
        let (_, listed_at) = self.idle.first_key_value()?;
        Some(listed_at.saturating_add(caps::SESSION_IDLE))
    }

    /// Expires the least recently used sessions until the bounds are met. The `active` session expires last.
    pub(crate) fn enforce_bounds(&mut self, bounds: &Bounds, active: Option<SessionId>) {
        let over = |sessions: &Self| sessions.len() > bounds.sessions || sessions.bytes > bounds.session_bytes;
        while over(self) && (self.expire_least_recently_used(active) || self.expire_least_recently_used(None)) {}
    }

    fn expire_least_recently_used(&mut self, except: Option<SessionId>) -> bool {
        let Some(id) = self.least_recently_used(except) else { return false };
        self.close(id);
        true
    }

    /// Returns the least recently used session other than `except`. Ties go to the lowest ID.
    fn least_recently_used(&mut self, except: Option<SessionId>) -> Option<SessionId> {
        loop {
            let &(lru_index, id) = self.idle.keys().find(|(_, id)| except != Some(*id))?;
            let &Session { used, used_at, .. } = self.get(id)?;
            if used == lru_index {
                return Some(id);
            }
            // The session was used after it was listed, so move it to its real position and try the next one.
            self.idle.remove(&(lru_index, id));
            self.idle.insert((used, id), used_at);
            get_mut(&mut self.all, id)?.lru_index = used;
        }
    }
}

fn get_mut(all: &mut Pages<SessionSlot>, id: SessionId) -> Option<&mut Session> {
    all.get_mut(key(id))?.session.as_mut().map(sync::Arc::make_mut)
}

fn is_in_window(lowest: Sequence, sequence: Sequence) -> bool {
    sequence >= lowest && sequence.0 - lowest.0 < caps::SESSION_SPAN
}

/// Decodes all stored answers of a frame, each exactly once. This must stay linear, because after a leader change every
/// client retries all of its frames at the same time.
fn recorded(shard: ShardId, frame: &Frame) -> Result<Recorded, Refusal> {
    let answers = frame.runs.iter().flat_map(|run| answers(shard, run));
    let mut answers: Vec<CommandResult> = answers.collect::<Result<_, _>>()?;
    answers.sort_by_key(|answer| answer.place);
    Ok(Recorded(answers))
}

/// Iterates over the answers of a run. An answer that cannot be decoded yields [`Refusal::Acknowledged`]: it is lost
/// like an acknowledged answer, and its command must not be decided again.
fn answers(shard: ShardId, run: &[u8]) -> impl Iterator<Item = Result<CommandResult, Refusal>> {
    let mut reader = RunReader::new(shard, run);
    let next = move || match &mut reader {
        Ok(reader) => reader.next().transpose(),
        Err(error) => Some(Err(error.clone())),
    };
    std::iter::from_fn(next).map(|answer| answer.map_err(|_| Refusal::Acknowledged))
}

/// Returns the answer to the command at index `place`, if the run contains one.
pub(crate) fn find_in_run(shard: ShardId, run: &[u8], place: u32) -> Result<Option<CommandResult>, Refusal> {
    answers(shard, run).find(|answer| !matches!(answer, Ok(answer) if answer.place != place)).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acknowledging_frames_releases_their_memory() {
        let (mut sessions, bounds) = (Sessions::new(ShardId(1)), Bounds::default());
        let session = sessions.open(Index(1), Stamp(1), &bounds);
        let frame = |sequence, lowest| {
            let (sequence, lowest_unanswered) = (Sequence(sequence), Sequence(lowest));
            FrameId { session, sequence, lowest_unanswered }
        };
        let capacity = |sessions: &Sessions| sessions.get(session).expect("the session is open").frames.capacity();
        for sequence in 1..=1_000 {
            sessions.admit(frame(sequence, 1), Index(2), Stamp(1));
            sessions.record(frame(sequence, 1), &[0], &bounds);
        }
        assert!(capacity(&sessions) >= 1_000);
        sessions.admit(frame(1_001, 1_001), Index(3), Stamp(1));
        assert!(capacity(&sessions) <= 16, "{}", capacity(&sessions));
    }
}
