//! Room for new keys in a full table, and for logs in a spent budget.
//!
//! Keys of policies that are not enforced make room for those of enforced ones: no limit that holds is exceeded by that, and
//! should theirs hold again later, they begin anew. Where none is found, the policy says what happens: `refuse` answers
//! [`Refusal::TableFull`], `evict` throws out a key whose own policy says `evict` too (for it may then be granted more than its
//! limit), and never one that holds units. It is the one nearest to good-as-new among a few sampled ones, and the answer is
//! marked degraded. The sample begins at a hash of the log's position, and goes in the order of keys, of those alone whose going
//! would help: all replicas throw out the same.
//!
//! A policy that is not enforced refuses nobody and throws nobody out: it has the room that the enforced ones leave, and where
//! there is none its charge is left out.
//!
//! First room is found for all limits, then it is made: a check that is refused throws nobody out.

use super::Shard;
use super::check::Wanted;
use crate::answer::{Decision, Refusal};
use crate::digest::{Hash, Part};
use crate::ids::{PolicyId, Position};
use crate::key::Fingerprint;
use crate::policy::{Algorithm, Mode, OnFull, Policy};
use crate::table::{Entry, Key};
use crate::units::{Cost, Span, Stamp};

/// Keys that a sample looks at, at most.
const LOOKED_AT: usize = 64;
/// Keys that it chooses from.
const CHOSEN_FROM: usize = 8;
/// Keys that are swept before a check is refused or a key thrown out.
const SWEPT_FIRST: u64 = 64;

/// Bytes that a charge adds to a log, far more than it does.
const GROWTH: u64 = 1 << 10;

/// Whether a check's charges have room.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Room {
    /// They have.
    Enough,
    /// They have since something was thrown out, or those limits left out (by ordinal, as bits).
    Degraded {
        /// Limits that are not charged.
        skipped: u32,
    },
    /// The check is denied, so none is needed.
    NotNeeded(Decision),
}

impl Room {
    /// Whether that limit is to be left uncharged.
    pub(super) fn skips(&self, ordinal: usize) -> bool {
        matches!(self, Room::Degraded { skipped } if skipped & 1 << ordinal != 0)
    }

    pub(super) fn is_degraded(&self) -> bool {
        matches!(self, Room::Degraded { .. })
    }
}

/// The room that charges have, once it is made.
#[derive(Default)]
struct Found {
    /// Keys that have to be thrown out for it.
    victims: Vec<Key>,
    /// Limits that have none, by their places.
    skipped: Vec<usize>,
}

/// What there may be too much of.
#[derive(Clone, Copy)]
enum Kind {
    Keys,
    Logs,
}

/// Whether a policy would rather have limits exceeded than a new key refused.
fn evicts(policy: &Policy) -> bool {
    if crate::planted!(AnyKeyEvicted) {
        return policy.mode == Mode::Enforce;
    }
    policy.mode == Mode::Enforce && policy.on_full == OnFull::Evict
}

impl Shard {
    /// How many keys there may be, with the remembered resets.
    #[inline]
    pub(super) fn most_keys(&self) -> u64 {
        if crate::planted!(FullTooSoon) {
            return self.bounds.keys / 2;
        }
        self.bounds.keys
    }

    /// Whether a check's charges could pass a bound: quick, and true rather too often.
    pub(super) fn may_lack_room(&self, wanted: &[Wanted], reserve: bool) -> bool {
        self.table.len() + self.resets.len() + wanted.len() as u64 > self.most_keys()
            || (self.table.log_bytes() >= self.bounds.log_bytes
                && wanted.iter().any(|wanted| self.grows_log(wanted, reserve)))
    }

    /// Whether so many more charges could throw out a key whose limit is enforced: true rather too often.
    pub(super) fn may_throw_out(&self, coming: u64) -> bool {
        let keys = self.table.len() + self.resets.len() + coming > self.most_keys();
        let logs = self.table.log_bytes() + coming * GROWTH > self.bounds.log_bytes;
        (keys || logs) && self.policies().policies.iter().any(evicts)
    }

    fn grows_log(&self, wanted: &Wanted, reserve: bool) -> bool {
        match self.installed.policy(wanted.at).algorithm {
            Algorithm::SlidingLog { .. } => true,
            Algorithm::TokenBucket { .. } => reserve,
            _ => false,
        }
    }

    pub(super) fn is_enforced(&self, policy: PolicyId) -> bool {
        self.installed.find(policy).is_some_and(|at| self.installed.policy(at).mode == Mode::Enforce)
    }

    /// Makes room for what a granted check would add. Limits that are left out (by ordinal, as bits) add nothing.
    pub(super) fn make_room(
        &mut self,
        wanted: &[Wanted],
        max_delay: Option<Span>,
        reserve: bool,
        left_out: u32,
        position: Position,
    ) -> Result<Room, Refusal> {
        let decision = self.peek(wanted, self.stamp, max_delay);
        if !decision.allowed {
            return Ok(Room::NotNeeded(decision));
        }
        let charged = decision
            .limits
            .iter()
            .filter(|answer| answer.allowed && answer.cost > Cost::ZERO)
            .map(|answer| usize::from(answer.ordinal))
            .filter(|&at| left_out & 1 << at == 0)
            .collect();
        self.sweep_some(SWEPT_FIRST);
        let Found { victims, skipped } = self.find_room(wanted, charged, reserve, Some(position));
        if skipped.iter().any(|&at| self.is_enforced(wanted[at].key.policy)) {
            return Err(Refusal::TableFull);
        }
        if victims.is_empty() && skipped.is_empty() {
            return Ok(Room::Enough);
        }
        for victim in victims {
            self.throw_out(victim);
        }
        Ok(Room::Degraded { skipped: skipped.into_iter().fold(0, |bits, at| bits | 1 << at) })
    }

