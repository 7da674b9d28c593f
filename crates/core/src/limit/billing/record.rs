//! The usage record of a key under a policy with `record_usage`: its text, and the totals of its windows.
//!
//! ```text
//!  running ── its window ends ─► closing ── final_after passes ─► final ── keep_usage, or 400 later ones ─► dropped
//! ```
//!
//! A stored policy that lacks `keep_usage` keeps three totals, for 40 days.
//!
//! From shard version 5 on, a total that is not final knows the log positions of its charges. A correction therefore finds
//! its total by its receipt alone, wherever a change of the window has moved that total.

use std::sync::Arc;

use super::lots::{Format, Moment};
use super::wallet::{Return, Wallet};
use crate::caps;
use crate::digest::{Hash, Part};
use crate::ids::Position;
use crate::limit::State;
use crate::policy::PolicyDef;
use crate::units::Stamp;
use crate::version::ShardVersion;

/// The accounted size of a record without its name. It includes [`caps::INCLUDED_WINDOWS`].
const RECORD_BYTES: u64 = 192;
const COVER_BYTES: u64 = 32;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UsageRecord {
    /// The key's text.
    pub(crate) name: Arc<[u8]>,
    /// Oldest first, so the final ones precede those that are closing.
    pub(crate) ended: Vec<EndedWindow>,
    /// `None` until a shard of version 5 charges or changes the key.
    pub(crate) running: Option<Box<Running>>,
}

/// The facts about a running total besides its units, which are the key's usage.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Running {
    /// Empty while the total is 0.
    pub(crate) charges: Charges,
    /// The end of the previous window, before which this one cannot have started.
    pub(crate) not_before: Stamp,
    /// The total in the key's own window, while an override that has an end gives the usage another.
    pub(crate) aside: Option<State>,
    /// `None` if it would be empty.
    pub(crate) wallet: Option<Box<Wallet>>,
    /// The plan that the total named before the key's last change of plan. `None` while the total is 0.
    pub(crate) cover: Option<Box<Cover>>,
}

/// A plan or none, with the most units that the key could use under it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Cover {
    pub(crate) plan: Option<Arc<str>>,
    /// [`EndedWindow::UNLIMITED`] if the key was unlimited.
    pub(crate) limit: u64,
}

/// The log positions of the first and the last charge in a total. The default is empty.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Charges {
    pub(crate) first: Position,
    pub(crate) last: Position,
}

/// The total of one window, with a plan that covered it and the key's limit under that.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EndedWindow {
    pub(crate) start: Stamp,
    pub(crate) end: Stamp,
    pub(crate) used: u64,
    pub(crate) from_credits: u64,
    /// [`UNLIMITED`](Self::UNLIMITED) if the key was unlimited.
    pub(crate) limit: u64,
    pub(crate) plan: Option<Arc<str>>,
    /// `None` once the total is final.
    pub(crate) closing: Option<Box<Charges>>,
}

/// Returns the earlier of `due` and `at`.
#[inline]
pub(in crate::limit) fn earlier(due: Option<Stamp>, at: Stamp) -> Option<Stamp> {
    Some(due.map_or(at, |due| due.min(at)))
}

impl Charges {
    pub(in crate::limit) fn add(&mut self, position: Position) {
        if *self == Charges::default() {
            self.first = position;
        }
        self.last = position;
    }

    pub(in crate::limit) fn contains(&self, receipt: Position) -> bool {
        *self != Charges::default() && (self.first..=self.last).contains(&receipt)
    }

    pub(in crate::limit) fn hash(&self, hash: Hash) -> Hash {
        hash.word(self.first.index.0).word(self.first.place.into()).word(self.last.index.0).word(self.last.place.into())
    }
}

impl EndedWindow {
    pub(crate) const UNLIMITED: u64 = u64::MAX;

    pub(crate) fn limit(&self) -> Option<u64> {
        (self.limit != Self::UNLIMITED).then_some(self.limit)
    }

    /// Returns the time from which the total is no longer kept.
    pub(crate) fn expires_at(&self, policy: &PolicyDef) -> Stamp {
        Stamp(self.end.0 + policy.keep_usage.unwrap_or(caps::ENDED_WINDOW_TTL).0)
    }
}

impl UsageRecord {
    pub(crate) fn new(name: Arc<[u8]>) -> UsageRecord {
        UsageRecord { name, ended: Vec::new(), running: None }
    }

