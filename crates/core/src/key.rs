//! Hashing of key text into fingerprints.
//!
//! The state and the log identify a key by two keyed 64-bit hashes, never by its text. The *ring* hash covers the key's
//! route, uses a secret that clients also know, and selects the shard. The *table* hash covers the policy ID and the
//! key, and uses a secret known only to nodes, so that outsiders cannot craft colliding keys. Both are SipHash-1-3 and
//! must never change: a different function or byte order would relocate every key.

use std::fmt;
use std::hash::Hasher;

use siphasher::sip::SipHasher13;

use crate::ids::PolicyId;

/// The identity of a (policy, key) pair in the table and the log: two keyed 64-bit hashes.
///
/// ```
/// use quorate_core::{Fingerprint, PolicyId, RingSecret, TableSecret};
/// let (ring, table) = (RingSecret([1; 16]), TableSecret([2; 16]));
/// let alice = Fingerprint::new(&ring, &table, PolicyId(1), b"{acme}alice");
/// let bob = Fingerprint::new(&ring, &table, PolicyId(1), b"{acme}bob");
/// assert_eq!(alice.ring, bob.ring); // the same route, so the same shard
/// assert_ne!(alice.table, bob.table);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Fingerprint {
    /// The hash of the policy ID and key under the table secret. Determines the key's order and location in the table.
    pub table: u64,
    /// The hash of the key's route under the ring secret. Determines the key's shard.
    pub ring: u64,
}

impl Fingerprint {
    /// Computes the fingerprint of `key` under `policy`.
    pub fn new(ring: &RingSecret, table: &TableSecret, policy: PolicyId, key: &[u8]) -> Self {
        Fingerprint { table: table.hash(policy, key), ring: ring.hash(key) }
    }
}

/// Returns the part of a key that selects its shard: the contents of the first `{…}` if not empty, otherwise the whole
/// key.
///
/// ```
/// use quorate_core::key::route;
/// assert_eq!(route(b"user:{acme}:1"), b"acme");
/// assert_eq!(route(b"user:{}:1"), b"user:{}:1");
/// assert_eq!(route(b"user:1"), b"user:1");
/// ```
pub fn route(key: &[u8]) -> &[u8] {
    // Most keys have no brace, and `contains` establishes that several times faster than `position`.
    if !key.contains(&b'{') {
        return key;
    }
    let Some(open) = key.iter().position(|&byte| byte == b'{') else { return key };
    let inside = &key[open + 1..];
    match inside.iter().position(|&byte| byte == b'}') {
        None | Some(0) => key,
        Some(close) => &inside[..close],
    }
}

/// The secret for hashing routes onto the ring. It is generated when the cluster is bootstrapped and shared with
/// clients.
///
/// ```
/// use quorate_core::RingSecret;
/// let secret = RingSecret([7; 16]);
/// assert_eq!(secret.hash(b"{acme}1"), secret.hash(b"{acme}2"));
/// ```
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct RingSecret(pub [u8; 16]);

impl RingSecret {
    /// Returns the ring hash of the key's route.
    pub fn hash(&self, key: &[u8]) -> u64 {
        SipHasher13::new_with_key(&self.0).hash(route(key))
    }
}

/// The secret for hashing keys into a shard's table. It is generated when the cluster is bootstrapped and known only to
/// nodes.
///
/// ```
/// use quorate_core::{PolicyId, TableSecret};
/// let secret = TableSecret([7; 16]);
/// assert_ne!(secret.hash(PolicyId(1), b"alice"), secret.hash(PolicyId(2), b"alice"));
/// ```
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct TableSecret(pub [u8; 16]);

impl TableSecret {
    /// Returns the table hash of `key` under `policy`.
    pub fn hash(&self, policy: PolicyId, key: &[u8]) -> u64 {
        let (mut hasher, mut joined) = (SipHasher13::new_with_key(&self.0), [0; 64]);
        // Hashing in one piece gives the same result, and is faster.
        if let Some(joined) = joined.get_mut(..4 + key.len()) {
            joined[..4].copy_from_slice(&policy.0.to_le_bytes());
            joined[4..].copy_from_slice(key);
            return hasher.hash(joined);
        }
        hasher.write(&policy.0.to_le_bytes());
        hasher.write(key);
        hasher.finish()
    }
}

impl fmt::Debug for RingSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RingSecret(…)")
    }
}

impl fmt::Debug for TableSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TableSecret(…)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routes_follow_the_redis_cluster_rule() {
        for (key, expected) in [
            ("", ""),
            ("{}", "{}"),
            ("{a}", "a"),
            ("x{a}y{b}", "a"),
            ("{}{a}", "{}{a}"),
            ("{{a}}", "{a"),
            ("a}b{c}", "c"),
            ("a{b", "a{b"),
        ] {
            assert_eq!(route(key.as_bytes()), expected.as_bytes(), "{key}");
        }
    }

    #[test]
    fn table_hash_covers_the_policy_and_then_the_key_at_any_length() {
        let bytes: Vec<u8> = (1..=200).collect();
        for length in 4..bytes.len() {
            let expected = SipHasher13::new_with_key(&[7; 16]).hash(&bytes[..length]);
            assert_eq!(TableSecret([7; 16]).hash(PolicyId(0x0403_0201), &bytes[4..length]), expected, "{length}");
        }
    }

    #[test]
    fn fingerprint_hashes_never_change() {
        let key = std::array::from_fn(|i| i as u8);
        let fingerprint = Fingerprint::new(&RingSecret(key), &TableSecret(key), PolicyId(1), b"alice");
        assert_eq!(
            format!("{:016x} {:016x}", fingerprint.table, fingerprint.ring),
            "880c2cff8ddec1a2 cbfb4a035000f64a"
        );
    }

    #[test]
    fn debug_output_hides_secrets() {
        assert_eq!(format!("{:?} {:?}", RingSecret([1; 16]), TableSecret([1; 16])), "RingSecret(…) TableSecret(…)");
    }
}
