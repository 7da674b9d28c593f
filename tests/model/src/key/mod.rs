//! The model of one key under one policy: its usage, its plan, its override and its block.
//!
//! Every change takes effect at once: an override ends at its very microsecond, and a policy change converts the usage
//! when it is made. The implementation does both lazily.

mod overrides;
mod periods;

use num_bigint::BigInt;
use quorate_core::{
    Assignment, DenialReason, Floor, Mode, Override, PolicyDef, Portion, ScheduledChange, ShardVersion,
};

use self::periods::PeriodChange;
use crate::charge::Charge;
use crate::escrow::Escrow;
use crate::limiter::Limiter;
use crate::numbers::Time;
use crate::period::OwnPeriod;
use crate::rule::Rule;

/// The reference model of one key under one policy. It acts at the time that [`pass`](Self::pass) last gave it.
///
/// ```
/// use quorate_core::{Override, Stamp};
/// use quorate_law::{Key, Rule};
/// let (mut key, mut raised) = (Key::new(Rule::FixedWindow { limit: 1, window: 60 }), Override::new("acme"));
/// (raised.limit, raised.until) = (Some(5), Some(Stamp(10)));
/// key.set_override(Some(raised), false);
/// key.pass(9);
/// assert!(key.grants(5, None));
/// key.pass(10);
/// assert!(!key.grants(2, None));
/// ```
#[derive(Clone, Debug, PartialEq)]
pub struct Key {
    now: Time,
    /// The rule of the policy.
    policy: Rule,
    assignment: Option<Assignment>,
    /// The numbers of the key's plan, with the key's anchor, if that plan names the policy.
    planned: Option<Override>,
    whole_override: Option<Override>,
    /// The part of that which is in force.
    overridden: Option<Override>,
    period: Option<OwnPeriod>,
    /// The usage, under the effective rule.
    usage: Limiter,
    /// The usage in the key's own windows, while an override that has an end gives it others.
    aside: Option<Limiter>,
    /// Whether the policy records usage. A [`Meter`](crate::Meter) then sets the total aside.
    is_recorded: bool,
    /// The end of the block in force.
    blocked_until: Option<Time>,
    /// The number of resets, and of changes of the effective algorithm, window or rate.
    epoch: u64,
    /// The number of changes of the effective rule.
    changes: u64,
    /// The number of those changes that have lowered the capacity of a token bucket.
    lowerings: u64,
    /// The value of `lowerings` when the key last joined a plan with a full token bucket.
    lowerings_at_full_join: u64,
    /// The number of times that the key has lost its plan.
    lost_plans: u64,
    /// The epoch that began with the last erasure.
    first_epoch: u64,
    /// The end and the total of each ended window that had usage, if they are kept.
    totals: Option<Vec<(Time, u128)>>,
    /// The parts per million of each check's limit that forfeits have taken in the policy's window, and its end.
    forfeited: Option<(u64, Time)>,
    /// The same for this key, in its own window.
    key_forfeited: Option<(u64, Time)>,
    /// The version of the key's shard.
    version: ShardVersion,
}

impl Key {
    /// Creates the model of a key that was never used, under a policy with this rule.
    pub fn new(policy: Rule) -> Key {
        let (assignment, planned, overridden, blocked_until, totals) = Default::default();
        Key {
            now: 0,
            policy,
            assignment,
            planned,
            whole_override: None,
            overridden,
            period: None,
            usage: Limiter::new(policy),
            aside: None,
            is_recorded: false,
            blocked_until,
            epoch: 0,
            changes: 0,
            lowerings: 0,
            lowerings_at_full_join: 0,
            lost_plans: 0,
            first_epoch: 0,
            totals,
            forfeited: None,
            key_forfeited: None,
            version: ShardVersion::FIRST,
        }
    }

