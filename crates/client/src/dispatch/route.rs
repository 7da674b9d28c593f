//! Routes a check: resolves its policies and finds the shards that own its keys.

use quorate_core::{AlgorithmDef, Mode, PolicyDef, PolicyId, ShardId};

use super::Dispatcher;
use crate::error::{Error, ErrorKind};
use crate::queue::Queue;
use crate::queue::outcome::Failure;
use crate::queue::routes::Routes;
use crate::time::to_duration;
use crate::types::check_spec::CheckSpec;
use crate::types::decision::LimitDecision;
use crate::types::policies::Property;

const KEYS_SPLIT: &str = "a topology change moved the keys to different shards; nothing was charged: retry the call";

impl Dispatcher {
    /// Returns whether the keys belong to several shards, so that the check needs several commands.
    pub(crate) fn is_multi_shard(&self, spec: &CheckSpec<'_>) -> bool {
        if spec.limits.len() < 2 {
            return false;
        }
        let routes = self.engine.routes.load();
        routes.as_ref().is_some_and(|routes| spans_shards(routes, spec))
    }

    /// Resolves the policies and returns the shard of each limit.
    pub(crate) fn shards_of(&self, spec: &mut CheckSpec<'_>) -> Result<Vec<ShardId>, Failure> {
        let routes = self.engine.routes.load();
        let Some(routes) = routes.as_ref() else { return Err(self.no_topology()) };
        resolve(routes, spec)?;
        Ok(spec.limits.iter().map(|limit| routes.shard_of(limit.key.as_bytes())).collect())
    }

    /// Returns whether the latest policy set has `policy`, and it passes `test`.
    pub(super) fn policy_is(&self, policy: PolicyId, test: impl FnOnce(&PolicyDef) -> bool) -> bool {
        self.engine.routes.load().as_ref().and_then(|routes| routes.policies.set.get(policy)).is_some_and(test)
    }

    /// Returns whether `policy` is a leaky bucket and not disabled, so that an allowed check takes a slot in its queue.
    pub(crate) fn is_leaky_bucket(&self, policy: PolicyId) -> bool {
        self.policy_is(policy, |it| {
            it.mode != Mode::Disabled && matches!(it.algorithm, AlgorithmDef::LeakyBucket { .. })
        })
    }

    /// Returns whether the policy called `name` has `block_for` and is not disabled.
    pub(super) fn can_block(&self, name: &str) -> bool {
        self.has_property(name, Property::Blocking) && self.with_policy(name, |it| it.mode) != Some(Mode::Disabled)
    }

    pub(super) fn is_token_bucket(&self, policy: PolicyId) -> bool {
        self.policy_is(policy, |it| matches!(it.algorithm, AlgorithmDef::TokenBucket { .. }))
    }

    /// Returns whether `limit` is a token bucket that seems to have open reservations: it takes longer to recover than
    /// to refill.
    pub(crate) fn has_holds(&self, limit: &LimitDecision) -> bool {
        self.policy_is(limit.id, |policy| {
            let AlgorithmDef::TokenBucket { refill, .. } = policy.algorithm else { return false };
            let missing = AlgorithmDef::TokenBucket { capacity: limit.used, refill };
            policy.block_for.is_none() && limit.reset_after > to_duration(missing.recovery_time())
        })
    }

    /// Returns whether the policy called `name` has `property`. For most policies that takes one atomic load.
    #[inline]
    pub(crate) fn has_property(&self, name: &str, property: Property) -> bool {
        self.engine.policy_version.may_have(name, property)
            && self.engine.routes.load().as_ref().is_some_and(|routes| routes.policies.has_property(name, property))
    }

    /// Returns whether the policy of any limit of `spec` has `property`.
    #[inline]
    pub(crate) fn involves(&self, spec: &CheckSpec<'_>, property: Property) -> bool {
        spec.limits.iter().any(|limit| self.has_property(limit.policy, property))
    }

    /// Returns whether granting `spec` would take a permit of a concurrency limit.
    #[inline]
    pub(crate) fn takes_permit(&self, spec: &CheckSpec<'_>) -> bool {
        self.involves(spec, Property::Concurrency) && !spec.peek
    }

