//! Random histories of one key under two policies with credits, compared with the reference model after every event.
//!
//! `QUORATE_LONG=1` runs fifty times as many.

use std::collections::BTreeMap;

use quorate_core::policy::file;
use quorate_core::*;
use quorate_law::random::Random;
use quorate_law::subject::{Subject, erase_command, fingerprint, key_text, plan_command, sync_command};
use quorate_law::{Meter, Subscriber};

use crate::fixture::{DAY, MINUTE, decision, invalid};
use crate::totals::total;

const TTL: Micros = Micros(60 * MINUTE);

/// A charge of one limit that can still be corrected.
struct Open {
    policy: usize,
    receipt: Position,
    charge: Charge,
    model: quorate_law::Charge,
}

/// The latest rows of a key's exports, each as its part of `spent` + `debt` − `from_credits`.
#[derive(Default)]
struct KeptBooks {
    rows: BTreeMap<String, i64>,
    at: Stamp,
    closing: usize,
}

impl KeptBooks {
    fn add_and_check(&mut self, books: &KeyBooks) {
        let mut open = books.debt as i64;
        for lot in &books.credits.lots {
            self.rows.insert(format!("lot {} {:?} {}", lot.id, lot.added_at, lot.units), lot.spent() as i64);
        }
        for total in &books.totals {
            if total.has_ended {
                self.rows.insert(format!("total {:?} {:?}", total.start, total.end), -(total.from_credits as i64));
            } else {
                open -= total.from_credits as i64;
            }
        }
        for reset in &books.resets {
            self.rows.insert(format!("reset {:?} {}", reset.end, reset.number), -(reset.from_credits as i64));
        }
        self.rows.insert("open".into(), open);
        let difference: i64 = self.rows.values().sum();
        // The shortest `keep_usage` lists a final total for one day, and a key without it lists three.
        let is_late = books.at.0 - self.at.0 >= DAY || (self.closing >= 3 && books.at > self.at);
        if is_late {
            *self.rows.entry("never exported".into()).or_default() -= difference;
        } else {
            assert_eq!(difference, 0, "the kept exports do not add up: {:?}", self.rows);
        }
        self.at = books.at;
        self.closing = books.totals.iter().filter(|total| total.is_closing).count();
    }
}

struct Customer {
    random: Random,
    now: i64,
    policies: Vec<PolicyDef>,
    subject: Subject,
    meters: [Meter; 2],
    subscriber: Subscriber,
    /// The units of the adds that the shard has reported as changes.
    added: [u64; 2],
    /// The balances that erasures have reported, and the units that were spent or lost before them.
    erased: [i64; 2],
    /// The lowest ID of a lot. An erasure raises it, or nearly every later add would be a repeat.
    first_id: u64,
    /// Whether a total was reset while the key had a debt.
    has_reset_debt: [bool; 2],
    /// Whether the next change of the plan comes from a sync.
    is_synced: bool,
    /// The number in the newest ID of a lot.
    newest_lot: u64,
    open: Vec<Open>,
    kept: [KeptBooks; 2],
    /// The rare cases that the history has reached.
    cases: Vec<&'static str>,
    trace: Vec<String>,
}

fn draw_policy(random: &mut Random) -> String {
    let limit = random.pick(&[0, 0, 4, 10]);
    let window = random.pick(&["calendar = 'day'", "calendar = 'day'", "window = '20m'"]);
    let option = random.pick(&["", "final_after = '1d',", "keep_usage = '2d',", "keep_usage = '400d',"]);
    format!("algorithm = 'fixed_window', limit = {limit}, {window}, {option} record_usage = true, credits = true")
}

