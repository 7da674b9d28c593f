//! The general path for checks, peeks and reservations: resolves the limits, loads their states, decides, and stores
//! the result.

use std::borrow::Cow;

use smallvec::SmallVec;

use super::Shard;
use super::room::Room;
use crate::answer::{Answer, Decision, Refusal};
use crate::caps;
use crate::check::{Asked, Peeked, decide, peek};
use crate::codec::answer::invalid;
use crate::command::Check;
use crate::ids::Position;
use crate::limit::State;
use crate::policy::{Algorithm, Mode};
use crate::table::{Had, Key};
use crate::units::{Cost, Span, Stamp};

/// One limit of a check, with its policy looked up and duplicates merged.
#[derive(Clone, Copy, Debug)]
pub(super) struct Wanted {
    /// The index of the limit's policy in the installed set.
    pub(super) at: usize,
    pub(super) key: Key,
    pub(super) cost: Cost,
}

pub(super) type AllWanted = SmallVec<[Wanted; 2]>;

/// A limit's state, migrated to the current policy.
struct Loaded {
    state: State,
    /// Where the state came from, or `None` if the key was not in the table.
    had: Option<Had>,
}

impl Shard {
    pub(super) fn check(&mut self, check: &Check, position: Position) -> Answer {
        match self.check_single(check) {
            Some(limit) => Answer::Decision(Decision::of_one(limit, self.policies().version)),
            None => answer(self.try_check(check, position, None)),
        }
    }

    pub(super) fn reserve(&mut self, check: &Check, ttl: Span, position: Position) -> Answer {
        answer(self.try_reserve(check, ttl, position))
    }

    /// Evaluates a check as a peek at `stamp` (or at the shard's time, if later), without logging or changing anything.
    ///
    /// Time only restores allowance, so a denial holds for any check at that time unless a command that returns
    /// allowance is in flight ahead of it.
    pub fn evaluate(&self, stamp: Stamp, check: &Check) -> Answer {
        answer(self.join(check).map(|wanted| self.peek(&wanted, stamp.max(self.stamp), check.max_delay)))
    }

    fn try_reserve(&mut self, check: &Check, ttl: Span, position: Position) -> Result<Decision, Refusal> {
        if check.peek {
            return Err(Refusal::Invalid(invalid::PEEK));
        }
        if ttl.0 <= 0 || ttl > caps::RESERVATION {
            return Err(Refusal::Invalid(invalid::TTL));
        }
        self.try_check(check, position, Some(self.stamp.saturating_add(ttl)))
    }