    /// Finds room for what was used beyond a reservation, and answers the keys that have none. Nothing is thrown out for it: the
    /// answer to a settlement could not tell.
    pub(super) fn find_room_for_debts(&mut self, debts: &[Wanted]) -> Vec<Key> {
        if !self.may_lack_room(debts, false) {
            return Vec::new();
        }
        self.sweep_some(SWEPT_FIRST);
        let found = self.find_room(debts, (0..debts.len()).collect(), false, None);
        found.skipped.into_iter().map(|at| debts[at].key).collect()
    }

    /// Finds room for the charges at these places. The position says which keys are thrown out for those of enforced policies;
    /// without one, none are.
    fn find_room(
        &self,
        wanted: &[Wanted],
        mut charged: Vec<usize>,
        reserve: bool,
        position: Option<Position>,
    ) -> Found {
        let policy = |at: usize| self.installed.policy(wanted[at].at);
        // Enforced ones come first, and of these the ones that refuse, so that what room there is goes to them.
        charged.sort_by_key(|&at| (policy(at).mode != Mode::Enforce, policy(at).on_full == OnFull::Evict));
        let (mut found, mut coming) = (Found::default(), 0);
        for at in charged {
            let is_new = !self.table.has(wanted[at].key);
            let position = position.filter(|_| policy(at).mode == Mode::Enforce);
            let (before, mut fits) = (found.victims.len(), true);
            for (kind, adds) in [(Kind::Keys, is_new), (Kind::Logs, self.grows_log(&wanted[at], reserve))] {
                if !adds || self.has_room(kind, coming, &found.victims) {
                    continue;
                }
                let victim =
                    position.and_then(|position| self.choose_victim(kind, wanted, position, at, &found.victims));
                fits &= victim.is_some();
                found.victims.extend(victim);
            }
            if fits {
                coming += u64::from(is_new && !crate::planted!(LastRoomGivenTwice));
            } else {
                found.victims.truncate(before);
                found.skipped.push(at);
            }
        }
        found
    }

    /// Whether there is room for one more once the victims have gone and `coming` others have come.
    fn has_room(&self, kind: Kind, coming: u64, victims: &[Key]) -> bool {
        match kind {
            Kind::Keys => {
                let stay = self.table.len() - victims.len() as u64;
                stay + self.resets.len() + coming < self.most_keys()
            }
            Kind::Logs => {
                let freed: u64 = victims.iter().map(|key| self.table.log_bytes_of(*key)).sum();
                self.table.log_bytes() - freed < self.bounds.log_bytes
            }
        }
    }

    /// The key to throw out for the limit at that place, of a few, besides the victims that there are; none where none may go.
    fn choose_victim(
        &self,
        kind: Kind,
        wanted: &[Wanted],
        position: Position,
        at: usize,
        victims: &[Key],
    ) -> Option<Key> {
        let seed = Hash::of(Part::Head).word(position.index.0).word(position.place.into()).word(at as u64).end();
        let from = Key { print: Fingerprint { table: seed as u64, ring: 0 }, ..Key::default() };
        let sample: Box<dyn Iterator<Item = (Key, Entry<'_>)>> = match kind {
            Kind::Keys => Box::new(self.table.from(from).chain(self.table.from(Key::default()))),
            Kind::Logs => Box::new(self.table.logs_from(from).chain(self.table.logs_from(Key::default()))),
        };
        let nearest = sample
            .filter(|(key, _)| !victims.contains(key))
            .take(LOOKED_AT)
            .filter(|(key, _)| wanted.iter().all(|wanted| wanted.key != *key))
            .filter_map(|(key, entry)| Some((self.may_go(key, entry, self.installed.policy(wanted[at].at))?, key)))
            .take(CHOSEN_FROM)
            .min();
        nearest.map(|(_, key)| key)
    }

    fn throw_out(&mut self, key: Key) {
        if let Some(generation) = self.table.remove(key) {
            self.evicted += u64::from(self.is_enforced(key.policy));
            self.installed.leave(key.policy, generation);
        }
    }

    /// If a key may be thrown out for one that comes: whether its limit may be exceeded then, and when it will be as good as new.
    /// The least goes first.
    fn may_go(&self, key: Key, entry: Entry<'_>, comes: &Policy) -> Option<(bool, Stamp)> {
        let Some(at) = self.installed.find(key.policy) else { return Some((false, Stamp(0))) };
        let policy = self.installed.policy(at);
        let is_enforced = policy.mode == Mode::Enforce;
        if is_enforced && !(evicts(comes) && evicts(policy)) {
            return None;
        }
        let state = self.installed.bring_up(at, entry.generation, entry.state);
        (!is_enforced || state.holds(self.stamp) == 0).then(|| (is_enforced, state.as_new_at(&policy.algorithm)))
    }
}
