//! The output of the `quorate policy` commands.

mod history;
mod list;
mod options;
mod outcome;

use std::collections::{BTreeMap, BTreeSet};

use quorate_client::admin::PolicyRecord;
use quorate_core::text::escape;
use quorate_core::{AlgorithmDef, OnUnavailable, PolicyDef, Portion, SettingValue};
use serde::{Serialize, Serializer};

pub(crate) use self::history::{DiffView, EditView, HistoryView};
pub(crate) use self::list::ListView;
pub(crate) use self::options::OptionsView;
pub(crate) use self::outcome::{AppliedView, CheckedView, OverrideEditView, ResetView};
use crate::human::{count, to_the_second};
use crate::output::{View, columns};
use crate::views::or_dash;

/// A versioned set of policies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct PolicySetView {
    /// The version of the policy set.
    pub(crate) version: u64,
    /// The policies, sorted by name.
    pub(crate) policies: Vec<PolicyView>,
}

/// One policy. Parameters that its algorithm does not have are `None`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct PolicyView {
    pub(crate) name: String,
    pub(crate) id: u32,
    pub(crate) algorithm: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) limit: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) window_us: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) capacity: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) queue: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) rate_units: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) rate_period_us: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "as_in_a_file")]
    pub(crate) escrow: Option<Portion>,
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "as_in_a_file")]
    pub(crate) lease: Option<Portion>,
    #[serde(flatten)]
    pub(crate) options: OptionsView,
    pub(crate) mode: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) max_cost: Option<u64>,
    pub(crate) on_unavailable: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) share_ppm: Option<u32>,
    pub(crate) on_full: &'static str,
    /// The number of denials reported as false positives. Set only by `policy get`, which queries the nodes for it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) false_positives: Option<u64>,
    pub(crate) description: String,
    /// The algorithm's parameters and the options as text, for the table.
    #[serde(skip)]
    pub(crate) summary: String,
}

/// Writes units as a number and a percentage as a string, so that a policy file or a trace accepts the value.
fn as_in_a_file<S: Serializer>(portion: &Option<Portion>, serializer: S) -> Result<S::Ok, S::Error> {
    match portion {
        Some(Portion::Units(units)) => serializer.serialize_u64(*units),
        Some(percentage) => serializer.collect_str(percentage),
        None => serializer.serialize_none(),
    }
}

impl PolicySetView {
    /// Creates a view of `policies`, sorted by name.
    pub(crate) fn of(version: u64, policies: &[PolicyDef]) -> PolicySetView {
        let mut policies: Vec<PolicyView> = policies.iter().map(PolicyView::from).collect();
        policies.sort_by(|a, b| a.name.cmp(&b.name));
        PolicySetView { version, policies }
    }

    /// Adds each policy's count of reported false positives. `reports` is keyed by policy name.
    pub(crate) fn reported(mut self, reports: &BTreeMap<String, u64>) -> PolicySetView {
        for policy in &mut self.policies {
            policy.false_positives = Some(reports.get(&policy.name).copied().unwrap_or(0));
        }
        self
    }
}

impl From<&PolicyDef> for PolicyView {
    fn from(policy: &PolicyDef) -> Self {
        let (algorithm, options) = (&policy.algorithm, OptionsView::from(policy));
        let ((units_name, units), rate) = (algorithm.units(), algorithm.rate());
        let named = |name| (units_name == name).then_some(units);
        let window = algorithm.window().filter(|_| options.period_text().is_none());
        let allows = match algorithm {
            AlgorithmDef::TokenBucket { refill, .. } => format!("{}, refill {refill}", count(units)),
            AlgorithmDef::LeakyBucket { rate, .. } => format!("{rate}, queue {}", count(units)),
            _ => {
                let period = window.map(|window| format!("in {window}")).or_else(|| options.period_text());
                let start = if algorithm.is_first_use() { " from the first use" } else { "" };
                format!("{} {}{start}", count(units), period.unwrap_or_default())
            }
        };
        PolicyView {
            name: policy.name.clone(),
            id: policy.id.0,
            algorithm: algorithm.name(),
            limit: named("limit"),
            window_us: window.map(|window| window.0),
            capacity: named("capacity"),
            queue: named("queue"),
            rate_units: rate.map(|rate| rate.units),
            rate_period_us: rate.map(|rate| rate.period.0),
            escrow: policy.escrow,
            lease: policy.lease,
            options,
            mode: policy.mode.name(),
            max_cost: policy.max_cost.map(|cost| cost.get()),
            on_unavailable: policy.on_unavailable.name(),
            share_ppm: if let OnUnavailable::Local { share_ppm } = policy.on_unavailable { share_ppm } else { None },
            on_full: policy.on_full.name(),
            false_positives: None,
            description: policy.description.clone(),
            summary: policy.options().fold(allows, |summary, (name, value)| match name {
                "plans" => format!("{summary}, plans: {}", policy.plans.len()),
                _ => summary + &option_text(name, &value),
            }),
        }
    }
}

