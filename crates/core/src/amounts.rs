//! Matches the amounts of a settlement to the limits of its reservation. The client and the node share these rules.
//!
//! A decision leaves out the limits that do not apply to a key, and merges those that are named twice. A caller cannot
//! know that in advance, so amounts follow its own list. A list that fits only the decision is matched to that.

use crate::caps;
use crate::units::Cost;

/// The units that a settlement reports: one amount for all limits, a list, or pairs of a policy's name and an amount.
///
/// ```
/// use quorate_core::Amounts;
/// assert_ne!(Amounts::list(&[900, 7]), Amounts::named([("tokens", 900), ("cents", 7)]));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Amounts(Form);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Form {
    Same(u64),
    List(Vec<u64>),
    Named(Vec<(String, u64)>),
}

/// One limit of a reservation, as its caller listed it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ListedLimit {
    /// The name of the policy, if it is known.
    pub policy: Option<String>,
    /// The reserved cost, if it is known.
    pub cost: Option<u64>,
    /// Whether a settlement leaves the limit alone.
    pub is_fixed: bool,
    /// The limit's index in the decision, unless that leaves it out.
    pub decided: Option<usize>,
}

/// The reason why amounts do not fit a reservation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(transparent)]
pub struct AmountsError(Problem);

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
enum Problem {
    #[error("the settlement has {given} amounts, but needs {needed}; pass one amount per limit that is not fixed")]
    Count { given: usize, needed: usize },
    #[error("cannot settle at cost {0}: the maximum is {max}", max = Cost::MAX)]
    TooHigh(u64),
    #[error(
        "the settlement has one amount for limits that were reserved at different costs; give one amount per limit, \
         best by the name of its policy, or mark the limits whose cost is known as fixed"
    )]
    CostsDiffer,
    #[error(
        "the amounts fit both the reservation's limits that are not fixed and the limits of its decision, with \
         different results; give them by the names of their policies"
    )]
    Ambiguous,
    #[error("the settlement has no amount for policy {0:?}; name each policy whose limit is not fixed")]
    Missing(String),
    #[error("the settlement names policy {0:?}, which the reservation does not have")]
    Unknown(String),
    #[error("the settlement names policy {0:?} twice")]
    Repeated(String),
}

impl Amounts {
    /// Gives `units` to every limit that is not fixed.
    pub fn same(units: u64) -> Amounts {
        Amounts(Form::Same(units))
    }

    /// Gives one amount to each limit, in the order in which the reservation listed them, with or without the fixed ones.
    pub fn list(units: &[u64]) -> Amounts {
        Amounts(Form::List(units.to_vec()))
    }

    /// Gives each amount to the limits of the policy with that name.
    pub fn named(units: impl IntoIterator<Item = (impl Into<String>, u64)>) -> Amounts {
        Amounts(Form::Named(units.into_iter().map(|(policy, units)| (policy.into(), units)).collect()))
    }

    /// Returns the amounts that are given without names.
    pub fn by_position(&self) -> &[u64] {
        match &self.0 {
            Form::Same(units) => std::slice::from_ref(units),
            Form::List(units) => units,
            Form::Named(_) => &[],
        }
    }

    /// Returns the amounts that are given by the names of policies.
    pub fn by_name(&self) -> &[(String, u64)] {
        match &self.0 {
            Form::Named(units) => units,
            Form::Same(_) | Form::List(_) => &[],
        }
    }

    /// Returns the amount of each limit in the decision on `listed`, which is 0 for a fixed one.
    ///
    /// # Errors
    /// Fails if an amount is missing, left over or too high, or if the caller's intent is unclear.
    pub fn per_decided_limit(&self, listed: &[ListedLimit]) -> Result<Vec<Cost>, AmountsError> {
        self.resolve(listed).map_err(AmountsError)
    }

