//! Conversions for the options of a policy.
//!
//! Options travel inside the `algorithm` oneof, as [`v1::AlgorithmWithOptions`]. A policy without options never uses
//! that form. An option that is one field is converted by its row in [`FEATURES`].

use quorate_core::{AlgorithmDef, Micros, PlanLimit, PolicyDef, Portion};

use super::Malformed;
use super::calendar::{calendar_from_wire, calendar_to_wire, time_zone_to_wire};
use super::features::FEATURES;
use super::overrides::{numbers_from_wire, numbers_to_wire};
use crate::v1;
use crate::v1::algorithm_with_options::Algorithm as Inner;
use crate::v1::policy::Algorithm as Outer;
use crate::v1::portion::Amount;

/// Returns the options of `policy`, if it has the form that carries them.
pub(super) fn wire_options(policy: &v1::Policy) -> Option<&v1::AlgorithmWithOptions> {
    match &policy.algorithm {
        Some(Outer::WithOptions(options)) => Some(options),
        _ => None,
    }
}

/// Returns the algorithm of `policy` without its options.
pub(super) fn plain_algorithm(policy: &v1::Policy) -> Option<Outer> {
    let Some(options) = wire_options(policy) else { return policy.algorithm };
    Some(match options.algorithm? {
        Inner::FixedWindow(window) => Outer::FixedWindow(window),
        Inner::SlidingLog(window) => Outer::SlidingLog(window),
        Inner::SlidingCounter(window) => Outer::SlidingCounter(window),
        Inner::TokenBucket(bucket) => Outer::TokenBucket(bucket),
        Inner::LeakyBucket(bucket) => Outer::LeakyBucket(bucket),
    })
}

/// Removes the option that `clear` resets. If none is left, the policy gets the plain form.
pub(super) fn remove_option(policy: &mut v1::Policy, clear: fn(&mut v1::AlgorithmWithOptions)) {
    let Some(Outer::WithOptions(options)) = &mut policy.algorithm else { return };
    clear(options);
    if *options == (v1::AlgorithmWithOptions { algorithm: options.algorithm, ..Default::default() }) {
        policy.algorithm = plain_algorithm(policy);
    }
}

/// Adds the options of `def` to `policy`, which has its basic fields.
pub(super) fn with_options(policy: v1::Policy, def: &PolicyDef) -> v1::Policy {
    let mut wire = v1::AlgorithmWithOptions {
        calendar: def.algorithm.calendar().map(calendar_to_wire),
        concurrency: def.algorithm.is_concurrency(),
        first_use: def.algorithm.is_first_use(),
        ..Default::default()
    };
    FEATURES.iter().for_each(|feature| (feature.to_wire)(def, &mut wire));
    if wire == v1::AlgorithmWithOptions::default() && def.plans.is_empty() {
        return policy;
    }
    let algorithm = policy.algorithm.and_then(|algorithm| match algorithm {
        Outer::FixedWindow(window) => Some(Inner::FixedWindow(window)),
        Outer::SlidingLog(window) => Some(Inner::SlidingLog(window)),
        Outer::SlidingCounter(window) => Some(Inner::SlidingCounter(window)),
        Outer::TokenBucket(bucket) => Some(Inner::TokenBucket(bucket)),
        Outer::LeakyBucket(bucket) => Some(Inner::LeakyBucket(bucket)),
        Outer::WithOptions(options) => options.algorithm,
    });
    let algorithm = Some(Outer::WithOptions(v1::AlgorithmWithOptions { algorithm, ..wire }));
    let plan =
        |limit: &PlanLimit| v1::PlanLimit { plan: limit.plan.clone(), numbers: Some(numbers_to_wire(&limit.numbers)) };
    let plans = def.plans.iter().map(plan).collect();
    v1::Policy { algorithm, time_zone: def.algorithm.calendar().map(time_zone_to_wire), plans, ..policy }
}

/// Adds the options of `policy` to `def`, which has its basic fields.
pub(super) fn options_from_wire(policy: &v1::Policy, mut def: PolicyDef) -> Result<PolicyDef, Malformed> {
    let wire = wire_options(policy).copied().unwrap_or_default();
    FEATURES.iter().try_for_each(|feature| (feature.from_wire)(&wire, &mut def))?;
    def.algorithm = match (def.algorithm, calendar_from_wire(policy)?, wire.first_use, wire.concurrency) {
        (algorithm, None, false, false) => algorithm,
        (AlgorithmDef::FixedWindow { limit, window }, Some(calendar), false, false) => {
            AlgorithmDef::CalendarWindow { limit, calendar, nominal_window: window }
        }
        (AlgorithmDef::FixedWindow { limit, window }, None, true, false) => {
            AlgorithmDef::FirstUseWindow { limit, window }
        }
        (AlgorithmDef::SlidingLog { limit, window }, None, false, true) => {
            AlgorithmDef::Concurrency { limit, ttl: window }
        }
        (algorithm, ..) => {
            let rule = "a fixed_window can have either a calendar or first_use, and only a sliding_log concurrency";
            return Err(Malformed::new("with_options", format!("do not suit a {}; {rule}", algorithm.name())));
        }
    };
    for limit in &policy.plans {
        def.plans.push(PlanLimit::new(&limit.plan, numbers_from_wire(limit.numbers.unwrap_or_default())?));
    }
    def.plans.sort_by(|one, other| one.plan.cmp(&other.plan));
    Ok(def)
}

/// The type of an option in [`PolicyDef`], with its type in [`v1::AlgorithmWithOptions`]. There, the default means unset.
pub(super) trait OptionValue: Sized {
    type Wire;

    fn to_wire(self) -> Self::Wire;

    fn from_wire(field: &'static str, wire: Self::Wire) -> Result<Self, Malformed>;
}

impl OptionValue for bool {
    type Wire = bool;

    fn to_wire(self) -> bool {
        self
    }

    fn from_wire(_: &'static str, wire: bool) -> Result<bool, Malformed> {
        Ok(wire)
    }
}

impl OptionValue for Option<Micros> {
    type Wire = i64;

    fn to_wire(self) -> i64 {
        self.map_or(0, |duration| duration.0)
    }

    fn from_wire(_: &'static str, wire: i64) -> Result<Self, Malformed> {
        Ok((wire != 0).then_some(Micros(wire)))
    }
}

impl OptionValue for Option<Portion> {
    type Wire = Option<v1::Portion>;

    fn to_wire(self) -> Option<v1::Portion> {
        let amount = match self.filter(|portion| !portion.is_zero())? {
            Portion::Units(units) => Some(Amount::Units(units)),
            Portion::Ppm(ppm) => Some(Amount::Ppm(ppm)),
            // The receiver rejects a portion without an amount.
            _ => None,
        };
        Some(v1::Portion { amount })
    }

    fn from_wire(field: &'static str, wire: Option<v1::Portion>) -> Result<Self, Malformed> {
        let Some(wire) = wire else { return Ok(None) };
        let portion = match wire.amount {
            Some(Amount::Units(units)) => Portion::Units(units),
            Some(Amount::Ppm(ppm)) => Portion::Ppm(ppm),
            None => return Err(Malformed::new(field, "has no amount; set units or ppm")),
        };
        Ok((!portion.is_zero()).then_some(portion))
    }
}
