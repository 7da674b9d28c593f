//! Differential testing: runs a random history through a real shard and the reference model side by side.
//!
//! A [`History`] has a few keys under a few policies and runs some hundreds of events from one source of randomness.
//! After each event, everything observable is compared: the verdict, every field of every limit, and whether the key
//! has fully recovered. Each reported wait is verified on both sides: the request must be denied one microsecond before
//! it ends, and granted when it ends. Ticks are applied at random, so that the shard sweeps recovered keys.

#![allow(clippy::unwrap_used, reason = "test support code fails by panicking")]

mod checks;
mod erasures;
mod escrow;
mod exceptions;
mod floors;
mod operations;
mod options;
mod plans;
mod subscriptions;
mod syncs;

use quorate_core::{
    AlgorithmDef, Cost, Micros, Mode, Override, PolicyDef, PolicyId, Position, Revision, ShardVersion, Stamp, caps,
};

use self::exceptions::Exposure;
use crate::charge::Charge;
use crate::key::Key;
use crate::random::{self, KINDS, Kind, Random};
use crate::rule::Rule;
use crate::subject::{Subject, Undo, key_text};
use crate::subscriber::Subscriber;

/// The number of keys per policy that events choose from. One more key is only observed, so the shard never stores it.
const KEYS: usize = 2;
/// The time beyond which a history with operations does not go. At the very end of time, nothing that has an end lasts.
const LATEST_WITH_OPERATIONS: i64 = caps::LONGEST_US - (1 << 59);

/// Event counts across histories. Tests use them to confirm that the histories cover enough cases.
#[derive(Debug, Default)]
pub struct Tally {
    /// Events of any kind.
    pub events: u64,
    /// Enforced limits checked with a non-zero cost.
    pub asked: u64,
    /// Enforced limits that denied a check.
    pub denied: u64,
    /// Denials whose `retry_after` was verified.
    pub waits: u64,
    /// Denials of a cost that can never be granted.
    pub never: u64,
    /// Refunds applied.
    pub refunds: u64,
    /// Refunds that changed a limit.
    pub refunds_that_changed: u64,
    /// Limits charged by a reservation.
    pub reservations: u64,
    /// Settlements applied.
    pub settlements: u64,
    /// Settlements of a reservation that had already expired.
    pub expiries: u64,
    /// Policy changes.
    pub changes: u64,
    /// Key resets.
    pub resets: u64,
    /// Settlements above the reserved cost.
    pub debts: u64,
    /// Forfeits.
    pub forfeits: u64,
    /// Policies with an escrow that a forfeit spared, because the opening did not name them.
    pub spared: u64,
    /// Forfeits of an escrow that was opened before the shard's upgrade.
    pub forfeits_across_upgrade: u64,
    /// Overrides set or removed.
    pub overrides: u64,
    /// Overrides that ended while their key had usage.
    pub overrides_ended: u64,
    /// Assignments set or removed.
    pub assignments: u64,
    /// Changes of a plan's numbers under one policy.
    pub plan_edits: u64,
    /// Checks in which the caller brought a limit.
    pub callers_limits: u64,
    /// Adjustments that were not refused.
    pub adjustments: u64,
    /// Blocks started.
    pub blocks: u64,
    /// Permits renewed.
    pub renewals: u64,
    /// Calendar windows that ended while their key had usage.
    pub calendar_resets: u64,
    /// Charges with a window of the caller's.
    pub callers_windows: u64,
    /// Forfeits under a policy with callers' limits.
    pub forfeited_fractions: u64,
    /// Scheduled changes that gave their key another assignment.
    pub scheduled_changes: u64,
    /// Windows with usage that a change of plan ended.
    pub periods_ended: u64,
    /// Changes of plans that left a key with windows of its own.
    pub own_periods: u64,
    /// Changes of plans after which only a part of an override applied.
    pub suspensions: u64,
    /// Limits that only their floor denied.
    pub floor_denials: u64,
    /// Fixed parts of reservations that were charged.
    pub fixed_parts: u64,
    /// Requested blocks that were shorter than the one in force.
    pub shorter_blocks: u64,
    /// Blocks that were lifted.
    pub unblocks: u64,
    /// Syncs that were applied.
    pub syncs: u64,
    /// Syncs that were refused for their revision.
    pub stale_syncs: u64,
    /// Erasures that removed something.
    pub erasures: u64,
    /// Corrections in a case that the module `exceptions` lists.
    pub exposed: u64,
    /// Those of them that had the wrong result.
    pub misjudged: u64,
}