    /// Returns whether a grant of `spec` that its caller does not get would appear on an invoice.
    #[inline]
    pub(super) fn is_billed(&self, spec: &CheckSpec<'_>) -> bool {
        self.involves(spec, Property::Billed) && !spec.peek && !spec.shadow
    }

    /// Returns whether a check needs [`decide`](Self::decide) from the start: it may be decided in parts, or it has a
    /// permit or a charge that must be given back if the caller never gets it.
    #[inline]
    pub(crate) fn needs_slow_path(&self, spec: &CheckSpec<'_>) -> bool {
        self.may_split(spec) || self.takes_permit(spec) || spec.late.is_some() || self.is_billed(spec)
    }

    /// Calls `f` with the policy called `name` in the latest policy set, if there is one.
    pub(crate) fn with_policy<T>(&self, name: &str, f: impl FnOnce(&PolicyDef) -> T) -> Option<T> {
        self.engine.routes.load().as_ref().and_then(|routes| routes.policies.named(name)).map(f)
    }

    /// Warns about `on_unavailable` overrides that name an unknown policy; they have no effect.
    pub(crate) fn warn_about_unknown_overrides(&self) {
        let routes = self.engine.routes.load();
        let Some(routes) = routes.as_ref() else { return };
        for policy in self.fallbacks.overridden().filter(|name| routes.policies.find(name).is_none()) {
            tracing::warn!(
                policy,
                "on_unavailable is overridden for an unknown policy; apply the policy, or correct its name"
            );
        }
    }
}

/// Returns whether the keys belong to several shards.
fn spans_shards(routes: &Routes, spec: &CheckSpec<'_>) -> bool {
    let [first, others @ ..] = &spec.limits[..] else { return false };
    !others.is_empty() && {
        let shard = routes.shard_of(first.key.as_bytes());
        others.iter().any(|limit| routes.shard_of(limit.key.as_bytes()) != shard)
    }
}

/// Resolves the policies of a single-shard check and returns the queue of its shard.
pub(crate) fn queue_for<'r>(routes: &'r Routes, spec: &mut CheckSpec<'_>) -> Result<&'r Queue, Failure> {
    resolve(routes, spec)?;
    let shard = match spec.limits.first() {
        Some(first) if !spans_shards(routes, spec) => routes.shard_of(first.key.as_bytes()),
        Some(_) => return Err(Failure::StaleRoute(Error::new(ErrorKind::Unavailable, KEYS_SPLIT))),
        None => return Err(Failure::Final(Error::invalid("a check must have at least one limit"))),
    };
    let queue = routes.queue(shard).map(|queue| &**queue);
    queue.ok_or_else(|| {
        Failure::Final(Error::new(ErrorKind::Protocol, "the topology assigns the key to a shard that it does not list"))
    })
}

fn resolve(routes: &Routes, spec: &mut CheckSpec<'_>) -> Result<(), Failure> {
    spec.resolve(&routes.policies).map_err(|name| Failure::StaleRoute(unknown_policy(routes, name)))
}

fn unknown_policy(routes: &Routes, name: &str) -> Error {
    let names = || routes.policies.set.iter().map(|policy| policy.name.as_str());
    let near = names().min_by_key(|other| distance(name, other)).filter(|other| distance(name, other) <= 2);
    let hint = match near {
        Some(near) => format!("did you mean {near:?}?"),
        None => "list the existing policies, or apply this one first".to_owned(),
    };
    let text = format!("policy {name:?} does not exist in policy set {}; {hint}", routes.policies.set.version());
    Error::new(ErrorKind::UnknownPolicy, text)
}

/// Approximates the edit distance: the length of the longer name without the common prefix and suffix. That is enough
/// to detect a typo.
fn distance(a: &str, b: &str) -> usize {
    let prefix = a.bytes().zip(b.bytes()).take_while(|(x, y)| x == y).count();
    let (a, b) = (&a.as_bytes()[prefix..], &b.as_bytes()[prefix..]);
    let suffix = a.iter().rev().zip(b.iter().rev()).take_while(|(x, y)| x == y).count();
    a.len().max(b.len()) - suffix
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typo_is_closer_than_an_unrelated_name() {
        assert!(distance("per-user", "per-usr") <= 2 && distance("per-user", "per-user") == 0);
        assert!(distance("per-user", "tenant") > 2);
    }
}
