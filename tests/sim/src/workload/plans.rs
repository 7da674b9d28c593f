//! The policies that have plans, and the assignments that the operator makes.

use quorate_core::{
    AlgorithmDef, Anchor, Assignment, Calendar, ChangeTime, Micros, NextPlan, Override, Period, PlanChange, PlanLimit,
    PlanSync, PolicyDef, Portion, Stamp,
};
use rand::RngExt as _;
use rand::rngs::SmallRng;

use super::mix::OptionMix;
use super::operations::OPERATION_KEYS;
use super::policies::{rate, secs};

/// The policy that records usage. Its windows end often.
pub const METERED: &str = "metered";
/// Its `final_after`.
pub const METERED_FINAL_AFTER: Micros = Micros(300_000);
/// The policies that the plans name: [`METERED`], a token bucket, and a calendar whose windows end at each key's anchor.
pub const PLANNED: [&str; 3] = [METERED, "planned-bucket", "planned-quota"];
const NAMES: [&str; 2] = ["small", "large"];

/// Returns the policies of [`PLANNED`] after `turns` changes of their plans.
pub(super) fn policies(turns: usize, mix: OptionMix) -> [PolicyDef; 3] {
    let mut all = [
        AlgorithmDef::FixedWindow { limit: 8, window: secs(3) },
        // The small plan recovers more slowly than this, and the large one faster.
        AlgorithmDef::TokenBucket { capacity: 8, refill: rate((3, 1)) },
        AlgorithmDef::FixedWindow { limit: 20, window: secs(24 * 3600) },
    ]
    .map(|algorithm| PolicyDef::new("", algorithm));
    all.iter_mut().zip(PLANNED).for_each(|(policy, name)| policy.name = name.to_owned());
    let [metered, bucket, quota] = &mut all;
    metered.record_usage = true;
    metered.final_after = Some(METERED_FINAL_AFTER);
    metered.keep_usage = Some(secs(3_600));
    quota.algorithm =
        AlgorithmDef::calendar_window(20, Calendar::new(Period::Day, "UTC").expect("the time zone exists"));
    (bucket.escrow, quota.escrow) =
        [Portion::Ppm(250_000), Portion::Ppm(100_000)].map(|it| mix.escrow.then_some(it)).into();
    for (plan, amounts) in NAMES.into_iter().zip([[3, 5, 4], [30, 16, 24]]) {
        let [mut of_metered, mut of_bucket, mut of_quota] = [(); 3].map(|()| Override::default());
        let amount = amounts[turns % 3];
        of_metered.limit = Some(amount);
        // Each capacity has its own rate, as in an override.
        (of_bucket.capacity, of_bucket.refill) = (Some(amount), Some(rate((3 * amount + 1, 7))));
        of_quota.limit = Some(4 * amount);
        metered.set_plan(PlanLimit::new(plan, of_metered));
        bucket.set_plan(PlanLimit::new(plan, of_bucket));
        quota.set_plan(PlanLimit::new(plan, of_quota));
    }
    all
}

/// Draws a change of a key that the clients use often.
pub fn draw_shared_change(random: &mut SmallRng, now_us: i64) -> PlanChange {
    let key = format!("{{k{}}}", random.random_range(0..OPERATION_KEYS));
    draw_change(random, key, &NAMES, now_us)
}

/// Draws a removal, or an assignment to one of `plans`. Its anchor may start a period, or end a day soon after `now_us`.
pub(super) fn draw_change(random: &mut SmallRng, key: String, plans: &[&str], now_us: i64) -> PlanChange {
    if random.random_range(0..4) == 0 {
        return PlanChange::unassign(key);
    }
    let day = random.random_range(-1..=1) * 24 * 3600;
    let anchor = Anchor::new(now_us / 1_000_000 + day + random.random_range(0..5), true).filter(|_| random.random());
    PlanChange::assign(Assignment::new(key, plans[random.random_range(0..plans.len())]).with_anchor(anchor))
}

/// Draws a subscription to one of `plans` or none. Its next change, if it has one, may have passed.
pub(super) fn draw_sync(random: &mut SmallRng, plans: &[&str], now_us: i64) -> PlanSync {
    let [present, next] = [(); 2].map(|()| draw_change(random, String::new(), plans, now_us));
    let [present, next] = [present.assignment(), next.assignment()];
    let at = match random.random_range(0..5) {
        0 => Some(ChangeTime::PeriodEnd),
        1..3 => Some(Stamp(now_us + random.random_range(-500_000..3_000_000)).into()),
        _ => None,
    };
    let next = at.map(|at| NextPlan::new(next.map(|it| &*it.plan), at).with_anchor(next.and_then(|it| it.anchor)));
    PlanSync::new(present.map(|it| &*it.plan)).with_anchor(present.and_then(|it| it.anchor)).with_next(next)
}

/// Draws the options of `change`. Half of the instants are whole seconds, at which windows end.
pub(super) fn with_options(change: PlanChange, random: &mut SmallRng, now_us: i64) -> PlanChange {
    let change = change.with_end_period(random.random_range(0..3) == 0);
    let instant = now_us + random.random_range(-200_000..3_000_000);
    let change = match random.random_range(0..14) {
        0 => PlanChange::unschedule(change.key()),
        1..3 => change.with_at(Stamp(instant)),
        3..5 => change.with_at(Stamp(instant - instant % 1_000_000)),
        5..7 => change.with_at(ChangeTime::PeriodEnd),
        _ => change,
    };
    let as_of = Stamp(now_us - random.random_range(0..4_000_000));
    change.with_as_of((random.random_range(0..3) == 0).then_some(as_of))
}