/// Returns the end of a summary for one option.
fn option_text(name: &str, value: &SettingValue) -> String {
    match name {
        "caller_limit" => ", or the caller's limit".to_owned(),
        "caller_window" => ", or the caller's window".to_owned(),
        "track_keys" => ", keys not tracked".to_owned(),
        "record_usage" => ", usage recorded".to_owned(),
        _ => format!(", {} {}", name.replace('_', " "), value_text(value)),
    }
}

fn value_text(value: &SettingValue) -> String {
    match *value {
        SettingValue::Count(units) | SettingValue::Portion(Portion::Units(units)) => count(units),
        SettingValue::Share(ppm) => (f64::from(ppm) / 1e6).to_string(),
        _ => value.to_string(),
    }
}

/// The columns of a table of policies. The description is last, because it has any length.
const COLUMNS: [&str; 8] =
    ["NAME", "ALGORITHM", "ALLOWS", "MODE", "MAX COST", "IF UNAVAILABLE", "IF FULL", "DESCRIPTION"];

impl PolicyView {
    fn row(&self) -> [String; 8] {
        [
            self.name.clone(),
            self.algorithm.into(),
            self.summary.clone(),
            self.mode.into(),
            or_dash(self.max_cost.map(count)),
            self.on_unavailable.into(),
            self.on_full.into(),
            self.description.clone(),
        ]
    }
}

impl View for PolicySetView {
    fn table(&self) -> String {
        columns(COLUMNS, &["MAX COST"], self.policies.iter().map(PolicyView::row).collect())
    }
}

/// The changes that `policy apply`, `policy rollback` or `policy rm` makes to the policies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct ChangesView {
    /// The version of the policy set after the change. For a dry run, the current version.
    pub(crate) version: u64,
    /// True if this was a dry run, which changes nothing.
    pub(crate) dry_run: bool,
    /// One entry for each policy in the request and for each pruned policy.
    pub(crate) changes: Vec<ChangeView>,
    /// Warnings for the operator, such as state that the change discards.
    pub(crate) warnings: Vec<String>,
}

/// The change to one policy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct ChangeView {
    /// The policy's name.
    pub(crate) name: String,
    /// `added`, `changed`, `removed` or `unchanged`.
    pub(crate) change: &'static str,
    /// For a changed policy: its previous definition.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) before: Option<PolicyView>,
    /// The details for the table: the differences of a changed policy, or the plans of an added one.
    #[serde(skip)]
    pub(crate) differences: String,
}

impl ChangeView {
    /// Creates the view. For a changed policy, `old_and_new` holds its previous and its new definition.
    pub(crate) fn of(name: String, change: &'static str, old_and_new: Option<(&PolicyDef, &PolicyDef)>) -> ChangeView {
        let differences = old_and_new.map(|(old, updated)| differences(old, updated)).unwrap_or_default();
        ChangeView { name, change, before: old_and_new.map(|(old, _)| old.into()), differences }
    }
}

/// Returns the settings, with a bucket's `refill` or `rate` as one.
fn comparable(policy: &PolicyDef) -> impl Iterator<Item = (&'static str, Option<SettingValue>)> {
    let other = if matches!(policy.algorithm, AlgorithmDef::TokenBucket { .. }) { "rate" } else { "refill" };
    policy.settings().filter(move |(name, _)| *name != other)
}

/// Lists the plans that differ, as in `plan pro (limit = 5) → (limit = 6), plan free removed`.
fn plan_differences(old: &PolicyDef, updated: &PolicyDef) -> String {
    let names: BTreeSet<&str> = old.plans.iter().chain(&updated.plans).map(|limit| &*limit.plan).collect();
    let numbers = |policy: &PolicyDef, plan: &str| {
        let settings = policy.plans.iter().find(|limit| limit.plan == plan)?.numbers.settings();
        Some(settings.iter().map(|(name, value)| format!("{name} = {value}")).collect::<Vec<_>>().join(", "))
    };
    let text = |plan| match (numbers(old, plan), numbers(updated, plan)) {
        (before, after) if before == after => None,
        (_, None) => Some(format!("plan {plan} removed")),
        (None, Some(after)) => Some(format!("plan {plan} added ({after})")),
        (Some(before), Some(after)) => Some(format!("plan {plan} ({before}) → ({after})")),
    };
    names.into_iter().filter_map(text).collect::<Vec<_>>().join(", ")
}