/// A charge that can still be refunded or settled.
struct OpenCharge {
    policy: usize,
    key: usize,
    receipt: Position,
    cost: Cost,
    mark: Option<i128>,
    /// Whether the key's limit may have been lowered since.
    is_limit_lowered: bool,
    exposure: Exposure,
    model: Charge,
}

/// A reading of a key's revision.
#[derive(Clone, Copy)]
struct Reading {
    revision: Revision,
    /// The model's number for that revision.
    number: u64,
    at: i64,
}

/// A random sequence of events, applied to both a shard and the reference model.
pub struct History {
    subject: Subject,
    /// The source of the history's random choices.
    pub random: Random,
    kinds: Vec<Kind>,
    policies: Vec<PolicyDef>,
    /// Whether policies get an escrow, and the events include forfeits.
    has_escrow: bool,
    /// Whether policies get the other options, and the events include overrides, adjustments and renewals.
    has_operations: bool,
    /// Whether policies get the options of shard version 4, and the events include plans and assignments.
    has_plans: bool,
    /// Whether changes of plans get options, and the events include splits.
    has_subscriptions: bool,
    /// Whether checks get floors and fixed parts, logs get callers' windows, and the events include blocks.
    has_floors: bool,
    /// Whether the events include the lifting of blocks.
    has_unblocks: bool,
    /// Whether the events include syncs and erasures.
    has_syncs: bool,
    /// Whether the next change of each key comes from a sync.
    is_synced: [bool; KEYS],
    /// The number of each key's syncs, assignments, removals and erasures.
    revisions: [u64; KEYS],
    readings: [Option<Reading>; KEYS],
    subscribers: [Subscriber; KEYS],
    /// Whether the next change of each key tops up its buckets.
    tops_up: [bool; KEYS],
    /// The version to which the history has raised the shard.
    version: ShardVersion,
    /// The overrides, with their policies, that have seen a new kind of window at an [older version](exceptions).
    overrides_without_boundary: Vec<(usize, Override)>,
    keys: Vec<Vec<Key>>,
    now: i64,
    /// The stamp for the next entry: equal to `now`, or earlier if the clock has stepped back.
    stamp: i64,
    events: u64,
    open: Vec<OpenCharge>,
    /// Recently reported waits and recovery times, used to aim time steps at those boundaries.
    waits: Vec<i64>,
    /// A description of each event so far, printed if the comparison fails.
    pub trace: Vec<String>,
}

/// Returns the algorithm of the same [`Kind`] that has no calendar, alignment or permits.
fn plain(algorithm: &AlgorithmDef) -> AlgorithmDef {
    match *algorithm {
        AlgorithmDef::CalendarWindow { limit, nominal_window, .. } => {
            AlgorithmDef::FixedWindow { limit, window: nominal_window }
        }
        AlgorithmDef::FirstUseWindow { limit, window } => AlgorithmDef::FixedWindow { limit, window },
        AlgorithmDef::Concurrency { limit, ttl } => AlgorithmDef::SlidingLog { limit, window: ttl },
        ref other => other.clone(),
    }
}

/// Returns the algorithm's natural time step in microseconds: the window length, or the time to restore one unit.
fn pace(algorithm: &AlgorithmDef) -> i64 {
    match algorithm.rate() {
        Some(rate) => (rate.period.0 / rate.units as i64).max(1),
        None => algorithm.window().unwrap().0,
    }
}