    /// Like [`new`](Self::new), for `policy` in a shard of `version`.
    pub fn under(policy: &PolicyDef, version: ShardVersion) -> Key {
        Key { is_recorded: policy.record_usage, version, ..Key::new(Rule::from(&policy.algorithm)) }
    }

    pub(crate) fn version(&self) -> ShardVersion {
        self.version
    }

    /// Makes the key keep the [totals](Self::totals) of its fixed windows, as shard version 4 does.
    #[must_use]
    pub fn with_totals(self) -> Key {
        Key { totals: Some(Vec::new()), ..self }
    }

    /// Returns the end and the total of each ended window that had usage, oldest first.
    pub fn totals(&self) -> &[(Time, u128)] {
        self.totals.as_deref().unwrap_or_default()
    }

    /// Takes up to `units` from the [total](Self::totals) with the index `at`.
    pub fn lower_total(&mut self, at: usize, units: u64) {
        if let Some((_, used)) = self.totals.as_mut().and_then(|totals| totals.get_mut(at)) {
            *used = used.saturating_sub(units.into());
        }
    }

    /// Returns the end of the running fixed window, and the units used in it.
    pub fn window_total(&self) -> Option<(Time, u128)> {
        self.usage.window_total()
    }

    /// Makes the key follow the rules of `version` from now on.
    pub fn upgrade(&mut self, version: ShardVersion) {
        self.version = version;
    }

    /// Advances the key's time to `t`.
    pub fn pass(&mut self, t: Time) {
        if let Some(until) = self.override_end().filter(|until| *until <= t) {
            self.idle(until);
            self.change(|key| (key.overridden, key.whole_override) = (None, None));
        }
        self.idle(t);
    }

    fn idle(&mut self, t: Time) {
        if let Some(totals) = &mut self.totals {
            totals.extend(self.usage.window_total().filter(|(end, used)| *end <= t && *used > 0));
        }
        self.now = t;
        self.update(|usage| usage.pass(t));
        self.aside.iter_mut().for_each(|aside| aside.pass(t));
        self.period.take_if(|own| own.has_expired(t));
        self.blocked_until.take_if(|until| *until <= t);
        self.forfeited.take_if(|(_, until)| *until <= t);
        self.key_forfeited.take_if(|(_, until)| *until <= t);
    }

    /// Changes the usage. If that ends a first-use window, its charges become void.
    fn update<T>(&mut self, change: impl FnOnce(&mut Limiter) -> T) -> T {
        let was_running = matches!(self.policy, Rule::FirstUse { .. }) && !self.usage.is_new();
        let result = change(&mut self.usage);
        if was_running && self.usage.is_new() {
            self.usage.pass(self.now);
            self.epoch += 1;
        }
        result
    }

    /// Returns the usage that a check counts: the key's own, and the forfeited part of the limit.
    fn counted(&self) -> Limiter {
        let mut usage = self.usage.clone();
        if let Some((ppm, _)) = self.key_forfeited {
            let units = self.limit() * ppm / 1_000_000;
            usage.charge(self.now, 0, u64::try_from(units).expect("a part of a limit fits"), None);
        }
        usage
    }

    /// Returns a forfeit of `ppm` that lasts until the running fixed window of `rule` ends.
    fn forfeit_under(&self, rule: Rule, ppm: u64) -> Option<(u64, Time)> {
        if ppm == 0 {
            return None;
        }
        let (end, _) = Limiter::new(rule).idle_until(self.now).window_total()?;
        Some((ppm.min(1_000_000), end))
    }

    fn is_in_policy_window(&self) -> bool {
        self.period.is_none() && self.policy.preserves_charges_under(&self.rule())
    }

    /// Returns the units that count in the running fixed window.
    pub fn used(&self) -> Option<u128> {
        self.counted().window_total().map(|(_, used)| used)
    }

    /// Returns whether forfeits have taken a part of every limit in the running window.
    pub fn has_forfeited_fraction(&self) -> bool {
        self.forfeited.or(self.key_forfeited).is_some()
    }

