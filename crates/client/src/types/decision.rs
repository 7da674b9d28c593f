//! [`Decision`]: the result of a check, as the caller sees it.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use quorate_core::{Cost, DenialReason, LimitAnswer, PolicyId, PolicyVersion, Receipt, ShardId};
use quorate_proto::convert::limits::may_have_spent_credits;

use super::charge::StoredCharge;
use super::check_spec::{CheckSpec, Limit};
use super::policies::{ClusterTag, ResolvedPolicy};
use super::request::Ended;
use crate::error::Error;
use crate::time::to_duration;

/// The shard ID in the receipts of local fallback decisions. No cluster uses it.
pub(crate) const LOCAL_SHARD: ShardId = ShardId(u32::MAX);

/// The source of a [`Decision`]: the cluster, a lease, or a fallback.
///
/// # Examples
///
/// ```
/// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
/// use quorate_client::DecidedBy;
/// let decision = client.check("per-user", "alice").await?;
/// if matches!(decision.decided_by, DecidedBy::Local | DecidedBy::FailOpen) {
///     println!("{}, because {}", decision.decided_by, decision.cause().expect("a fallback decision has a cause"));
/// }
/// # Ok(()) }
/// # quorate_client::testing::example(f);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum DecidedBy {
    /// The shards that own the keys decided. The decision is replicated and exact.
    #[default]
    Cluster,
    /// This client decided on its local share of the limits, because the cluster did not respond in time and the
    /// fallback is `local`. The receipt's shard is [`u32::MAX`].
    Local,
    /// The request was allowed without checking any limit: the cluster did not respond in time and the fallback is
    /// `fail_open`, or a layer that only observes got no decision. The decision lists no limits, and its receipt is all
    /// zeros.
    FailOpen,
    /// This client allowed the check from units that it had reserved, because every limit's policy has a `lease` and
    /// its key is hot. The decision is not degraded, and its receipt is that of the reservation. See
    /// [`LimitDecision::leased`].
    Lease,
}

impl DecidedBy {
    /// Returns a stable `snake_case` name for logs and metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Cluster => "cluster",
            Self::Local => "local",
            Self::FailOpen => "fail_open",
            Self::Lease => "lease",
        }
    }
}