impl Customer {
    fn new(seed: u64) -> Customer {
        let mut random = Random::new(seed);
        let [p, q] = [draw_policy(&mut random), draw_policy(&mut random)];
        let text = format!(
            "policy = [{{ name = 'p', {p} }}, {{ name = 'q', {q} }}]
            plan = [{{ name = 'pro', limits.p.limit = 15 }}, {{ name = 'max', limits.p.unlimited = true }}]"
        );
        let defs = file::parse_file(&text, "test").unwrap().defs;
        let policies: Vec<PolicyDef> = defs.into_iter().zip(1..).map(|(def, id)| def.with_id(PolicyId(id))).collect();
        let mut subject = Subject::new(&[], 1);
        let version = if seed.is_multiple_of(4) { ShardVersion::V6 } else { ShardVersion::NEWEST };
        subject.upgrade(version);
        subject.install(&policies, Stamp(0));
        let mut meters = [&policies[0], &policies[1]].map(Meter::new);
        meters.iter_mut().for_each(|meter| meter.set_version(version));
        let subscriber = Subscriber::new(&key_text(0));
        let (added, open, cases) = Default::default();
        Customer {
            random,
            now: 100 * DAY,
            policies,
            subject,
            meters,
            subscriber,
            added,
            erased: [0; 2],
            first_id: 0,
            has_reset_debt: [false; 2],
            is_synced: false,
            newest_lot: 3,
            open,
            kept: Default::default(),
            cases,
            trace: vec![text],
        }
    }

    fn run(&mut self, command: ShardCommand) -> (Position, Answer) {
        self.trace.push(format!("{} {command:?}", self.now));
        self.subject.operate(Stamp(self.now), command)
    }

    fn run_named(&mut self, command: ShardCommand) -> (Position, Decision) {
        let text = key_text(0);
        let (position, answer) = self.run(command.named(|_, _| Some(text.as_bytes())));
        (position, decision(answer))
    }

    fn credits(&self, i: usize) -> KeyCredits {
        self.subject
            .shard()
            .billing()
            .key_credits(Stamp(self.now), self.policies[i].id, fingerprint(i, 0), &key_text(0))
            .unwrap()
    }

    fn export(&mut self) {
        for (policy, kept) in self.policies.iter().zip(&mut self.kept) {
            let page = self.subject.shard().billing().books(Stamp(self.now), policy.id, Cursor::default(), 9);
            // Below version 7, a lot has no time that tells it from another with its ID, and nodes refuse the export.
            if self.subject.shard().version().rules().partial_voids {
                page.items.iter().for_each(|books| kept.add_and_check(books));
            }
        }
    }

    fn is_version_7(&self) -> bool {
        self.subject.shard().version().rules().partial_voids
    }

    fn step(&mut self) {
        let i = usize::from(self.random.one_in(4));
        let (policy, key) = (self.policies[i].id, fingerprint(i, 0));
        self.export();
        self.advance(i);
        self.export();
        self.compare(i);
        match self.random.up_to(51) {
            0..=13 => self.check(i),
            14..=16 => self.check_and_refund(i),
            17..=25 => self.correct_any(),
            26..=38 => self.credit(i),
            39..=42 => {
                let units = self.random.up_to(22) as i64 - 8;
                let (_, decision) = self.run_named(ShardCommand::Adjust { policy, key, units, window: None });
                let before = self.meters[i].running().used;
                self.meters[i].adjust(units);
                let given_back = (units < 0 && self.is_version_7()).then(|| before - self.meters[i].running().used);
                assert_eq!(decision.given_back().map(u128::from), given_back);
                self.compare_answer(i, &decision.limits[0]);
            }
            43 => {
                self.has_reset_debt[i] |= self.credits(i).balance < 0;
                let cleared = self
                    .run(ShardCommand::forced_clear(policy, key, self.subject.shard().version()))
                    .1
                    .cleared()
                    .unwrap_or(0);
                assert_eq!(u128::from(cleared), self.meters[i].reset());
            }
            44 => self.change_plan(),
            45 => self.set_override(i),
            46 => {
                let modes = [Mode::Enforce, Mode::Enforce, Mode::Enforce, Mode::Shadow, Mode::Shadow, Mode::Disabled];
                self.policies[i].mode = self.random.pick(&modes);
                self.trace.push(format!("{} {policy:?} {:?}", self.now, self.policies[i].mode));
                self.meters[i].change_policy(&self.policies[i]);
                self.subject.install(&self.policies, Stamp(self.now));
            }
            47 => self.subject.split(Stamp(self.now), self.random.one_in(2)),
            48 => self.subject.restart(),
            49 => self.sync(),
            50 if self.random.one_in(3) => self.erase(),
            51 if !self.is_version_7() && self.random.one_in(3) => {
                // An upgrade has no time of its own.
                self.run(ShardCommand::Tick);
                self.subject.upgrade(ShardVersion::NEWEST);
                self.meters.iter_mut().for_each(|meter| meter.set_version(ShardVersion::NEWEST));
            }
            _ => (0..16).for_each(|_| drop(self.subject.operate(Stamp(self.now), ShardCommand::Tick))),
        }
        (0..2).for_each(|i| self.compare(i));
        assert_eq!(self.subject.shard().verify(), Ok(()));
        // The model does not cover the correction of a charge whose total has been 0 since.
        self.open.retain(|open| {
            let meter = &self.meters[open.policy];
            open.model.cost == 0 || !meter.is_running(&open.model) || meter.running().used > 0
        });
    }