    /// Gives the window or log that the next charge at this time starts the caller's `length`. The window of a plan or
    /// override wins.
    pub fn supply_window(&mut self, length: Option<Time>) {
        let is_replaced = self.planned.iter().chain(&self.overridden).any(|value| value.window.is_some());
        match (length.filter(|_| !is_replaced), &mut self.usage) {
            (Some(length), Limiter::FixedWindow(window)) => window.plan_end(self.now + length),
            (Some(length), Limiter::SlidingLog(log)) => log.supply_window(length),
            _ => {}
        }
    }

    /// Returns a copy of the key at `t` if its numbers stay as they are, which is what reported waits assume.
    pub fn forecast(&self, t: Time) -> Key {
        let mut later = self.clone();
        later.idle(t);
        later
    }

    /// Returns a copy of the key as a check sees it that brings this limit. The limit of a plan or override wins.
    pub fn with_limit(&self, callers: Option<u64>) -> Key {
        let mut seen = self.clone();
        if let Some(limit) =
            callers.filter(|_| self.planned.iter().chain(&self.overridden).all(|value| value.limit.is_none()))
        {
            seen.usage.set_limit(limit);
        }
        seen
    }

    /// Returns the effective rule.
    pub fn rule(&self) -> Rule {
        self.overridden.iter().fold(self.own_rule(), Rule::overridden)
    }

    /// Returns the rule without the override.
    pub(crate) fn own_rule(&self) -> Rule {
        match self.planned.iter().fold(self.policy, Rule::overridden) {
            Rule::Calendar { limit, calendar, .. } => Rule::Calendar { limit, calendar, own: self.period },
            rule => rule,
        }
    }

    /// Returns whether the key's plan alone makes it unlimited.
    pub(crate) fn has_unlimited_plan(&self) -> bool {
        self.planned.as_ref().is_some_and(|numbers| numbers.unlimited)
    }

    /// Like [`mode`](Self::mode), for a check of `cost`, which a block denies to an unlimited key too.
    pub fn mode_for(&self, policy: Mode, cost: u64) -> Mode {
        let is_blocked = self.version.rules().unlimited_blocks && cost > 0 && self.blocked_until.is_some();
        if is_blocked && policy == Mode::Enforce { policy } else { self.mode(policy) }
    }

    fn is_unlimited(&self) -> bool {
        self.mode(Mode::Enforce) == Mode::Disabled
    }

    /// Returns the effective mode under a policy in mode `policy`.
    pub fn mode(&self, policy: Mode) -> Mode {
        let deciding =
            self.overridden.as_ref().filter(|value| value.unlimited || value.has_limits()).or(self.planned.as_ref());
        if deciding.is_some_and(|value| value.unlimited) { Mode::Disabled } else { policy }
    }

    /// Returns the key's assignment, if its plan names the policy.
    pub fn assignment(&self) -> Option<&Assignment> {
        self.assignment.as_ref().filter(|_| self.planned.is_some())
    }

    /// Returns the key's plan, even if that does not name the policy.
    pub(crate) fn plan(&self) -> Option<&str> {
        Some(&self.assignment.as_ref()?.plan)
    }

    /// Returns whether the key has an anchor of its own, even if its plan does not name the policy.
    pub(crate) fn has_anchor(&self) -> bool {
        self.assignment.as_ref().is_some_and(|it| it.anchor.is_some())
    }

    /// Returns the end of the block in force.
    pub fn blocked_until(&self) -> Option<Time> {
        self.blocked_until
    }

    /// Returns whether `cost` would be granted now. A leaky bucket also requires the delay to be at most `max_delay`.
    pub fn grants(&self, cost: u64, max_delay: Option<Time>) -> bool {
        (cost == 0 || self.blocked_until.is_none()) && (self.is_unlimited() || self.counted().grants(cost, max_delay))
    }

