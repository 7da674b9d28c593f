//! Reads a shard in the terms of the wire.

use std::sync::Arc;

use bytes::Bytes;
use quorate_core::{Assign, Cursor, Fingerprint, KeyStatus, PolicyDef, PolicyId, RingSecret, Shard, ShardCommand};
use quorate_core::{Billing, KeyBooks, ResetTotal, Stamp, TableSecret, WindowUsage};

use crate::convert::{Malformed, assignment_to_wire, key_report_to_wire, override_from_wire, override_to_wire};
use crate::convert::{selects_usage, subscription_to_wire};
use crate::v1;

/// The items of a listing, and the cursor at which it continues. A cursor is empty at the start and at the end.
type Page<T> = (Vec<T>, Bytes);

/// A shard at one time, with the secrets that hash its keys.
pub struct ShardView<'a> {
    pub shard: &'a Shard,
    pub now: Stamp,
    pub ring: RingSecret,
    pub table: TableSecret,
}

impl ShardView<'_> {
    pub fn fingerprint(&self, policy: PolicyId, key: &str) -> Fingerprint {
        Fingerprint::new(&self.ring, &self.table, policy, key.as_bytes())
    }

    /// Reports a key under the requested policy, or else under those that have state for it, those whose keys are short
    /// after a forfeit, and those in `also`.
    pub fn explain(&self, request: &v1::ExplainRequest, also: &[u32]) -> v1::ExplainResponse {
        let shard = self.shard;
        let now = self.now.max(shard.stamp());
        let is_named = !request.policy.is_empty();
        let mut policies = Vec::new();
        for policy in shard.policy_defs().iter().filter(|policy| !is_named || policy.name == request.policy) {
            let key = self.fingerprint(policy.id, &request.key);
            let Some(status) = shard.inspect().key_status(now, policy.id, key) else { continue };
            if is_named || is_notable(&status) || also.contains(&policy.id.0) {
                policies.extend(key_report_to_wire(shard, now, key, &status));
            }
        }
        let lookup = Assign::remove(&self.ring, &self.table, &*request.key);
        let scheduled = subscription_to_wire(&shard.billing().subscription(now, &lookup)).scheduled;
        v1::ExplainResponse { policies, scheduled, shard: shard.id().0, stamp_us: now.0, unreachable: Vec::new() }
    }

    /// Returns the command that sets `wire`, or removes it if it has no numbers, and the change that this would make.
    pub fn preview_override(
        &self,
        policy: PolicyId,
        wire: v1::KeyOverride,
        top_up: bool,
    ) -> Result<(ShardCommand, v1::OverrideChange), Malformed> {
        let key = self.fingerprint(policy, &wire.key);
        let command = match wire.numbers {
            Some(_) => ShardCommand::SetOverride { policy, key, value: Arc::new(override_from_wire(&wire)?), top_up },
            None => ShardCommand::RemoveOverride { policy, key },
        };
        let previous = self.shard.inspect().key_status(self.now, policy, key).and_then(|status| status.overridden);
        let previous = previous.map(|value| override_to_wire(&wire.policy, &value));
        Ok((command, v1::OverrideChange { current: wire.numbers.is_some().then_some(wire), previous, given_back: 0 }))
    }

    /// Lists the overrides in force, of one policy or of all.
    pub fn overrides(&self, policy: Option<PolicyId>, cursor: &[u8], max: usize) -> Page<v1::KeyOverride> {
        let page = self.shard.inspect().overrides(self.now, policy, start(cursor), max);
        let policies = self.shard.policy_defs();
        let items = page.overrides.iter().filter_map(|(id, it)| Some(override_to_wire(&policies.get(*id)?.name, it)));
        to_page(items, page.next)
    }

    /// Lists the keys that have the requested plan, or any.
    pub fn members(&self, request: &v1::PlanMembersRequest, cursor: &[u8], max: usize) -> Page<v1::Subscription> {
        let plan = Some(&*request.plan).filter(|plan| !plan.is_empty());
        if request.with_scheduled {
            let page = self.shard.billing().subscriptions(plan, start(cursor), max);
            return to_page(page.items.iter().map(subscription_to_wire), page.next);
        }
        let page = self.shard.billing().assignments(plan, start(cursor), max);
        to_page(page.items.iter().map(|assignment| assignment_to_wire(assignment).into()), page.next)
    }

    /// Counts the assigned and the scheduled keys of each plan, for [`list_plans`](super::list_plans).
    pub fn plan_sizes(&self) -> Vec<v1::Plan> {
        let plan = |name: &str| v1::Plan { name: name.to_owned(), ..Default::default() };
        let assigned = self.shard.billing().plan_sizes().map(|(name, keys)| v1::Plan { keys, ..plan(name) });
        let scheduled = self.shard.billing().scheduled_plan_sizes();
        assigned.chain(scheduled.map(|(name, scheduled_keys)| v1::Plan { scheduled_keys, ..plan(name) })).collect()
    }

    /// Lists the windows that `request` selects, including those that are closing.
    pub fn usage(
        &self,
        policy: &PolicyDef,
        request: &v1::UsageListRequest,
        cursor: &[u8],
        max: usize,
    ) -> Page<v1::WindowUsage> {
        let page = self.shard.billing().recorded_usage(self.now, policy.id, start(cursor), max);
        let key = |text: &[u8]| Fingerprint::new(&self.ring, &self.table, policy.id, text);
        let selected = page.items.iter().filter(|it| selects_usage(request, self.shard, self.now, policy, it, key));
        to_page(selected.map(|window| usage_to_wire(window, policy)), page.next)
    }

    /// Returns a key's ended windows, and then its running one.
    pub fn key_usage(&self, policy: &PolicyDef, key: &str) -> Vec<v1::WindowUsage> {
        let windows =
            self.shard.billing().key_usage(self.now, policy.id, self.fingerprint(policy.id, key), key.as_bytes());
        windows.iter().flatten().map(|window| usage_to_wire(window, policy)).collect()
    }

    /// Lists the balances that `request` selects.
    pub fn balances(
        &self,
        policy: PolicyId,
        request: &v1::CreditsListRequest,
        cursor: &[u8],
        max: usize,
    ) -> Page<v1::KeyCredits> {
        let list = if request.with_lots { Billing::lots } else { Billing::balances };
        let page = list(self.shard.billing(), self.now, policy, start(cursor), max);
        let selected = page.items.into_iter().filter(|key| request.below.is_none_or(|below| key.balance < below));
        to_page(selected.map(v1::KeyCredits::from), page.next)
    }

    /// Lists the books of all recorded keys.
    pub fn books(&self, policy: &PolicyDef, cursor: &[u8], max: usize) -> Page<v1::KeyBooks> {
        let page = self.shard.billing().books(self.now, policy.id, start(cursor), max);
        to_page(page.items.into_iter().map(|books| books_to_wire(books, policy)), page.next)
    }
}