    /// Lets time pass, often not at all, or to the very microsecond of a boundary.
    fn advance(&mut self, i: usize) {
        let final_after = i128::from(self.policies[i].closing_time().0);
        let ends = self.meters[i].totals().into_iter().flat_map(|total| [total.end, total.end + final_after]);
        let ends = ends.chain(self.meters[i].wallet().boundaries()).map(|end| end as i64);
        let ends: Vec<i64> = ends.filter(|end| *end > self.now).collect();
        let next = ends.iter().copied().min().unwrap_or(0);
        let later = match self.random.up_to(99) {
            0 => self.now + 40 * DAY,
            1 | 2 if !ends.is_empty() => self.random.pick(&ends) - self.random.up_to(1) as i64,
            3..=12 => next - self.random.pick(&[0, 1, MINUTE]),
            13..=49 => self.now,
            _ => self.now + self.random.spread(10 * MINUTE as u64) as i64,
        };
        self.pass(later.max(self.now));
    }

    fn pass(&mut self, t: i64) {
        self.now = t;
        let due = self.subscriber.take_due(Stamp(t));
        for (meter, policy) in self.meters.iter_mut().zip(&self.policies) {
            if let Some(due) = &due {
                let due = if self.is_synced { meter.key().synced(due, policy) } else { due.clone() };
                meter.change_plan(&due, &self.policies);
            }
            meter.pass(t.into());
        }
    }

    fn credit(&mut self, i: usize) {
        let is_new = self.random.one_in(2);
        self.newest_lot += u64::from(is_new);
        let number = if is_new { self.newest_lot } else { self.newest_lot - self.random.up_to(3) };
        let id = (self.first_id + number % 12).to_string();
        let units = if self.random.one_in(8) { self.random.up_to(2) } else { 3 + number % 12 };
        let add = CreditChange::add(key_text(0), id.as_str(), units);
        let change = match self.random.up_to(if is_new { 4 } else { 8 }) {
            0 => add.expires(Expiry::PeriodEnd),
            1 | 2 => add.expires(Stamp(self.now + self.random.pick(&[-1, 0, 1, MINUTE, TTL.0, DAY, 50 * DAY]))),
            3 | 4 => add,
            _ => CreditChange::void(key_text(0), id),
        };
        let change = match self.is_version_7() && self.random.one_in(4) {
            true => CreditChange::partial_void(key_text(0), change.id, 1 + self.random.up_to(9)),
            false => change,
        };
        let (_, answer) = self.run(ShardCommand::credit(self.policies[i].id, fingerprint(i, 0), change.clone()));
        assert_eq!(answer.credited(), self.meters[i].credit(&change));
        match answer.credited() {
            None => self.cases.push("invalid add"),
            Some(Credited { changed: false, .. }) => self.cases.push("repeat"),
            Some(_) => self.added[i] += change.units.unwrap_or(0),
        }
    }

