//! Paged, read-only listings of recorded usage and of assigned keys.
//!
//! Keys have the same order in every replica, and in both halves of a split shard. So a listing can continue on another
//! leader, or on a child for its part of the ring.

use std::sync::Arc;

use super::assignments::place;
use crate::caps;
use crate::ids::PolicyId;
use crate::key::Fingerprint;
use crate::limit::{EndedWindow, State, UsageRecord};
use crate::policy::Assignment;
use crate::policy::Subscription;
use crate::shard::Shard;
use crate::shard::billing::Billing;
use crate::shard::keys::resolved::ResolvedLimit;
use crate::table::Key;
use crate::units::{Cost, Stamp};

/// A position in a listing, valid on every replica. The default is the start.
///
/// ```
/// use quorate_core::Cursor;
/// let start = Cursor::default();
/// assert_eq!(Cursor::from_bytes(&start.to_bytes()), Some(start));
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cursor(pub(in crate::shard) Key);

impl Cursor {
    /// Encodes the cursor.
    pub fn to_bytes(self) -> [u8; 20] {
        let (Key { fingerprint, policy }, mut bytes) = (self.0, [0; 20]);
        bytes[..8].copy_from_slice(&fingerprint.table.to_le_bytes());
        bytes[8..16].copy_from_slice(&fingerprint.ring.to_le_bytes());
        bytes[16..].copy_from_slice(&policy.0.to_le_bytes());
        bytes
    }

    /// Decodes the output of [`to_bytes`](Self::to_bytes). Returns `None` if the length is wrong.
    pub fn from_bytes(bytes: &[u8]) -> Option<Cursor> {
        let ([table, ring], policy) = bytes.as_chunks::<8>() else { return None };
        let fingerprint = Fingerprint { table: u64::from_le_bytes(*table), ring: u64::from_le_bytes(*ring) };
        Some(Cursor(Key { fingerprint, policy: PolicyId(u32::from_le_bytes(policy.try_into().ok()?)) }))
    }
}

/// One page of a listing, which has examined at most [`caps::KEYS_PER_PAGE`] keys.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Page<T> {
    /// The items. There may be few or none even if more pages follow.
    pub items: Vec<T>,
    /// The start of the next page, or `None` if this is the last.
    pub next: Option<Cursor>,
}

/// The usage of one key in one window of a policy that records it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WindowUsage {
    /// The key's text.
    pub key: Arc<[u8]>,
    /// The key's plan if that covers the units beyond credits, and otherwise the latest plan that did.
    pub plan: Option<Arc<str>>,
    /// The start of the window.
    pub start: Stamp,
    /// The end of the window, which is not part of it.
    pub end: Stamp,
    /// The units that count in the window, even past the limit.
    pub used: u64,
    /// The key's limit, or `None` if it is unlimited. For an ended window, its last under `plan`.
    pub limit: Option<u64>,
    /// Whether the window has ended and is no longer closing. At the shard's own time, its total is then final.
    pub has_ended: bool,
    /// Whether the window's time is over, but corrections can still lower its total.
    pub is_closing: bool,
    /// The part of `used` that has come from credits, or is owed.
    pub from_credits: u64,
    /// The part of `from_credits` that no lot has paid yet. It falls when one does, even in a final total.
    pub owed: u64,
}

impl WindowUsage {
    fn new(key: &Arc<[u8]>, window: EndedWindow, owed: u64, is_over: bool) -> Self {
        let limit = window.limit();
        let EndedWindow { start, end, used, from_credits, plan, closing, .. } = window;
        let is_closing = closing.is_some();
        WindowUsage {
            key: Arc::clone(key),
            plan,
            start,
            end,
            used,
            limit,
            has_ended: is_over && !is_closing,
            is_closing,
            from_credits,
            owed,
        }
    }
}

impl Shard {
    /// Returns a page of the items that `add` makes of at most `max_keys` recorded keys of `policy`. `add` returns the
    /// number of rows that its items count as.
    pub(in crate::shard) fn list_records<T>(
        &self,
        t: Stamp,
        policy: PolicyId,
        from: Cursor,
        max_keys: usize,
        add: impl Fn(&mut Vec<T>, &ResolvedLimit, &State, &UsageRecord) -> usize,
    ) -> Page<T> {
        let (at, mut items, mut keys, mut rows) = (self.keys.installed.find(policy), Vec::new(), 0, 0);
        for (examined, (key, entry)) in self.keys.table().logs_from(from.0).enumerate() {
            if keys >= max_keys.max(1) || rows >= caps::TOTALS_PER_PAGE || examined >= caps::KEYS_PER_PAGE {
                return Page { items, next: Some(Cursor(key)) };
            }
            let Some(at) = at.filter(|_| key.policy == policy && self.keys.owns(key.fingerprint)) else { continue };
            let resolved = self.keys.resolved_at(at, key, Cost::ZERO, t);
            let state = self.keys.migrated(&resolved, entry, t);
            if let Some(record) = state.record() {
                rows += add(&mut items, &resolved, &state, record);
                keys += 1;
            }
        }
        Page { items, next: None }
    }

