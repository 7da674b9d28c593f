//! Random billing histories of one key, with two judges: the reference model, and the sum of what callers were told.
//!
//! `QUORATE_LONG=1` runs fifty times as many.

use quorate_core::policy::file;
use quorate_core::*;
use quorate_law::random::Random;
use quorate_law::subject::{Subject, fingerprint, key_text, plan_command};
use quorate_law::{Meter, Subscriber, Total};

use crate::fixture::{DAY, MINUTE, POLICY, SECOND, decision, invalid};
use crate::plans::check;

const TTL: Micros = Micros(60 * MINUTE);

/// Checks the sum from answers and listings alone.
#[derive(Default)]
struct Books {
    /// The units that callers were told are billed, less those of the rows that have aged out.
    billed: i64,
    rows: Vec<WindowUsage>,
}

impl Books {
    /// Checks the next listing. Only a correction, which takes no time, can lower a closing row.
    fn audit(&mut self, rows: Vec<WindowUsage>, now: i64, is_correction: bool) {
        assert!(rows.iter().all(|row| row.start < row.end), "{rows:?}");
        assert!(rows.is_sorted_by(|one, next| one.end <= next.start), "rows overlap: {rows:?}");
        for old in self.rows.iter().filter(|old| old.has_ended || (old.is_closing && !is_correction)) {
            match rows.iter().find(|row| row.end == old.end) {
                Some(row) if old.has_ended => assert_eq!(row, old, "a final row has changed"),
                Some(row) => assert_eq!((row.start, row.used), (old.start, old.used)),
                None => {
                    let later = rows.iter().filter(|row| row.has_ended && row.end > old.end).count();
                    assert!(later == 3 || old.end.0 + 40 * DAY <= now, "{old:?} is lost");
                    self.billed -= old.used as i64;
                }
            }
        }
        assert_eq!(rows.iter().map(|row| row.used as i64).sum::<i64>(), self.billed, "{rows:?}");
        self.rows = rows;
    }
}

/// The number of cases of each kind that the histories have reached.
#[derive(Debug, Default)]
struct Coverage {
    closing_lowered: u64,
    aside_lowered: u64,
    too_late: u64,
    scheduled: u64,
    cleared: u64,
}

struct Billing {
    random: Random,
    /// The length of a typical window.
    scale: i64,
    now: i64,
    policy: PolicyDef,
    subject: Subject,
    meter: Meter,
    subscriber: Subscriber,
    books: Books,
    open: Vec<(Position, quorate_law::Charge)>,
    trace: Vec<String>,
}

fn draw_policy(random: &mut Random, scale: i64) -> String {
    let span = |random: &mut Random, tenths: &[i64]| format!("'{}ms'", random.pick(tenths) * scale / 10_000);
    let window = match random.up_to(if scale == DAY { 5 } else { 2 }) {
        0 => format!("window = {}", span(random, &[10, 10, 30])),
        1 => format!("window = {}, align = 'first_use'", span(random, &[10, 30])),
        _ => format!("calendar = '{}'", random.pick(&["day", "day", "week"])),
    };
    let closing = format!("final_after = {},", span(random, if scale == DAY { &[1, 10] } else { &[5, 30, 900] }));
    let closing = if random.one_in(3) { "" } else { &closing };
    let pro = if random.one_in(3) { format!("window = {}", span(random, &[10, 20])) } else { "limit = 60".into() };
    let mode = random.pick(&["enforce", "enforce", "shadow"]);
    format!(
        "policy = [{{ name = 'p', algorithm = 'fixed_window', limit = 20, {window}, {closing} mode = '{mode}', record_usage = true }}]
        plan = [{{ name = 'pro', limits.p = {{ {pro} }} }}, {{ name = 'max', limits.p.unlimited = true }}]"
    )
}

fn parse(text: &str) -> PolicyDef {
    file::parse_file(text, "test").unwrap().defs.remove(0).with_id(POLICY)
}

/// Returns a listed row as the model has it.
pub(crate) fn total(row: &WindowUsage) -> Total {
    let plan = row.plan.as_deref().map(str::to_owned);
    let WindowUsage { from_credits, limit, has_ended: is_final, .. } = *row;
    Total { end: row.end.0.into(), used: row.used.into(), from_credits, limit, plan, is_final }
}