    /// Checks or reserves under the policy `first`, and sometimes under the other one too.
    fn check(&mut self, first: usize) {
        let asked = if self.random.one_in(4) { vec![first, 1 - first] } else { vec![first] };
        let (mut check, mut options, mut denials) = (Check::default(), Vec::new(), Vec::new());
        let mut is_allowed = true;
        for &i in &asked {
            let remaining = self.meters[i].remaining();
            let cost = self.random.pick(&[0, 1, 2, 3, 5, 8, remaining / 2, remaining, remaining + 1]);
            let floor = match self.random.up_to(7) {
                0 => Floor::from_parts(2, 0),
                1 => Floor::percent(30),
                _ => Floor::NONE,
            };
            let denial = self.meters[i].denial(cost, floor);
            is_allowed &= denial.is_none() || self.policies[i].mode != Mode::Enforce;
            denials.push(denial);
            options.push(LimitOptions { floor, ..LimitOptions::default() });
            check.limits.push(Limit {
                policy: self.policies[i].id,
                key: fingerprint(i, 0),
                cost: Cost::new(cost).unwrap(),
            });
        }
        let expires = self.random.one_in(2).then_some(i128::from(self.now + TTL.0));
        let kind = if expires.is_some() { CheckKind::Reserve(TTL) } else { CheckKind::Check };
        let (receipt, decision) = self.run_named(ShardCommand::from_check(check.clone(), kind, &options));
        assert_eq!(decision.allowed, is_allowed);
        assert_eq!(decision.limits.len(), asked.iter().filter(|i| self.policies[**i].mode != Mode::Disabled).count());
        for answer in &decision.limits {
            let ordinal = usize::from(answer.ordinal);
            let (i, denial) = (asked[ordinal], denials[ordinal]);
            let Limit { policy, key, cost } = check.limits[ordinal];
            assert_eq!(answer.allowed, denial.is_none());
            assert_eq!(answer.retry_after.map(|wait| i128::from(wait.0)), denial.and_then(|(_, wait)| wait));
            assert_eq!(answer.charged, is_allowed && (cost > Cost::ZERO || expires.is_some()));
            if answer.charged {
                let model = self.meters[i].check(receipt.index.0, cost.get(), expires).unwrap();
                self.open.push(Open {
                    policy: i,
                    receipt,
                    charge: Charge { policy, key, cost, mark: answer.mark },
                    model,
                });
            }
            assert_eq!(answer.reason(), denial.map(|(reason, _)| reason));
            self.compare_answer(i, answer);
        }
    }

    fn check_and_refund(&mut self, i: usize) {
        let before = [0, 1].map(|i| self.credits(i).balance);
        let worth = [0, 1].map(|i| self.worth(i));
        let earlier = self.open.len();
        self.check(i);
        for open in self.open.split_off(earlier) {
            let i = open.policy;
            self.cases.extend((self.credits(i).balance < before[i]).then_some("refund at once"));
            self.correct(open, 0);
            assert!(self.credits(i).balance >= before[i], "a check that was refunded at once has lowered the balance");
            if self.is_version_7() {
                assert_eq!(self.worth(i), worth[i], "a check that was refunded at once has left a trace");
            }
        }
    }

    /// Returns the free allowance plus the balance.
    fn worth(&self, i: usize) -> i64 {
        let running = self.rows(i).pop().unwrap();
        let free = running.limit.map_or(0, |limit| limit.saturating_sub(running.used - running.from_credits));
        free as i64 + self.credits(i).balance
    }

    fn correct_any(&mut self) {
        let Some(place) = self.open.len().checked_sub(1 + self.random.spread(7) as usize) else { return };
        let open = self.open.remove(place);
        let actual = open.model.expires.map_or(0, |_| self.random.up_to(open.model.cost + 4));
        self.correct(open, actual);
    }

    fn correct(&mut self, Open { policy: i, receipt, charge, model }: Open, actual: u64) {
        let before = self.credits(i);
        let (at, charges) = (Stamp(model.at as i64), [charge].into());
        let (_, answer) = self.run(match model.expires {
            Some(_) => {
                ShardCommand::Settle { receipt, at, ttl: TTL, charges, actual: [Cost::new(actual).unwrap()].into() }
            }
            None => ShardCommand::Refund { receipt, at, charges },
        });
        let is_open = model.expires.is_none_or(|end| end > i128::from(self.now));
        let is_changed = is_open && self.meters[i].correct(&model, actual);
        assert_eq!(answer, Answer::Undone(is_changed.into()));
        let after = self.credits(i);
        let is_late = !self.meters[i].is_running(&model);
        self.cases.extend((is_late && after.balance > before.balance).then_some("late return"));
        self.cases.extend((lost(&after) > lost(&before)).then_some("lost return"));
        self.cases.extend((after.balance < before.balance.min(0)).then_some("owed overrun"));
    }

