//! The parts of a [`LimitAnswer`] that are packed into its `mark`, because that type cannot gain fields.
//!
//! ```text
//! complement of a negative mark = 0:4 bits  balance:56  has balance:1  reason:3  used:64
//! ```
//!
//! The wire protocol sends a reason separately. Under a policy with credits, every answer has a mark, and only those that may have taken credits have a balance.

use super::{Decision, LimitAnswer};
use crate::units::Micros;

const REASON_SHIFT: u32 = 64;
const REASON_MASK: i128 = 7 << REASON_SHIFT;
const HAS_BALANCE: i128 = 1 << 67;
const BALANCE_SHIFT: u32 = 68;
const MAX_BALANCE: i64 = (1 << 55) - 1;

/// The reasons that do not follow from an answer's other fields, by their codes.
const STATED: [Option<DenialReason>; 4] =
    [None, Some(DenialReason::Block), Some(DenialReason::Floor), Some(DenialReason::Reserved)];

/// The reason why a limit denies a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum DenialReason {
    /// Fewer units remain than the check costs.
    Limit,
    /// The cost would leave less than the check's floor.
    Floor,
    /// The key is blocked.
    Block,
    /// The cost can never be granted.
    Cost,
    /// More credits would lift the denial.
    Credits,
    /// Open reservations hold the units of a token bucket.
    Reserved,
}

impl DenialReason {
    /// Returns the reason's name in the APIs, which is the variant's in lowercase.
    pub fn name(self) -> &'static str {
        match self {
            Self::Limit => "limit",
            Self::Floor => "floor",
            Self::Block => "block",
            Self::Cost => "cost",
            Self::Credits => "credits",
            Self::Reserved => "reserved",
        }
    }

    /// Returns the reason with this [`name`](Self::name).
    pub fn from_name(name: &str) -> Option<DenialReason> {
        let all = [Self::Limit, Self::Floor, Self::Block, Self::Cost, Self::Credits, Self::Reserved];
        all.into_iter().find(|reason| reason.name() == name)
    }
}

/// Returns false if the answer with `mark` shows that its charge took no credits.
pub(crate) fn may_have_taken_credits(mark: Option<i128>) -> bool {
    mark.is_none_or(|mark| !mark & HAS_BALANCE != 0)
}

impl LimitAnswer {
    /// Returns the units that count after the decision, rounded up, even past the limit. It is meaningful only if the
    /// algorithm [reports it](crate::AlgorithmDef::reports_used). Below shard version 4 it is `limit - remaining`.
    ///
    /// ```
    /// use quorate_core::LimitAnswer;
    /// assert_eq!(LimitAnswer { limit: 5, remaining: 1, ..Default::default() }.used(), 4);
    /// assert_eq!(LimitAnswer { limit: 5, remaining: 0, ..Default::default() }.with_used(8).used(), 8);
    /// ```
    pub fn used(&self) -> u64 {
        match self.mark.map(Mark::decode) {
            Some(Mark::Used(used)) => used,
            _ => self.limit.saturating_sub(self.remaining),
        }
    }

    /// Returns the answer of a window with these units [used](Self::used). Set `limit` and `remaining` first.
    #[must_use]
    pub fn with_used(self, used: u64) -> LimitAnswer {
        LimitAnswer { mark: self.mark_for(used), ..self }
    }

    /// Returns the key's balance after the decision, which is negative under a debt. It is `None` unless the policy has
    /// `credits` and is enforced for the key.
    pub fn credits(&self) -> Option<i64> {
        let bits = self.bits();
        // The second shift extends the sign.
        (bits & HAS_BALANCE != 0).then_some(((bits >> BALANCE_SHIFT) as i64) << 8 >> 8)
    }

    /// Returns why this limit denies, or `None` if it allows. Below shard version 6, that is always the limit or the cost.
    pub fn reason(&self) -> Option<DenialReason> {
        if self.allowed {
            return None;
        }
        Some(match self.stated_reason() {
            Some(DenialReason::Block) => DenialReason::Block,
            _ if self.credits().is_some() => DenialReason::Credits,
            Some(stated) => stated,
            None if self.retry_after.is_none() => DenialReason::Cost,
            None => DenialReason::Limit,
        })
    }

    #[doc(hidden)]
    pub fn set_credits(&mut self, balance: i64) {
        let balance = (balance.clamp(-MAX_BALANCE, MAX_BALANCE) as u64) << 8 >> 8;
        let others = self.bits() & (HAS_BALANCE - 1);
        self.mark = Some(!(i128::from(balance) << BALANCE_SHIFT | HAS_BALANCE | others));
    }

    #[doc(hidden)]
    pub fn stated_reason(&self) -> Option<DenialReason> {
        STATED.get(((self.bits() & REASON_MASK) >> REASON_SHIFT) as usize).copied().flatten()
    }

    /// Sets a block, a floor or reservations as the reason of a denial. Anything else removes it.
    #[doc(hidden)]
    pub fn set_stated_reason(&mut self, reason: Option<DenialReason>) {
        let code = STATED.iter().position(|stated| *stated == reason).unwrap_or(0);
        let bits = self.bits() & !REASON_MASK | (code as i128) << REASON_SHIFT;
        self.mark = match u64::try_from(bits) {
            Ok(used) if !self.charged => self.mark_for(used),
            _ => Some(!bits),
        };
    }

    fn bits(&self) -> i128 {
        self.mark.filter(|mark| *mark < 0).map_or_else(|| self.used().into(), |mark| !mark)
    }

    pub(crate) fn mark_for(&self, used: u64) -> Option<i128> {
        (used != self.limit.saturating_sub(self.remaining)).then(|| Mark::Used(used).encode())
    }
}

/// The meaning of a [`LimitAnswer::mark`].
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mark {
    /// The time at which a leaky bucket's queue drains, in 1/R microseconds. It is never negative.
    Drains(i128),
    /// The units that count in a window. They are stored as their bitwise complement.
    Used(u64),
}

impl Mark {
    /// ```
    /// use quorate_core::Mark;
    /// assert_eq!([0, -1, -9].map(Mark::decode), [Mark::Drains(0), Mark::Used(0), Mark::Used(8)]);
    /// ```
    pub fn decode(mark: i128) -> Mark {
        if mark < 0 { Mark::Used(!mark as u64) } else { Mark::Drains(mark) }
    }

    pub(crate) fn encode(self) -> i128 {
        match self {
            Mark::Drains(time) => time,
            Mark::Used(used) => !i128::from(used),
        }
    }
}

impl Decision {
    /// Returns the units that a negative adjustment with this answer has given back. It is `None` below shard version 7, and
    /// means nothing for other commands.
    #[doc(hidden)]
    pub fn given_back(&self) -> Option<u64> {
        // An adjustment has no delay, and every encoding of a decision has the field.
        self.delay.map(|units| units.0.unsigned_abs())
    }

    pub(crate) fn set_given_back(&mut self, units: u64) {
        self.delay = Some(Micros(units as i64));
        self.limits.iter_mut().for_each(|limit| limit.delay = self.delay);
    }
}
