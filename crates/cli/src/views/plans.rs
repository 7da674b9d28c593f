//! The output of the `quorate plan` and `quorate usage` commands.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use quorate_client::admin::{KeyUsage, Plan};
use quorate_core::text::escape;
use quorate_core::{Assignment, Stamp};
use serde::Serialize;

use super::or_dash;
use super::overrides::NumbersView;
use crate::human::count;
use crate::listing::{Row, guarded};
use crate::output::{View, columns};

/// A key's assignment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct AssignmentView {
    key: String,
    plan: String,
    anchor: Option<String>,
}

impl From<&Assignment> for AssignmentView {
    fn from(assignment: &Assignment) -> Self {
        let anchor = assignment.anchor.map(|anchor| anchor.to_string());
        AssignmentView { key: assignment.key.to_string(), plan: assignment.plan.to_string(), anchor }
    }
}

impl AssignmentView {
    pub(super) fn summary(&self) -> String {
        let anchor = self.anchor.as_ref().map(|anchor| format!(", anchor {anchor}"));
        format!("{}{}", self.plan, anchor.unwrap_or_default())
    }
}

impl Row for AssignmentView {
    const NAME: &str = "members";
    const FIELDS: &[&str] = &["key", "plan", "anchor"];
    const COLUMNS: &[&str] = &["KEY", "PLAN", "ANCHOR"];
    const NUMBERS: &[&str] = &[];

    fn fields(&self) -> Vec<String> {
        vec![guarded(&self.key), guarded(&self.plan), self.anchor.clone().unwrap_or_default()]
    }

    fn cells(&self) -> Vec<String> {
        vec![self.key.clone(), self.plan.clone(), or_dash(self.anchor.clone())]
    }

    fn order(&self, other: &Self) -> Ordering {
        self.key.cmp(&other.key)
    }
}

/// The output of `plan assign` and `plan unassign`.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct AssignedView {
    pub(crate) key: String,
    pub(crate) current: Option<AssignmentView>,
    pub(crate) previous: Option<AssignmentView>,
}

impl View for AssignedView {
    fn table(&self) -> String {
        let describe =
            |it: &Option<AssignmentView>| it.as_ref().map_or("no plan".into(), |it| format!("plan {}", it.summary()));
        let before = if self.current == self.previous {
            "unchanged".into()
        } else {
            format!("before: {}", describe(&self.previous))
        };
        format!("{}: {} ({before})\n", escape::line(&self.key), describe(&self.current))
    }
}

/// The output of `plan import`.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct ImportedView {
    pub(crate) dry_run: bool,
    pub(crate) keys: u64,
    pub(crate) added: u64,
    pub(crate) changed: u64,
}

impl View for ImportedView {
    fn table(&self) -> String {
        let [keys, added, changed] = [self.keys, self.added, self.changed].map(count);
        match self.dry_run {
            true => format!("nothing was changed: this was a dry run; valid keys: {keys}\n"),
            false => format!(
                "{added} added, {changed} changed, {} unchanged\n",
                count(self.keys - self.added - self.changed)
            ),
        }
    }
}

/// The output of `plan ls`.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct PlansView {
    plans: Vec<PlanView>,
}

#[derive(Clone, Debug, Serialize)]
struct PlanView {
    name: String,
    keys: u64,
    limits: BTreeMap<String, NumbersView>,
}

impl PlansView {
    pub(crate) fn new(plans: &[Plan]) -> PlansView {
        let plan = |plan: &Plan| PlanView {
            name: plan.name.clone(),
            keys: plan.keys,
            limits: plan.limits.iter().map(|(policy, numbers)| (policy.clone(), numbers.into())).collect(),
        };
        PlansView { plans: plans.iter().map(plan).collect() }
    }
}

impl View for PlansView {
    fn table(&self) -> String {
        let row = |plan: &PlanView| {
            let limits = Vec::from_iter(plan.limits.iter().map(|(policy, it)| format!("{policy}: {}", it.summary())));
            let limits = if limits.is_empty() { "none: the plan was removed".into() } else { limits.join("; ") };
            [plan.name.clone(), count(plan.keys), limits]
        };
        match self.plans.is_empty() {
            true => String::new(),
            false => columns(["PLAN", "KEYS", "LIMITS"], &["KEYS"], self.plans.iter().map(row).collect()),
        }
    }
}

/// The usage of one key in one window. Times are in RFC 3339, and `limit` is null if the key is unlimited.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct UsageView {
    key: String,
    plan: Option<String>,
    start: String,
    end: String,
    used: u64,
    limit: Option<u64>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    incomplete: bool,
}

impl From<KeyUsage> for UsageView {
    fn from(KeyUsage { key, plan, start, end, used, limit, incomplete, .. }: KeyUsage) -> Self {
        let time = |at: Stamp| jiff::Timestamp::from_microsecond(at.0).unwrap_or(jiff::Timestamp::MAX).to_string();
        UsageView { key, plan, start: time(start), end: time(end), used, limit, incomplete }
    }
}

impl UsageView {
    /// Returns the used part of the limit in parts per million, if there is a limit above 0.
    fn share(&self) -> Option<u128> {
        (u128::from(self.used) * 1_000_000).checked_div(self.limit?.into())
    }
}

impl Row for UsageView {
    const NAME: &str = "usage";
    const FIELDS: &[&str] = &["key", "plan", "start", "end", "used", "limit"];
    const COLUMNS: &[&str] = &["KEY", "PLAN", "START", "END", "USED", "LIMIT", "SHARE"];
    const NUMBERS: &[&str] = &["USED", "LIMIT", "SHARE"];

    fn fields(&self) -> Vec<String> {
        let (plan, limit) = (self.plan.as_deref().unwrap_or_default(), self.limit.map(|limit| limit.to_string()));
        let (start, end) = (self.start.clone(), self.end.clone());
        vec![guarded(&self.key), guarded(plan), start, end, self.used.to_string(), limit.unwrap_or_default()]
    }

    fn cells(&self) -> Vec<String> {
        let (start, end, limit) = (self.start.clone(), self.end.clone(), self.limit.map_or("unlimited".into(), count));
        let share = or_dash(self.share().map(|ppm| format!("{}%", ppm / 10_000)));
        let used = count(self.used) + if self.incomplete { "?" } else { "" };
        vec![self.key.clone(), or_dash(self.plan.clone()), start, end, used, limit, share]
    }

    fn order(&self, other: &Self) -> Ordering {
        (&self.key, &self.end).cmp(&(&other.key, &other.end))
    }
}
