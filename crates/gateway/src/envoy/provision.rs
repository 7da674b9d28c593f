//! Creates the policies of the [windows](Window) if the cluster lacks them.
//!
//! Only missing policies are sent, and only against the version of the policy set in which they were missing. So an
//! operator's changes stay, and of several gateways that start at once, one creates them. The one change of an existing
//! policy removes the escrow that release 0.7.0 gave `envoy/hour` unasked.

use std::collections::HashSet;
use std::sync::atomic::Ordering;

use quorate_client::admin::Admin;
use quorate_client::{Error, ErrorKind};
use quorate_core::PolicyDef;
use quorate_core::text::escape;
use tokio::time::{Instant, sleep};

use super::window::Window;
use super::{Rls, caps};
use crate::metrics;
use crate::policy_use::PolicyUse;

/// The label of these rules in the metrics.
const RULES: &str = "envoy";
const BY_HAND: &str = "quorate-gateway policies | quorate policy apply -f -";
/// The description of `envoy/hour` in release 0.7.0. With any other, its escrow is the operator's choice.
const ESCROWED_HOUR_DESCRIPTION: &str = "Counters of quorate-gateway for Envoy";

impl Rls {
    /// Keeps the policies in place, and warns of rules that name a policy that does not exist. Never returns.
    pub(super) async fn watch_policies(&self, admin: &Admin) {
        let (mut next_attempt, mut warned) = (Instant::now(), Warned::default());
        loop {
            let Some(survey) = self.survey() else {
                sleep(caps::POLICY_WAIT_INTERVAL).await;
                continue;
            };
            if !survey.unknown.is_empty() && survey.unknown != warned.unknown {
                let policies = &survey.unknown;
                tracing::warn!(
                    ?policies,
                    "rules name policies that do not exist; those rules limit nothing until they do"
                );
            }
            warned.unknown = survey.unknown;
            for warning in survey.warnings.iter().filter(|warning| !warned.uses.contains(warning)) {
                tracing::warn!("{warning}");
            }
            warned.uses = survey.warnings;
            for conflict in survey.conflicts.iter().filter(|conflict| !warned.conflicts.contains(conflict)) {
                tracing::error!("{conflict}");
            }
            warned.conflicts = survey.conflicts;
            if !survey.is_outdated {
                warned.failure = None;
                sleep(caps::POLICY_INTERVAL).await;
                continue;
            }
            if Instant::now() >= next_attempt {
                let failure = update(admin).await.err();
                let kind = failure.as_ref().map(Error::kind);
                if let Some(error) = failure.filter(|_| kind != warned.failure) {
                    tracing::warn!(%error, "cannot update the policies envoy/*; retrying. Or run: {BY_HAND}");
                }
                warned.failure = kind;
                let is_refused = kind == Some(ErrorKind::Forbidden);
                next_attempt =
                    Instant::now() + if is_refused { caps::POLICY_REFUSED_INTERVAL } else { caps::POLICY_INTERVAL };
            }
            sleep(caps::POLICY_WAIT_INTERVAL).await;
        }
    }

    /// Compares the rules with the client's policies, and records if all windows that the rules use exist. Returns
    /// `None` until the client has reached the cluster.
    pub(super) fn survey(&self) -> Option<Survey> {
        let config = self.0.config.load_full().filter(|config| !config.is_empty());
        let Some(config) = config else {
            self.0.missing.record(RULES, 0, false);
            metrics::policy_conflicts(0);
            return Some(Survey::default());
        };
        if self.0.client.topology().shards.is_empty() {
            return None;
        }
        let set = self.0.client.policy_defs();
        let present: HashSet<&str> = set.iter().map(|policy| &*policy.name).collect();
        let is_window = |name: &&str| Window::policies().iter().any(|policy| policy.name == *name);
        let (windows, unknown): (Vec<&str>, Vec<&str>) =
            config.policies().into_iter().filter(|name| !present.contains(name)).partition(is_window);
        self.0.has_windows.fetch_or(windows.is_empty(), Ordering::Relaxed);
        // One misspelled name must not take the other rules out of service.
        let has_no_policy = !unknown.is_empty() && unknown.len() == config.policies().len();
        self.0.missing.record(RULES, windows.len() + unknown.len(), !windows.is_empty() || has_no_policy);
        // A descriptor's own limit can have any unit, so all windows are wanted.
        let is_outdated = Window::policies().iter().any(|wanted| update_for(wanted, set.named(&wanted.name)).is_some());
        let conflict = |((name, usage), (file, line)): (&(String, PolicyUse), &(String, usize))| {
            let (refusal, file) = (usage.refusal(set.named(name)?)?, escape::line(file));
            Some(format!("{file}:{line}: the rule stays in force as far as it can, but policy {name:?} {refusal}"))
        };
        let conflicts: Vec<String> = config.policy_places.iter().filter_map(conflict).collect();
        metrics::policy_conflicts(conflicts.len() + usize::from(is_outdated));
        let warnings = config
            .policy_places
            .iter()
            .filter_map(|((name, usage), (file, line))| usage.warning(set.named(name)?, file, *line));
        let unknown = unknown.into_iter().map(str::to_owned).collect();
        Some(Survey { is_outdated, unknown, conflicts, warnings: warnings.collect() })
    }
}

