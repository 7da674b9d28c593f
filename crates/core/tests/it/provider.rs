//! Plays a billing provider, whose webhooks come late, repeated and in any order, against policies that set only
//! `record_usage`. The judge knows what the provider has sold and what checks were told, but not the reference model.
//!
//! The provider follows Stripe's defaults: a change of plan is immediate and keeps the anchor, and a trial's anchor is its
//! end. `QUORATE_LONG=1` runs fifty times as many customers.

use std::collections::BTreeMap;

use quorate_core::policy::file;
use quorate_core::*;
use quorate_law::random::Random;
use quorate_law::subject::{Subject, fingerprint, key_text, sync_command};

use crate::fixture::{DAY, MINUTE, SECOND, decision};
use crate::subscriptions::HOUR;

const POLICIES: &str = "policy = [
        { name = 'daily', algorithm = 'fixed_window', limit = 0, calendar = 'day', record_usage = true },
        { name = 'monthly', algorithm = 'fixed_window', limit = 0, calendar = 'month', record_usage = true },
    ]
    plan = [
        { name = 'free', limits.daily.limit = 10, limits.monthly.limit = 30 },
        { name = 'pro', limits.daily.limit = 40, limits.monthly.limit = 150 },
        { name = 'max', limits.daily.limit = 90, limits.monthly.limit = 600 },
    ]";
const PLANS: [&str; 3] = ["free", "pro", "max"];
const PERIODS: [Period; 2] = [Period::Day, Period::Month { starts_on: 1 }];
/// The longest time for which a first webhook is on its way.
const LATEST_WEBHOOK: i64 = 2 * HOUR;

/// A subscription, as the provider's API shows it.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Sold {
    plan: Option<&'static str>,
    /// On a whole second.
    anchor: i64,
    cancel_at: Option<i64>,
}

impl Sold {
    fn plan_at(&self, t: i64) -> Option<&'static str> {
        self.plan.filter(|_| self.cancel_at.is_none_or(|at| t < at))
    }

    fn anchor(&self) -> Anchor {
        Anchor::new(self.anchor / SECOND, true).unwrap()
    }

    fn period_at(&self, policy: usize, t: i64) -> (i64, i64) {
        let (start, end) = Calendar::new(PERIODS[policy], "UTC").unwrap().anchored(self.anchor()).window_at(Stamp(t));
        (start.0, end.0)
    }
}

/// A granted check, with the subscription that the cluster had been told.
struct Served {
    at: i64,
    units: u64,
    told: Sold,
}

/// The books of one policy.
#[derive(Default)]
struct Books {
    served: Vec<Served>,
    /// The rows that were listed as over, by their starts.
    rows: BTreeMap<Stamp, WindowUsage>,
    /// The limit of each override so far, and the plan under which it was set.
    overrides: Vec<(u64, &'static str)>,
    /// The time from which use counts in the period in which the anchor has last moved, and the end of that period.
    first_period: (i64, i64),
}

impl Books {
    fn used(&self, counts: impl Fn(&Served) -> bool) -> u64 {
        self.served.iter().filter(|it| counts(it)).map(|it| it.units).sum()
    }
}

/// The number of cases of each kind that the customers have reached.
#[derive(Debug, Default)]
struct Coverage {
    trials: u64,
    returns: u64,
    moved_anchors: u64,
    late_webhooks: u64,
    suspended: u64,
    denied: u64,
    under_earlier_plan: u64,
}

struct Customer {
    random: Random,
    now: i64,
    policies: Vec<PolicyDef>,
    subject: Subject,
    sold: Sold,
    /// The subscription as of the last webhook.
    told: Sold,
    /// The times at which webhooks arrive.
    webhooks: Vec<i64>,
    books: [Books; 2],
    trace: Vec<String>,
}

impl Customer {
    fn new(seed: u64) -> Customer {
        let defs = file::parse_file(POLICIES, "test").unwrap().with_retention("test").unwrap().defs;
        let policies = Vec::from_iter(defs.into_iter().zip(1..).map(|(def, id)| def.with_id(PolicyId(id))));
        let (mut random, mut subject) = (Random::new(seed), Subject::new(&[], 1));
        subject.upgrade(ShardVersion::NEWEST);
        subject.install(&policies, Stamp(0));
        let now = 20_000 * DAY + random.up_to(365 * DAY as u64) as i64;
        let (sold, told, webhooks, books, trace) = Default::default();
        Customer { random, now, policies, subject, sold, told, webhooks, books, trace }
    }

    fn run(&mut self, command: ShardCommand) -> Answer {
        let text = key_text(0);
        self.subject.operate(Stamp(self.now), command.named(|_, _| Some(text.as_bytes()))).1
    }