    pub(crate) fn bytes(&self) -> u64 {
        let windows = caps::ENDED_WINDOW_BYTES * self.ended.len().saturating_sub(caps::INCLUDED_WINDOWS) as u64;
        let cover = self.cover().map_or(0, |_| COVER_BYTES);
        RECORD_BYTES + self.name.len() as u64 + windows + cover + self.wallet().map_or(0, Wallet::bytes)
    }

    /// Returns the bytes that a charge must find space for, because ending its window cannot fail. Spending credits never
    /// fails for memory.
    pub(crate) fn growth(&self, version: ShardVersion) -> u64 {
        let can_drop = version.rules().yielding_totals && self.has_spare_total();
        if self.ended.len() > caps::INCLUDED_WINDOWS && self.wallet().is_none() && !can_drop {
            caps::ENDED_WINDOW_BYTES
        } else {
            0
        }
    }

    /// Returns whether only `keep_usage` keeps the oldest total, and dropping it would free memory.
    pub(crate) fn has_spare_total(&self) -> bool {
        self.ended.len() > caps::INCLUDED_WINDOWS && self.ended[caps::ENDED_WINDOWS].closing.is_none()
    }

    pub(crate) fn needs_version_7(&self) -> bool {
        self.wallet().is_some_and(|wallet| wallet.lots.format() == Format::Version7)
    }

    pub(crate) fn wallet(&self) -> Option<&Wallet> {
        self.running.as_ref()?.wallet.as_deref()
    }

    pub(crate) fn cover(&self) -> Option<&Cover> {
        self.running.as_ref()?.cover.as_deref()
    }

    pub(crate) fn needs_version_6(&self) -> bool {
        self.wallet().is_some()
            || self.ended.iter().any(|window| window.from_credits > 0)
            || self.ended.get(caps::ENDED_WINDOWS).is_some_and(|window| window.closing.is_none())
    }

    pub(crate) fn needs_version_5(&self) -> bool {
        self.running.is_some() || self.ended.iter().any(|window| window.closing.is_some())
    }

    /// Returns the digest of everything but the total that is set aside.
    pub(crate) fn digest(&self) -> u64 {
        let add = |hash: Hash, EndedWindow { start, end, used, from_credits, limit, plan, closing }: &EndedWindow| {
            let hash = hash.word(start.0 as u64).word(end.0 as u64).word(*used).word(*limit);
            let hash = if *from_credits > 0 { hash.word(*from_credits) } else { hash };
            let hash = hash.bytes(plan.as_deref().unwrap_or_default().as_bytes());
            closing.as_ref().map_or(hash, |charges| charges.hash(hash))
        };
        let hash = self.ended.iter().fold(Hash::of(Part::UsageRecord).bytes(&self.name), add);
        let hash = self.wallet().map_or(hash, |wallet| wallet.hash(hash));
        let hash = self
            .cover()
            .map_or(hash, |it| hash.word(it.limit).bytes(it.plan.as_deref().unwrap_or_default().as_bytes()));
        self.running.as_ref().map_or(hash, |it| it.charges.hash(hash.word(it.not_before.0 as u64))).end() as u64
    }

    pub(crate) fn aside(&self) -> Option<&State> {
        self.running.as_ref()?.aside.as_ref()
    }

    /// Ends the running total, which is that of `window`.
    pub(in crate::limit) fn close(&mut self, window: EndedWindow) {
        let mut charges = Charges::default();
        if let Some(running) = &mut self.running {
            debug_assert!(running.not_before <= window.start && window.start <= window.end, "a key's windows overlap");
            running.not_before = window.end;
            running.cover = None;
            charges = std::mem::take(&mut running.charges);
            if let Some(wallet) = &mut running.wallet {
                wallet.close(charges, window.end, false);
            }
        }
        if crate::planted!(ClosingTotalForgetsCharges) {
            charges.first = charges.last;
        }
        if window.used > 0 {
            self.ended.reserve_exact(1);
            self.ended.push(EndedWindow { closing: Some(Box::new(charges)), ..window });
        }
    }

    /// Follows a change of `keep_usage` or `credits` at `t`. Units that credits have paid for stay marked as such, so that they are not
    /// billed again. Those that were only owed become ordinary use.
    pub(crate) fn change_policy(&mut self, old: &PolicyDef, new: &PolicyDef, t: Stamp) {
        if old.keep_usage != new.keep_usage {
            self.ended.retain(|window| window.expires_at(old) > t);
        }
        if !new.credits
            && let Some(wallet) = self.running.as_mut().and_then(|running| running.wallet.as_mut())
        {
            wallet.discard(&mut self.ended, t);
        }
    }