    pub(in crate::shard) fn windows(
        &self,
        resolved: &ResolvedLimit,
        state: &State,
        key: &Arc<[u8]>,
        t: Stamp,
    ) -> impl Iterator<Item = WindowUsage> {
        let policy = self.keys.installed.policy(resolved.policy_index);
        let ended = state.record().map_or(&[][..], |record| &record.ended);
        let owed = state.wallet().map_or_else(|| vec![0; ended.len()], |wallet| wallet.owed_by(ended));
        let ended = ended.iter().zip(owed).filter(move |(window, _)| window.expires_at(policy) > t);
        let owed = state.wallet().map_or(0, |wallet| wallet.running.owed);
        let running = self.keys.effective(resolved).window_at(state, t);
        let running = running.map(|window| WindowUsage::new(key, window, owed, false));
        ended.map(|(window, owed)| WindowUsage::new(key, window.clone(), owed, true)).chain(running)
    }
}

impl<'a> Billing<'a> {
    /// Returns a key's ended and closing windows, oldest first, and then its running one, at `stamp` (or at the shard's time, if
    /// later). `text` is the key's. Returns `None` if the policy is not installed, or a split has moved the key.
    pub fn key_usage(self, stamp: Stamp, policy: PolicyId, key: Fingerprint, text: &[u8]) -> Option<Vec<WindowUsage>> {
        let t = self.shard.time_at(stamp);
        let resolved = self.shard.keys.resolve_key_at(policy, key, t).ok()?;
        let text: Arc<[u8]> = text.into();
        let mut state = self.shard.keys.stored_state(&resolved, t);
        // Only a record sets a total aside, and an unused key must show the window in which its first charge would count.
        if self.shard.keys.tracks_totals() && state.record().is_none() {
            state.to_mut().annotate().record = Some(UsageRecord::new(Arc::clone(&text)));
            self.shard.keys.effective(&resolved).track(state.to_mut(), t);
        }
        Some(self.shard.windows(&resolved, &state, &text, t).collect())
    }

    /// Lists the windows with usage of the keys that `policy` has recorded, at `stamp` (or at the shard's time, if later).
    /// All windows of a key are on one page, and a page has at most `max_keys` keys.
    pub fn recorded_usage(self, stamp: Stamp, policy: PolicyId, from: Cursor, max_keys: usize) -> Page<WindowUsage> {
        let t = self.shard.time_at(stamp);
        self.shard.list_records(t, policy, from, max_keys, |items, resolved, state, record| {
            let before = items.len();
            items.extend(self.shard.windows(resolved, state, &record.name, t).filter(|window| window.used > 0));
            items.len() - before
        })
    }

    /// Lists at most `max` assignments, of one plan or of all.
    pub fn assignments(self, plan: Option<&str>, from: Cursor, max: usize) -> Page<Assignment> {
        let Page { items, next } = self.subscriptions(plan, from, max);
        let assignments = items.into_iter().filter_map(|it| it.assignment);
        Page { items: assignments.filter(|it| plan.is_none_or(|plan| *plan == *it.plan)).collect(), next }
    }

    /// Lists at most `max` keys that have a plan or are scheduled to get one: `plan`, or any.
    pub fn subscriptions(self, plan: Option<&str>, from: Cursor, max: usize) -> Page<Subscription> {
        let mut items = Vec::new();
        let table = &self.shard.keys.assignments;
        if plan.is_some_and(|plan| !table.sizes().contains_key(plan) && !table.scheduled().contains_key(plan)) {
            return Page { items, next: None };
        }
        for (examined, (id, member)) in table.from(from.0).enumerate() {
            if items.len() >= max.max(1) || examined >= caps::KEYS_PER_PAGE {
                return Page { items, next: Some(Cursor(place(id))) };
            }
            let subscription = member.clone().at(self.shard.stamp()).subscription();
            if self.shard.keys.owns(id) && subscription.plans().any(|name| plan.is_none_or(|plan| plan == name)) {
                items.push(subscription);
            }
        }
        Page { items, next: None }
    }

    /// Like [`plan_sizes`](Self::plan_sizes), for the plans that scheduled changes name. Both lag behind a change that is due
    /// until its key is used or swept.
    pub fn scheduled_plan_sizes(self) -> impl Iterator<Item = (&'a str, u64)> {
        self.shard.keys.assignments.scheduled().iter().map(|(plan, keys)| (&**plan, *keys))
    }

    /// Returns the number of keys of each plan that has any. It includes foreign keys.
    pub fn plan_sizes(self) -> impl Iterator<Item = (&'a str, u64)> {
        self.shard.keys.assignments.sizes().iter().map(|(plan, keys)| (&**plan, *keys))
    }
}