    fn resolve(&self, listed: &[ListedLimit]) -> Result<Vec<Cost>, Problem> {
        let decided = decided_limits(listed);
        let units = match &self.0 {
            Form::Same(units) => {
                ensure_one_unit(decided.iter(), *units)?;
                decided.iter().map(|limit| if limit.is_fixed { 0 } else { *units }).collect()
            }
            Form::List(units) => by_position(listed, &decided, units)?,
            Form::Named(units) => by_name(listed, &decided, units)?,
        };
        debug_assert_eq!(units.len(), decided.len());
        units.into_iter().map(|units| Cost::new(units).ok_or(Problem::TooHigh(units))).collect()
    }
}

/// Returns the limits of the decision on `listed`.
fn decided_limits(listed: &[ListedLimit]) -> Vec<ListedLimit> {
    let merge = |index| {
        let parts = || listed.iter().filter(move |limit| limit.decided == Some(index));
        let cost = parts().try_fold(0_u64, |sum, limit| Some(sum.saturating_add(limit.cost?)));
        Some(ListedLimit { cost, ..parts().next()?.clone() })
    };
    (0..).map_while(merge).collect()
}

/// Fails if one amount cannot apply to all `limits`. Different costs mean different units, such as tokens and requests,
/// and only 0 is the same in all of them.
fn ensure_one_unit<'a>(limits: impl Iterator<Item = &'a ListedLimit> + Clone, units: u64) -> Result<(), Problem> {
    let costs = limits.filter(|limit| !limit.is_fixed).filter_map(|limit| limit.cost);
    if units > 0 && costs.clone().min() != costs.max() {
        return Err(Problem::CostsDiffer);
    }
    Ok(())
}

fn by_position(listed: &[ListedLimit], decided: &[ListedLimit], units: &[u64]) -> Result<Vec<u64>, Problem> {
    match (read(listed, decided.len(), units), read(decided, decided.len(), units)) {
        (Some(as_listed), Some(as_decided)) if as_listed != as_decided => {
            let suits =
                |(limit, units): (&ListedLimit, &u64)| !limit.is_fixed || *units == 0 || limit.cost == Some(*units);
            let exceeds = |(limit, units): (&ListedLimit, &u64)| limit.cost.is_some_and(|cost| *units > cost);
            if !decided.iter().zip(units).all(suits) {
                Ok(as_listed)
            } else if decided.iter().zip(&as_decided).any(exceeds) {
                Err(Problem::Ambiguous)
            } else {
                Ok(as_decided)
            }
        }
        (Some(only), _) | (None, Some(only)) => Ok(only),
        (None, None) => {
            Err(Problem::Count { given: units.len(), needed: listed.iter().filter(|limit| !limit.is_fixed).count() })
        }
    }
}

/// Reads `units` as one amount for each of `limits`, with or without the fixed ones. Returns the sum for each of the
/// `decided` limits, or `None` if the lengths do not match.
fn read(limits: &[ListedLimit], decided: usize, units: &[u64]) -> Option<Vec<u64>> {
    let has_fixed = units.len() == limits.len();
    let limits: Vec<&ListedLimit> = limits.iter().filter(|limit| has_fixed || !limit.is_fixed).collect();
    if limits.len() != units.len() {
        return None;
    }
    if crate::planted!(OmittedLimitShiftsAmounts) && limits.iter().any(|limit| limit.decided.is_none()) {
        let kept: Vec<ListedLimit> = limits.iter().copied().filter(|limit| limit.decided.is_some()).cloned().collect();
        return read(&kept, decided, &units[..kept.len()]);
    }
    let mut sums = vec![0_u64; decided];
    for (limit, units) in limits.iter().zip(units).filter(|(limit, _)| !limit.is_fixed) {
        if let Some(sum) = limit.decided.and_then(|index| sums.get_mut(index)) {
            *sum = sum.saturating_add(*units);
        }
    }
    Some(sums)
}