impl std::fmt::Display for DecidedBy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The result of a check. A denial is a decision too, not an error: look at [`allowed`](Self::allowed).
///
/// Ignoring a decision would limit nothing, so the compiler warns about it:
///
/// ```compile_fail
/// # #![deny(unused_must_use)]
/// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
/// client.check("login", "203.0.113.7").await?;
/// # Ok(()) }
/// ```
///
/// A decision is not `Clone`, because its charge must not be refunded twice: see [`take_charge`](Self::take_charge).
///
/// # Examples
///
/// ```
/// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
/// let decision = client.check("per-user", "alice").await?;
/// if !decision.allowed {
///     match decision.retry_after {
///         Some(wait) => println!("retry in {wait:?}"),
///         None => println!("waiting does not help: {:?}", decision.reason()),
///     }
/// }
/// # Ok(()) }
/// # quorate_client::testing::example(f);
/// ```
#[derive(Debug, Default)]
#[must_use = "the check may have been denied: look at `allowed`"]
#[non_exhaustive]
pub struct Decision {
    /// Whether the request may proceed.
    pub allowed: bool,
    /// The size of the limit: how many requests of cost 1 an unused key could be granted at once.
    ///
    /// With several limits, this describes the one with the least [`remaining`](Self::remaining), preferring enforced
    /// limits to shadow ones. It is [`u64::MAX`] if no limit applies, because the policy is disabled or the check
    /// failed open.
    pub limit: u64,
    /// How many more requests of cost 1 would be allowed right after this decision. It is [`u64::MAX`] if no limit
    /// applies.
    pub remaining: u64,
    /// For a denial, the shortest wait after which the same check would be allowed if nothing else is charged, or
    /// `None` if waiting alone does not help: see [`reason`](Self::reason). With several limits, the longest wait of those
    /// that denied.
    ///
    /// For a [local](DecidedBy::Local) decision it is at most 5 s, because the cluster may be back by then, and `None`
    /// if this client's share is zero.
    pub retry_after: Option<Duration>,
    /// The time until the key has fully recovered if nothing else is charged. It describes the same limit as
    /// [`remaining`](Self::remaining).
    pub reset_after: Duration,
    /// For a leaky bucket, how long the caller must delay the allowed request.
    ///
    /// It is `None` if the delay has already been served, by [`acquire`](crate::Client::acquire) or by a layer that
    /// waits. The delay of a policy in shadow mode appears only in [`limits`](Self::limits).
    pub delay: Option<Duration>,
    /// Whether a single-limit check was allowed only because its policy is in shadow mode.
    pub shadow_denied: bool,
    /// Whether the decision is weaker than the policy promises, because a full table evicted another key or because the
    /// cluster did not respond in time. [`decided_by`](Self::decided_by) tells the two apart.
    pub degraded: bool,
    /// The source of the decision. For a check on several shards, the fallback that replaced any shard that did not
    /// respond.
    pub decided_by: DecidedBy,
    /// Whether this denial came from the client's denial cache instead of the cluster. Its wait times are reduced by
    /// the time that has passed. All other fields, including the receipt, are those of the original denial and do not
    /// reflect later charges. See [`ClientBuilder::remember_denials`](crate::ClientBuilder::remember_denials).
    pub remembered: bool,
    /// The version of the policy set that the decision is based on.
    pub policy_version: PolicyVersion,
    /// The decision's position in the shard's log, and its timestamp. For a check on several shards, this is the
    /// receipt of the denial with the longest wait, or of the first limit if the check was allowed; see
    /// [`receipts`](Self::receipts).
    pub receipt: Receipt,
    /// The result for each limit, in the order of the check. Duplicate limits are merged, and disabled ones are
    /// omitted.
    pub limits: Vec<LimitDecision>,
    /// Whether this is the stored answer to a [request ID](crate::RequestId). The cluster stored it for an earlier call, or
    /// for an attempt of this one whose response was lost.
    pub replayed: bool,
    /// For a replayed grant that has since been refunded, been settled or expired: what stays charged.
    pub ended: Option<Ended>,
    /// Set if the charge is corrected through a record in the cluster, and not by its receipts.
    pub(crate) stored: Option<Arc<StoredCharge>>,
    pub(crate) charge_taken: bool,
    /// One bit for each of `limits` whose charge belongs to a [`Permit`](crate::Permit), and not to the decision.
    pub(crate) held: u16,
    /// One bit for each of `limits` that stays charged if middleware or its handler refunds the request.
    pub(crate) kept: u16,
    /// For a cached denial, the time that has been subtracted from its waits.
    #[cfg_attr(not(feature = "tower"), allow(dead_code, reason = "only the layer's headers need it"))]
    pub(crate) aged_by: Duration,
    pub(crate) cause: Option<Error>,
}

/// The result for one limit of a check, as if that limit had been checked alone.
///
/// # Examples
///
/// ```
/// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
/// use quorate_client::limit;
/// let decision = client.check_all([limit("tenant", "{acme}"), limit("user", "{acme}/7")]).await?;
/// for one in &decision.limits {
///     println!("{} {}: {} of {} left", one.policy, one.key, one.remaining, one.limit);
/// }
/// # Ok(()) }
/// # quorate_client::testing::example(f);
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LimitDecision {
    /// The policy's name.
    pub policy: Arc<str>,
    /// The key, as given in the check.
    pub key: String,
    /// Whether this limit alone would allow the check.
    pub allowed: bool,
    /// Whether the cost was charged to this limit.
    pub charged: bool,
    /// Whether the policy is in shadow mode, in which case this limit never denies the check.
    pub shadow: bool,
    /// Whether one of this client's leases decided this limit. [`remaining`](Self::remaining) is then the cluster's
    /// last figure plus the units that the client still holds.
    pub leased: bool,
    /// The requested cost, in units.
    pub cost: u64,
    /// The size of this limit. See [`Decision::limit`].
    pub limit: u64,
    /// The units left under this limit. See [`Decision::remaining`].
    pub remaining: u64,
    /// The units that count after this decision. Under a window or a log they can exceed the limit, as after an
    /// adjustment. Otherwise they are `limit - remaining`.
    pub used: u64,
    /// The wait until this limit would allow the check. See [`Decision::retry_after`].
    pub retry_after: Option<Duration>,
    /// The time until this limit has fully recovered. See [`Decision::reset_after`].
    pub reset_after: Duration,
    /// The delay that this leaky bucket imposes. See [`Decision::delay`].
    pub delay: Option<Duration>,
    /// The log position and timestamp of this limit's decision. Limits on the same shard share one receipt.
    pub receipt: Receipt,
    pub(crate) cluster: ClusterTag,
    pub(crate) id: PolicyId,
    pub(crate) mark: Option<i128>,
    pub(crate) reason: Option<DenialReason>,
}