    /// Returns the cost that must be grantable for a check of `cost` with this `floor` to be granted.
    pub fn with_floor(&self, cost: u64, floor: Floor) -> u64 {
        let (units, ppm) = floor.parts();
        let part = (self.limit() * ppm + 999_999) / 1_000_000;
        if cost == 0 { 0 } else { cost + units.max(u64::try_from(part).expect("a part of a limit fits")) }
    }

    /// Returns the reason why a check is denied, or `None` if it would be granted.
    pub fn reason(&self, cost: u64, floor: Floor, max_delay: Option<Time>) -> Option<DenialReason> {
        let needed = self.with_floor(cost, floor);
        if self.grants(needed, max_delay) {
            return None;
        }
        let plain = if self.can_ever_grant(needed) { DenialReason::Limit } else { DenialReason::Cost };
        Some(match &self.usage {
            _ if !self.version.rules().credits => plain,
            _ if self.blocked_until.is_some() => DenialReason::Block,
            _ if self.grants(cost, max_delay) => DenialReason::Floor,
            Limiter::TokenBucket(bucket) if bucket.grants_without_holds(cost) => DenialReason::Reserved,
            _ => plain,
        })
    }

    /// Returns whether `cost` would be granted after a long enough wait.
    pub fn can_ever_grant(&self, cost: u64) -> bool {
        self.is_unlimited() || self.limit() >= cost.into()
    }

    /// Returns the maximum number of unit-cost requests that an idle key could be granted at once.
    pub fn limit(&self) -> BigInt {
        self.usage.limit()
    }

    /// Returns the number of unit-cost requests that would be granted now.
    pub fn remaining(&self) -> BigInt {
        if self.blocked_until.is_some() { 0.into() } else { self.counted().remaining() }
    }

    /// Returns whether the key has its whole allowance.
    pub fn is_new(&self) -> bool {
        self.blocked_until.is_none() && self.counted().is_new()
    }

    /// Returns whether the key has usage or a block of its own, which a reset clears.
    pub fn has_state(&self) -> bool {
        self.blocked_until.is_some() || !self.usage.is_new()
    }

    /// Returns the queueing delay of a request granted now, rounded up. `None` unless this is a leaky bucket.
    pub fn delay(&self, cost: u64) -> Option<BigInt> {
        self.usage.delay(cost)
    }

    /// Charges `cost` unconditionally. With `expires`, the charge is a reservation. `id` must be unique for the key.
    pub fn charge(&mut self, id: u64, cost: u64, expires: Option<Time>) -> Charge {
        Charge { epoch: self.epoch, ..self.usage.charge(self.now, id, cost, expires) }
    }

    /// Records a check of `cost` with the caller's `limit`, which is enforced and not a peek, under a policy with
    /// `block_for`. Returns whether that starts a block.
    pub fn block_if_denied(&mut self, cost: u64, limit: Option<u64>, block_for: Time) -> bool {
        let seen = self.with_limit(limit);
        let starts = self.blocked_until.is_none() && !seen.grants(cost, None) && seen.can_ever_grant(cost);
        if starts {
            self.blocked_until = Some(self.now + block_for);
        }
        starts
    }

    /// Blocks the key for `duration` under a policy in mode `policy`. Returns the rest of its block, if that applies.
    pub fn block(&mut self, duration: Time, policy: Mode) -> Option<Time> {
        if policy != Mode::Enforce || (self.is_unlimited() && !self.version.rules().unlimited_blocks) {
            return None;
        }
        self.blocked_until = self.blocked_until.max((duration > 0).then_some(self.now + duration));
        self.blocked_until.map(|until| until - self.now)
    }

    /// Lifts the block. Returns whether there was one.
    pub fn unblock(&mut self) -> bool {
        self.blocked_until.take().is_some()
    }

