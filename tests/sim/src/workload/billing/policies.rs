//! The billed policies and their plans. All of their windows end on whole seconds.

use quorate_core::{AlgorithmDef, Calendar, Micros, Mode, Override, Period, PlanLimit, PolicyDef};

use crate::workload::policies::secs;

/// The names of two policies with short windows and of a calendar, each with its successive `final_after` in milliseconds.
pub const BILLED: [(&str, [i64; 4]); 3] = [
    ("billed-final", [1, 1, 1, 2_000]),
    ("billed-closing", [2_000, 3_500, 1_500, 2_000]),
    ("billed-daily", [2_000, 2_000, 1, 3_000]),
];
/// A calendar with a small allowance, plans and credits.
pub const TOPPED_UP: &str = "prepaid-daily";
/// A policy with credits, but no allowance and no plans. One of its windows ends 14 s into a run.
pub const WALLET: &str = "prepaid-wallet";
/// The policies with credits, in the form of [`BILLED`].
pub const PREPAID: [(&str, [i64; 4]); 2] = [(TOPPED_UP, [3_600_000; 4]), (WALLET, [3_600_000; 4])];
/// The most closing totals of a key. With credits, `final_after` is at least an hour, so only this makes a total final in a run.
pub const CLOSING_ROWS: usize = 64;
/// A policy that decisions leave out, although callers list it.
pub(super) const DISABLED: &str = "unbilled";
/// The plans. The third is unlimited.
pub(super) const PLANS: [&str; 3] = ["trial", "pro", "enterprise"];
/// The lowest limit of an override without an end. All other limits are lower.
pub const MIN_LASTING_LIMIT: u64 = 1_000;

/// Returns the customers' policies after `changes` changes.
pub(in crate::workload) fn policies(changes: usize) -> impl Iterator<Item = PolicyDef> {
    billed(changes).into_iter().chain([disabled()])
}

/// Returns the prepaid customers' policies after `changes` changes.
pub(in crate::workload) fn prepaid(changes: usize) -> [PolicyDef; 3] {
    let mut topped_up = PolicyDef::new(TOPPED_UP, daily([4, 0, 9][changes % 3]));
    for (plan, limit) in PLANS.into_iter().zip([Some(2), Some([12, 7][changes % 2]), None]) {
        let mut numbers = Override::default();
        numbers.limit = limit;
        numbers.unlimited = limit.is_none();
        topped_up.set_plan(PlanLimit::new(plan, numbers));
    }
    let mut wallet = PolicyDef::new(WALLET, AlgorithmDef::FixedWindow { limit: 0, window: secs(60) });
    for policy in [&mut topped_up, &mut wallet] {
        policy.record_usage = true;
        policy.credits = true;
    }
    [topped_up, wallet, disabled()]
}

/// Returns the limit of `plan` under the policies of [`BILLED`], or `None` if it has none.
pub fn billed_limit(plan: &str) -> Option<u64> {
    PLANS.into_iter().zip([12, 60]).find(|(name, _)| *name == plan).map(|(_, limit)| limit)
}

fn daily(limit: u64) -> AlgorithmDef {
    AlgorithmDef::calendar_window(limit, Calendar::new(Period::Day, "UTC").expect("the time zone exists"))
}

fn disabled() -> PolicyDef {
    let mut disabled = PolicyDef::new(DISABLED, AlgorithmDef::FixedWindow { limit: 1, window: secs(1) });
    disabled.mode = Mode::Disabled;
    disabled
}

fn billed(changes: usize) -> [PolicyDef; 3] {
    BILLED.map(|(name, final_after_ms)| {
        let is_calendar = name == BILLED[2].0;
        let algorithm = if is_calendar {
            daily(40)
        } else {
            AlgorithmDef::FixedWindow { limit: 15, window: secs([1, 1, 2][changes % 3]) }
        };
        let mut policy = PolicyDef::new(name, algorithm);
        policy.record_usage = true;
        policy.final_after = Some(Micros(final_after_ms[changes % 4] * 1_000));
        policy.keep_usage = Some(secs(3_600));
        let [mut trial, mut pro, mut enterprise] = PLANS.map(|_| Override::default());
        (trial.limit, pro.limit) = (billed_limit(PLANS[0]), billed_limit(PLANS[1]));
        enterprise.unlimited = true;
        for (plan, numbers) in PLANS.into_iter().zip([trial, pro, enterprise]) {
            policy.set_plan(PlanLimit::new(plan, numbers));
        }
        policy
    })
}
