//! The key type of the table.

use crate::command::Charge;
use crate::ids::PolicyId;
use crate::key::Fingerprint;

/// A table key: a fingerprint and a policy. Keys sort by table hash first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Key {
    pub(crate) fingerprint: Fingerprint,
    pub(crate) policy: PolicyId,
}

impl Key {
    /// Returns the key that `charge` was made to.
    pub(crate) fn of(charge: &Charge) -> Key {
        Key { fingerprint: charge.key, policy: charge.policy }
    }

    /// Returns the next key in sort order, or the same key if it is the greatest.
    pub(crate) fn next(self) -> Key {
        let Key { fingerprint: Fingerprint { table, ring }, policy } = self;
        let key = |table, ring, policy| Key { fingerprint: Fingerprint { table, ring }, policy: PolicyId(policy) };
        if let Some(policy) = policy.0.checked_add(1) {
            return key(table, ring, policy);
        }
        match (ring.checked_add(1), table.checked_add(1)) {
            (Some(ring), _) => key(table, ring, 0),
            (None, Some(table)) => key(table, 0, 0),
            (None, None) => self,
        }
    }
}
