//! `FakeCluster` and its builder: the public interface to the fake nodes.

use std::sync::Arc;
use std::time::Duration;

use quorate_core::PolicyDef;
use quorate_core::caps::{PLAN_LIMITS, POLICIES};
use quorate_core::policy::file as policy_file;
use quorate_proto::convert::keys::check_plan_removal;
use quorate_proto::v1;

use super::fake_shard::Forced;
use super::nodes::{Nodes, Setup};
use super::outcome::FrameOutcome;
use crate::admin::{Admin, Plan};
use crate::builder::ClientBuilder;
use crate::caps;
use crate::client::Client;
use crate::error::Error;
#[cfg(doc)]
use crate::error::ErrorKind;
use crate::time::to_micros;

/// An in-process cluster. See the [module documentation](super) for examples.
///
/// Its clock always starts at 2027-01-15 08:00:00 UTC, which is the start of every window whose length divides an hour.
/// Clones refer to the same cluster. The cluster must be created, and its clients used, inside a tokio runtime.
#[derive(Clone)]
pub struct FakeCluster {
    pub(super) nodes: Nodes,
    discards_credits: bool,
}

impl std::fmt::Debug for FakeCluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FakeCluster").field("now", &self.nodes.now()).finish_non_exhaustive()
    }
}

/// A builder for a [`FakeCluster`]. Created by [`FakeCluster::builder`].
///
/// ```
/// use quorate_client::testing::FakeCluster;
/// use quorate_client::{AlgorithmDef, Micros, PolicyDef};
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), quorate_client::Error> {
/// let login = PolicyDef::new("login", AlgorithmDef::FixedWindow { limit: 5, window: Micros(60_000_000) });
/// let cluster = FakeCluster::builder().policy_defs([login]).shards(1).build()?;
/// assert!(cluster.connect().await?.check("login", "alice").await?.allowed);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until `build` is called"]
pub struct FakeClusterBuilder {
    policies: Result<Vec<PolicyDef>, String>,
    shards: u32,
    follows_tokio: bool,
}

impl FakeClusterBuilder {
    /// Adds policies from text in the policy file format.
    pub fn toml(self, text: &str) -> Self {
        self.add(parse(text).map(|file| file.defs))
    }

    /// Adds policies. The cluster assigns their IDs. `escrow` has no effect, because the fake cluster never loses a grant.
    pub fn policy_defs(self, policies: impl IntoIterator<Item = PolicyDef>) -> Self {
        self.add(Ok(policies.into_iter().collect()))
    }

    pub(crate) fn add(self, more: Result<Vec<PolicyDef>, String>) -> Self {
        FakeClusterBuilder { policies: more.and_then(|more| Ok([self.policies?, more].concat())), ..self }
    }

    /// Sets the number of shards, from 1 to 4096. The default is 12.
    pub fn shards(mut self, shards: u32) -> Self {
        self.shards = shards;
        self
    }

    /// Makes the cluster's clock follow tokio's, for tests with paused time. It can still be advanced manually.
    pub fn follow_tokio_time(mut self) -> Self {
        self.follows_tokio = true;
        self
    }

    /// Creates the cluster.
    ///
    /// # Errors
    /// [`ErrorKind::Invalid`] if a policy or the number of shards is invalid. The message
    /// locates the problem.
    pub fn build(self) -> Result<FakeCluster, Error> {
        let policies = self.policies.map_err(Error::invalid)?;
        if !(1..=caps::SHARDS as u32).contains(&self.shards) {
            return Err(Error::invalid(format!("cannot create {} shards; use 1 to {}", self.shards, caps::SHARDS)));
        }
        let policies = validated(policies)?;
        let setup = Setup { shards: self.shards, follows_tokio: self.follows_tokio, audited: false };
        let cluster = FakeCluster { nodes: Nodes::new(setup), discards_credits: false };
        cluster.nodes.apply_defs(policies);
        Ok(cluster)
    }
}

fn lines(problems: &[policy_file::Problem]) -> String {
    problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")
}

fn parse(text: &str) -> Result<policy_file::PolicyFile, String> {
    match policy_file::parse_file(text, "policies").map_err(|problems| lines(&problems))? {
        file if file.overrides.is_empty() => Ok(file),
        file => Err(format!("policies:{}: overrides would be lost here; call `set_override`", file.overrides[0].line)),
    }
}

/// Validates all policies of a cluster, and fills in their defaults.
fn validated(mut policies: Vec<PolicyDef>) -> Result<Vec<PolicyDef>, Error> {
    let plan_limits = policies.iter().map(|policy| policy.plans.len()).sum();
    for (count, max, noun) in [(policies.len(), POLICIES, "policies"), (plan_limits, PLAN_LIMITS, "limits of plans")] {
        if count > max {
            return Err(Error::invalid(format!("there would be {count} {noun}, but a cluster has at most {max}")));
        }
    }
    for policy in &mut policies {
        let completed = policy.clone().with_retention();
        *policy = completed.map_err(|problem| Error::invalid(format!("policy {:?}: {problem}", policy.name)))?;
    }
    for (at, policy) in policies.iter().enumerate() {
        if policies.iter().take(at).any(|other| other.name == policy.name) {
            return Err(Error::invalid(format!("two policies are named {:?}; names must be unique", policy.name)));
        }
    }
    Ok(policies)
}

impl FakeCluster {
    /// Returns a builder with the default settings.
    pub fn builder() -> FakeClusterBuilder {
        FakeClusterBuilder { policies: Ok(Vec::new()), shards: 12, follows_tokio: false }
    }

    /// Creates a cluster with a manual clock, from text in the policy file format.
    ///
    /// # Errors
    /// Same as [`FakeClusterBuilder::build`].
    pub fn from_toml(text: &str) -> Result<FakeCluster, Error> {
        FakeCluster::builder().toml(text).build()
    }

    /// Connects a client with the defaults of [`Client::builder`], except for a deadline of one second.
    ///
    /// # Errors
    /// Fails like [`ClientBuilder::connect`] if the cluster is [unavailable](Self::set_unavailable).
    pub async fn connect(&self) -> Result<Client, Error> {
        self.connect_with(Client::builder().deadline(caps::TEST_DEADLINE)).await
    }

    /// Connects a client with custom settings. The builder does not need endpoints.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use quorate_client::{Client, testing::FakeCluster};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), quorate_client::Error> {
    /// # let cluster = FakeCluster::from_toml("")?;
    /// let client = cluster.connect_with(Client::builder().deadline(Duration::from_millis(50))).await?;
    /// # drop(client); Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Same as [`ClientBuilder::connect`].
    pub async fn connect_with(&self, builder: ClientBuilder) -> Result<Client, Error> {
        builder
            .endpoints(Nodes::endpoints())
            .fake(self.nodes.clone())
            .connect_over(Arc::new(self.nodes.clone()), 1)
            .await
    }

    /// Like [`connect_with`](Self::connect_with), but the client [connects in the
    /// background](ClientBuilder::connect_lazily). Use it to test a service that starts during an outage.
    ///
    /// # Errors
    /// Same as [`ClientBuilder::connect_lazily`].
    pub fn connect_lazily_with(&self, builder: ClientBuilder) -> Result<Client, Error> {
        builder.endpoints(Nodes::endpoints()).fake(self.nodes.clone()).start(Arc::new(self.nodes.clone()), None, 1)
    }

    /// Returns an [`Admin`] for the code under test. Its calls get a real node's validation, and the injected faults.
    ///
    /// It serves the calls on overrides, plans, usage and credits, `unblock`, `explain` and `erase`, and reads the current
    /// policies. Any other call fails with [`ErrorKind::Unsupported`]. Credentials are not checked.
    ///
    /// ```
    /// # use quorate_client::{admin::NewOverride, testing::FakeCluster};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), quorate_client::Error> {
    /// let cluster = FakeCluster::from_toml("[[policy]]\nname = \"p\"\nalgorithm = \"fixed_window\"\nlimit = 9\nwindow = \"1h\"\n")?;
    /// cluster.admin().override_set(NewOverride::new("p", "acme").limit(90)).await?;
    /// assert_eq!(cluster.remaining("p", "acme"), Some(90));
    /// # Ok(()) }
    /// ```
    pub fn admin(&self) -> Admin {
        Admin::fake(Nodes::endpoints().collect(), self.nodes.clone())
    }

    /// Advances the cluster's clock, up to a total of 100 years. The clients' cached denials age with it, but their
    /// other timers do not. So a permit that is held gets no renewal meanwhile, and is lost after its `ttl`.
    pub fn advance(&self, by: Duration) {
        self.nodes.advance(by);
    }

    /// Adds policies and plans, or replaces those with the same names, like `quorate policy apply`. The change is
    /// enforced immediately. Clients learn of it a moment later, and a check of a new policy waits for that.
    ///
    /// # Errors
    /// [`ErrorKind::Invalid`] if a policy is invalid, or would
    /// [lose its balances](Self::discard_credits). The message locates the problem, and nothing is changed.
    pub fn apply_toml(&self, text: &str) -> Result<(), Error> {
        let merged = parse(text).map_err(Error::invalid)?.merged_with(self.nodes.policy_defs().as_slice(), "policies");
        self.apply_defs(merged.map_err(|problems| Error::invalid(lines(&problems)))?)
    }

    /// Like [`apply_toml`](Self::apply_toml), but takes [`PolicyDef`] values, each with all its plans.
    ///
    /// # Errors
    /// Same as [`apply_toml`](Self::apply_toml), and if a plan that has keys would be left in no policy.
    pub fn apply_defs(&self, policies: impl IntoIterator<Item = PolicyDef>) -> Result<(), Error> {
        let new: Vec<_> = policies.into_iter().collect();
        let mut all = self.nodes.policy_defs().as_slice().to_vec();
        all.retain(|old| new.iter().all(|new| new.name != old.name));
        all.extend(new);
        let all = validated(all)?;
        self.ensure_nothing_is_lost(&all)?;
        self.nodes.apply_defs(all);
        Ok(())
    }

    /// Fails if replacing the policies by `all` would remove a plan that has keys, or discard a balance.
    fn ensure_nothing_is_lost(&self, all: &[PolicyDef]) -> Result<(), Error> {
        for Plan { name, keys, scheduled_keys, .. } in self.nodes.direct(async |admin| admin.plan_list().await)? {
            if all.iter().flat_map(|policy| &policy.plans).all(|limit| limit.plan != name) {
                check_plan_removal(&v1::Plan { name, keys, scheduled_keys, ..Default::default() })
                    .map_err(|status| Error::invalid(status.message().to_owned()))?;
            }
        }
        let current = self.nodes.policy_defs();
        for PolicyDef { name, .. } in all.iter().filter(|new| !new.credits && !self.discards_credits) {
            let had_credits = current.named(name).is_some_and(|old| old.credits);
            let balances = || self.nodes.direct(async |admin| admin.credits_list(name, None, None).await);
            if had_credits && balances()?.items.iter().any(|key| key.balance != 0) {
                return Err(Error::invalid(format!(
                    "keys still have balances under policy {name:?}; nothing was changed: keep credits = true, or \
                     discard the balances with `discard_credits`"
                )));
            }
        }
        Ok(())
    }

    /// Returns a handle to the same cluster. If `discard` is true, a policy that is applied through it may lose `credits`
    /// while keys have balances.
    #[must_use]
    pub fn discard_credits(&self, discard: bool) -> FakeCluster {
        FakeCluster { nodes: self.nodes.clone(), discards_credits: discard }
    }

    /// Takes all nodes down, which breaks existing connections and refuses new ones, or brings them back up.
    pub fn set_unavailable(&self, unavailable: bool) {
        self.nodes.set_all_down(unavailable);
    }

    /// Removes the leader of every shard, as if the cluster had lost its quorum, or restores the leaders.
    pub fn set_leaderless(&self, leaderless: bool) {
        self.nodes.set_leaderless(leaderless);
    }

    /// Delays every response by this duration after its decision, on tokio's clock. Zero removes the delay.
    pub fn set_slow(&self, by: Duration) {
        self.nodes.set_slow(by);
    }

    /// Holds all further requests without deciding them, until [`release`](Self::release) is called.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use quorate_client::{ErrorKind, testing::FakeCluster};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), quorate_client::Error> {
    /// let cluster = FakeCluster::from_toml("[[policy]]\nname = \"p\"\nalgorithm = \"fixed_window\"\nlimit = 1\nwindow = \"1h\"\n")?;
    /// let client = cluster.connect().await?;
    /// cluster.hang();
    /// let late = client.check("p", "alice").deadline(Duration::from_millis(20)).await.unwrap_err();
    /// assert_eq!((late.kind(), cluster.asked("p", "alice")), (ErrorKind::Deadline, 0));
    /// cluster.release();
    /// # Ok(()) }
    /// ```
    pub fn hang(&self) {
        self.nodes.hold();
    }

    /// Decides the held requests in arrival order, and resumes normal operation.
    pub fn release(&self) {
        self.nodes.release();
    }

    /// Makes the cluster execute the next message but never answer it. The caller gets an error that [may have
    /// charged](Error::may_have_charged). Each call affects one more message.
    pub fn lose_next_answer(&self) {
        self.nodes.script_another(FrameOutcome::Swallowed);
    }

    /// Makes the cluster execute the next message and then break its connection. The client retries automatically and
    /// gets the original decision. Each call affects one more message.
    pub fn break_next_connection(&self) {
        self.nodes.script_another(FrameOutcome::BrokenAfter);
    }

    /// Denies every check of the policy regardless of its state, and charges nothing. A `retry_after` of `None` means
    /// that waiting cannot help. A policy in shadow mode reports the denial without denying the check.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use quorate_client::testing::FakeCluster;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), quorate_client::Error> {
    /// let cluster = FakeCluster::from_toml("[[policy]]\nname = \"p\"\nalgorithm = \"fixed_window\"\nlimit = 9\nwindow = \"1h\"\n")?;
    /// let client = cluster.connect().await?;
    /// cluster.deny("p", Some(Duration::from_secs(7)))?;
    /// assert_eq!(client.check("p", "alice").await?.retry_after, Some(Duration::from_secs(7)));
    /// cluster.decide("p")?;
    /// assert!(client.check("p", "bob").await?.allowed);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`ErrorKind::UnknownPolicy`] if the policy does not exist.
    pub fn deny(&self, policy: &str, retry_after: Option<Duration>) -> Result<(), Error> {
        self.force(policy, Some(Forced::Denial(retry_after.map(to_micros))))
    }

    /// Makes every check of the policy fail with [`TableFull`](crate::ErrorKind::TableFull) instead of getting a
    /// decision.
    ///
    /// # Errors
    /// [`ErrorKind::UnknownPolicy`] if the policy does not exist.
    pub fn fail(&self, policy: &str) -> Result<(), Error> {
        self.force(policy, Some(Forced::TableFull))
    }

    /// Undoes [`deny`](Self::deny) or [`fail`](Self::fail) for the policy. Clients may serve cached denials for up to
    /// another second of cluster time; skip it with [`advance`](Self::advance).
    ///
    /// # Errors
    /// [`ErrorKind::UnknownPolicy`] if the policy does not exist.
    pub fn decide(&self, policy: &str) -> Result<(), Error> {
        self.force(policy, None)
    }

    fn force(&self, policy: &str, how: Option<Forced>) -> Result<(), Error> {
        if self.nodes.force(policy, how) { Ok(()) } else { Err(Error::unknown_policy(policy)) }
    }

    /// Returns how many checks of this policy and key the cluster has decided. Denied peeks count too, because a peek
    /// can deny a multi-shard check. Checks that the client answered locally do not count; a lease's reservations do.
    pub fn asked(&self, policy: &str, key: &str) -> u64 {
        self.nodes.counters(policy, key).asked
    }

    /// Returns how many of the checks counted by [`asked`](Self::asked) this policy denied.
    pub fn denied(&self, policy: &str, key: &str) -> u64 {
        self.nodes.counters(policy, key).denied
    }

    /// Returns the total units charged to the key under the policy. Refunds are not subtracted.
    pub fn granted(&self, policy: &str, key: &str) -> u64 {
        self.nodes.counters(policy, key).granted
    }

    /// Returns the number of refunds and settlements for this policy and key.
    pub fn corrected(&self, policy: &str, key: &str) -> u64 {
        self.nodes.counters(policy, key).corrected
    }

    /// Returns how many of the policy's denials were [reported as false
    /// positives](crate::Client::report_false_positive).
    pub fn false_positives(&self, policy: &str) -> u64 {
        self.nodes.false_positives(policy)
    }

    /// Returns the units currently available to the key, or `None` if the policy does not exist or is disabled,
    /// or the key is unlimited.
    pub fn remaining(&self, policy: &str, key: &str) -> Option<u64> {
        Some(self.nodes.peek(policy, key)?.limits.first()?.remaining)
    }

    /// Returns whether two keys belong to the same shard, in which case a check of both is one atomic command.
    pub fn on_one_shard(&self, one: &str, other: &str) -> bool {
        self.nodes.shard_of(one) == self.nodes.shard_of(other)
    }
}
