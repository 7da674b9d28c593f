//! The output of the `quorate policy` commands.

use std::collections::BTreeMap;

use quorate_client::admin::PolicyRecord;
use quorate_core::text::escape;
use quorate_core::{Algorithm, Micros, Mode, OnFull, OnUnavailable, Policy, Rate};
use serde::Serialize;

use crate::human::{count, time};
use crate::output::{View, columns};
use crate::views::or_dash;

/// A versioned set of policies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct PolicySetView {
    /// The version of the policy set.
    pub version: u64,
    /// The policies, sorted by name.
    pub policies: Vec<PolicyView>,
}

/// One policy. Parameters that its algorithm does not have are `None`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[allow(missing_docs)]
pub struct PolicyView {
    pub name: String,
    pub id: u32,
    pub algorithm: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limit: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub window_us: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub capacity: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queue: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate_units: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate_period_us: Option<i64>,
    pub mode: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_cost: Option<u64>,
    pub on_unavailable: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub share_ppm: Option<u32>,
    pub on_full: &'static str,
    /// The number of denials reported as false positives. Set only by `policy get`, which queries the nodes for it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub false_positives: Option<u64>,
    pub description: String,
    /// The algorithm's parameters as text, for the table.
    #[serde(skip)]
    pub summary: String,
}

impl PolicySetView {
    /// Creates a view of `policies`, sorted by name.
    pub fn new<'a>(version: u64, policies: impl IntoIterator<Item = &'a Policy>) -> PolicySetView {
        let mut policies: Vec<PolicyView> = policies.into_iter().map(PolicyView::from).collect();
        policies.sort_by(|a, b| a.name.cmp(&b.name));
        PolicySetView { version, policies }
    }

    /// Adds each policy's count of reported false positives. `reports` is keyed by policy name.
    pub fn reported(mut self, reports: &BTreeMap<String, u64>) -> PolicySetView {
        for policy in &mut self.policies {
            policy.false_positives = Some(reports.get(&policy.name).copied().unwrap_or(0));
        }
        self
    }
}

impl From<&Policy> for PolicyView {
    fn from(policy: &Policy) -> Self {
        let mut view = PolicyView {
            name: policy.name.clone(),
            id: policy.id.0,
            algorithm: policy.algorithm.name(),
            mode: match policy.mode {
                Mode::Enforce => "enforce",
                Mode::Shadow => "shadow",
                Mode::Disabled => "disabled",
            },
            max_cost: policy.max_cost.map(|cost| cost.get()),
            on_unavailable: match policy.on_unavailable {
                OnUnavailable::FailOpen => "fail_open",
                OnUnavailable::FailClosed => "fail_closed",
                OnUnavailable::Local { .. } => "local",
            },
            share_ppm: if let OnUnavailable::Local { share_ppm } = policy.on_unavailable { share_ppm } else { None },
            on_full: match policy.on_full {
                OnFull::Refuse => "refuse",
                OnFull::Evict => "evict",
            },
            description: policy.description.clone(),
            ..PolicyView::default()
        };
        match policy.algorithm {
            Algorithm::FixedWindow { limit, window }
            | Algorithm::SlidingLog { limit, window }
            | Algorithm::SlidingCounter { limit, window } => {
                (view.limit, view.window_us) = (Some(limit), Some(window.0));
                view.summary = format!("{} in {window}", count(limit));
            }
            Algorithm::TokenBucket { capacity, refill } => {
                (view.capacity, view.rate_units, view.rate_period_us) =
                    (Some(capacity), Some(refill.units), Some(refill.period.0));
                view.summary = format!("{}, refill {refill}", count(capacity));
            }
            Algorithm::LeakyBucket { queue, rate } => {
                (view.queue, view.rate_units, view.rate_period_us) =
                    (Some(queue), Some(rate.units), Some(rate.period.0));
                view.summary = format!("{rate}, queue {}", count(queue));
            }
        }
        view
    }
}

impl View for PolicySetView {
    fn table(&self) -> String {
        let header = ["NAME", "ALGORITHM", "ALLOWS", "MODE", "MAX COST", "IF UNAVAILABLE", "IF FULL", "DESCRIPTION"];
        let rows = self.policies.iter().map(|policy| {
            [
                policy.name.clone(),
                policy.algorithm.into(),
                policy.summary.clone(),
                policy.mode.into(),
                or_dash(policy.max_cost.map(count)),
                policy.on_unavailable.into(),
                policy.on_full.into(),
                policy.description.clone(),
            ]
        });
        columns(header, &["MAX COST"], rows.collect())
    }
}

/// The output of `policy apply` and `policy rm`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ChangesView {
    /// The version of the policy set after the change. For a dry run, the current version.
    pub version: u64,
    /// True if this was a dry run, which changes nothing.
    pub dry_run: bool,
    /// One entry for each policy in the request and for each pruned policy.
    pub changes: Vec<ChangeView>,
    /// Warnings for the operator, such as state that the change discards.
    pub warnings: Vec<String>,
}

