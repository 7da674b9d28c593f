//! The output of `policy validate` and of the commands that change policies, with overrides and next resets.

use quorate_core::policy::file::{OverrideSpec, PolicyFile};
use quorate_core::text::escape;
use quorate_core::{Override, PolicyDef, Stamp};
use serde::Serialize;

use super::{ChangesView, PolicyView, Row, ValidView, lines};
use crate::human::{count, duration, time};
use crate::output::View;
use crate::views::overrides::OverrideView;

/// The shortest window whose next reset is shown.
const DAY_US: i64 = 86_400_000_000;
/// Maximum number of overrides that a table lists. The rest are only counted.
const LISTED_OVERRIDES: usize = 50;

/// The time at which a long fixed window next starts anew.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct ResetView {
    policy: String,
    at_us: i64,
    /// The time as text, for the table.
    #[serde(skip)]
    text: String,
}

impl ResetView {
    /// Returns the next reset after `now` of each calendar window, and of each window of a day or more.
    pub(crate) fn of_all(specs: &[PolicyDef], now: Stamp) -> Vec<ResetView> {
        specs.iter().filter_map(|spec| ResetView::new(spec, now)).collect()
    }

    fn new(spec: &PolicyDef, now: Stamp) -> Option<ResetView> {
        let window = spec.algorithm.window()?;
        let at = spec.algorithm.next_reset(now).filter(|_| window.0 >= DAY_US)?;
        let (utc, wait) = (time(at.0), duration(at.0.abs_diff(now.0)));
        let text = match spec.algorithm.calendar() {
            Some(calendar) if calendar.timezone() != "UTC" => {
                let local = time(at.0 + i64::from(calendar.utc_offset(at)) * 1_000_000);
                format!("{} ({utc}), in {wait}", local.replace("UTC", calendar.timezone()))
            }
            None if window.0 > DAY_US => {
                format!("{utc}, in {wait}; windows of {window} count from 1970, so use calendar for weeks or months")
            }
            _ => format!("{utc}, in {wait}"),
        };
        Some(ResetView { policy: spec.name.clone(), at_us: at.0, text })
    }
}

fn reset_lines(resets: &[ResetView]) -> String {
    resets.iter().map(|reset| format!("{}: next reset at {}\n", reset.policy, escape::line(&reset.text))).collect()
}

/// One override of a policy file, compared with the cluster's.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct OverrideEditView {
    /// `added`, `changed`, `unchanged`, or `ended` if its end has passed, so that it is not set.
    change: &'static str,
    #[serde(flatten)]
    after: OverrideView,
    #[serde(skip_serializing_if = "Option::is_none")]
    before: Option<OverrideView>,
    #[serde(skip)]
    subject: String,
}

impl OverrideEditView {
    pub(crate) fn new(spec: &OverrideSpec, existing: Option<&Override>, now: Stamp) -> OverrideEditView {
        // Setting an unchanged override again would give it to a key that has left its plan.
        let is_same = |existing: &Override| {
            let mut wanted = spec.value.clone();
            wanted.plan = wanted.plan.or_else(|| existing.plan.clone());
            *existing == wanted
        };
        let change = match existing {
            _ if spec.value.until.is_some_and(|until| until <= now) => "ended",
            Some(existing) if is_same(existing) => "unchanged",
            Some(_) => "changed",
            None => "added",
        };
        let view = |value| OverrideView::new(&spec.policy, value);
        let before = existing.filter(|_| change == "changed").map(view);
        OverrideEditView { change, after: view(&spec.value), before, subject: subject(spec) }
    }

    pub(crate) fn is_change(&self) -> bool {
        matches!(self.change, "added" | "changed")
    }

    /// Returns the rows of the first few overrides that are not unchanged, and one row for each kind of the rest.
    pub(super) fn rows(all: &[OverrideEditView]) -> Vec<Row> {
        let row = |edit: &OverrideEditView| {
            let before = edit.before.as_ref().map(|before| format!("{} → ", before.summary()));
            (edit.change, edit.subject.clone(), before.unwrap_or_default() + &edit.after.summary())
        };
        let mut rows: Vec<Row> =
            all.iter().filter(|edit| edit.change != "unchanged").take(LISTED_OVERRIDES).map(row).collect();
        for change in ["added", "changed", "ended", "unchanged"] {
            let listed = rows.iter().filter(|row| row.0 == change).count();
            let rest = all.iter().filter(|edit| edit.change == change).count() - listed;
            let (one, several) =
                if listed > 0 { ("more override", "more overrides") } else { ("override", "overrides") };
            rows.extend((rest > 0).then(|| (change, counted(rest, one, several), String::new())));
        }
        rows
    }
}

fn subject(spec: &OverrideSpec) -> String {
    format!("override {} {}", spec.policy, spec.value.key)
}

fn counted(number: usize, one: &str, several: &str) -> String {
    format!("{} {}", count(number as u64), if number == 1 { one } else { several })
}

/// The output of `policy apply`, `policy rollback` and `policy rm`.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct AppliedView {
    #[serde(flatten)]
    pub(crate) policies: ChangesView,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) overrides: Vec<OverrideEditView>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) resets: Vec<ResetView>,
}

impl View for AppliedView {
    fn table(&self) -> String {
        let changes = lines(self.policies.rows().chain(OverrideEditView::rows(&self.overrides)));
        let verdict = self.policies.verdict(self.overrides.iter().any(OverrideEditView::is_change));
        format!("{changes}{}{verdict}", reset_lines(&self.resets))
    }
}

/// The output of `policy validate`.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct CheckedView {
    #[serde(flatten)]
    valid: ValidView,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    overrides: Vec<OverrideView>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    resets: Vec<ResetView>,
    /// The first few overrides as text, for the table.
    #[serde(skip)]
    override_lines: String,
}

impl CheckedView {
    pub(crate) fn new(name: String, file: &PolicyFile, now: Stamp) -> CheckedView {
        let overrides: Vec<OverrideView> =
            file.overrides.iter().map(|spec| OverrideView::new(&spec.policy, &spec.value)).collect();
        let line = |(spec, view): (&OverrideSpec, &OverrideView)| {
            format!("{}: {}\n", escape::line(&subject(spec)), view.summary())
        };
        let mut override_lines: String =
            file.overrides.iter().zip(&overrides).take(LISTED_OVERRIDES).map(line).collect();
        if overrides.len() > LISTED_OVERRIDES {
            override_lines += &format!("and {} more\n", count((overrides.len() - LISTED_OVERRIDES) as u64));
        }
        let valid = ValidView { file: name, policies: file.defs.iter().map(PolicyView::from).collect() };
        CheckedView { valid, overrides, resets: ResetView::of_all(&file.defs, now), override_lines }
    }
}

impl View for CheckedView {
    fn table(&self) -> String {
        let (policies, overrides) = (self.valid.policies.len(), self.overrides.len());
        let verdict = match overrides {
            0 => self.valid.verdict(),
            _ => format!(
                "{}: {} and {}, all valid\n",
                escape::line(&self.valid.file),
                counted(policies, "policy", "policies"),
                counted(overrides, "override", "overrides")
            ),
        };
        format!("{}{}{}{verdict}", self.valid.policy_table(), self.override_lines, reset_lines(&self.resets))
    }
}