    fn change_plan(&mut self) {
        // A period that ends must have a length.
        self.pass(self.now + 1);
        let anchor = Anchor::new(self.random.pick(&[0, 3_601]), true);
        let change = match self.random.pick(&[None, Some("pro"), Some("pro"), Some("max")]) {
            Some(plan) => PlanChange::assign(Assignment::new(key_text(0), plan).with_anchor(anchor)),
            None => PlanChange::unassign(key_text(0)),
        };
        let change = change.with_end_period(self.random.one_in(2));
        let change = if self.random.one_in(3) { change.with_at(Stamp(self.now + MINUTE)) } else { change };
        self.is_synced &= change.assignment() == self.subscriber.0.assignment.as_ref();
        assert!(self.subscriber.request(&change, Stamp(self.now), |_| None));
        self.pass(self.now);
        assert!(matches!(self.run(plan_command(change).into()).1, Answer::Undone(_)));
    }

    fn sync(&mut self) {
        // A period that ends must have a length.
        self.pass(self.now + 1);
        let plans = [None, Some("pro"), Some("pro"), Some("max")];
        let anchors = [None, Anchor::new(0, true), Anchor::new(3_601, true)];
        let at = Stamp(self.now + self.random.pick(&[0, MINUTE, DAY]));
        let next = NextPlan::new(self.random.pick(&plans), at).with_anchor(self.random.pick(&anchors));
        let sync = PlanSync::new(self.random.pick(&plans)).with_anchor(self.random.pick(&anchors));
        let sync = sync.with_next(self.random.one_in(2).then_some(next));
        self.is_synced = true;
        for change in
            self.subscriber.changes_of(&sync, Stamp(self.now), self.meters.iter().find_map(|it| it.key().kept_anchor()))
        {
            assert!(self.subscriber.request(&change, Stamp(self.now), |_| None));
            self.pass(self.now);
        }
        assert!(matches!(self.run(sync_command(0, sync).into()).1, Answer::Undone(_)));
    }

    fn erase(&mut self) {
        let erased = self.subject.shard().billing().erasure(Stamp(self.now), &erase_command(0)).unwrap();
        let mut needs_force = false;
        for i in 0..2 {
            let held =
                erased.policies.iter().find(|it| it.policy == self.policies[i].name).cloned().unwrap_or_default();
            let totals =
                Vec::from_iter(self.meters[i].totals().iter().map(|it| it.used as u64).filter(|used| *used > 0));
            assert_eq!([held.totals, held.used], [totals.len() as u64, totals.iter().sum::<u64>()]);
            assert_eq!(held.lots, self.meters[i].wallet().lots().len() as u64);
            needs_force |= !totals.is_empty() || held.balance != 0;
            let gone = self.spent_or_lost(i);
            self.erased[i] += held.balance + gone;
            self.cases.extend((held.balance != 0).then_some("erased balance"));
            self.meters[i].erase();
            self.kept[i] = KeptBooks::default();
        }
        self.subscriber = Subscriber::new(&key_text(0));
        self.first_id += 9;
        if needs_force {
            assert_eq!(self.run(erase_command(0).into()).1, invalid(reasons::ERASE_NEEDS_FORCE));
        }
        let (_, answer) = self.run(erase_command(0).with_force(needs_force).into());
        assert_eq!(answer, Answer::Undone((erased != Erased::default()).into()));
    }

    fn set_override(&mut self, i: usize) {
        let mut value = Override::new(key_text(0));
        value.limit = self.random.pick(&[None, Some(1), Some(20)]);
        value.unlimited = value.limit.is_none();
        value.until = Some(Stamp(self.now + 1 + self.random.spread(TTL.0 as u64) as i64));
        self.meters[i].set_override(Some(value.clone()));
        let (policy, key) = (self.policies[i].id, fingerprint(i, 0));
        decision(self.run(ShardCommand::SetOverride { policy, key, value: value.into(), top_up: false }).1);
    }