/// The change to one policy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ChangeView {
    /// The policy's name.
    pub name: String,
    /// `added`, `changed`, `removed` or `unchanged`.
    pub change: &'static str,
    /// For a changed policy: its previous definition.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub before: Option<PolicyView>,
    /// For a changed policy: the differences as text, for the table.
    #[serde(skip)]
    pub differences: String,
}

impl ChangeView {
    /// Creates the view. For a changed policy, `old_and_new` holds its previous and its new definition.
    pub fn new(name: String, change: &'static str, old_and_new: Option<(&Policy, &Policy)>) -> ChangeView {
        ChangeView {
            name,
            change,
            before: old_and_new.map(|(old, _)| PolicyView::from(old)),
            differences: old_and_new.map(|(old, updated)| differences(old, updated)).unwrap_or_default(),
        }
    }
}

/// Lists the settings that differ, as in `capacity 200 → 20, mode shadow → enforce`.
fn differences(old: &Policy, updated: &Policy) -> String {
    let both = settings(old).into_iter().zip(settings(updated));
    let differ = both.filter(|((_, old), (_, updated))| old != updated);
    let texts = differ.map(|((_, old), (name, updated))| format!("{name} {} → {}", or_dash(old), or_dash(updated)));
    texts.collect::<Vec<_>>().join(", ")
}

/// Returns a policy's settings under their names in the policy file. A setting that does not apply is `None`.
fn settings(policy: &Policy) -> [(&'static str, Option<String>); 12] {
    let view = PolicyView::from(policy);
    let rate = view.rate_units.zip(view.rate_period_us);
    [
        ("algorithm", Some(view.algorithm.into())),
        ("limit", view.limit.map(count)),
        ("window", view.window_us.map(|us| Micros(us).to_string())),
        ("capacity", view.capacity.map(count)),
        ("queue", view.queue.map(count)),
        (
            if view.capacity.is_some() { "refill" } else { "rate" },
            rate.map(|(units, period)| Rate { units, period: Micros(period) }.to_string()),
        ),
        ("mode", Some(view.mode.into())),
        ("max_cost", view.max_cost.map(count)),
        ("on_unavailable", Some(view.on_unavailable.into())),
        ("share", view.share_ppm.map(|ppm| (f64::from(ppm) / 1e6).to_string())),
        ("on_full", Some(view.on_full.into())),
        ("description", (!view.description.is_empty()).then_some(view.description)),
    ]
}

impl View for ChangesView {
    fn table(&self) -> String {
        let width = self.changes.iter().map(|change| change.change.len()).max().unwrap_or(0);
        let lines: Vec<String> = self
            .changes
            .iter()
            .map(|change| {
                let differences = match change.differences.as_str() {
                    "" => String::new(),
                    text => format!(": {}", escape::line(text)),
                };
                format!("{:width$}  {}{differences}\n", change.change, escape::line(&change.name))
            })
            .collect();
        let any_changed = self.changes.iter().any(|change| change.change != "unchanged");
        let last = match (self.dry_run, any_changed) {
            (true, true) => format!("nothing was changed: this was a dry run against policy set {}\n", self.version),
            (true, false) | (false, false) => {
                format!("nothing to change: policy set {} is already up to date\n", self.version)
            }
            (false, true) => format!("policy set {} is active on every shard\n", self.version),
        };
        format!("{}{last}", lines.concat())
    }
}

/// The output of `policy log`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct LogView {
    /// The recent changes, newest first.
    pub changes: Vec<RecordView>,
}

/// One entry of the policy log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct RecordView {
    /// The version of the policy set that the change produced.
    pub version: u64,
    /// The time of the request on the cluster's clock, in microseconds since the Unix epoch.
    pub at_us: i64,
    /// The names of the added policies.
    pub added: Vec<String>,
    /// The names of the changed policies.
    pub changed: Vec<String>,
    /// The names of the removed policies.
    pub removed: Vec<String>,
    /// The number of affected policies that the lists omit.
    pub unlisted: u32,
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
        [self.version.to_string(), time(self.at_us.div_euclid(1_000_000) * 1_000_000), what.join("; ")]
    }
}

impl View for LogView {
    fn table(&self) -> String {
        columns(["SET", "WHEN", "CHANGED"], &["SET"], self.changes.iter().map(RecordView::row).collect())
    }
}

/// The output of `policy validate` for a valid file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ValidView {
    /// The file's display name.
    pub file: String,
    /// The policies in the file.
    pub policies: Vec<PolicyView>,
}