impl Decision {
    /// Returns the error that kept the cluster from deciding all or part of the check, or `None` if it decided all of
    /// it.
    ///
    /// If the error [may have charged](Error::may_have_charged), the cluster may have charged the check as well. A
    /// denial that is not [`degraded`](Self::degraded) can have a cause too: one shard denied, and another, whose
    /// response would not have mattered, did not respond.
    pub fn cause(&self) -> Option<&Error> {
        self.cause.as_ref()
    }

    /// Returns the units that count under the limit that [`remaining`](Self::remaining) describes, or 0 if there is
    /// none. See [`LimitDecision::used`].
    pub fn used(&self) -> u64 {
        self.tightest_limit().map_or(0, |one| one.used)
    }

    /// Returns the [balance](LimitDecision::credits) of the first limit that has one.
    pub fn credits(&self) -> Option<i64> {
        self.limits.iter().find_map(LimitDecision::credits)
    }

    /// Returns why the check was denied, or `None` if it was allowed. Of several limits that deny, it describes the one
    /// with the longest wait. A cost that can never be granted comes before all others.
    pub fn reason(&self) -> Option<DenialReason> {
        if self.allowed {
            return None;
        }
        let denying = self.limits.iter().filter(|one| !one.allowed && !one.shadow);
        let binding = denying.min_by_key(|one| {
            (one.reason != Some(DenialReason::Cost), one.retry_after.is_some(), Reverse(one.retry_after))
        });
        binding?.reason()
    }

    /// Returns one receipt for each shard that took part in the decision, in the order of the limits. Most checks have
    /// exactly one.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// use quorate_client::limit;
    /// let decision = client.check_all([limit("tenant", "acme"), limit("global", "all")]).await?;
    /// for receipt in decision.receipts() {
    ///     println!("{} at {}", receipt.shard, receipt.index);
    /// }
    /// # Ok(()) }
    /// # quorate_client::testing::example(f);
    /// ```
    pub fn receipts(&self) -> impl Iterator<Item = &Receipt> {
        let first = |at: usize, one: &Receipt| self.limits.iter().take(at).all(|other| other.receipt != *one);
        let receipts = self.limits.iter().map(|limit| &limit.receipt).enumerate();
        let none = self.limits.is_empty().then_some(&self.receipt);
        receipts.filter(move |(at, one)| first(*at, one)).map(|(_, one)| one).chain(none)
    }

    /// Returns a grant without limits.
    #[cfg(feature = "tower")]
    pub(crate) fn unlimited() -> Self {
        Decision { allowed: true, limit: u64::MAX, remaining: u64::MAX, ..Decision::default() }
    }

    /// Returns a copy without the refundable charge and without the cause.
    pub(crate) fn clone_without_charge(&self) -> Self {
        let ended = self.ended.clone();
        Decision { limits: self.limits.clone(), ended, stored: None, charge_taken: true, cause: None, ..*self }
    }

    /// Caps `retry_after` at `longest`, for the decision and for each of its limits.
    pub(crate) fn cap_retry_after(&mut self, longest: Duration) {
        let waits = self.limits.iter_mut().map(|limit| &mut limit.retry_after);
        waits.chain([&mut self.retry_after]).flatten().for_each(|wait| *wait = longest.min(*wait));
    }

    /// Returns the limit with the least remaining. Enforced limits come before shadow ones, and the longest
    /// `reset_after` breaks ties.
    fn tightest_limit(&self) -> Option<&LimitDecision> {
        self.limits.iter().min_by_key(|one| (one.shadow, one.remaining, Reverse(one.reset_after)))
    }

    /// Copies `limit`, `remaining` and `reset_after` from the [tightest limit](Self::tightest_limit).
    pub(crate) fn summarize_limits(&mut self) {
        let tightest = self.tightest_limit().map(|one| (one.limit, one.remaining, one.reset_after));
        (self.limit, self.remaining, self.reset_after) = tightest.unwrap_or((u64::MAX, u64::MAX, Duration::ZERO));
    }