    fn try_check(&mut self, check: &Check, position: Position, expires: Option<Stamp>) -> Result<Decision, Refusal> {
        let wanted = self.join(check)?;
        let unheld = if expires.is_some() { self.hold(&wanted)? } else { 0 };
        if check.peek {
            return Ok(self.peek(&wanted, self.stamp, check.max_delay));
        }
        let room = if self.may_lack_room(&wanted, expires.is_some()) {
            self.make_room(&wanted, check.max_delay, expires.is_some(), unheld, position)?
        } else {
            Room::Enough
        };
        if let Room::NotNeeded(denied) = room {
            return Ok(denied);
        }
        let is_left_out = |ordinal: usize| room.skips(ordinal) || unheld & 1 << ordinal != 0;
        let mut loaded: SmallVec<[Loaded; 1]> = SmallVec::new();
        for (ordinal, wanted) in wanted.iter().enumerate() {
            // A skipped limit is evaluated on a copy of its state, which is never stored.
            loaded.push(match is_left_out(ordinal) {
                true => Loaded { state: self.glance(wanted).into_owned(), had: None },
                false => self.load(wanted),
            });
        }
        let mut asked: SmallVec<[Asked<'_>; 1]> = (0..)
            .zip(wanted.iter().zip(&mut loaded))
            .map(|(ordinal, (wanted, loaded))| Asked {
                policy: self.installed.policy(wanted.at),
                state: &mut loaded.state,
                cost: wanted.cost,
                ordinal,
                left_out: is_left_out(usize::from(ordinal)),
            })
            .collect();
        let hold = expires.map(|expires| (position, expires));
        let mut decision = decide(&mut asked, self.stamp, check.max_delay, hold);
        drop(asked);
        decision.version = self.policies().version;
        if crate::planted!(OldVersionTold) {
            decision.version.0 -= 1;
        }
        let mut answers = decision.limits.iter().peekable();
        for (ordinal, (wanted, loaded)) in wanted.iter().zip(loaded).enumerate() {
            let answer = answers.next_if(|answer| usize::from(answer.ordinal) == ordinal);
            match answer {
                Some(answer) if answer.charged => self.store(wanted, loaded.state, loaded.had),
                _ => self.put_back(wanted, loaded.state, loaded.had),
            }
        }
        decision.degraded = room.is_degraded() || unheld != 0;
        Ok(decision)
    }

    /// Validates a check and resolves its limits, merging duplicates by adding their costs.
    fn join(&self, check: &Check) -> Result<AllWanted, Refusal> {
        if check.limits.is_empty() {
            return Err(Refusal::Invalid(invalid::NO_LIMITS));
        }
        if check.limits.len() > caps::LIMITS_PER_CHECK {
            return Err(Refusal::Invalid(invalid::TOO_MANY_LIMITS));
        }
        let mut wanted = AllWanted::new();
        for limit in &check.limits {
            let at = self.installed.find(limit.policy).ok_or(Refusal::UnknownPolicy(limit.policy))?;
            let key = Key { print: limit.key, policy: limit.policy };
            match wanted.iter_mut().find(|wanted| wanted.key == key) {
                None => wanted.push(Wanted { at, key, cost: limit.cost }),
                Some(wanted) => {
                    wanted.cost = Cost::new(wanted.cost.get() + limit.cost.get()).ok_or(Refusal::CostTooLarge)?;
                }
            }
        }
        for wanted in &wanted {
            let policy = self.installed.policy(wanted.at);
            match policy.max_cost {
                Some(max) if wanted.cost > max && policy.mode == Mode::Enforce => {
                    return Err(Refusal::CostAboveMax { cost: wanted.cost, max });
                }
                _ => {}
            }
        }
        Ok(wanted)
    }

    /// Refuses a reservation that one of its enforced limits cannot hold. Shadow-mode limits never refuse: those that
    /// cannot hold it are returned as a bitmask of limit indexes to skip.
    fn hold(&self, wanted: &[Wanted]) -> Result<u32, Refusal> {
        let held = |key| self.table.get(key).map_or(0, |entry| entry.state.holds(self.stamp));
        let mut left_out = 0;
        for (ordinal, wanted) in wanted.iter().enumerate().filter(|(_, wanted)| !self.is_disabled(wanted)) {
            let policy = self.installed.policy(wanted.at);
            let refusal = match policy.algorithm {
                Algorithm::LeakyBucket { .. } => Refusal::NotReservable,
                Algorithm::TokenBucket { .. } if held(wanted.key) >= caps::HOLDS_PER_KEY => {
                    Refusal::Invalid(invalid::HOLDS)
                }
                _ => continue,
            };
            if policy.mode != Mode::Shadow {
                return Err(refusal);
            }
            left_out |= 1 << ordinal;
        }
        Ok(left_out)
    }

    pub(super) fn is_disabled(&self, wanted: &Wanted) -> bool {
        self.installed.policy(wanted.at).mode == Mode::Disabled
    }

    /// Evaluates the limits at `t` without charging them.
    pub(super) fn peek(&self, wanted: &[Wanted], t: Stamp, max_delay: Option<Span>) -> Decision {
        let states: SmallVec<[Cow<'_, State>; 1]> = wanted.iter().map(|wanted| self.glance(wanted)).collect();
        let peeked: SmallVec<[Peeked<'_>; 1]> = (0..)
            .zip(wanted.iter().zip(&states))
            .map(|(ordinal, (wanted, state))| Peeked {
                policy: self.installed.policy(wanted.at),
                state,
                cost: wanted.cost,
                ordinal,
            })
            .collect();
        Decision { version: self.policies().version, ..peek(&peeked, t, max_delay) }
    }

    /// Returns a read-only view of a limit's state, migrated to the current policy.
    fn glance(&self, wanted: &Wanted) -> Cow<'_, State> {
        let entry = if self.is_disabled(wanted) { None } else { self.table.get(wanted.key) };
        match entry {
            None => Cow::Owned(State::NEW),
            Some(entry) => self.installed.bring_up(wanted.at, entry.generation, entry.state),
        }
    }

    /// Takes a limit's state from the table and migrates it to the current policy. The caller must store it or put it
    /// back.
    fn load(&mut self, wanted: &Wanted) -> Loaded {
        let entry = if self.is_disabled(wanted) { None } else { self.table.take(wanted.key) };
        match entry {
            None => Loaded { state: State::NEW, had: None },
            Some((had, state)) => {
                Loaded { state: self.installed.bring_up_owned(wanted.at, had.generation, state), had: Some(had) }
            }
        }
    }

    /// Stores a changed state, or drops the key if it has fully recovered. `origin` describes the entry that the state
    /// was loaded from.
    pub(super) fn store(&mut self, wanted: &Wanted, state: State, had: Option<Had>) {
        let had = had.map(|had| had.generation);
        let as_new_at = state.as_new_at(&self.installed.policy(wanted.at).algorithm);
        if as_new_at <= self.stamp {
            if let Some(had) = had {
                self.table.remove(wanted.key);
                self.installed.leave(wanted.key.policy, had);
            }
            return;
        }
        let generation = self.installed.generation(wanted.at);
        self.table.put(wanted.key, generation, state);
        if had != Some(generation) {
            self.installed.enter(wanted.at, generation);
            if let Some(had) = had {
                self.installed.leave(wanted.key.policy, had);
            }
        }
        self.sweep.note(as_new_at);
    }

    /// Returns a loaded state that was not charged to the table. A state that was migrated or moved out of the table
    /// must be stored again, because the original may be gone and the state may fit in its slot by now.
    pub(super) fn put_back(&mut self, wanted: &Wanted, state: State, had: Option<Had>) {
        let Some(from) = had else { return };
        if from.moved_out || from.generation != self.installed.generation(wanted.at) {
            self.store(wanted, state, had);
        }
    }
}

fn answer(decided: Result<Decision, Refusal>) -> Answer {
    match decided {
        Ok(decision) => Answer::Decision(decision),
        Err(refusal) => Answer::Refused(refusal),
    }
}