    /// Charges a forfeit of at most the key's units of `escrow`, unless the key is unlimited or spared.
    pub fn forfeit(&mut self, escrow: Escrow) {
        if let (true, Portion::Ppm(ppm)) = (escrow.has_caller_limits, escrow.size) {
            self.forfeited = self.forfeit_under(self.policy, ppm_of(self.forfeited) + u64::from(ppm));
            if self.is_in_policy_window() {
                self.key_forfeited = self.forfeit_under(self.policy, ppm_of(self.key_forfeited) + u64::from(ppm));
            }
        } else if !(self.is_unlimited() || escrow.spares_slow_keys && self.recovers_slowly()) {
            self.usage.forfeit(self.now, escrow.units(self.policy, self.rule()));
        }
    }

    /// Returns whether the key recovers more slowly than one with the policy's numbers.
    pub fn recovers_slowly(&self) -> bool {
        self.rule().recovers_slower_than(&self.policy)
    }

    /// Returns whether a leader may open `escrow`, if this is the state of the policy's unused keys: they must have
    /// something left, and be short of at most two escrows.
    pub fn allows_opening(&self, escrow: Escrow) -> bool {
        if let (true, Portion::Ppm(ppm), Some((taken, _))) = (escrow.has_caller_limits, escrow.size, self.forfeited)
            && (taken == 1_000_000 || taken > 2 * u64::from(ppm))
        {
            return false;
        }
        let shortfall = self.limit() - self.usage.remaining();
        let units = Escrow { has_caller_limits: false, ..escrow }.units(self.policy, self.rule());
        self.usage.is_new() || (shortfall < self.limit() && shortfall <= (2 * units).into())
    }

    /// Makes the key start again as `unused`, the state of its policy's unused keys. Unlike a reset, an eviction voids
    /// no charge.
    pub fn evict(&mut self, unused: &Key) {
        let Key { epoch, changes, lowerings, lost_plans, first_epoch, version, .. } = *self;
        *self = Key { epoch, changes, lowerings, lost_plans, first_epoch, version, ..unused.clone() };
    }

    /// Makes the key start again as `unused`. Corrections of its earlier charges then do nothing.
    pub fn erase(&mut self, unused: &Key) {
        self.evict(unused);
        self.epoch += 1;
        self.first_epoch = self.epoch;
    }

    pub(crate) fn is_erased(&self, charge: &Charge) -> bool {
        charge.epoch < self.first_epoch
    }

    /// Makes all charges so far void, and changes nothing else.
    pub fn void_charges(&mut self) {
        self.epoch += 1;
    }

    /// Returns `charge` as if nothing had voided it.
    pub(crate) fn as_refundable(&self, charge: &Charge) -> Charge {
        Charge { epoch: self.epoch, ..charge.clone() }
    }

    /// Returns whether a token bucket still holds the units of `charge`.
    pub(crate) fn holds(&self, charge: &Charge) -> bool {
        self.usage.holds(charge)
    }

    /// Returns how often the effective rule has changed.
    pub(crate) fn changes(&self) -> u64 {
        self.changes
    }

    /// Returns how often the capacity of the key's token bucket has been lowered.
    pub(crate) fn lowerings(&self) -> u64 {
        self.lowerings
    }

    /// Returns the number of [lowerings](Self::lowerings) before the key last joined a plan with a full bucket.
    pub(crate) fn lowerings_at_full_join(&self) -> u64 {
        self.lowerings_at_full_join
    }

    /// Returns how often the key has lost its plan.
    pub(crate) fn lost_plans(&self) -> u64 {
        self.lost_plans
    }

    /// Returns whether the key has the same usage as `other`.
    pub fn has_usage_of(&self, other: &Key) -> bool {
        self.usage == other.usage || (self.usage.is_new() && other.usage.is_new())
    }

    /// Returns whether refunding `charge` must do nothing, because of a reset or a change of the effective algorithm,
    /// window or rate.
    pub fn is_void(&self, charge: &Charge) -> bool {
        charge.epoch != self.epoch && !self.usage.holds(charge)
    }