    /// Returns the decision for a check of one limit, which a lease has granted.
    #[inline]
    pub(crate) fn from_lease(granted: LimitDecision, policy_version: PolicyVersion) -> Self {
        Decision {
            allowed: true,
            limit: granted.limit,
            remaining: granted.remaining,
            reset_after: granted.reset_after,
            decided_by: DecidedBy::Lease,
            policy_version,
            receipt: granted.receipt,
            limits: vec![granted],
            ..Decision::default()
        }
    }

    /// Converts the core's decision to the public type. Moves the keys and resolved policies of the decided limits out
    /// of `spec`.
    pub(crate) fn new(receipt: Receipt, core: &quorate_core::Decision, spec: &mut CheckSpec<'_>) -> Self {
        // Allocate the exact size: `collect` would reserve four elements for a single limit.
        let mut limits: Vec<LimitDecision> = Vec::with_capacity(core.limits.len());
        limits.extend(core.limits.iter().filter_map(|one| LimitDecision::new(receipt, one, spec)));
        let enforced = limits.iter().filter(|limit| !limit.shadow);
        let mut decision = Decision {
            allowed: core.allowed,
            retry_after: core.retry_after.map(to_duration),
            delay: enforced.filter_map(|limit| limit.delay).max().filter(|_| core.allowed),
            shadow_denied: core.shadow_denied,
            degraded: core.degraded,
            policy_version: core.version,
            receipt,
            limits,
            ..Decision::default()
        };
        decision.summarize_limits();
        decision
    }
}

impl LimitDecision {
    /// Returns the key's balance of credits after the decision, which is negative under a debt. It is `None` unless the
    /// policy has `credits` and is enforced for the key, and in a fallback's decision.
    ///
    /// If another shard denied the check, it is also `None` if the refund of this limit may have returned credits.
    pub fn credits(&self) -> Option<i64> {
        LimitAnswer { mark: self.mark, ..LimitAnswer::default() }.credits()
    }

    /// Returns why this limit denies, or `None` if it allows.
    pub fn reason(&self) -> Option<DenialReason> {
        match self.reason {
            _ if self.allowed => None,
            // The cluster may grant a cost that exceeds this client's share.
            Some(DenialReason::Cost) if self.receipt.shard == LOCAL_SHARD => Some(DenialReason::Limit),
            // A waiting call can be denied although the cluster would allow it.
            None => Some(DenialReason::Limit),
            reason => reason,
        }
    }

    /// Returns `None` if the response refers to a limit that is not in `spec`; the caller skips it.
    fn new(receipt: Receipt, core: &LimitAnswer, spec: &mut CheckSpec<'_>) -> Option<Self> {
        let limit = spec.limits.get_mut(usize::from(core.ordinal))?;
        let ResolvedPolicy { cluster, id, name: policy, .. } = limit.resolved.take()?;
        Some(LimitDecision {
            policy,
            key: std::mem::take(&mut limit.key),
            allowed: core.allowed,
            charged: core.charged,
            shadow: core.shadow,
            leased: false,
            cost: limit.cost,
            limit: core.limit,
            remaining: core.remaining,
            used: core.used(),
            retry_after: core.retry_after.map(to_duration),
            reset_after: to_duration(core.reset_after),
            delay: core.delay.map(to_duration),
            receipt,
            cluster,
            id,
            mark: core.mark,
            reason: core.reason(),
        })
    }

    /// Returns whether this is the result for the policy and key of `limit`.
    pub(crate) fn is_for(&self, limit: &Limit<'_>) -> bool {
        *self.policy == *limit.policy && self.key == limit.key
    }

    /// Records that this limit's charge, if any, was undone.
    pub(crate) fn mark_refunded(&mut self) {
        if std::mem::take(&mut self.charged) {
            if self.credits().is_some_and(|balance| may_have_spent_credits(self.cost, self.remaining, balance)) {
                self.mark = None;
            }
            self.remaining = self.remaining.saturating_add(self.cost).min(self.limit);
            self.used = self.used.saturating_sub(self.cost);
        }
    }

    /// Returns whether the cluster, a lease or the local fallback decided this limit.
    #[cfg(feature = "metrics")]
    pub(crate) fn decided_by(&self) -> DecidedBy {
        match self.receipt.shard {
            _ if self.leased => DecidedBy::Lease,
            LOCAL_SHARD => DecidedBy::Local,
            _ => DecidedBy::Cluster,
        }
    }

    pub(crate) fn cost(&self) -> Cost {
        Cost::new(self.cost).unwrap_or(Cost::MAX)
    }
}