    fn step(&mut self, coverage: &mut Coverage) {
        let longest = self.random.pick(&[SECOND, MINUTE, HOUR, HOUR, HOUR, DAY, DAY, 10 * DAY]);
        let later = self.now + 1 + self.random.up_to(longest as u64) as i64;
        self.webhooks.sort_unstable_by_key(|at| -at);
        while let Some(at) = self.webhooks.pop_if(|at| *at <= later) {
            self.now = at;
            self.handle_webhook();
        }
        self.now = later;
        match self.random.up_to(19) {
            0..=4 => self.sell(coverage),
            5 => self.set_override(),
            6 => self.subject.restart(),
            7 => self.subject.split(Stamp(self.now), self.random.one_in(2)),
            _ => (0..2).for_each(|policy| self.check(policy, coverage)),
        }
        (0..2).for_each(|policy| self.audit(policy, coverage));
    }

    /// Changes the subscription at the provider, which sends a webhook once or twice.
    fn sell(&mut self, coverage: &mut Coverage) {
        let (now, plan) = (self.now - self.now % SECOND, Some(self.random.pick(&PLANS)));
        let (before, is_active) = (self.sold, self.sold.plan_at(self.now).is_some());
        self.sold = match self.random.up_to(5) {
            0 if !is_active => {
                coverage.trials += 1;
                Sold { plan, anchor: now + self.random.pick(&[7, 14]) * DAY, cancel_at: None }
            }
            1 | 2 if !is_active && before.anchor > 0 => {
                coverage.returns += 1;
                Sold { plan, cancel_at: None, ..before }
            }
            0 => Sold { plan: None, cancel_at: None, ..before },
            1 if is_active => Sold { cancel_at: Some(before.period_at(1, self.now).1), ..before },
            3.. if is_active => Sold { plan, cancel_at: None, ..before },
            _ => {
                coverage.moved_anchors += u64::from(is_active);
                Sold { plan, anchor: now, cancel_at: None }
            }
        };
        self.trace.push(format!("{} the provider has {:?}", self.now, self.sold));
        let delay = if self.random.one_in(2) { 0 } else { self.random.up_to(LATEST_WEBHOOK as u64) as i64 };
        coverage.late_webhooks += u64::from(delay > 0);
        self.webhooks.push(self.now + 1 + delay);
        if self.random.one_in(3) {
            self.webhooks.push(self.now + 1 + self.random.up_to(3 * DAY as u64) as i64);
        }
    }

    /// Does what the manual's handler does: it reads the subscription, whatever the event says, and syncs it.
    fn handle_webhook(&mut self) {
        let (sold, plan) = (self.sold, self.sold.plan_at(self.now));
        let next = sold.cancel_at.filter(|_| plan.is_some()).map(|at| NextPlan::new(None, Stamp(at)));
        let sync = PlanSync::new(plan).with_anchor(plan.map(|_| sold.anchor())).with_next(next);
        self.trace.push(format!("{} {sync:?}", self.now));
        assert!(matches!(self.run(sync_command(0, sync).into()), Answer::Undone(_)));
        for policy in (0..2).filter(|_| plan.is_some() && sold.anchor != self.told.anchor) {
            // A trial is not paid for, and an anchor that the running count has overtaken buys nothing new.
            let counted_from = self.counted_from(policy);
            let is_bought = (counted_from + MINUTE + 1..self.now + HOUR).contains(&sold.anchor);
            let end = sold.period_at(policy, self.now).1;
            self.books[policy].first_period = (if is_bought { self.now } else { counted_from }, end);
        }
        self.told = if plan.is_some() { sold } else { Sold { plan, ..self.told } };
    }

    /// Returns the time from which the customer's use may count against it now.
    fn counted_from(&self, policy: usize) -> i64 {
        let (from, end) = self.books[policy].first_period;
        if self.now < end { from } else { self.told.period_at(policy, self.now).0 }
    }

    fn set_override(&mut self) {
        let Some(plan) = self.told.plan_at(self.now) else { return };
        let (policy, mut value) = (self.random.up_to(1) as usize, Override::new(key_text(0)));
        let limit = self.plan_limit(policy, Some(plan)) * self.random.pick(&[1, 3, 10]) / 2;
        value.limit = Some(limit);
        self.trace.push(format!("{} override of policy {policy}: {limit}", self.now));
        self.books[policy].overrides.push((limit, plan));
        let (key, policy) = (fingerprint(policy, 0), self.policies[policy].id);
        decision(self.run(ShardCommand::SetOverride { policy, key, value: value.into(), top_up: false }));
    }

    fn plan_limit(&self, policy: usize, plan: Option<&str>) -> u64 {
        plan.map_or(0, |plan| self.policies[policy].plan(plan).unwrap().limit.unwrap())
    }

