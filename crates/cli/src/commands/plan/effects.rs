//! Applies the rows of an import, or foresees their effects. Both take the same steps, so that a dry run is exact.

use std::collections::{HashMap, HashSet};

use quorate_client::Error;
use quorate_client::admin::{Admin, PlanChangeResult, PlanWarning};
use quorate_core::key::route;
use quorate_core::{Assignment, PlanChange, Subscription};

use crate::assignments::Row;

/// The effect of one row.
pub(super) struct Effect {
    pub(super) previous: Subscription,
    pub(super) current: Subscription,
    pub(super) ends_period: bool,
    pub(super) warnings: Vec<PlanWarning>,
    /// If the row adds its key, the number of keys that its `{tag}` already has.
    pub(super) tag_keys: Option<u32>,
}

impl From<PlanChangeResult> for Effect {
    fn from(PlanChangeResult { previous, current, ended_periods, warnings, tag_keys, .. }: PlanChangeResult) -> Self {
        Effect { previous, current, ends_period: !ended_periods.is_empty(), warnings, tag_keys }
    }
}

/// Returns the effect of each row. Unless `dry_run`, makes the changes.
pub(super) async fn send(admin: &Admin, rows: &[Row], dry_run: bool) -> Result<Vec<Effect>, Error> {
    // Only the key's shard knows whether a time has passed. It is asked about an assignment, because it would not show
    // a removal for a key that has no plan yet.
    let probe = |row: &Row| Some(PlanChange::assign(row.last_assignment().clone()).with_at(row.scheduled.as_ref()?.at));
    let mut probed = admin.plan_preview(&Vec::from_iter(rows.iter().filter_map(probe))).await?.into_iter();
    let (mut first, mut second, mut with_second) = (Vec::new(), Vec::new(), Vec::new());
    for (index, row) in rows.iter().enumerate() {
        let Some((later, probe)) = row.later().and_then(|later| Some((later, probed.next()?))) else {
            first.push(row.immediate());
            continue;
        };
        let is_pending = probe.current.scheduled.as_ref().is_some_and(|next| later.at == next.at.into());
        // A key that has the row's plan is not assigned again, since its change may fall due in between.
        if is_pending && probe.previous.assignment != assignment_after(row, &probe.previous) {
            first.push(row.immediate());
            second.push(later);
            with_second.push(index);
        } else {
            first.push(later);
        }
    }
    let mut effects = call(admin, &first, dry_run).await?;
    for (index, later) in with_second.into_iter().zip(call(admin, &second, dry_run).await?) {
        let effect = &mut effects[index];
        effect.current.scheduled = rows[index].scheduled.as_deref().cloned();
        if let Some(next) = effect.current.scheduled.as_mut().and_then(|change| change.assignment.as_mut()) {
            next.anchor = next.anchor.or(effect.current.assignment.as_ref().and_then(|it| it.anchor));
        }
        effect.warnings.extend(later.warnings);
        effect.warnings.dedup();
    }
    Ok(effects)
}

/// Returns the assignment that `row` gives to a key with the `previous` subscription, whose anchor stays if it names none.
fn assignment_after(row: &Row, previous: &Subscription) -> Option<Assignment> {
    let new = row.assignment.clone()?;
    let anchor = new.anchor.or(previous.assignment.as_ref().and_then(|old| old.anchor));
    Some(new.with_anchor(anchor))
}

async fn call(admin: &Admin, changes: &[PlanChange], dry_run: bool) -> Result<Vec<Effect>, Error> {
    let results = if dry_run { admin.plan_preview(changes).await? } else { admin.plan_change_all(changes).await? };
    Ok(results.into_iter().map(Effect::from).collect())
}

/// Returns a count of 0 for each `{tag}` in `rows`.
pub(super) fn tags(rows: &[Row]) -> HashMap<&[u8], u32> {
    let keys = rows.iter().map(|row| row.key().as_bytes());
    keys.filter(|key| route(key) != *key).map(|key| (route(key), 0)).collect()
}

/// Foresees the effects of rows without scheduled changes from a listing, for a role that gets no previews.
pub(super) async fn from_listing<'a>(
    admin: &Admin,
    rows: &'a [Row],
) -> Result<impl Iterator<Item = Effect> + use<'a>, Error> {
    let keys: HashSet<&str> = rows.iter().map(Row::key).collect();
    let (mut tags, mut members, mut next) = (tags(rows), HashMap::new(), None);
    loop {
        let page = admin.plan_subscriptions(None, next.as_deref()).await?;
        for member in page.items {
            if let Some(count) = tags.get_mut(route(member.key.as_bytes())) {
                *count += 1;
            }
            if let Some(key) = keys.get(&*member.key) {
                members.insert(*key, member);
            }
        }
        next = page.next;
        if next.is_none() {
            break;
        }
    }
    Ok(rows.iter().map(move |row| {
        let (previous, tag_keys) = match members.remove(row.key()) {
            Some(member) => (member, None),
            None => (Subscription::new(row.key(), None), tags.get(route(row.key().as_bytes())).copied()),
        };
        let assignment = assignment_after(row, &previous);
        let current = match previous.assignment == assignment {
            true => previous.clone(),
            false => Subscription::new(row.key(), assignment),
        };
        Effect { previous, current, ends_period: false, warnings: Vec::new(), tag_keys }
    }))
}
