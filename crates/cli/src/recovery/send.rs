//! Compares each wallet's changes with the cluster, and sends the missing ones.

use std::sync::Arc;

use quorate_client::admin::Admin;
use quorate_core::KeyCredits;
use quorate_proto::v1::{self, RestoreGap};
use tokio::task::JoinSet;

use super::backup::Backup;
use super::changes::{Logs, Wallet, WalletName};
use super::report::{Outcome, Report};
use super::verdict::{Change, Evidence, Known, Skip, Timeline, Verdict};
use crate::caps;
use crate::exit::{Code, Failure};

/// A recovery on a cluster that has been restored.
#[derive(Debug)]
pub(crate) struct Recovery {
    admin: Admin,
    timeline: Timeline,
    /// The policies with credits that the caller may use.
    policies: Vec<String>,
    dry_run: bool,
    /// Whether doubtful changes are sent too.
    force: bool,
}

/// The outcomes of a wallet's changes, and the error that kept the others from having one.
type WalletResult = (WalletName, Vec<(Change, Outcome)>, Result<(), Failure>);

impl Recovery {
    /// Asks the cluster for its restores. Fails if it has none.
    pub(crate) async fn begin(admin: Admin, dry_run: bool, force: bool) -> Result<Recovery, Failure> {
        let v1::CreditsRecoveryResponse { gaps, now_us, policies, .. } = admin.credits_recovery(None).await?;
        if gaps.is_empty() {
            let message = "this cluster was not restored from a backup, so it lacks no credits; check --endpoints";
            return Err(Failure::new(Code::NotFound, message));
        }
        Ok(Recovery { admin, timeline: Timeline { gaps, now_us }, policies, dry_run, force })
    }

    /// Returns the times of the last restore and of its backup.
    pub(crate) fn gap(&self) -> RestoreGap {
        *self.timeline.last_gap()
    }

    /// Recovers all wallets, and adds the outcomes to `report`. Stops if the cluster does not answer or refuses the caller.
    pub(crate) async fn run(self, logs: Logs, mut backup: Option<Backup>, report: &mut Report) -> Result<(), Failure> {
        let mut wallets = logs.into_wallets();
        for name in backup.iter().flat_map(|backup| backup.wallets.keys()) {
            // A team's token must not fail on the debts under other teams' policies.
            if self.policies.contains(&name.0) {
                wallets.entry(name.clone()).or_default();
            }
        }
        let backup_file = backup.as_ref().map(|backup| backup.file.clone()).unwrap_or_default();
        let (recovery, mut wallets) = (Arc::new(self), wallets.into_iter());
        let (mut running, mut ended) = (JoinSet::new(), Ok(()));
        loop {
            while ended.is_ok()
                && running.len() < caps::RECOVERY_CONCURRENCY
                && let Some((name, mut wallet)) = wallets.next()
            {
                let saved = backup.as_mut().map(|backup| backup.wallets.remove(&name).unwrap_or_default());
                let debt = saved.as_ref().map_or(0, |saved| saved.balance.min(0).unsigned_abs());
                recovery.timeline.forgive(&mut wallet.changes, &name.1, debt, &backup_file);
                running.spawn(Arc::clone(&recovery).recover(name, wallet, saved));
            }
            let Some(joined) = running.join_next().await else { return ended };
            let ((policy, _), outcomes, result) = joined.map_err(Failure::failed)?;
            for (change, outcome) in outcomes {
                report.add(&policy, change, outcome);
            }
            ended = ended.and(result);
        }
    }

    async fn recover(self: Arc<Self>, name: WalletName, wallet: Wallet, saved: Option<KeyCredits>) -> WalletResult {
        let mut outcomes = Vec::new();
        let result = Box::pin(self.recover_into(&name, wallet, saved.as_ref(), &mut outcomes)).await;
        (name, outcomes, result)
    }

    async fn recover_into(
        &self,
        name: &WalletName,
        mut wallet: Wallet,
        backup: Option<&KeyCredits>,
        outcomes: &mut Vec<(Change, Outcome)>,
    ) -> Result<(), Failure> {
        let (old, changes): (Vec<_>, Vec<_>) = wallet.changes.iter().partition(|change| self.timeline.is_old(change));
        let has_policy = self.policies.contains(&name.0);
        if changes.is_empty() || !has_policy {
            let problem = "the policy does not exist, has no credits, or is outside the token's patterns; apply the \
                           policy changes since the backup first";
            outcomes.extend(old.into_iter().map(|it| (it.clone(), Outcome::Skipped(Skip::BeforeBackup))));
            outcomes.extend(changes.into_iter().map(|it| (it.clone(), Outcome::Failed(problem.to_owned()))));
            return Ok(());
        }
        let cluster = self.admin.credits_get(&name.0, &name.1).await?;
        let judge = |wallet: &Wallet| {
            self.timeline.judge(&wallet.changes, Known { cluster: &cluster, backup, erasures: &wallet.erasures })
        };
        let mut verdicts = judge(&wallet);
        if verdicts.iter().any(|verdict| !matches!(verdict, Verdict::Skip(_))) {
            let key = v1::NamedKey { policy: name.0.clone(), key: name.1.clone() };
            wallet.erasures.extend(self.admin.credits_recovery(Some(key)).await?.erased_at_us);
            verdicts = judge(&wallet);
        }

        let mut judged = Vec::from_iter(wallet.changes.into_iter().zip(verdicts));
        // A lot pays a debt at once, so one that was charged back must be voided before it arrives.
        let forgiven =
            judged.first().filter(|(it, verdict)| it.evidence == Evidence::Debt && *verdict == Verdict::Missing);
        let forgiven = forgiven.and_then(|(change, _)| change.credit.units).unwrap_or(0);
        if cluster.balance.saturating_add_unsigned(forgiven) < 0 {
            judged.sort_by_key(|(change, _)| change.credit.units.is_some());
        }
        for (change, verdict) in judged {
            let outcome = match verdict {
                Verdict::Skip(reason) => Outcome::Skipped(reason),
                Verdict::Conflict(units) => Outcome::Failed(format!("the cluster has this ID with {units} units")),
                Verdict::Doubtful(doubt) if !self.force => Outcome::Doubtful(doubt),
                Verdict::Missing | Verdict::Doubtful(_) => self.send(&name.0, &change).await?,
            };
            outcomes.push((change, outcome));
        }
        Ok(())
    }

    async fn send(&self, policy: &str, change: &Change) -> Result<Outcome, Failure> {
        if self.dry_run {
            return Ok(Outcome::Sent);
        }
        match self.admin.credits_change(policy, change.credit.clone()).await.map_err(Failure::from) {
            Ok(credited) if credited.changed => Ok(Outcome::Sent),
            Ok(_) => Ok(Outcome::Skipped(Skip::Present)),
            Err(failure) if failure.may_be_done => Err(failure),
            Err(failure) if matches!(failure.code, Code::Unreachable | Code::NoLeader | Code::NotPermitted) => {
                Err(failure)
            }
            Err(failure) => Ok(Outcome::Failed(failure.message)),
        }
    }
}