impl View for ValidView {
    fn table(&self) -> String {
        let policies = PolicySetView { version: 0, policies: self.policies.clone() }.table();
        let file = escape::line(&self.file);
        match self.policies.len() {
            0 => format!("{file}: no policies\n"),
            1 => format!("{policies}{file}: 1 policy, valid\n"),
            more => format!("{policies}{file}: {more} policies, all valid\n"),
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::Cost;

    use super::*;

    fn policies() -> [Policy; 2] {
        let mut user = Policy::new(
            "per-user",
            Algorithm::TokenBucket { capacity: 2000, refill: Rate { units: 100, period: Micros(60_000_000) } },
        );
        user.max_cost = Cost::new(50);
        user.on_unavailable = OnUnavailable::Local { share_ppm: Some(100_000) };
        let mut gate = Policy::new(
            "gate",
            Algorithm::LeakyBucket { queue: 20, rate: Rate { units: 5, period: Micros(1_000_000) } },
        );
        gate.description = "One each 200 ms".into();
        [user, gate]
    }

    #[test]
    fn policies_are_listed_by_name() {
        let view = PolicySetView::new(3, &policies());
        assert_eq!(
            view.table(),
            "\
NAME      ALGORITHM     ALLOWS               MODE     MAX COST  IF UNAVAILABLE  IF FULL  DESCRIPTION
gate      leaky_bucket  5/s, queue 20        enforce         -  fail_closed     refuse   One each 200 ms
per-user  token_bucket  2,000, refill 100/m  enforce        50  local           refuse
"
        );
        assert_eq!(
            serde_json::to_string(&view.policies[1]).unwrap(),
            r#"{"name":"per-user","id":0,"algorithm":"token_bucket","capacity":2000,"rate_units":100,"rate_period_us":60000000,"mode":"enforce","max_cost":50,"on_unavailable":"local","share_ppm":100000,"on_full":"refuse","description":""}"#
        );
    }

    #[test]
    fn changes_end_with_the_policy_set_version() {
        let change = |name: &str, change| ChangeView::new(name.into(), change, None);
        let mut view = ChangesView {
            version: 4,
            changes: vec![change("a", "added"), change("b", "unchanged")],
            ..ChangesView::default()
        };
        assert_eq!(view.table(), "added      a\nunchanged  b\npolicy set 4 is active on every shard\n");
        view.dry_run = true;
        assert_eq!(
            view.table(),
            "added      a\nunchanged  b\nnothing was changed: this was a dry run against policy set 4\n"
        );
        view.changes.remove(0);
        assert_eq!(view.table(), "unchanged  b\nnothing to change: policy set 4 is already up to date\n");
    }
    #[test]
    fn changed_policy_shows_old_and_new_values() {
        let [old, gate] = policies();
        let mut updated = old.clone();
        updated.algorithm =
            Algorithm::TokenBucket { capacity: 20, refill: Rate { units: 100, period: Micros(1_000_000) } };
        (updated.mode, updated.max_cost, updated.on_unavailable) = (Mode::Shadow, None, OnUnavailable::FailOpen);
        let view = ChangesView {
            version: 4,
            changes: vec![ChangeView::new("per-user".into(), "changed", Some((&old, &updated)))],
            ..ChangesView::default()
        };
        assert_eq!(
            view.table(),
            "changed  per-user: capacity 2,000 → 20, refill 100/m → 100/s, mode enforce → shadow, max_cost 50 → -, on_unavailable local → \
             fail_open, share 0.1 → -\npolicy set 4 is active on every shard\n"
        );
        let json = serde_json::to_string(&view.changes[0]).unwrap();
        assert!(
            json.starts_with(r#"{"name":"per-user","change":"changed","before":{"name":"per-user","id":0,"#),
            "{json}"
        );
        assert_eq!(
            differences(&updated, &Policy { mode: Mode::Shadow, ..gate }),
            "algorithm token_bucket → leaky_bucket, capacity 20 → -, queue - → 20, rate 100/s → 5/s, on_unavailable fail_open → \
             fail_closed, description - → One each 200 ms"
        );
    }

    #[test]
    fn policy_log_renders_as_table_and_json() {
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        let changed = RecordView {
            version: 12,
            at_us: 1_000_000_000_999_999,
            changed: names(&["per-user"]),
            ..RecordView::default()
        };
        let more = RecordView {
            version: 9,
            at_us: 5,
            added: names(&["login-2", "gate"]),
            removed: names(&["login"]),
            unlisted: 1200,
            ..RecordView::default()
        };
        let view = LogView { changes: vec![changed, more] };
        assert_eq!(
            view.table(),
            "\
SET  WHEN                     CHANGED
 12  2001-09-09 01:46:40 UTC  changed per-user
  9  1970-01-01 00:00:00 UTC  added login-2, gate; removed login; and 1,200 more
"
        );
        assert_eq!(
            serde_json::to_string(&view.changes[0]).unwrap(),
            r#"{"version":12,"at_us":1000000000999999,"added":[],"changed":["per-user"],"removed":[],"unlisted":0}"#
        );
    }
}
