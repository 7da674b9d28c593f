//! [`CheckSpec`] and [`Limit`]: the description of a check, validated before it is sent.
//!
//! Invariant: a spec that passed [`CheckSpec::validate`] is within all the size bounds that the cluster enforces, and
//! contains no (policy, key) pair twice.

use std::sync::Arc;
use std::time::Duration;

use quorate_core::caps::{SPAN_MAX_US, SPAN_MIN_US};
use quorate_core::{Cost, Floor, LimitOptions, PolicyId};
use quorate_proto::v1;
use smallvec::SmallVec;

use super::late::LateGrants;
use super::policies::{Policies, ResolvedPolicy};
use crate::caps;
use crate::error::Error;
use crate::time::to_micros;

/// One limit of a check: a policy, a key and a cost. Created by [`limit`].
///
/// # Examples
///
/// ```
/// use quorate_client::{Limit, limit};
/// fn of_user(id: u64) -> Limit<'static> {
///     limit("per-user", id.to_string()).cost(2)
/// }
/// # of_user(7);
/// ```
#[derive(Clone, Debug)]
pub struct Limit<'a> {
    pub(crate) policy: &'a str,
    pub(crate) key: String,
    pub(crate) cost: u64,
    pub(crate) options: LimitOptions,
    /// The policy's ID in the cluster, once it has been looked up. Building a decision moves it out.
    pub(crate) resolved: Option<ResolvedPolicy>,
}

/// Creates a [`Limit`] with a cost of 1, for [`check_all`](crate::Client::check_all) and
/// [`check_many`](crate::Client::check_many).
///
/// # Examples
///
/// ```
/// use quorate_client::limit;
/// let both = [limit("tenant", "{acme}"), limit("user", "{acme}/7").cost(2)];
/// assert_eq!(both.len(), 2);
/// ```
pub fn limit(policy: &str, key: impl Into<String>) -> Limit<'_> {
    Limit { policy, key: key.into(), cost: 1, options: LimitOptions::default(), resolved: None }
}

impl Limit<'_> {
    /// Returns the policy and the key.
    pub(crate) fn name(&self) -> (&str, &str) {
        (self.policy, &self.key)
    }

    /// Sets the cost for this limit, in units from 0 to 10^12. A cost of 0 is always allowed and only reports the
    /// limit's state.
    #[inline]
    pub fn cost(mut self, units: u64) -> Self {
        self.cost = units;
        self
    }

    /// Evaluates this limit with a size of `units` instead of the policy's `limit`, for example the quota of the
    /// customer's plan. The key's usage is the same for every caller-supplied limit, and an override's `limit` wins.
    ///
    /// The check fails as [invalid](crate::ErrorKind::Invalid) unless the policy has `caller_limit = true`.
    #[inline]
    pub fn limit(mut self, units: u64) -> Self {
        self.options.limit = Some(units);
        self
    }

    /// Sets the length of the key's window, in case this call starts one. A running window keeps its end, and a sliding
    /// log keeps its window until it is empty.
    ///
    /// The check fails as [invalid](crate::ErrorKind::Invalid) unless the policy has `caller_window = true`, and
    /// `length` is from 1 ms to the policy's `window`.
    #[inline]
    pub fn window(mut self, length: Duration) -> Self {
        self.options.window = Some(to_micros(length));
        self
    }

    /// Sets a floor: the cost is granted only if `floor` more would be too, so that it is left to calls without one. A
    /// denial's `retry_after` includes the floor. A leaky bucket refuses it.
    ///
    /// ```
    /// use quorate_client::{Floor, limit};
    /// let batch = limit("llm-tokens", "acme").cost(4_000).leave(Floor::percent(30));
    /// # drop(batch);
    /// ```
    #[inline]
    pub fn leave(mut self, floor: impl Into<Floor>) -> Self {
        self.options.floor = floor.into();
        self
    }

    /// Makes a reservation charge this limit as a check does, for a cost that is known, such as one request. It holds
    /// nothing and needs no amount in the settlement, but a refund undoes it.
    #[inline]
    pub fn fixed(mut self) -> Self {
        self.options.is_fixed = true;
        self
    }

    /// Replaces all optional members.
    #[doc(hidden)]
    #[inline]
    pub fn with_options(self, options: LimitOptions) -> Self {
        Limit { options, ..self }
    }
}