#[derive(Default)]
pub(super) struct Survey {
    /// Whether the policies of the windows need an update.
    pub(super) is_outdated: bool,
    /// The uses of policies that `validate` would refuse.
    pub(super) conflicts: Vec<String>,
    /// The other policies that rules name and the cluster lacks.
    unknown: Vec<String>,
    /// The uses of policies that work, but probably not as meant.
    pub(super) warnings: Vec<String>,
}

/// The subjects of the last warnings, which are not repeated.
#[derive(Default)]
struct Warned {
    unknown: Vec<String>,
    uses: Vec<String>,
    conflicts: Vec<String>,
    failure: Option<ErrorKind>,
}

/// Returns the definition to apply for the built-in policy `wanted`, unless the `present` one can stay.
fn update_for(wanted: &PolicyDef, present: Option<&PolicyDef>) -> Option<PolicyDef> {
    let Some(present) = present else { return Some(wanted.clone()) };
    let built_in_escrow = Window::policies()[Window::Minute as usize].escrow;
    let has_unasked_escrow = present.name == Window::Hour.policy()
        && present.description == ESCROWED_HOUR_DESCRIPTION
        && present.escrow == built_in_escrow;
    has_unasked_escrow.then(|| {
        let mut updated = present.clone();
        (updated.escrow, updated.description) = (None, wanted.description.clone());
        updated
    })
}

async fn update(admin: &Admin) -> Result<(), Error> {
    let (policies, current) = (admin.policies(), admin.policies().list().await?);
    let updates = Window::policies().iter().filter_map(|wanted| update_for(wanted, current.named(&wanted.name)));
    let updates: Vec<_> = updates.collect();
    if updates.is_empty() {
        return Ok(());
    }
    match policies.apply(&updates).expect_version(current.version()).await {
        Ok(applied) => tracing::info!(version = %applied.version, "updated the policies envoy/*"),
        // Another gateway or an operator was faster. The next survey shows what is still missing.
        Err(error) if error.kind() == ErrorKind::Conflict && policies.list().await?.version() != current.version() => {}
        Err(error) => return Err(error),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use quorate_core::OnUnavailable;

    use super::*;

    #[test]
    fn only_windows_of_a_minute_or_less_have_an_escrow() {
        let escrowed = Window::policies().iter().filter(|policy| policy.escrow.is_some());
        assert_eq!(Vec::from_iter(escrowed.map(|policy| &*policy.name)), ["envoy/second", "envoy/minute"]);
    }

    #[test]
    fn unasked_escrow_of_the_hour_is_removed_and_other_edits_stay() {
        let [minute, hour] = [Window::Minute, Window::Hour].map(|window| &Window::policies()[window as usize]);
        let mut edited = hour.clone();
        edited.on_unavailable = OnUnavailable::FailOpen;
        let mut present = edited.clone();
        present.escrow = minute.escrow;
        assert_eq!(update_for(hour, Some(&present)), None, "the operator has added this escrow");
        present.description = "Counters of quorate-gateway for Envoy".into();
        assert_eq!(update_for(hour, Some(&present)), Some(edited));
        assert_eq!(update_for(minute, Some(minute)), None);
    }
}
