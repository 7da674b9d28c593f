//! The policies that have plans, and the assignments that the operator makes.

use quorate_core::{AlgorithmDef, Anchor, Assignment, Calendar, Override, Period, PlanLimit, PolicyDef, Portion};
use rand::RngExt as _;
use rand::rngs::SmallRng;

use super::mix::OptionMix;
use super::operations::OPERATION_KEYS;
use super::policies::{rate, secs};

/// The policy that records usage. Its windows end often.
pub const METERED: &str = "metered";
/// The policies that the plans name: [`METERED`], a token bucket, and a calendar whose windows end at each key's anchor.
pub const PLANNED: [&str; 3] = [METERED, "planned-bucket", "planned-quota"];
const NAMES: [&str; 2] = ["small", "large"];

/// Returns the policies of [`PLANNED`] after `turns` changes of their plans. They get options only together with plans.
pub(super) fn policies(turns: usize, mix: OptionMix) -> [PolicyDef; 3] {
    let mut all = [
        AlgorithmDef::FixedWindow { limit: 8, window: secs(3) },
        AlgorithmDef::TokenBucket { capacity: 8, refill: rate((5, 1)) },
        AlgorithmDef::FixedWindow { limit: 20, window: secs(24 * 3600) },
    ]
    .map(|algorithm| PolicyDef::new("", algorithm));
    all.iter_mut().zip(PLANNED).for_each(|(policy, name)| policy.name = name.to_owned());
    if !mix.plans {
        return all;
    }
    let [metered, bucket, quota] = &mut all;
    metered.record_usage = true;
    quota.algorithm =
        AlgorithmDef::calendar_window(20, Calendar::new(Period::Day, "UTC").expect("the time zone exists"));
    (bucket.escrow, quota.escrow) =
        [Portion::Ppm(250_000), Portion::Ppm(100_000)].map(|it| mix.escrow.then_some(it)).into();
    for (plan, amounts) in NAMES.into_iter().zip([[3, 5, 4], [30, 16, 24]]) {
        let [mut of_metered, mut of_bucket, mut of_quota] = [(); 3].map(|()| Override::default());
        let amount = amounts[turns % 3];
        (of_metered.limit, of_metered.window) = (Some(amount), (turns % 2 == 1).then(|| secs(2)));
        // Each capacity has its own rate, as in an override.
        (of_bucket.capacity, of_bucket.refill) = (Some(amount), Some(rate((3 * amount + 1, 7))));
        of_quota.limit = Some(4 * amount);
        metered.set_plan(PlanLimit::new(plan, of_metered));
        bucket.set_plan(PlanLimit::new(plan, of_bucket));
        quota.set_plan(PlanLimit::new(plan, of_quota));
    }
    all
}

/// Draws an assignment of a key that the clients use often. Its anchor may end a day soon after `now_us`.
pub fn draw_assignment(random: &mut SmallRng, now_us: i64) -> Assignment {
    let key = format!("{{k{}}}", random.random_range(0..OPERATION_KEYS));
    let anchor = Anchor::new(now_us / 1_000_000 + random.random_range(0..5), true).filter(|_| random.random());
    Assignment::new(key, NAMES[random.random_range(0..NAMES.len())]).with_anchor(anchor)
}