fn by_name(listed: &[ListedLimit], decided: &[ListedLimit], named: &[(String, u64)]) -> Result<Vec<u64>, Problem> {
    let shown = |name: &str| name.chars().take(caps::POLICY_NAME_BYTES).collect();
    // Each limit whose name is not known may be the one that an otherwise unknown name means.
    let mut nameless = listed.iter().filter(|limit| limit.policy.is_none());
    for (at, (name, units)) in named.iter().enumerate() {
        let has_name = |limit: &&ListedLimit| limit.policy.as_ref() == Some(name);
        if named[..at].iter().any(|(earlier, _)| earlier == name) {
            return Err(Problem::Repeated(shown(name)));
        }
        if listed.iter().find(has_name).or_else(|| nameless.next()).is_none() {
            return Err(Problem::Unknown(shown(name)));
        }
        ensure_one_unit(decided.iter().filter(has_name), *units)?;
    }
    let amount = |limit: &ListedLimit| match &limit.policy {
        Some(policy) if !limit.is_fixed => {
            let found = named.iter().find(|(name, _)| name == policy);
            found.map(|(_, units)| *units).ok_or_else(|| Problem::Missing(shown(policy)))
        }
        _ => Ok(0),
    };
    decided.iter().map(amount).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(policy: &str, cost: u64, decided: Option<usize>) -> ListedLimit {
        ListedLimit { policy: Some(policy.into()), cost: Some(cost), is_fixed: policy == "requests", decided }
    }

    /// Returns a reservation whose first limit is unlimited for the key.
    fn unlimited_tokens() -> [ListedLimit; 3] {
        [limit("tokens", 100_000, None), limit("cents", 10, Some(0)), limit("requests", 1, Some(1))]
    }

    fn resolve(listed: &[ListedLimit], amounts: Amounts) -> Result<Vec<u64>, Problem> {
        Ok(amounts.resolve(listed)?.into_iter().map(Cost::get).collect())
    }

    #[test]
    fn list_follows_the_caller_unless_it_clearly_follows_the_decision() {
        let list = |units: &[u64]| resolve(&unlimited_tokens(), Amounts::list(units));
        for units in [&[90_000, 7][..], &[90_000, 7, 1], &[7], &[7, 0], &[7, 1]] {
            assert_eq!(list(units), Ok(vec![7, 0]), "{units:?}");
        }
        assert_eq!([list(&[90_000, 1]), list(&[11, 0])], [const { Err(Problem::Ambiguous) }; 2]);
        assert_eq!(list(&[1; 4]), Err(Problem::Count { given: 4, needed: 2 }));
        assert_eq!(list(&[u64::MAX]), Err(Problem::TooHigh(u64::MAX)));
    }

    #[test]
    fn overrun_is_accepted_if_both_readings_agree() {
        let [tokens, cents, requests] = unlimited_tokens();
        assert_eq!(resolve(&[cents, tokens, requests], Amounts::list(&[50, 0])), Ok(vec![50, 0]));
    }

    #[test]
    fn amounts_of_a_limit_that_is_listed_twice_add_up() {
        let listed = [limit("tokens", 5, Some(0)), limit("cents", 9, Some(1)), limit("tokens", 6, Some(0))];
        for amounts in
            [Amounts::list(&[3, 2, 4]), Amounts::list(&[7, 2]), Amounts::named([("cents", 2), ("tokens", 7)])]
        {
            assert_eq!(resolve(&listed, amounts), Ok(vec![7, 2]));
        }
    }

    #[test]
    fn names_must_cover_the_held_limits_and_nothing_else() {
        let named = |units: &[(&str, u64)]| resolve(&unlimited_tokens(), Amounts::named(units.iter().copied()));
        assert_eq!(named(&[("cents", 1), ("tokens", 90_000), ("requests", 5)]), Ok(vec![1, 0]));
        assert_eq!(named(&[("tokens", 1)]), Err(Problem::Missing("cents".into())));
        assert_eq!(named(&[("cents", 1), ("token", 1)]), Err(Problem::Unknown("token".into())));
        assert_eq!(named(&[("cents", 1), ("cents", 2)]), Err(Problem::Repeated("cents".into())));
    }

    #[test]
    fn name_covers_several_keys_only_at_equal_costs() {
        let settle = |cost| {
            resolve(&[limit("tokens", 5, Some(0)), limit("tokens", cost, Some(1))], Amounts::named([("tokens", 3)]))
        };
        assert_eq!([settle(5), settle(6)], [Ok(vec![3, 3]), Err(Problem::CostsDiffer)]);
    }
}