    fn compare_answer(&self, i: usize, answer: &LimitAnswer) {
        let meter = &self.meters[i];
        let running = meter.running();
        assert_eq!(
            [answer.limit, answer.remaining],
            meter.limit().map_or([u64::MAX; 2], |limit| [limit, meter.remaining()])
        );
        assert_eq!(answer.credits(), meter.takes_credits().then(|| meter.wallet().balance(self.now.into())));
        assert_eq!(u128::from(answer.used()), running.used);
        assert_eq!(answer.reset_after.0, if running.used > 0 { running.end as i64 - self.now } else { 0 });
    }

    fn rows(&self, i: usize) -> Vec<WindowUsage> {
        self.subject.shard().billing().key_usage(Stamp(self.now), self.policies[i].id, fingerprint(i, 0), b"").unwrap()
    }

    /// Returns the units that totals have taken, and that lots have lost, since the last erasure.
    fn spent_or_lost(&self, i: usize) -> i64 {
        let spent: u64 = self.rows(i).iter().map(|row| row.from_credits).sum();
        (spent + lost(&self.credits(i)) + self.meters[i].unlisted_credits()) as i64
    }

    fn compare(&self, i: usize) {
        let (meter, credits) = (&self.meters[i], self.credits(i));
        assert_eq!(Vec::from_iter(self.rows(i).iter().map(total)), meter.totals());
        assert_eq!(credits.lots, meter.wallet().lots());
        let owed = Vec::from_iter(self.rows(i).iter().map(|row| row.owed));
        assert!(owed.iter().sum::<u64>() <= credits.balance.min(0).unsigned_abs(), "{owed:?} is more than the debt");
        // No row shows a total that was reset, so its debt passes to the final ones.
        if !self.has_reset_debt[i] {
            assert_eq!(owed, meter.owed());
        }
        assert_eq!(credits.balance, meter.wallet().balance(self.now.into()));
        let gone = self.spent_or_lost(i) + self.erased[i];
        assert_eq!(self.added[i] as i64, credits.balance + gone, "the credits do not add up");
    }
}

fn lost(credits: &KeyCredits) -> u64 {
    credits.lots.iter().map(|lot| lot.lost).sum()
}

#[test]
fn credits_add_up_and_equal_those_of_the_model() {
    let mut counts = BTreeMap::<&str, u64>::new();
    for seed in 0..if std::env::var_os("QUORATE_LONG").is_some() { 10_000 } else { 200 } {
        let mut customer = Customer::new(seed);
        let run = std::panic::AssertUnwindSafe(|| (0..150).for_each(|_| customer.step()));
        let is_correct = std::panic::catch_unwind(run).is_ok();
        assert!(is_correct, "{}\nseed {seed} fails at {}", customer.trace.join("\n"), customer.now);
        for case in customer.cases {
            *counts.entry(case).or_default() += 1;
        }
    }
    assert!(counts.len() == 7 && counts.values().all(|count| *count >= 10), "{counts:?}");
}

#[test]
fn order_and_repeats_of_adds_and_voids_do_not_matter() {
    for seed in 0..200 {
        let mut random = Random::new(4 * seed + 1);
        let mut changes = Vec::new();
        let mut expected = 0;
        for id in ["a", "b", "c"] {
            let units = 1 + random.up_to(20);
            let parts = Vec::from_iter((0..random.up_to(3)).map(|_| 1 + random.up_to(22)));
            let is_voided = random.one_in(4);
            changes.push(CreditChange::add(key_text(0), id, units));
            changes.extend(parts.iter().map(|part| CreditChange::partial_void(key_text(0), id, *part)));
            changes.extend(is_voided.then(|| CreditChange::void(key_text(0), id)));
            expected += if is_voided { 0 } else { units.saturating_sub(parts.into_iter().max().unwrap_or(0)) };
        }
        let mut customer = Customer::new(4 * seed + 1);
        while !changes.is_empty() {
            let at = random.up_to(changes.len() as u64 - 1) as usize;
            let change = if random.one_in(3) { changes[at].clone() } else { changes.remove(at) };
            customer.now += random.up_to(1) as i64;
            let (_, answer) = customer.run(ShardCommand::credit(customer.policies[0].id, fingerprint(0, 0), change));
            assert!(answer.credited().is_some_and(|credited| credited.balance >= 0), "{answer:?}");
        }
        assert_eq!(customer.credits(0).balance, expected as i64, "{}", customer.trace.join("\n"));
    }
}