impl Billing {
    fn new(seed: u64) -> Billing {
        let mut random = Random::new(seed);
        let scale = random.pick(&[SECOND, DAY]);
        let text = draw_policy(&mut random, scale);
        let policy = parse(&text);
        let mut subject = Subject::new(&[], 1);
        let version = if seed.is_multiple_of(3) { ShardVersion::V5 } else { ShardVersion::NEWEST };
        subject.upgrade(version);
        subject.install(std::slice::from_ref(&policy), Stamp(0));
        let (mut meter, subscriber) = (Meter::new(&policy), Subscriber::new(&key_text(0)));
        meter.set_version(version);
        let (books, open) = Default::default();
        Billing { random, scale, now: 100 * DAY, policy, subject, meter, subscriber, books, open, trace: vec![text] }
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

    fn step(&mut self, coverage: &mut Coverage) {
        self.advance(coverage);
        self.compare(false);
        match self.random.up_to(39) {
            0..=13 => self.check(),
            14..=21 => self.correct(coverage),
            22 => self.adjust(),
            23 => {
                let (key, version) = (fingerprint(0, 0), self.subject.shard().version());
                let mut answer = self.run(ShardCommand::clear(POLICY, key)).1;
                assert_eq!(answer == invalid(reasons::RESET_NEEDS_FORCE), self.meter.reset_needs_force());
                if self.meter.reset_needs_force() {
                    self.compare(false);
                    answer = self.run(ShardCommand::forced_clear(POLICY, key, version)).1;
                }
                let cleared = answer.cleared().unwrap_or(0);
                assert_eq!(u128::from(cleared), self.meter.reset());
                self.books.billed -= cleared as i64;
                coverage.cleared += u64::from(cleared > 0);
            }
            24..=26 => self.change_override(),
            27..=30 => self.change_plan(),
            31 | 32 => {
                let text = draw_policy(&mut self.random, self.scale);
                self.trace.push(format!("{} {text}", self.now));
                self.policy = parse(&text);
                self.meter.change_policy(&self.policy);
                self.subject.install(std::slice::from_ref(&self.policy), Stamp(self.now));
            }
            33 => self.subject.split(Stamp(self.now), self.random.one_in(2)),
            34 | 35 => self.subject.restart(),
            36 => (0..16).for_each(|_| drop(self.subject.operate(Stamp(self.now), ShardCommand::Tick))),
            _ => {}
        }
        self.compare(false);
    }

    /// Lets time pass for the model only, often to the very microsecond of a boundary.
    fn advance(&mut self, coverage: &mut Coverage) {
        let final_after = self.policy.final_after.unwrap_or_default().0;
        let ends = self.books.rows.iter().flat_map(|row| [row.end.0, row.end.0 + final_after]);
        let ends = ends.chain(self.subscriber.0.scheduled.iter().map(|next| next.at.0));
        let ends = ends.chain(self.meter.key().override_end().map(|end| end as i64));
        let boundary = ends.filter(|end| *end > self.now).min().unwrap_or(0);
        let later = match self.random.up_to(39) {
            0 => self.now + self.random.up_to(20 * self.scale as u64) as i64,
            1..=6 => boundary - self.random.up_to(1) as i64,
            _ => self.now + self.random.spread(self.scale as u64) as i64,
        };
        self.now = later.max(self.now + 1);
        coverage.scheduled += u64::from(self.apply_due_change());
        self.meter.pass(self.now.into());
    }

    fn apply_due_change(&mut self) -> bool {
        self.subscriber
            .take_due(Stamp(self.now))
            .inspect(|due| self.meter.change_plan(due, std::slice::from_ref(&self.policy)))
            .is_some()
    }

    fn check(&mut self) {
        let (cost, is_reservation) = (self.random.up_to(8), self.random.one_in(2));
        let check = check(0, cost);
        let command = if is_reservation { ShardCommand::reserve(check, TTL) } else { ShardCommand::Check(check) };
        let (receipt, decision) = self.run_named(command);
        let charge = self.meter.check(receipt.index.0, cost, is_reservation.then_some((self.now + TTL.0).into()));
        assert_eq!(decision.allowed, charge.is_some());
        if decision.limits[0].charged {
            self.books.billed += cost as i64;
            self.open.push((receipt, charge.unwrap()));
        }
    }

    fn correct(&mut self, coverage: &mut Coverage) {
        let Some(place) = self.open.len().checked_sub(1 + self.random.spread(7) as usize) else { return };
        let (receipt, charge) = self.open.remove(place);
        let (at, cost) = (Stamp(charge.at as i64), Cost::new(charge.cost).unwrap());
        let charges = [Charge { policy: POLICY, key: fingerprint(0, 0), cost, mark: None }].into();
        let actual = charge.expires.map_or(0, |_| self.random.up_to(9));
        let (_, answer) = self.run(match charge.expires {
            Some(_) => {
                ShardCommand::Settle { receipt, at, ttl: TTL, charges, actual: [Cost::new(actual).unwrap()].into() }
            }
            None => ShardCommand::Refund { receipt, at, charges },
        });
        if answer == Answer::Undone(1) {
            self.books.billed += actual as i64 - charge.cost as i64;
        }
        let running = self.meter.running();
        let is_changed = charge.expires.is_none_or(|end| end > self.now.into()) && self.meter.correct(&charge, actual);
        assert_eq!(answer, Answer::Undone(is_changed.into()));
        coverage.too_late += u64::from(!is_changed && actual < charge.cost);
        coverage.closing_lowered += u64::from(is_changed && self.meter.running() == running);
        coverage.aside_lowered += u64::from(self.meter.is_set_aside() && self.meter.running().used < running.used);
        self.compare(true);
    }

    fn adjust(&mut self) {
        let units = self.random.up_to(30) as i64 - 10;
        self.run_named(ShardCommand::Adjust { policy: POLICY, key: fingerprint(0, 0), units, window: None });
        self.meter.adjust(units);
        self.books.billed += units.max(-(self.books.rows.last().unwrap().used as i64));
        if units < 0 {
            // The total may now be less than a charge, and no answer tells how much of its refund was applied.
            self.open.clear();
        }
    }

    fn draw_anchor(&mut self) -> Option<Anchor> {
        let now = self.now / SECOND;
        Anchor::new(self.random.pick(&[0, 7 * 86_400, 3_601, 200_000, now - 5_000, now, now + 600, now + 5_000]), true)
    }

    fn change_override(&mut self) {
        let (policy, key) = (POLICY, fingerprint(0, 0));
        let mut value = Override::new(key_text(0));
        match self.random.up_to(7) {
            0 | 1 => {
                self.run(ShardCommand::RemoveOverride { policy, key });
                return self.meter.set_override(None);
            }
            2 => value.limit = Some(35),
            3 => value.unlimited = true,
            4 if self.policy.algorithm.calendar().is_some() => value.anchor = self.draw_anchor(),
            _ => value.window = Some(Micros(self.random.pick(&[1, 10, 30]) * self.scale / 10)),
        }
        if !self.random.one_in(4) {
            let later = Stamp(self.now + 1 + self.random.up_to(3 * self.scale as u64) as i64);
            let period_end = self.meter.key().period_end().filter(|_| self.random.one_in(3));
            value.until = Some(period_end.map_or(later, |end| Stamp(end as i64)));
        }
        self.meter.set_override(Some(value.clone()));
        decision(self.run(ShardCommand::SetOverride { policy, key, value: value.into(), top_up: false }).1);
    }

    fn change_plan(&mut self) {
        let anchor = if self.random.one_in(3) { None } else { self.draw_anchor() };
        let change = match self.random.pick(&[None, Some("pro"), Some("pro"), Some("max")]) {
            Some(plan) => PlanChange::assign(Assignment::new(key_text(0), plan).with_anchor(anchor)),
            None => PlanChange::unassign(key_text(0)),
        };
        let change = change.with_end_period(self.random.one_in(2));
        let change = match self.random.up_to(7) {
            0 => PlanChange::unschedule(key_text(0)),
            1 | 2 => change.with_at(ChangeTime::PeriodEnd),
            3 | 4 => change.with_at(Stamp(self.now + self.random.spread(2 * self.scale as u64) as i64)),
            _ => change,
        };
        let meant = match self.subject.shard().version().rules().lasting_periods {
            true => self.subscriber.with_kept_anchor(&change, self.meter.key().kept_anchor()),
            false => change.clone(),
        };
        let is_valid = self.subscriber.request(&meant, Stamp(self.now), |_| self.meter.key().period_end());
        self.apply_due_change();
        assert_eq!(matches!(self.run(plan_command(change).into()).1, Answer::Undone(_)), is_valid);
    }

    fn compare(&mut self, is_correction: bool) {
        let (shard, t, key) = (self.subject.shard(), Stamp(self.now), fingerprint(0, 0));
        let rows = shard.billing().key_usage(t, POLICY, key, key_text(0).as_bytes()).unwrap();
        self.books.audit(rows.clone(), self.now, is_correction);
        let with_usage = Vec::from_iter(rows.iter().filter(|row| row.used > 0).cloned());
        assert_eq!(shard.billing().recorded_usage(t, POLICY, Cursor::default(), 9).items, with_usage);

        assert_eq!(Vec::from_iter(rows.iter().map(total)), self.meter.totals());
        assert_eq!(shard.inspect().key_status(t, POLICY, key).unwrap().used.map(u128::from), self.meter.key().used());
        assert_eq!(
            shard.billing().subscription(t, &plan_command(PlanChange::unassign(key_text(0)))),
            self.subscriber.0
        );
        assert_eq!(shard.verify(), Ok(()));
    }
}

#[test]
fn totals_add_up_and_equal_those_of_the_model() {
    let mut coverage = Coverage::default();
    for seed in 0..if std::env::var_os("QUORATE_LONG").is_some() { 20_000 } else { 400 } {
        let mut billing = Billing::new(seed);
        let run = std::panic::AssertUnwindSafe(|| (0..150).for_each(|_| billing.step(&mut coverage)));
        let is_correct = std::panic::catch_unwind(run).is_ok();
        assert!(is_correct, "{}\nseed {seed} fails at {}", billing.trace.join("\n"), billing.now);
    }
    let Coverage { closing_lowered, aside_lowered, too_late, scheduled, cleared } = coverage;
    assert!(
        [closing_lowered, aside_lowered, too_late, scheduled, cleared].iter().all(|count| *count > 200),
        "{coverage:?}"
    );
}
