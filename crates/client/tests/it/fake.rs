//! The fake cluster as this crate's own tests use it: with protocol auditing, a standard set of policies, and tokio's
//! clock.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use quorate_client::testing::nodes::Setup;
pub(crate) use quorate_client::testing::nodes::{FrameOutcome, Nodes, address};
use quorate_client::wire::Wire;
use quorate_client::{Client, Error, limit};
use quorate_core::{AlgorithmDef, Answer, Micros, PolicyDef, Rate};
use quorate_proto::v1;

/// The fake nodes. A protocol violation fails the test at the next call of `frames` or `used`, or when the last clone
/// is dropped.
#[derive(Clone)]
pub(crate) struct Fake {
    nodes: Nodes,
    _violation_check: Arc<ViolationCheck>,
}

/// Asserts on drop that the client never violated the protocol.
struct ViolationCheck(Nodes);

impl Deref for Fake {
    type Target = Nodes;

    fn deref(&self) -> &Nodes {
        &self.nodes
    }
}

impl Drop for ViolationCheck {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            assert_eq!(self.0.violations(), Vec::<String>::new());
        }
    }
}

/// Returns the standard policies: one for each algorithm and mode that the tests use.
pub(crate) fn policies() -> Vec<PolicyDef> {
    let year = Micros(366 * 24 * 3_600 * 1_000_000);
    let mut all = vec![
        PolicyDef::new("ten", AlgorithmDef::FixedWindow { limit: 10, window: year }),
        PolicyDef::new("plenty", AlgorithmDef::FixedWindow { limit: 1_000_000_000, window: year }),
        PolicyDef::new(
            "bucket",
            AlgorithmDef::TokenBucket { capacity: 10, refill: Rate { units: 1, period: Micros(1_000_000) } },
        ),
        PolicyDef::new(
            "paced",
            AlgorithmDef::LeakyBucket { queue: 5, rate: Rate { units: 1, period: Micros(1_000_000) } },
        ),
        PolicyDef::new("shadowed", AlgorithmDef::FixedWindow { limit: 1, window: year }),
        PolicyDef::new("off", AlgorithmDef::FixedWindow { limit: 1, window: year }),
    ];
    all[4].mode = quorate_core::Mode::Shadow;
    all[5].mode = quorate_core::Mode::Disabled;
    all
}

/// Returns a policy with this fallback.
pub(crate) fn with_fallback(name: &str, algorithm: AlgorithmDef, fallback: quorate_core::OnUnavailable) -> PolicyDef {
    let mut policy = PolicyDef::new(name, algorithm);
    policy.on_unavailable = fallback;
    policy
}

impl Fake {
    /// Creates three nodes with this many shards, whose leaders are assigned round-robin.
    pub(crate) fn new(shards: u32) -> Fake {
        let nodes = Nodes::new(Setup { shards, follows_tokio: true, audited: true });
        nodes.apply_defs(policies());
        Fake { _violation_check: Arc::new(ViolationCheck(nodes.clone())), nodes }
    }

    /// Like [`new`](Self::new), with the policies of a policy file instead of the standard ones.
    pub(crate) fn with_toml(shards: u32, policies: &str) -> Fake {
        let fake = Fake::new(shards);
        fake.apply_toml(policies);
        fake
    }

    /// Replaces all policies with those of a policy file.
    pub(crate) fn apply_toml(&self, policies: &str) {
        self.apply_defs(quorate_core::policy::file::parse_file(policies, "policies").unwrap().defs);
    }

    pub(crate) async fn connect(&self) -> Client {
        self.builder().connect_over(self.wire(), 1).await.unwrap()
    }

    pub(crate) fn builder(&self) -> quorate_client::ClientBuilder {
        Client::builder().endpoints(Nodes::endpoints()).deadline(Duration::from_secs(1))
    }

    pub(crate) fn wire(&self) -> Arc<dyn Wire> {
        Arc::new(self.nodes.clone())
    }

    /// Returns every frame received so far.
    pub(crate) fn frames(&self) -> Vec<v1::Frame> {
        assert_eq!(self.violations(), Vec::<String>::new());
        self.nodes.frames()
    }

    /// Returns the units of the limit that the key has used, according to its shard.
    pub(crate) fn used(&self, policy: &str, key: &str) -> u64 {
        assert_eq!(self.violations(), Vec::<String>::new());
        let decision = self.peek(policy, key).unwrap();
        decision.limits[0].limit - decision.limits[0].remaining
    }

    /// Returns two keys that belong to different shards.
    pub(crate) fn keys_on_different_shards(&self) -> (String, String) {
        let mut keys = (0..).map(|i| format!("apart{i}"));
        let one = keys.next().unwrap();
        let other = keys.find(|key| self.shard_of(key) != self.shard_of(&one)).unwrap();
        (one, other)
    }

    /// Asserts that a single-shard decision equals the state machine's decision at the log position in its receipt.
    pub(crate) fn assert_matches_log(&self, decision: &quorate_client::Decision) {
        let Some(Answer::Decision(core)) = self.decided(&decision.receipt) else { panic!("{decision:?}") };
        assert_eq!((decision.allowed, decision.policy_version), (core.allowed, core.version));
        assert_eq!(decision.retry_after, core.retry_after.map(micros));
        assert_eq!(decision.delay, core.delay.map(micros));
        assert_eq!(decision.limits.len(), core.limits.len());
        for (ours, theirs) in decision.limits.iter().zip(&core.limits) {
            assert_eq!((ours.allowed, ours.charged, ours.shadow), (theirs.allowed, theirs.charged, theirs.shadow));
            assert_eq!((ours.limit, ours.remaining, ours.cost), (theirs.limit, theirs.remaining, theirs.cost.get()));
            assert_eq!(
                (ours.retry_after, ours.reset_after),
                (theirs.retry_after.map(micros), micros(theirs.reset_after))
            );
        }
    }
}

fn micros(span: Micros) -> Duration {
    Duration::from_micros(span.0 as u64)
}

/// Asserts that `ask` yields to the scheduler: calling it in a loop on a single-threaded runtime must let another task
/// run.
pub(crate) async fn assert_yields(mut ask: impl AsyncFnMut()) {
    let turn = tokio::spawn(async {});
    for _ in 0..100_000 {
        if turn.is_finished() {
            return;
        }
        ask().await;
    }
    panic!("the other task never ran");
}

/// Checks one unit under the `plenty` policy, and returns whether it was granted.
pub(crate) async fn check_one(client: &Client, key: &str) -> Result<bool, Error> {
    client.check_all([limit("plenty", key)]).await.map(|decision| decision.allowed)
}