/// The description of one check in a [`check_many`](crate::Client::check_many): a single limit, or several that must
/// all allow the request.
///
/// # Examples
///
/// ```
/// use quorate_client::{CheckSpec, limit};
/// let one = CheckSpec::from(limit("per-user", "alice"));
/// let two = CheckSpec::from([limit("tenant", "{acme}"), limit("user", "{acme}/7")]);
/// # let _ = (one, two);
/// ```
#[derive(Clone, Debug, Default)]
pub struct CheckSpec<'a> {
    pub(crate) limits: SmallVec<[Limit<'a>; 1]>,
    pub(crate) peek: bool,
    pub(crate) max_delay: Option<Duration>,
    /// Whether the caller will ignore a denial, as a layer in shadow mode does. It affects only logs and metrics.
    pub(crate) shadow: bool,
    /// Whether the check waits out an open circuit breaker or an overloaded shard however short its deadline is, as
    /// `acquire` does.
    pub(crate) always_waits: bool,
    /// Whether the check has the default deadline of one that fails closed. It then ignores an open circuit breaker until
    /// that has become an outage.
    pub(crate) outwaits_election: bool,
    /// Whether the denial cache must not answer, because the check is part of a request with an ID.
    pub(crate) skips_cache: bool,
    /// Whether this is the reservation of a lease, which the leader refuses for a key with an override.
    pub(crate) is_lease: bool,
    /// Whether this is a peek whose denial is the answer to a check.
    pub(crate) is_precheck: bool,
    pub(crate) request: Option<Box<v1::RequestId>>,
    /// If set, grants that arrive after the deadline are refunded, unless the fallback has allowed the check.
    pub(crate) late: Option<Arc<LateGrants>>,
}

impl<'a> From<Limit<'a>> for CheckSpec<'a> {
    #[inline]
    fn from(limit: Limit<'a>) -> Self {
        CheckSpec { limits: smallvec::smallvec![limit], ..Default::default() }
    }
}

impl<'a, const N: usize> From<[Limit<'a>; N]> for CheckSpec<'a> {
    fn from(limits: [Limit<'a>; N]) -> Self {
        CheckSpec { limits: limits.into_iter().collect(), ..Default::default() }
    }
}

impl<'a> From<Vec<Limit<'a>>> for CheckSpec<'a> {
    fn from(limits: Vec<Limit<'a>>) -> Self {
        CheckSpec { limits: limits.into(), ..Default::default() }
    }
}

impl<'a> FromIterator<Limit<'a>> for CheckSpec<'a> {
    fn from_iter<I: IntoIterator<Item = Limit<'a>>>(limits: I) -> Self {
        // One limit over the maximum is enough for `validate` to reject the check.
        CheckSpec { limits: limits.into_iter().take(caps::LIMITS_PER_CHECK + 1).collect(), ..Default::default() }
    }
}

impl<'a> CheckSpec<'a> {
    /// Makes the check return its decision without charging anything.
    #[inline]
    pub fn peek(mut self) -> Self {
        self.peek = true;
        self
    }

    /// For a leaky bucket, denies the check if its [`delay`](crate::Decision::delay) would be longer than `wait`.
    pub fn max_delay(mut self, wait: Duration) -> Self {
        self.max_delay = Some(wait);
        self
    }

    /// Validates the check without contacting the cluster, and merges duplicate limits. It rejects what no cluster
    /// would accept, such as an empty key or a cost above 10^12.
    ///
    /// The client does this for every check. Call it yourself to reject bad user input before connecting.
    ///
    /// # Errors
    /// Returns [`ErrorKind::Invalid`](crate::ErrorKind::Invalid), with the reason, if the check is invalid.
    ///
    /// ```
    /// use quorate_client::{CheckSpec, limit};
    /// assert!(CheckSpec::from(limit("per-user", "alice")).validate().is_ok());
    /// assert!(CheckSpec::from(limit("per-user", "")).validate().is_err());
    /// ```
    #[inline]
    pub fn validate(&mut self) -> Result<(), Error> {
        if self.limits.is_empty() {
            return Err(Error::invalid("a check must have at least one limit"));
        }
        if self.limits.len() > caps::LIMITS_PER_CHECK {
            let text = format!("a check can have at most {} limits; split it", caps::LIMITS_PER_CHECK);
            return Err(Error::invalid(text));
        }
        for limit in &self.limits {
            limit.validate()?;
        }
        if self.limits.len() > 1 { self.join() } else { Ok(()) }
    }

    /// Merges limits with the same policy and key into one, with the sum of their costs and the larger floor.
    fn join(&mut self) -> Result<(), Error> {
        let repeats = |at: usize| self.limits[..at].iter().any(|one| one.name() == self.limits[at].name());
        if !(1..self.limits.len()).any(repeats) {
            return Ok(());
        }
        let mut joined: SmallVec<[Limit<'_>; 1]> = SmallVec::with_capacity(self.limits.len());
        for limit in self.limits.drain(..) {
            match joined.iter_mut().find(|one| one.policy == limit.policy && one.key == limit.key) {
                Some(one) if one.options != (LimitOptions { floor: one.options.floor, ..limit.options }) => {
                    return Err(Error::invalid(format!(
                        "the check names a key of policy {} twice, with different limits, windows or `fixed`; supply the same ones",
                        limit.policy
                    )));
                }
                Some(one) => {
                    one.cost += limit.cost;
                    one.options.floor = one.options.floor.max(limit.options.floor);
                }
                None => joined.push(limit),
            }
        }
        self.limits = joined;
        self.limits.iter().try_for_each(Limit::validate_cost)
    }

    /// Sets the caller's limit for every limit of the check.
    pub(crate) fn set_caller_limit(&mut self, units: u64) {
        self.limits.iter_mut().for_each(|limit| limit.options.limit = Some(units));
    }

    /// Sets the caller's window for every limit of the check.
    pub(crate) fn set_caller_window(&mut self, length: Duration) {
        self.limits.iter_mut().for_each(|limit| limit.options.window = Some(to_micros(length)));
    }

    /// Sets the floor for every limit of the check.
    pub(crate) fn set_floor(&mut self, floor: Floor) {
        self.limits.iter_mut().for_each(|limit| limit.options.floor = floor);
    }

    /// Returns the options of each limit.
    pub(crate) fn options(&self) -> impl Iterator<Item = LimitOptions> + Clone {
        self.limits.iter().map(|limit| limit.options)
    }

    /// Returns the total length of the keys and of the request ID, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.limits.iter().map(|limit| limit.key.len()).sum::<usize>()
            + self.request.as_ref().map_or(0, |request| request.id.len())
    }