    /// Drops what is no longer kept at `t`. Returns the time at which that, or [`finalize`](Self::finalize), next has an effect.
    #[inline]
    pub(in crate::limit) fn tidy(&mut self, policy: &PolicyDef, t: Stamp) -> Option<Stamp> {
        self.ended.retain(|window| window.expires_at(policy) > t);
        let mut due = None;
        if self.wallet().is_some() {
            self.tidy_wallet(policy, t);
            due = self.wallet().map(|wallet| wallet.due(policy.closing_time()));
        }
        if let Some(first) = self.ended.first() {
            due = earlier(due, first.expires_at(policy));
        }
        if let Some(closing) = self.ended.iter().find(|window| window.closing.is_some()) {
            due = earlier(due, closing.end.saturating_add(policy.closing_time()));
        }
        due
    }

    fn tidy_wallet(&mut self, policy: &PolicyDef, t: Stamp) {
        if let Some(running) = &mut self.running
            && let Some(wallet) = &mut running.wallet
        {
            wallet.tidy(&self.ended, policy.closing_time(), t);
            running.wallet.take_if(|wallet| wallet.is_empty());
        }
    }

    /// Makes the windows final whose closing time is over at `t`, and drops all but the latest final ones.
    pub(in crate::limit) fn finalize(&mut self, policy: &PolicyDef, t: Stamp) {
        let final_after = policy.closing_time();
        let is_final = |it: &&EndedWindow| it.closing.is_none() || it.end.saturating_add(final_after) <= t;
        let count = self.ended.iter().take_while(is_final).count();
        let count = count.max(self.ended.len().saturating_sub(caps::CLOSING_WINDOWS));
        self.ended[..count].iter_mut().for_each(|window| window.closing = None);
        let kept = if policy.keep_usage.is_some() { caps::KEPT_WINDOWS } else { caps::ENDED_WINDOWS };
        self.ended.drain(..count.saturating_sub(kept));
        self.ended.shrink_to_fit();
        self.tidy_wallet(policy, t);
    }

    /// Takes `units` from the closing total that has the charge with `receipt`, or only its credits if it was reset. `paid`
    /// is the charge's moment, unless it took no credits. Returns whether it has found any to lower.
    pub(in crate::limit) fn lower_closing(
        &mut self,
        receipt: Position,
        units: u64,
        paid: Option<Moment>,
        now: Moment,
    ) -> bool {
        let has_charge = |it: &&mut EndedWindow| it.closing.as_ref().is_some_and(|charges| charges.contains(receipt));
        let window = self.ended.iter_mut().find(has_charge);
        let mut credits = 0;
        let wallet = self.running.as_mut().and_then(|running| running.wallet.as_mut());
        let account = wallet.and_then(|wallet| Some((wallet.closed_with(receipt)?, wallet)));
        if let (Some((closed, wallet)), Some(charged)) = (account, paid) {
            let allowance = window.as_ref().map_or(0, |window| window.used.saturating_sub(window.from_credits));
            credits = wallet.give_back(Some(closed), Return { units, charged, allowance }, now);
        }
        let Some(window) = window else { return credits > 0 };
        window.from_credits = window.from_credits.saturating_sub(credits);
        window.used = window.used.saturating_sub(units).max(window.from_credits);
        self.ended.retain(|window| window.used > 0);
        true
    }
}

impl State {
    pub(crate) fn record(&self) -> Option<&UsageRecord> {
        self.annotations()?.record.as_ref()
    }

    pub(crate) fn record_mut(&mut self) -> Option<&mut UsageRecord> {
        if let State::WithMetadata(annotated) = self { annotated.record.as_mut() } else { None }
    }

    pub(crate) fn running(&self) -> Option<&Running> {
        self.record()?.running.as_deref()
    }

    pub(in crate::limit) fn running_mut(&mut self) -> Option<&mut Running> {
        self.record_mut()?.running.as_deref_mut()
    }

    /// Discards the usage and the running total.
    pub(crate) fn clear(&mut self) {
        *self.usage_mut() = State::NEW;
        if let State::WithMetadata(annotated) = self {
            annotated.aside = None;
        }
        if let Some(running) = self.running_mut() {
            running.charges = Charges::default();
            running.cover = None;
            if let Some(aside) = &mut running.aside {
                *aside = State::NEW;
            }
        }
    }
}