    /// Returns the units that the customer may use in a period, as far as the cluster has been told.
    fn limit(&self, policy: usize) -> u64 {
        let plan = self.told.plan_at(self.now);
        match self.books[policy].overrides.last().copied() {
            Some((limit, own)) if Some(own) == plan => limit,
            Some((limit, own)) if limit < self.plan_limit(policy, Some(own)) => {
                limit.min(self.plan_limit(policy, plan))
            }
            _ => self.plan_limit(policy, plan),
        }
    }

    fn check(&mut self, policy: usize, coverage: &mut Coverage) {
        let (limit, told) = (self.limit(policy), self.told);
        let units = 1 + self.random.up_to(limit.max(20) / 2);
        let one =
            Limit { policy: self.policies[policy].id, key: fingerprint(policy, 0), cost: Cost::new(units).unwrap() };
        let answer =
            decision(self.run(ShardCommand::Check(Check { limits: [one].into_iter().collect(), ..Check::default() })));
        self.trace.push(format!("{} {units} units of policy {policy}: {}", self.now, answer.allowed));
        assert_eq!(answer.limits[0].limit, limit, "the customer has another limit than it has bought");
        let (books, (start, _)) = (&self.books[policy], told.period_at(policy, self.now));
        coverage.suspended += u64::from(books.overrides.last().is_some_and(|(own, _)| *own != limit));
        coverage.denied += u64::from(!answer.allowed && limit > 0);
        if answer.allowed {
            let used = books.used(|it| it.at >= start && it.told.anchor == told.anchor);
            assert!(used + units <= limit, "the customer gets {used} + {units} units in a period of {limit}");
            self.books[policy].served.push(Served { at: self.now, units, told });
        } else {
            let used = books.used(|it| it.at >= self.counted_from(policy));
            assert!(used + units > limit, "the customer is denied {units} units after {used} of {limit}");
        }
    }

    /// Checks that each served unit is in one total, under a plan that covered it.
    fn audit(&mut self, policy: usize, coverage: &mut Coverage) {
        let (billing, id) = (self.subject.shard().billing(), self.policies[policy].id);
        let rows = billing.key_usage(Stamp(self.now), id, fingerprint(policy, 0), key_text(0).as_bytes()).unwrap();
        let books = &self.books[policy];
        for row in rows.iter().filter(|row| row.used > 0) {
            let is_in_row = |it: &Served| (row.start.0..row.end.0).contains(&it.at);
            assert_eq!(row.used, books.used(is_in_row), "{row:?}");
            let plan = row.plan.as_deref();
            let raised = books.overrides.iter().filter(|(_, own)| Some(*own) == plan).map(|(limit, _)| *limit);
            let covers = raised.chain([self.plan_limit(policy, plan)]).any(|limit| row.used <= limit);
            // Once an override that covered the units is gone, the largest plan is the nearest.
            let is_largest = |it: &Served| self.plan_limit(policy, it.told.plan) <= self.plan_limit(policy, plan);
            let was_raised =
                !books.overrides.is_empty() && books.served.iter().filter(|it| is_in_row(it)).all(is_largest);
            assert!(covers || was_raised, "{row:?} is under a plan that did not cover it");
            coverage.under_earlier_plan += u64::from(!row.has_ended && plan != self.told.plan_at(self.now));
        }
        let (running, over) = rows.split_last().unwrap();
        let books = &mut self.books[policy];
        for row in over {
            let old = books.rows.insert(row.start, row.clone());
            assert!(old.is_none_or(|old| (old.end, old.used, &old.plan) == (row.end, row.used, &row.plan)), "{row:?}");
        }
        assert_eq!(books.rows.values().chain([running]).map(|row| row.used).sum::<u64>(), books.used(|_| true));
    }
}

#[test]
fn each_customer_gets_what_it_has_bought_and_is_billed_under_a_plan_that_covered_it() {
    let mut coverage = Coverage::default();
    for seed in 0..if std::env::var_os("QUORATE_LONG").is_some() { 15_000 } else { 300 } {
        let mut customer = Customer::new(seed);
        let run = std::panic::AssertUnwindSafe(|| (0..150).for_each(|_| customer.step(&mut coverage)));
        let is_correct = std::panic::catch_unwind(run).is_ok();
        assert!(is_correct, "{}\nseed {seed} fails at {}", customer.trace.join("\n"), customer.now);
    }
    let Coverage { trials, returns, moved_anchors, late_webhooks, suspended, denied, under_earlier_plan } = coverage;
    let counts = [trials, returns, moved_anchors, late_webhooks, suspended, denied, under_earlier_plan];
    assert!(counts.iter().all(|count| *count > 200), "{coverage:?}");
}