impl History {
    /// Creates a history with one random policy for each of `kinds`. If `modes` is set, policies may also be in shadow
    /// mode or disabled.
    pub fn new(mut random: Random, kinds: &[Kind], modes: bool) -> Self {
        let mut policies = Vec::new();
        for (i, kind) in kinds.iter().enumerate() {
            let mut policy = PolicyDef::new(format!("p{i}"), random::algorithm(&mut random, *kind));
            policy.id = PolicyId(i as u32 + 1);
            if modes {
                policy.mode = random.pick(&[Mode::Enforce, Mode::Enforce, Mode::Enforce, Mode::Shadow, Mode::Disabled]);
            }
            assert_eq!(policy.validate(), Ok(()), "{policy:?}");
            policies.push(policy);
        }
        let key = |policy: &PolicyDef| Key::new(Rule::from(&policy.algorithm));
        let keys = policies.iter().map(|policy| (0..=KEYS).map(|_| key(policy)).collect()).collect();
        let now = match random.up_to(9) {
            0 => 0,
            1 => caps::LONGEST_US - random.spread(1 << 60) as i64,
            2 => random.up_to(1 << 61) as i64,
            _ => 1_790_000_000_000_000 + random.up_to(1 << 40) as i64,
        };
        let trace = policies.iter().map(|policy| format!("{policy:?}")).collect();
        History {
            subject: Subject::new(&policies, KEYS),
            random,
            kinds: kinds.to_vec(),
            policies,
            has_escrow: false,
            has_operations: false,
            has_plans: false,
            has_subscriptions: false,
            has_floors: false,
            has_unblocks: false,
            has_syncs: false,
            is_synced: [false; KEYS],
            revisions: [0; KEYS],
            readings: [None; KEYS],
            subscribers: std::array::from_fn(|key| Subscriber::new(&key_text(key))),
            tops_up: [false; KEYS],
            version: ShardVersion::FIRST,
            overrides_without_boundary: Vec::new(),
            keys,
            now,
            stamp: now,
            events: 0,
            open: Vec::new(),
            waits: Vec::new(),
            trace,
        }
    }

    /// Raises the shard to the newest version.
    pub fn at_newest_version(mut self) -> Self {
        self.upgrade(ShardVersion::NEWEST);
        self
    }

    /// Runs one random event. Panics if the shard and the reference model disagree.
    pub fn step(&mut self, tally: &mut Tally) {
        self.events += 1;
        tally.events += 1;
        self.advance_time();
        self.advance_keys(tally);
        match self.random.up_to(99) {
            0..=11 if self.has_escrow => self.escrow_event(tally),
            12..=35 if self.has_operations => self.operation(tally),
            36..=47 if self.has_plans => self.plan_event(tally),
            48 if self.has_subscriptions => self.split(),
            49..=51 if self.has_floors => self.block(tally),
            52..=57 if self.has_unblocks => self.unblock(tally),
            58..=67 if self.has_syncs => self.sync_event(tally),
            68 | 69 if self.has_syncs => self.erase(tally),
            0..=69 => self.check(tally, false),
            70..=79 => self.undo(tally),
            80..=89 => self.check(tally, true),
            // Settle several reservations in a row, so that debts accumulate.
            90..=94 => (0..=self.random.up_to(3)).for_each(|_| self.settle(tally)),
            95..=97 => self.change(tally),
            _ => self.reset(tally),
        }
        self.compare_recovery();
    }

    fn advance_time(&mut self) {
        let policy = self.random.up_to(self.policies.len() as u64 - 1) as usize;
        let pace = pace(&self.policies[policy].algorithm);
        let live = self.open.iter().any(|open| open.model.expires.is_some_and(|expires| expires > self.now.into()));
        let span = match self.random.up_to(15) {
            // Take small steps while a reservation is open, so that most are settled before they expire.
            1..=11 if live => self.random.spread(1 << 20) as i64,
            0..=4 => 0,
            5 => 1,
            6 if self.random.one_in(2) => self.random.spread(caps::SPAN_MAX_US as u64) as i64,
            7 => self.random.up_to(2 * pace as u64 + 1) as i64,
            8 => pace - 1 + self.random.up_to(2) as i64,
            9 | 10 => self.random.up_to(pace as u64 / 4 + 1) as i64,
            11 => self.random.spread(pace as u64 * 3) as i64,
            // Jump to a reported wait or recovery time, give or take a microsecond.
            12..=14 if !self.waits.is_empty() => {
                let place = self.random.up_to(self.waits.len() as u64 - 1) as usize;
                self.waits[place] - 1 + self.random.up_to(2) as i64
            }
            // Step the clock backward. The shard's time must not follow.
            _ => -(self.random.spread(1 << 42) as i64),
        };
        let span = if self.has_operations && span > LATEST_WITH_OPERATIONS - self.now { 0 } else { span };
        self.stamp = self.now.saturating_add(span).clamp(0, caps::LONGEST_US);
        self.now = self.now.max(self.stamp);
    }

