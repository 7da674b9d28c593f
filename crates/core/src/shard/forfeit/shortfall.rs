//! The allowance that unused keys lack after forfeits, and the bound on it.

use crate::ids::PolicyId;
use crate::limit::{EffectiveLimit, ForfeitedFraction, State};
use crate::shard::Shard;
use crate::units::{Micros, Stamp};

/// The number of escrows that unused keys may be short of while a leader still opens their policy's escrow.
const MAX_OPEN_SHORTFALL: u64 = 2;

/// The allowance that a policy's unused keys in one shard are short of because of forfeits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ForfeitStatus {
    /// The units that an unused key without an override is short of. A key that was reset since has them back.
    pub units: u64,
    /// Under a policy with `caller_limit`, the part of each check's limit that counts as used, in parts per million. A
    /// reset does not return it.
    pub fraction_ppm: u32,
    /// The part that counts for this key. It can differ if the key has, or has had, a window of its own.
    pub key_fraction_ppm: u32,
    /// The time until such a key has fully recovered.
    pub recovers_after: Micros,
    /// Whether the leader keeps the policy's escrow closed, so that checks wait for their commit.
    pub suspends_escrow: bool,
}

impl Shard {
    /// Returns whether a leader may open the escrow of `policy` at `stamp`. It may not if the policy has none, or from
    /// version 4 on while forfeits have left its unused keys short of more
    /// than two escrows, or with nothing. So they are never short of more than three.
    pub fn may_open_escrow(&self, stamp: Stamp, policy: PolicyId) -> bool {
        let Some(at) = self.keys.installed.find(policy) else { return false };
        self.keys.installed.policy(at).has_escrow() && !self.is_escrow_suspended(at, self.time_at(stamp))
    }

    fn is_escrow_suspended(&self, at: usize, t: Stamp) -> bool {
        if crate::planted!(ForfeitsUnbounded) {
            return false;
        }
        if let Some((forfeited, ppm)) =
            self.keys.installed.forfeited(at, t).zip(self.keys.installed.policy(at).caller_escrow_ppm())
            && (forfeited.is_all_at(t) || u64::from(forfeited.ppm) > MAX_OPEN_SHORTFALL * u64::from(ppm))
        {
            return true;
        }
        let default = self.keys.installed.default_state(at).at(t);
        if !self.keys.has_shares() || *default == State::NEW {
            return false;
        }
        let status = default.status(&self.keys.installed.policy(at).algorithm, t);
        let most = self.keys.installed.policy(at).escrow_units().saturating_mul(MAX_OPEN_SHORTFALL);
        status.remaining == 0 || status.limit - status.remaining > most
    }

    pub(in crate::shard) fn forfeit_status(
        &self,
        at: usize,
        of_key: ForfeitedFraction,
        t: Stamp,
    ) -> Option<ForfeitStatus> {
        let forfeited = self.keys.installed.forfeited(at, t);
        let unused = EffectiveLimit { forfeited, ..EffectiveLimit::of(self.keys.installed.policy(at), None) };
        let status = unused.status(self.keys.installed.default_state(at).at(t), t);
        let shown = if of_key.ppm > 0 { Some(&of_key) } else { forfeited };
        (status.remaining < status.limit || shown.is_some()).then(|| ForfeitStatus {
            units: status.limit - status.remaining,
            fraction_ppm: forfeited.map_or(0, |forfeited| forfeited.ppm),
            key_fraction_ppm: of_key.ppm,
            recovers_after: shown.map_or(status.reset_after, |it| status.reset_after.max(Micros(it.until.0 - t.0))),
            suspends_escrow: self.keys.installed.policy(at).has_escrow() && self.is_escrow_suspended(at, t),
        })
    }
}