    /// Refunds `charge`, or releases its permit.
    pub fn refund(&mut self, charge: &Charge) {
        if !self.is_void(charge) {
            self.update(|usage| usage.refund(charge));
        }
    }

    /// Rolls back `charge`, since which at most `taken` units were charged.
    pub fn roll_back(&mut self, charge: &Charge, taken: u64) {
        let is_void = self.is_void(charge);
        match &mut self.usage {
            Limiter::TokenBucket(bucket) if !is_void => bucket.roll_back(charge, taken),
            _ => self.refund(charge),
        }
    }

    /// Returns the lowest `taken` with which `charge` may be [rolled back](Self::roll_back), if that number matters.
    pub fn taken_since(&self, charge: &Charge) -> Option<u64> {
        match &self.usage {
            Limiter::TokenBucket(bucket) if !self.is_void(charge) && !bucket.holds(charge) => {
                Some(bucket.taken_since(charge))
            }
            _ => None,
        }
    }

    /// Returns the exact level of a token bucket.
    pub fn level(&self) -> Option<num_rational::BigRational> {
        if let Limiter::TokenBucket(bucket) = &self.usage { Some(bucket.level()) } else { None }
    }

    /// Settles a reservation with its `actual` cost.
    pub fn settle(&mut self, charge: &Charge, actual: u64) {
        if self.is_erased(charge) {
            return;
        }
        let (now, is_void) = (self.now, self.is_void(charge));
        self.update(|usage| usage.settle(now, charge, actual, is_void));
    }

    /// Moves the permit of `charge` to the current time. Returns whether there is such a permit that still counts.
    pub fn renew(&mut self, charge: &Charge) -> bool {
        self.usage.renew(charge)
    }

    /// Records `units` of usage, or gives them back if they are negative. Returns `false` if that is refused.
    pub fn adjust(&mut self, units: i64) -> bool {
        self.aside.iter_mut().for_each(|aside| _ = aside.adjust(units.min(0)));
        self.update(|usage| usage.adjust(units))
    }

    /// Clears the usage and the block, and keeps the override.
    pub fn reset(&mut self) {
        (self.usage, self.blocked_until) = (Limiter::new(self.rule()).idle_until(self.now), None);
        self.aside = None;
        self.epoch += 1;
    }

    /// Puts the key under a new version of its policy and of that policy's plans.
    pub fn change_policy(&mut self, policy: &PolicyDef) {
        let (rule, planned) = (Rule::from(&policy.algorithm), Key::planned(self.assignment.as_ref(), policy));
        self.is_recorded = policy.record_usage;
        if !rule.has_algorithm_of(&self.policy) {
            (self.policy, self.planned, self.overridden, self.forfeited) = (rule, planned, None, None);
            (self.key_forfeited, self.whole_override, self.period) = (None, None, None);
            return self.reset();
        }
        self.change(|key| {
            let before = key.own_rule();
            (key.policy, key.planned) = (rule, planned);
            if !before.preserves_charges_under(&key.own_rule()) {
                key.period = None;
            }
            key.apply_override(policy);
        });
        self.forfeited = self.forfeit_under(rule, ppm_of(self.forfeited));
    }

    /// Returns the numbers that `assignment` gives under `policy`, if its plan names that.
    pub fn planned(assignment: Option<&Assignment>, policy: &PolicyDef) -> Option<Override> {
        let (assignment, mut limits) = (assignment?, policy.plans.iter());
        let mut numbers = limits.find(|limit| limit.plan == *assignment.plan)?.numbers.clone();
        numbers.anchor = assignment.anchor.or(numbers.anchor);
        Some(numbers)
    }