fn books_to_wire(KeyBooks { credits, at, debt, totals, resets, .. }: KeyBooks, policy: &PolicyDef) -> v1::KeyBooks {
    let reset = |ResetTotal { number, end, from_credits, .. }| v1::ResetTotal { number, end_us: end.0, from_credits };
    v1::KeyBooks {
        credits: Some(credits.into()),
        at_us: at.0,
        debt,
        totals: totals.iter().map(|total| usage_to_wire(total, policy)).collect(),
        resets: resets.into_iter().map(reset).collect(),
    }
}

fn start(cursor: &[u8]) -> Cursor {
    Cursor::from_bytes(cursor).unwrap_or_default()
}

fn to_page<T>(items: impl Iterator<Item = T>, next: Option<Cursor>) -> Page<T> {
    (items.collect(), next.map_or_else(Bytes::new, |next| Bytes::copy_from_slice(&next.to_bytes())))
}

fn is_notable(status: &KeyStatus) -> bool {
    status.has_state
        || status.overridden.is_some()
        || status.assignment.is_some()
        || status.forfeit.is_some()
        || status.credits.is_some_and(|balance| balance != 0)
}

fn usage_to_wire(window: &WindowUsage, policy: &PolicyDef) -> v1::WindowUsage {
    let has_credits = policy.credits || window.from_credits > 0;
    v1::WindowUsage {
        key: String::from_utf8_lossy(&window.key).into_owned(),
        plan: window.plan.as_deref().unwrap_or_default().to_owned(),
        start_us: window.start.0,
        end_us: window.end.0,
        used: window.used,
        limit: window.limit,
        ended: window.has_ended,
        incomplete: false,
        closing: window.is_closing,
        from_credits: has_credits.then_some(window.from_credits),
        owed: has_credits.then_some(window.owed),
    }
}