    /// Looks up each policy that is unresolved or whose ID has changed. Fails with the first name that is not in
    /// `policies`.
    pub(crate) fn resolve(&mut self, policies: &Policies) -> Result<(), &'a str> {
        for limit in
            self.limits.iter_mut().filter(|limit| !limit.resolved.as_ref().is_some_and(|one| policies.has(one)))
        {
            limit.resolved = Some(policies.find(limit.policy).ok_or(limit.policy)?);
        }
        Ok(())
    }
}

impl Limit<'_> {
    #[inline]
    fn validate(&self) -> Result<(), Error> {
        if self.policy.is_empty() || self.policy.len() > caps::POLICY_NAME_BYTES {
            let text = format!("a policy name must be 1 to {} bytes long", caps::POLICY_NAME_BYTES);
            return Err(Error::invalid(text));
        }
        if self.key.is_empty() {
            return Err(Error::invalid(format!(
                "the key for policy {} is empty; pass a key such as a user ID",
                self.policy
            )));
        }
        if self.key.len() > caps::KEY_BYTES {
            return Err(Error::invalid(format!(
                "the key for policy {} has {} bytes; at most {} are allowed: hash the key first",
                self.policy,
                self.key.len(),
                caps::KEY_BYTES
            )));
        }
        if let Some(units) = self.options.limit.filter(|units| Cost::new(*units).is_none()) {
            let text = format!("the limit {units} for policy {} is above {}, the maximum", self.policy, Cost::MAX);
            return Err(Error::invalid(text));
        }
        if let Some(window) = self.options.window.filter(|window| !(SPAN_MIN_US..=SPAN_MAX_US).contains(&window.0)) {
            let text = format!("the window {window} for policy {} is not between 1ms and 366d", self.policy);
            return Err(Error::invalid(text));
        }
        self.validate_cost()
    }

    #[inline]
    fn validate_cost(&self) -> Result<(), Error> {
        match Cost::new(self.cost) {
            Some(_) => Ok(()),
            None => Err(Error::invalid(format!(
                "the cost {} for policy {} is above {}, the maximum for one check",
                self.cost,
                self.policy,
                Cost::MAX
            ))),
        }
    }

    /// Returns the cost. The limit must have been validated.
    pub(crate) fn units(&self) -> Cost {
        Cost::new(self.cost).unwrap_or(Cost::MAX)
    }

    /// Returns the policy's ID in the cluster.
    ///
    /// # Panics
    /// Panics unless [`CheckSpec::resolve`] has succeeded.
    pub(crate) fn policy_id(&self) -> PolicyId {
        self.resolved.as_ref().expect("the policy must be resolved before its ID is used").id
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused<'a>(spec: impl Into<CheckSpec<'a>>) -> String {
        spec.into().validate().unwrap_err().to_string()
    }

    #[test]
    fn validate_rejects_what_the_cluster_would_reject() {
        assert!(refused(Vec::new()).contains("at least one"));
        assert!(refused((0..17).map(|i| limit("p", i.to_string())).collect::<CheckSpec<'_>>()).contains("at most 16"));
        assert!(refused(limit("p", "")).contains("empty"));
        assert!(refused(limit("", "k")).contains("name"));
        assert!(refused(limit("p", "x".repeat(1025))).contains("1025 bytes"));
        assert!(refused(limit("p", "k").cost(1_000_000_000_001)).contains("1000000000000"));
        assert!(CheckSpec::from(limit("p", "x".repeat(1024)).cost(1_000_000_000_000)).validate().is_ok());
    }

    #[test]
    fn duplicate_limits_are_merged_and_their_total_cost_is_bounded() {
        let mut spec = CheckSpec::from([limit("p", "a").cost(2), limit("q", "a"), limit("p", "a").cost(3)]);
        spec.validate().unwrap();
        assert_eq!(spec.limits.iter().map(|l| (l.policy, l.cost)).collect::<Vec<_>>(), [("p", 5), ("q", 1)]);
        assert!(refused([limit("p", "a").cost(1_000_000_000_000), limit("p", "a")]).contains("above"));
        assert!(refused([limit("p", "a").limit(5), limit("p", "a")]).contains("different limits"));
        assert!(refused(limit("p", "a").limit(1_000_000_000_001)).contains("the limit 1000000000001"));
    }
}