    /// Replaces or removes the key's assignment, and gives it the `period`. `top_up` is as for an override.
    pub(crate) fn assign_in(
        &mut self,
        period: Option<PeriodChange>,
        assignment: Option<Assignment>,
        policy: &PolicyDef,
        top_up: bool,
    ) {
        let (before, planned) = (self.rule(), Key::planned(assignment.as_ref(), policy));
        let is_full = matches!(before, Rule::TokenBucket { .. }) && self.usage.is_new();
        if is_full && assignment.is_some() && assignment != self.assignment {
            self.lowerings_at_full_join = self.lowerings;
        }
        self.lost_plans += u64::from(assignment.is_none() && self.assignment.is_some());
        let leaves_plan =
            self.plan() != assignment.as_ref().map(|it| &*it.plan) && (self.planned.is_some() || planned.is_some());
        let old_plan = self.plan().unwrap_or_default().to_owned();
        if let Some(value) =
            self.whole_override.as_mut().filter(|_| leaves_plan && self.version.rules().planned_overrides)
        {
            value.plan.get_or_insert(old_plan);
        }
        let is_of_period = self.has_override_of_period();
        let count = self.count_to_set_aside().filter(|_| !self.has_overridden_pace());
        let ends_override = is_of_period && period.is_some_and(|it| it.ends);
        self.change(|key| {
            if ends_override {
                (key.overridden, key.whole_override) = (None, None);
            }
            (key.assignment, key.planned, key.period) = (assignment, planned, period.and_then(|it| it.period));
            let end = key.period_end().filter(|_| is_of_period);
            if let Some((value, end)) = key.whole_override.as_mut().zip(end) {
                value.until = Some(quorate_core::Stamp(end.try_into().expect("a period ends within range")));
            }
            key.apply_override(policy);
        });
        self.set_aside(count.map(|count| count.change(self.now, self.own_rule())));
        if top_up {
            self.top_up(before);
        }
    }

    /// Advances to the instant of `change`, which gives the key another assignment, and applies it. `policy` is the key's, and
    /// one of `all`. Returns whether that ends the running window.
    pub fn change_plan(
        &mut self,
        change: &ScheduledChange,
        policy: &PolicyDef,
        all: &[PolicyDef],
        top_up: bool,
    ) -> bool {
        self.pass(change.at.0.into());
        let period = self.period_change(change, policy, all);
        if period.ends {
            let block = self.blocked_until;
            self.reset();
            self.blocked_until = block;
        }
        self.assign_in(Some(period), change.assignment.clone(), policy, top_up);
        period.ends
    }

    /// Returns this key with the usage of `other`, converted to its own rule.
    pub(crate) fn with_usage_of(self, other: &Key) -> Key {
        Key { usage: other.usage.clone().change(self.now, self.rule()), ..self }
    }

    fn top_up(&mut self, before: Rule) {
        if let (Some(old), Some(new)) = (before.capacity(), self.rule().capacity()) {
            self.usage.adjust(-(new.saturating_sub(old) as i64));
        }
    }

    /// Calls `change`, and converts the usage if that changed the effective rule.
    fn change(&mut self, change: impl FnOnce(&mut Key)) {
        let before = self.rule();
        change(self);
        let after = self.rule();
        if after != before {
            self.usage = self.usage.clone().change(self.now, after);
            self.changes += 1;
            if let (Some(old), Some(new)) = (before.capacity(), after.capacity()) {
                self.lowerings += u64::from(new < old);
            }
            self.epoch += u64::from(!before.preserves_charges_under(&after));
        }
        self.carry_aside();
        let kept = if self.version.rules().key_forfeits { ppm_of(self.key_forfeited) } else { 0 };
        let shared = if self.is_in_policy_window() { ppm_of(self.forfeited) } else { 0 };
        self.key_forfeited = self.forfeit_under(after, kept.max(shared));
    }
}

fn ppm_of(forfeited: Option<(u64, Time)>) -> u64 {
    forfeited.map_or(0, |(ppm, _)| ppm)
}
