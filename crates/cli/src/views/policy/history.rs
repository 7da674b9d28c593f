//! The output of `policy log` and `policy diff`.

use std::collections::BTreeMap;

use quorate_client::admin::PolicyRevision;
use quorate_core::PolicyDef;
use quorate_core::text::escape;
use serde::Serialize;

use super::{OverrideEditView, PolicyView, RecordView, Row, differences, lines};
use crate::output::{View, columns};
use crate::views::or_dash;

/// The change to one policy, with its definition on both sides.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct EditView {
    name: String,
    /// `added`, `changed` or `removed`.
    pub(crate) change: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    before: Option<PolicyView>,
    #[serde(skip_serializing_if = "Option::is_none")]
    after: Option<PolicyView>,
    /// The values that differ, if the policy was changed.
    #[serde(skip)]
    differences: String,
}

impl EditView {
    fn new(name: &str, before: Option<&PolicyDef>, after: Option<&PolicyDef>) -> EditView {
        let change = match (before, after) {
            (None, _) => "added",
            (_, None) => "removed",
            _ => "changed",
        };
        let differences = before.zip(after).map(|(before, after)| differences(before, after)).unwrap_or_default();
        EditView {
            name: name.into(),
            change,
            differences,
            before: before.map(Into::into),
            after: after.map(Into::into),
        }
    }

    /// Returns the changes that lead from the policies `before` to those `after`, sorted by name.
    pub(crate) fn between(before: &[PolicyDef], after: &[PolicyDef]) -> Vec<EditView> {
        let mut pairs: BTreeMap<&str, (Option<&PolicyDef>, Option<&PolicyDef>)> = BTreeMap::new();
        before.iter().for_each(|policy| pairs.entry(&policy.name).or_default().0 = Some(policy));
        after.iter().for_each(|policy| pairs.entry(&policy.name).or_default().1 = Some(policy));
        let edits = pairs.into_iter().map(|(name, (before, after))| EditView::new(name, before, after));
        edits.filter(|edit| !edit.details().is_empty()).collect()
    }

    /// Returns the values that differ, or the definition of a policy that was added or removed.
    fn details(&self) -> String {
        match (&self.before, &self.after) {
            (Some(only), None) | (None, Some(only)) => {
                let mode = if only.mode == "enforce" { String::new() } else { format!(", {}", only.mode) };
                format!("{}, {}{mode}", only.algorithm, only.summary)
            }
            _ => self.differences.clone(),
        }
    }

    fn row(&self) -> Row {
        (self.change, self.name.clone(), self.details())
    }
}

/// The output of `policy diff`.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct DiffView {
    /// The version of the first policy set.
    pub(crate) from: u64,
    /// The version of the second policy set, unless the comparison is with a file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) to: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) file: Option<String>,
    pub(crate) changes: Vec<EditView>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) overrides: Vec<OverrideEditView>,
}

impl View for DiffView {
    fn table(&self) -> String {
        let file = self.file.as_ref().map(|file| escape::line(file).into_owned());
        let (from, to) = (self.from, or_dash(self.to.map(|to| format!("policy set {to}")).or(file)));
        match lines(self.changes.iter().map(EditView::row).chain(OverrideEditView::rows(&self.overrides))) {
            changes if changes.is_empty() => format!("no changes from policy set {from} to {to}\n"),
            changes => format!("from policy set {from} to {to}:\n{changes}"),
        }
    }
}

/// The output of `policy log`.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct HistoryView {
    /// The recent changes, newest first.
    changes: Vec<RevisionView>,
}

#[derive(Clone, Debug, Serialize)]
struct RevisionView {
    #[serde(flatten)]
    record: RecordView,
    /// The principal that made the change.
    #[serde(skip_serializing_if = "Option::is_none")]
    author: Option<String>,
    /// The address that the change came from.
    #[serde(skip_serializing_if = "Option::is_none")]
    from: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    message: Option<String>,
    /// Absent if the cluster has only the names of the policies.
    #[serde(skip_serializing_if = "Option::is_none")]
    edits: Option<Vec<EditView>>,
}

impl HistoryView {
    pub(crate) fn new(revisions: Vec<PolicyRevision>) -> HistoryView {
        let view = |PolicyRevision { record, author, from, message, edits, .. }| {
            let edits = edits.map(|edits| {
                edits.iter().map(|edit| EditView::new(&edit.name, edit.old.as_ref(), edit.new.as_ref())).collect()
            });
            RevisionView { record: record.into(), author, from, message, edits }
        };
        HistoryView { changes: revisions.into_iter().map(view).collect() }
    }
}

impl RevisionView {
    /// Returns a row for each policy and one for the message. Only the first row names the change.
    fn rows(&self) -> impl Iterator<Item = [String; 4]> {
        let [version, when, names] = self.record.row();
        let who = match (&self.author, &self.from) {
            (Some(author), Some(from)) => format!("{author} from {from}"),
            (author, from) => or_dash(author.clone().or(from.clone())),
        };
        let line = |edit: &EditView| format!("{} {}: {}", edit.change, edit.name, edit.details());
        let edits = self.edits.as_ref().filter(|edits| !edits.is_empty());
        let changes = edits.map_or(vec![names], |edits| edits.iter().map(line).collect());
        let mut head = [version, when, who];
        changes.into_iter().chain(self.message.iter().map(|message| format!("message: {message}"))).map(move |text| {
            let [version, when, who] = std::mem::take(&mut head);
            [version, when, who, text]
        })
    }
}

impl View for HistoryView {
    fn table(&self) -> String {
        columns(["SET", "WHEN", "WHO", "CHANGED"], &["SET"], self.changes.iter().flat_map(RevisionView::rows).collect())
    }
}
