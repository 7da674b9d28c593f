//! The output of `quorate erase`.

use quorate_client::admin::{ErasedPolicy, Erasure};
use quorate_core::text::escape;
use serde::Serialize;

use super::DRY_RUN;
use crate::human::{count, signed};
use crate::output::{View, columns};

/// The data that an erasure has removed, or would remove.
#[derive(Debug, Serialize)]
pub(crate) struct ErasureView {
    key: String,
    dry_run: bool,
    plan: Option<String>,
    scheduled: bool,
    policies: Vec<PolicyView>,
    audit_entries: u64,
    unreachable: Vec<String>,
    scoped: bool,
}

#[derive(Debug, Serialize)]
struct PolicyView {
    policy: String,
    state: bool,
    overridden: bool,
    totals: u64,
    used: u64,
    lots: u64,
    balance: i64,
}

impl From<ErasedPolicy> for PolicyView {
    fn from(ErasedPolicy { policy, state, overridden, totals, used, lots, balance, .. }: ErasedPolicy) -> Self {
        PolicyView { policy, state, overridden, totals, used, lots, balance }
    }
}

impl PolicyView {
    fn row(&self) -> [String; 7] {
        let [state, overridden] = [self.state, self.overridden].map(|has| String::from(if has { "yes" } else { "no" }));
        let [totals, used, lots] = [self.totals, self.used, self.lots].map(count);
        [self.policy.clone(), state, overridden, totals, used, lots, signed(self.balance)]
    }
}

impl ErasureView {
    pub(crate) fn new(key: &str, erasure: Erasure, dry_run: bool) -> Self {
        let Erasure { plan, scheduled, policies, audit_entries, unreachable, scoped, .. } = erasure;
        let policies = policies.into_iter().map(PolicyView::from).collect();
        ErasureView { key: key.to_owned(), dry_run, plan, scheduled, policies, audit_entries, unreachable, scoped }
    }

    /// Returns a headline and the list of the data.
    pub(crate) fn inventory(&self) -> String {
        let mut list = String::new();
        if let Some(plan) = &self.plan {
            list += &format!("plan {}\n", escape::line(plan));
        }
        if self.scheduled {
            list += "a scheduled change\n";
        }
        if !self.policies.is_empty() {
            let header = ["POLICY", "STATE", "OVERRIDE", "TOTALS", "USED", "LOTS", "BALANCE"];
            list += &columns(header, &header[3..], self.policies.iter().map(PolicyView::row).collect());
        }
        if self.audit_entries > 0 {
            list += &format!("audit entries that name it: {}\n", count(self.audit_entries));
        }
        let headline = match (list.is_empty(), self.dry_run) {
            (true, _) => "has nothing to erase",
            (false, true) => "has:",
            (false, false) => "was erased; it had:",
        };
        format!("{} {headline}\n{list}", escape::line(&self.key))
    }

    /// Returns a warning for each place where the key may remain.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.scoped {
            warnings.push("policies and plans outside your patterns may still have the key".to_owned());
        }
        for node in &self.unreachable {
            warnings
                .push(format!("{node} did not answer, and may list the key as hot for an hour; repeat the command"));
        }
        warnings
    }
}

impl View for ErasureView {
    fn table(&self) -> String {
        self.inventory() + if self.dry_run { DRY_RUN } else { "" }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn erasure_lists_what_was_removed() {
        let mut view = ErasureView::new("a\nb", Erasure::default(), false);
        assert_eq!(view.table(), "a\\nb has nothing to erase\n");
        (view.plan, view.scheduled, view.audit_entries) = (Some("pro".into()), true, 4);
        let policy = "monthly".to_owned();
        view.policies.push(PolicyView {
            policy,
            state: true,
            overridden: false,
            totals: 2,
            used: 1_200,
            lots: 1,
            balance: -5,
        });
        assert_eq!(
            view.table(),
            "a\\nb was erased; it had:\nplan pro\na scheduled change\n\
             POLICY   STATE  OVERRIDE  TOTALS   USED  LOTS  BALANCE\n\
             monthly  yes    no             2  1,200     1       -5\n\
             audit entries that name it: 4\n"
        );
    }

    #[test]
    fn partial_erasure_says_where_the_key_may_remain() {
        let mut view = ErasureView::new("acme", Erasure::default(), false);
        assert!(view.warnings().is_empty());
        (view.scoped, view.unreachable) = (true, vec!["c:7600".into()]);
        assert_eq!(
            view.warnings(),
            [
                "policies and plans outside your patterns may still have the key",
                "c:7600 did not answer, and may list the key as hot for an hour; repeat the command"
            ]
        );
        assert_eq!(
            serde_json::to_string(&view).unwrap(),
            r#"{"key":"acme","dry_run":false,"plan":null,"scheduled":false,"policies":[],"audit_entries":0,"unreachable":["c:7600"],"scoped":true}"#
        );
    }
}