    fn advance_keys(&mut self, tally: &mut Tally) {
        for key in 0..KEYS {
            if self.apply_due_change(key, tally) {
                tally.scheduled_changes += 1;
                // The shard's own time is still before the change.
                (0..self.policies.len()).for_each(|policy| self.compare_key(policy, key));
            }
        }
        for key in self.keys.iter_mut().flatten() {
            let (was_used, had_override) = (!key.is_new(), key.overridden().is_some());
            key.pass(self.now.into());
            tally.overrides_ended += u64::from(was_used && had_override && key.overridden().is_none());
            tally.calendar_resets += u64::from(was_used && key.is_new() && matches!(key.rule(), Rule::Calendar { .. }));
        }
    }

    fn upgrade(&mut self, version: ShardVersion) {
        self.trace.push(format!("{} upgrade to version {version}", self.now));
        self.version = self.version.max(version);
        self.subject.upgrade(version);
        self.keys.iter_mut().flatten().for_each(|key| key.upgrade(self.version));
    }

    /// Raises the shard to a random version that has policy options, unless it already has one.
    fn allow_options(&mut self) {
        if self.version < ShardVersion::V3 {
            let version = self.random.pick(&[ShardVersion::V3, ShardVersion::V4]);
            self.upgrade(version);
        }
    }

    fn t(&self) -> Stamp {
        Stamp(self.now)
    }

    fn take_open(&mut self) -> Option<OpenCharge> {
        if self.open.is_empty() {
            return None;
        }
        // Favor the latest charge, because a leaky bucket can refund only its last one.
        let last = self.open.len() - 1;
        let place = if self.random.one_in(2) { last } else { self.random.up_to(last as u64) as usize };
        Some(self.open.remove(place))
    }

    fn undo(&mut self, tally: &mut Tally) {
        let Some(open) = self.take_open() else { return };
        let t = self.t();
        self.trace.push(format!("{} refund of {:?} {:?}", self.now, open.receipt, open.cost));
        let key = &self.keys[open.policy][open.key];
        let undo = open.undo(key);
        let before = (key.remaining(), key.is_new());
        let misjudged = tally.misjudged;
        let changed = self.correct(&open, tally, |shard, policies, undo| shard.refund(policies, t, undo), Key::refund);
        let key = &self.keys[open.policy][open.key];
        let after = (key.remaining(), key.is_new());
        assert!(changed || before == after, "a refund that changed the model must be reported as a change");
        if matches!(key.rule(), Rule::Concurrency { .. }) {
            assert!(!self.subject.refund(&self.policies, t, &undo), "a second release must change nothing");
            let is_kept = undo.is_void || tally.misjudged > misjudged;
            assert!(is_kept || !self.subject.renew(&self.policies, t, &undo), "a released permit was renewed");
        }
        tally.refunds += 1;
        tally.refunds_that_changed += u64::from(changed);
        self.compare_key(open.policy, open.key);
    }

    fn settle(&mut self, tally: &mut Tally) {
        let Some(place) = self.open.iter().rposition(|open| open.model.expires.is_some()) else { return };
        let open = self.open.remove(place);
        let t = self.t();
        let actual = match self.random.up_to(8) {
            0 => 0,
            1 | 2 => open.cost.get() / 2,
            3 => open.cost.get(),
            4 => open.cost.get() + 1,
            5 => open.cost.get().saturating_mul(3),
            // Use the maximum cost. Two such settlements take a bucket to its minimum level.
            6 | 7 => caps::UNITS,
            _ => self.random.spread(caps::UNITS),
        };
        // A shard does not keep all of a sliding log's debt, which would show once an adjustment gives units back.
        let is_adjusted_log = self.has_operations && self.kinds[open.policy] == Kind::SlidingLog;
        let actual = if is_adjusted_log { actual.min(open.cost.get() + 3) } else { actual };
        let actual = Cost::new(actual.min(caps::UNITS)).unwrap();
        self.trace.push(format!("{} settle of {:?} {:?} at {actual:?}", self.now, open.receipt, open.cost));
        let expires = Stamp(open.model.expires.unwrap() as i64);
        let ttl = Micros(expires.0 - open.model.at as i64);
        if actual < open.cost {
            let in_model = |key: &mut Key, charge: &Charge| key.settle(charge, actual.get());
            self.correct(&open, tally, |shard, policies, undo| shard.settle(policies, t, undo, ttl, actual), in_model);
        } else {
            // An overrun counts at every version, even if its charge is void.
            let key = &mut self.keys[open.policy][open.key];
            self.subject.settle(&self.policies, t, &open.undo(key), ttl, actual);
            key.settle(&open.model, actual.get());
        }
        tally.settlements += 1;
        tally.expiries += u64::from(t >= expires);
        tally.debts += u64::from(actual > open.cost);
        self.compare_key(open.policy, open.key);
    }

