//! Compares the wallets' changes with the cluster, and sends the missing ones, for many wallets at once.

use std::collections::VecDeque;

use futures::{StreamExt as _, stream};
use quorate_client::admin::Admin;
use quorate_core::KeyCredits;
use quorate_proto::convert::keys::KEYS_PER_CALL;
use quorate_proto::v1::{self, RestoreGap};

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

/// A key with its logged changes, and with its credits in the backup if that was given.
struct Pending {
    key: String,
    wallet: Wallet,
    saved: Option<KeyCredits>,
}

/// The changes of some wallets of one policy, by what becomes of them.
#[derive(Default)]
struct Judged {
    outcomes: Vec<(Change, Outcome)>,
    /// The voids that must arrive before any add. A lot pays a debt at once, even one that was charged back.
    first: Vec<Change>,
    missing: Vec<Change>,
}

impl Recovery {
    /// Asks the cluster for its restores. Fails if it has none.
    pub(crate) async fn begin(admin: Admin, dry_run: bool, force: bool) -> Result<Recovery, Failure> {
        let v1::CreditsRecoveryResponse { gaps, now_us, policies, .. } = admin.credits_recovery("", Vec::new()).await?;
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
        let mut wallets = wallets.into_iter().peekable();
        let batches = std::iter::from_fn(|| {
            let policy = wallets.peek()?.0.0.clone();
            let of_policy = std::iter::from_fn(|| wallets.next_if(|((other, _), _)| *other == policy));
            let batch = Vec::from_iter(of_policy.take(KEYS_PER_CALL).map(|(name, mut wallet): (WalletName, _)| {
                let saved = backup.as_mut().map(|backup| backup.wallets.remove(&name).unwrap_or_default());
                let debt = saved.as_ref().map_or(0, |saved| saved.balance.min(0).unsigned_abs());
                self.timeline.forgive(&mut wallet.changes, &name.1, debt, &backup_file);
                Pending { key: name.1, wallet, saved }
            }));
            Some((policy, batch))
        });
        let recover = async |(policy, batch): (String, _)| {
            let mut judged = Judged::default();
            let result = Box::pin(self.recover(&policy, batch, &mut judged)).await;
            (policy, judged.outcomes, result)
        };
        let mut results = stream::iter(batches).map(recover).buffer_unordered(caps::CREDIT_BATCHES);
        while let Some((policy, outcomes, result)) = results.next().await {
            for (change, outcome) in outcomes {
                report.add(&policy, change, outcome);
            }
            result?;
        }
        Ok(())
    }

    async fn recover(&self, policy: &str, batch: Vec<Pending>, judged: &mut Judged) -> Result<(), Failure> {
        let (has_policy, mut unread) = (self.policies.iter().any(|name| name == policy), VecDeque::new());
        for pending in batch {
            if has_policy && !pending.wallet.changes.iter().all(|change| self.timeline.is_old(change)) {
                unread.push_back(pending);
                continue;
            }
            let problem = "the policy does not exist, has no credits, or is outside the token's patterns; apply the \
                           policy changes since the backup first";
            judged.outcomes.extend(pending.wallet.changes.into_iter().map(
                |change| match self.timeline.is_old(&change) {
                    true => (change, Outcome::Skipped(Skip::BeforeBackup)),
                    false => (change, Outcome::Failed(problem.to_owned())),
                },
            ));
        }
        while !unread.is_empty() {
            let keys = unread.iter().map(|pending| pending.key.clone()).collect();
            let wallets = self.admin.credits_recovery(policy, keys).await?.wallets;
            if wallets.is_empty() || wallets.len() > unread.len() {
                return Err(Failure::failed("the node has not sent the keys' credits; upgrade it"));
            }
            for (pending, known) in unread.drain(..wallets.len()).zip(wallets) {
                self.judge(pending, known, judged);
            }
        }
        for changes in [&mut judged.first, &mut judged.missing].map(std::mem::take) {
            self.send(policy, changes, &mut judged.outcomes).await?;
        }
        Ok(())
    }

    fn judge(&self, Pending { mut wallet, saved, .. }: Pending, known: v1::RecoveredWallet, judged: &mut Judged) {
        let cluster = KeyCredits::from(known.credits.unwrap_or_default());
        wallet.erasures.extend(known.erased_at_us);
        let known = Known { cluster: &cluster, backup: saved.as_ref(), erasures: &wallet.erasures };
        let verdicts = self.timeline.judge(&wallet.changes, known);
        let forgiven =
            wallet.changes.first().filter(|it| it.evidence == Evidence::Debt && verdicts[0] == Verdict::Missing);
        let has_debt =
            cluster.balance.saturating_add_unsigned(forgiven.and_then(|it| it.credit.units).unwrap_or(0)) < 0;
        for (change, verdict) in wallet.changes.into_iter().zip(verdicts) {
            let outcome = match verdict {
                Verdict::Skip(reason) => Outcome::Skipped(reason),
                Verdict::Conflict(units) => Outcome::Failed(format!("the cluster has this ID with {units} units")),
                Verdict::Doubtful(doubt) if !self.force => Outcome::Doubtful(doubt),
                Verdict::Missing | Verdict::Doubtful(_) if self.dry_run => Outcome::Sent,
                Verdict::Missing | Verdict::Doubtful(_) => {
                    let is_first = has_debt && change.credit.units.is_none();
                    if is_first { &mut judged.first } else { &mut judged.missing }.push(change);
                    continue;
                }
            };
            judged.outcomes.push((change, outcome));
        }
    }

    async fn send(
        &self,
        policy: &str,
        changes: Vec<Change>,
        outcomes: &mut Vec<(Change, Outcome)>,
    ) -> Result<(), Failure> {
        let credits = changes.iter().map(|change| change.credit.clone());
        let results = self.admin.credits_change_all(policy, credits).await?;
        outcomes.extend(changes.into_iter().zip(results.into_iter().map(|result| match result {
            Ok(credited) if credited.changed => Outcome::Sent,
            Ok(_) => Outcome::Skipped(Skip::Present),
            Err(refusal) => Outcome::Failed(refusal.to_string()),
        })));
        Ok(())
    }
}
