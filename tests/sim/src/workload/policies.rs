//! The policies that the workload uses, and the sequence of changes that the operator makes to them.

use quorate_core::{Algorithm, Micros, Mode, OnFull, OnUnavailable, Policy, PolicySet, Rate};
use quorate_proto::convert::policy_to_wire;
use quorate_proto::v1;

/// The policy whose keys are unique to one call, so that the checkers can find that call in the log.
pub const TAGS: &str = "tags";
/// The policy whose mode cycles through shadow, enforce and disabled.
pub const SHADOW: &str = "shadow";
/// The fixed-window policy, which fails open if the cluster is unavailable.
pub const FAIL_OPEN: &str = "window";
/// The token-bucket policy. If the cluster is unavailable, each client enforces a local share of it.
pub const LOCAL_SHARE: &str = "bucket";
/// The leaky-bucket policy.
pub const LEAKY: &str = "leaky";
/// The policies that random calls choose from: one per algorithm, and the shadow policy last.
pub(super) const POLICIES: [&str; 6] = [FAIL_OPEN, "log", "counter", LOCAL_SHARE, LEAKY, SHADOW];
/// The successive settings of [`LOCAL_SHARE`], as `(capacity, (refill units, refill seconds))`.
///
/// The capacity never drops while the rate stays the same. In the reference model, refunding an earlier charge could
/// then refill the bucket, which would look as if a client had granted more than its share.
const BUCKETS: [(u64, (u64, i64)); 4] = [(8, (4, 1)), (14, (4, 1)), (20, (4, 1)), (5, (9, 2))];
/// The policy that is repeatedly added and removed. A check names no other policy with it, because a check that is
/// rejected for an unknown policy is sent again and so appears in the log twice.
pub(super) const TRANSIENT: &str = "guest";

fn secs(seconds: i64) -> Micros {
    Micros(seconds * 1_000_000)
}

fn rate((units, seconds): (u64, i64)) -> Rate {
    Rate { units, period: secs(seconds) }
}

/// Returns a client's local share (one half) of [`LOCAL_SHARE`], given the share's capacity. Returns `None` if no
/// setting of the policy has such a share.
pub fn share(capacity: u64) -> Option<Algorithm> {
    let (_, (units, seconds)) = *BUCKETS.iter().find(|(whole, _)| whole / 2 == capacity)?;
    Some(Algorithm::TokenBucket { capacity, refill: rate((units, 2 * seconds)) })
}

/// Returns the policy set after `changes` changes. The policies take turns: each change alters one policy's parameters
/// or mode, or adds or removes the transient policy.
pub fn policies(changes: usize) -> Vec<Policy> {
    let turns = |offset: usize| (changes + offset) / (POLICIES.len() + 1);

    let (limit, seconds) = [(12, 4), (9, 3), (14, 5)][turns(0) % 3];
    let mut window = Policy::new(FAIL_OPEN, Algorithm::FixedWindow { limit, window: secs(seconds) });
    window.on_unavailable = OnUnavailable::FailOpen;
    let (limit, seconds) = [(9, 3), (9, 5), (6, 2)][turns(1) % 3];
    let log = Policy::new("log", Algorithm::SlidingLog { limit, window: secs(seconds) });
    let (limit, seconds) = [(12, 4), (12, 3), (8, 5)][turns(2) % 3];
    let mut counter = Policy::new("counter", Algorithm::SlidingCounter { limit, window: secs(seconds) });
    let (capacity, refill) = BUCKETS[turns(3) % BUCKETS.len()];
    let mut bucket = Policy::new(LOCAL_SHARE, Algorithm::TokenBucket { capacity, refill: rate(refill) });
    bucket.on_unavailable = OnUnavailable::Local { share_ppm: Some(500_000) };
    // The other policies reject new keys if the table is full.
    (counter.on_full, bucket.on_full) = (OnFull::Evict, OnFull::Evict);
    let (queue, drain) = [(5, (3, 1)), (5, (7, 2)), (8, (3, 1))][turns(4) % 3];
    let leaky = Policy::new(LEAKY, Algorithm::LeakyBucket { queue, rate: rate(drain) });
    let mut shadow = Policy::new(SHADOW, Algorithm::TokenBucket { capacity: 5, refill: rate((3, 1)) });
    shadow.mode = [Mode::Shadow, Mode::Enforce, Mode::Disabled][turns(5) % 3];
    let transient = Policy::new(TRANSIENT, Algorithm::FixedWindow { limit: 4, window: secs(3) });
    let tags = Policy::new(TAGS, Algorithm::FixedWindow { limit: 1_000, window: secs(366 * 24 * 3600) });

    let transient = (turns(6) % 2 == 0).then_some(transient);
    [window, log, counter, bucket, leaky, shadow, tags].into_iter().chain(transient).collect()
}

/// Returns whether `set` equals one of the sets that [`policies`] returns, ignoring policy IDs.
pub fn is_applied(set: &PolicySet) -> bool {
    let has =
        |requested: &Policy| set.policies.iter().any(|policy| *policy == Policy { id: policy.id, ..requested.clone() });
    // Each policy cycles through 2, 3 or 4 settings, so the sequence repeats after 12 rounds.
    (0..12 * (POLICIES.len() + 1)).map(policies).any(|all| all.len() == set.policies.len() && all.iter().all(has))
}

/// Returns the request that applies the policy set after `changes` changes and removes all other policies.
pub fn apply_request(changes: usize) -> v1::PolicyApplyRequest {
    let policies = policies(changes).iter().map(policy_to_wire).collect();
    v1::PolicyApplyRequest { policies, prune: true, ..v1::PolicyApplyRequest::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_bucket_setting_has_distinct_share_capacity() {
        let first = |capacity: u64| BUCKETS.iter().position(|(other, _)| other / 2 == capacity / 2);
        assert_eq!(BUCKETS.map(|(capacity, _)| first(capacity)), [0, 1, 2, 3].map(Some));
    }

    #[test]
    fn bucket_capacity_never_drops_at_same_rate() {
        let mut turns = BUCKETS.iter().zip(BUCKETS.iter().cycle().skip(1));
        assert!(turns.all(|((before, old_rate), (after, new_rate))| after >= before || old_rate != new_rate));
    }
}
