//! Creates the policies of the [windows](Window) if the cluster lacks them.
//!
//! Only missing policies are sent, and only against the version of the policy set in which they were missing. So an
//! operator's changes stay, and of several gateways that start at once, one creates them.

use std::collections::HashSet;
use std::sync::atomic::Ordering;

use quorate_client::admin::Admin;
use quorate_client::{Error, ErrorKind};
use tokio::time::{Instant, sleep};

use super::window::Window;
use super::{Rls, caps};

/// The label of these rules in the metrics.
const RULES: &str = "envoy";
const BY_HAND: &str = "quorate-gateway policies | quorate policy apply -f -";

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
                tracing::warn!(?policies, "rules name policies that do not exist; their calls fail until they do");
            }
            warned.unknown = survey.unknown;
            for warning in survey.warnings.iter().filter(|warning| !warned.uses.contains(warning)) {
                tracing::warn!("{warning}");
            }
            warned.uses = survey.warnings;
            if !survey.lacks_windows {
                warned.failure = None;
                sleep(caps::POLICY_INTERVAL).await;
                continue;
            }
            if Instant::now() >= next_attempt {
                let failure = create_missing(admin).await.err();
                let kind = failure.as_ref().map(Error::kind);
                if let Some(error) = failure.filter(|_| kind != warned.failure) {
                    tracing::warn!(%error, "cannot create the policies envoy/*; retrying. Or run: {BY_HAND}");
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
        let lacks_windows = Window::policies().iter().any(|policy| !present.contains(&*policy.name));
        let warnings = config
            .policy_places
            .iter()
            .filter_map(|((name, usage), (file, line))| usage.warning(set.named(name)?, file, *line));
        let unknown = unknown.into_iter().map(str::to_owned).collect();
        Some(Survey { lacks_windows, unknown, warnings: warnings.collect() })
    }
}

#[derive(Default)]
pub(super) struct Survey {
    lacks_windows: bool,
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
    failure: Option<ErrorKind>,
}

async fn create_missing(admin: &Admin) -> Result<(), Error> {
    let (policies, current) = (admin.policies(), admin.policies().list().await?);
    let missing = Window::policies().iter().filter(|policy| current.named(&policy.name).is_none());
    let mut missing: Vec<_> = missing.cloned().collect();
    if missing.is_empty() {
        return Ok(());
    }
    let mut applied = policies.apply(&missing).expect_version(current.version()).await;
    // Below cluster version 4, a node refuses an escrow together with callers' limits, as invalid or as too early.
    if applied.as_ref().is_err_and(|error| matches!(error.kind(), ErrorKind::Invalid | ErrorKind::Conflict)) {
        missing.iter_mut().for_each(|policy| policy.escrow = None);
        applied = policies.apply(&missing).expect_version(current.version()).await;
    }
    match applied {
        Ok(applied) => tracing::info!(version = %applied.version, "created the policies envoy/*"),
        // Another gateway or an operator was faster. The next survey shows what is still missing.
        Err(error) if error.kind() == ErrorKind::Conflict && policies.list().await?.version() != current.version() => {}
        Err(error) => return Err(error),
    }
    Ok(())
}