    fn change(&mut self, tally: &mut Tally) {
        let i = self.random.up_to(self.policies.len() as u64 - 1) as usize;
        let old = self.policies[i].algorithm.clone();
        let new = if self.random.one_in(6) && self.policies.len() > 1 {
            self.kinds[i] = self.random.pick(&KINDS);
            random::algorithm(&mut self.random, self.kinds[i])
        } else {
            random::changed(&mut self.random, &plain(&old), self.kinds[i])
        };
        assert_eq!(PolicyDef::new("p", new.clone()).validate(), Ok(()), "{new:?}");
        self.trace.push(format!("{} apply {new:?}", self.now));
        tally.changes += 1;
        for open in self.open.iter_mut().filter(|open| open.policy == i) {
            open.is_limit_lowered |= new.size() < old.size();
        }
        self.policies[i].algorithm = new;
        if self.has_operations && self.random.one_in(2) {
            self.draw_options(i);
        } else {
            self.refine(i, old.calendar().cloned(), old.is_concurrency() || old.is_first_use());
        }
        self.install(i);
    }

    fn reset(&mut self, tally: &mut Tally) {
        let i = self.random.up_to(self.policies.len() as u64 - 1) as usize;
        let place = self.random.up_to(KEYS as u64 - 1) as usize;
        self.trace.push(format!("{} reset of p{i} {place}", self.now));
        tally.resets += 1;
        let had_state = self.keys[i][place].has_state();
        self.keys[i][place].reset();
        if !had_state {
            self.note_empty_reset(i, place);
        }
        if (self.has_escrow || self.has_operations || !had_state) && self.kinds[i] == Kind::TokenBucket {
            // `docs/semantics.md` lets such a charge stay refundable after a reset, which these histories make visible.
            self.open.retain(|open| (open.policy, open.key) != (i, place) || !open.is_limit_lowered);
        }
        if self.has_operations && self.random.one_in(2) {
            return self.reset_with_report(i, place, had_state);
        }
        self.subject.reset(&self.policies, self.t(), i, place);
    }

    /// Peeks at a key with cost 0 and compares its status with the reference model.
    fn compare_key(&mut self, policy: usize, key: usize) {
        self.keys[policy][key].pass(self.now.into());
        self.compare_explanation(policy, key);
        let decision = self.peek_at(&[(policy, key, Cost::ZERO, None)], self.t(), None);
        assert!(decision.allowed);
        if self.keys[policy][key].mode(self.policies[policy].mode) == Mode::Disabled {
            return assert!(decision.limits.is_empty(), "a disabled policy or an unlimited key must not be reported");
        }
        self.compare_status(policy, key, None, &decision.limits[0]);
        if let Some(used) = self.keys[policy][key].used().filter(|_| self.has_plans) {
            assert_eq!(u128::from(decision.limits[0].used()), used, "used differs from the model");
        }
    }

    fn compare_recovery(&mut self) {
        let t = self.t();
        for policy in 0..self.policies.len() {
            for key in 0..KEYS {
                let (is_new, sweep) = (self.keys[policy][key].is_new(), self.random.one_in(2));
                self.subject.assert_recovery(&self.policies, t, policy, key, is_new, sweep);
            }
        }
    }
}

impl OpenCharge {
    /// Builds the refund or settlement target for this charge, which is void if the key `of` says so.
    fn undo(&self, of: &Key) -> Undo {
        let (at, is_void) = (Stamp(self.model.at as i64), of.is_void(&self.model));
        let OpenCharge { policy, key, receipt, cost, mark, .. } = *self;
        Undo { policy, key, receipt, at, cost, mark, is_void }
    }
}