/// Lists the settings that differ, as in `capacity 200 → 20, mode shadow → enforce`.
fn differences(old: &PolicyDef, updated: &PolicyDef) -> String {
    let differ = comparable(old).zip(comparable(updated)).filter(|(old, updated)| old.1 != updated.1);
    let text = |value: Option<SettingValue>| or_dash(value.as_ref().map(value_text));
    let texts = differ.map(|((old_name, before), (name, after))| {
        if name == "plans" {
            return plan_differences(old, updated);
        }
        format!("{} {} → {}", if after.is_some() { name } else { old_name }, text(before), text(after))
    });
    texts.collect::<Vec<_>>().join(", ")
}

impl ChangesView {
    /// Adds to the details of each added policy the plans that name it in `defs`.
    pub(crate) fn list_new_plans(&mut self, defs: &[PolicyDef]) {
        for policy in defs.iter().filter(|policy| !policy.plans.is_empty()) {
            let plans = Vec::from_iter(policy.plans.iter().map(|limit| &*limit.plan)).join(", ");
            let added = self.changes.iter_mut().find(|change| change.change == "added" && change.name == policy.name);
            added.into_iter().for_each(|change| change.differences = format!("with the plans {plans}"));
        }
    }

    /// Returns the kind, the subject and the details of each change.
    fn rows(&self) -> impl Iterator<Item = Row> {
        self.changes.iter().map(|change| (change.change, change.name.clone(), change.differences.clone()))
    }

    /// Returns the last line. `others_changed` is true if something else than a policy changes.
    fn verdict(&self, others_changed: bool) -> String {
        let (version, any_changed) = (self.version, self.changes.iter().any(|change| change.change != "unchanged"));
        match (self.dry_run, any_changed, others_changed) {
            (_, false, false) => format!("nothing to change: policy set {version} is already up to date\n"),
            (true, ..) => format!("nothing was changed: this was a dry run against policy set {version}\n"),
            (false, true, _) => format!("policy set {version} is active on every shard\n"),
            (false, false, true) => format!("the overrides are set; policy set {version} is unchanged\n"),
        }
    }
}

/// The kind of a change, its subject and its details, which may be empty.
type Row = (&'static str, String, String);

/// Renders one line per change, as in `changed  per-user: capacity 200 → 20`.
fn lines(rows: impl Iterator<Item = Row>) -> String {
    let rows: Vec<Row> = rows.collect();
    let width = rows.iter().map(|(change, ..)| change.len()).max().unwrap_or(0);
    let line = |(change, subject, details): &Row| {
        let colon = if details.is_empty() { "" } else { ": " };
        format!("{change:width$}  {}{colon}{}\n", escape::line(subject), escape::line(details))
    };
    rows.iter().map(line).collect()
}

impl View for ChangesView {
    fn table(&self) -> String {
        lines(self.rows()) + &self.verdict(false)
    }
}

/// One entry of the policy log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct RecordView {
    /// The version of the policy set that the change produced.
    pub(crate) version: u64,
    /// The time of the request on the cluster's clock, in microseconds since the Unix epoch.
    pub(crate) at_us: i64,
    /// The names of the added policies.
    pub(crate) added: Vec<String>,
    /// The names of the changed policies.
    pub(crate) changed: Vec<String>,
    /// The names of the removed policies.
    pub(crate) removed: Vec<String>,
    /// The number of affected policies that the lists omit.
    pub(crate) unlisted: u32,
}

impl From<PolicyRecord> for RecordView {
    fn from(record: PolicyRecord) -> Self {
        let PolicyRecord { version, at, added, changed, removed, unlisted, .. } = record;
        RecordView { version: version.0, at_us: at.0, added, changed, removed, unlisted }
    }
}

impl RecordView {
    fn row(&self) -> [String; 3] {
        let kinds = [("added", &self.added), ("changed", &self.changed), ("removed", &self.removed)];
        let named = kinds.into_iter().filter(|(_, names)| !names.is_empty());
        let named = named.map(|(kind, names)| format!("{kind} {}", names.join(", ")));
        let more = (self.unlisted > 0).then(|| format!("and {} more", count(self.unlisted.into())));
        let what: Vec<String> = named.chain(more).collect();
        [self.version.to_string(), to_the_second(self.at_us), what.join("; ")]
    }
}

/// The policies of a valid file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct ValidView {
    /// The file's display name.
    pub(crate) file: String,
    /// The policies in the file.
    pub(crate) policies: Vec<PolicyView>,
}

impl ValidView {
    fn policy_table(&self) -> String {
        if self.policies.is_empty() {
            return String::new();
        }
        PolicySetView { version: 0, policies: self.policies.clone() }.table()
    }

    fn verdict(&self) -> String {
        let file = escape::line(&self.file);
        match self.policies.len() {
            0 => format!("{file}: no policies\n"),
            1 => format!("{file}: 1 policy, valid\n"),
            more => format!("{file}: {more} policies, all valid\n"),
        }
    }
}

#[cfg(test)]
mod tests;
