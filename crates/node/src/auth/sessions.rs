//! Binds sessions to principals without storing their owners.
//!
//! A shard numbers its sessions consecutively. A principal sees each number encrypted under a key of its own, which
//! every node derives from a cluster secret and the principal's name. Another principal's session ID, whether stolen or
//! guessed, therefore decrypts to an arbitrary 64-bit number, and the shard knows no such session.

use siphasher::sip::SipHasher13;

use super::secret::sign;
use crate::control::ControlState;

/// Four Feistel rounds of a pseudorandom function give a strong pseudorandom permutation (Luby and Rackoff).
const ROUNDS: u8 = 4;

/// A keyed permutation of session IDs. It keeps 0, which means "no session".
#[derive(Clone, Copy)]
pub(crate) struct SessionCipher(SipHasher13);

impl std::fmt::Debug for SessionCipher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SessionCipher")
    }
}

impl SessionCipher {
    pub(super) fn new(state: &ControlState, principal: &str) -> SessionCipher {
        let mac = sign(state, "session", principal.as_bytes());
        SessionCipher(SipHasher13::new_with_key(&std::array::from_fn(|at| mac[at])))
    }

    /// Returns the ID under which the principal knows the shard's session `id`.
    pub(crate) fn encrypt(&self, id: u64) -> u64 {
        skipping_zero(id, |id| self.feistel(id, 0..ROUNDS))
    }

    /// Returns the shard's ID of the session that the principal knows as `id`.
    pub(crate) fn decrypt(&self, id: u64) -> u64 {
        skipping_zero(id, |id| self.feistel(id, (0..ROUNDS).rev()))
    }

    fn feistel(&self, block: u64, rounds: impl Iterator<Item = u8>) -> u64 {
        let (mut left, mut right) = ((block >> 32) as u32, block as u32);
        for round in rounds {
            let [a, b, c, d] = right.to_le_bytes();
            (left, right) = (right, left ^ self.0.hash(&[round, a, b, c, d]) as u32);
        }
        u64::from(right) << 32 | u64::from(left)
    }
}

/// Restricts a permutation to the nonzero numbers, by applying it again to a result of 0.
fn skipping_zero(id: u64, permute: impl Fn(u64) -> u64) -> u64 {
    if id == 0 {
        return 0;
    }
    match permute(id) {
        0 => permute(0),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::state::tests::sample_state;

    #[test]
    fn only_the_same_principal_gets_a_session_id_back() {
        let cipher = |name| SessionCipher::new(&sample_state(), name);
        let (a, a_elsewhere, b) = (cipher("token:a"), cipher("token:a"), cipher("cert:a"));
        let would_be_zero = a.feistel(0, (0..ROUNDS).rev());
        for id in (1..100).chain([u64::MAX, would_be_zero]) {
            let seen = a.encrypt(id);
            assert!(seen != 0 && seen != id && a_elsewhere.decrypt(seen) == id, "{id}");
            assert!(b.decrypt(seen) > 1 << 32 && b.decrypt(seen) != id, "{id}");
        }
        assert_eq!((a.encrypt(0), a.decrypt(0)), (0, 0));
    }
}
