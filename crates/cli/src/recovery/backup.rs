//! Reads the debts and the lots of the backup from which the cluster was restored.
//!
//! Only the file can tell these. In the cluster, a debt of the backup looks like one that arose since, and a lot of the
//! backup may be forgotten by now.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};

use quorate_backup::{BackupError, Reader};
use quorate_core::{Cursor, GroupId, Index, KeyCredits, Shard, Term};

use super::changes::{Logs, WalletName};
use crate::exit::{Code, Failure};
use crate::human;

/// The wallets of a backup that have a debt, or that the logs mention.
#[derive(Debug, Default)]
pub(crate) struct Backup {
    /// The name of its newest file.
    pub(super) file: String,
    pub(super) wallets: BTreeMap<WalletName, KeyCredits>,
}

type Wallets = Vec<(WalletName, KeyCredits)>;

/// The parts of a backup's files. A salvage has one file for each node, and so several copies of a shard.
#[derive(Default)]
struct Parts {
    shards: BTreeMap<GroupId, ((Term, Index), Wallets)>,
    /// The most that a shard's time was behind the cluster's.
    lag_us: i64,
}

impl Backup {
    /// Reads `paths`, one shard at a time. Fails unless they hold the cluster's backup, whose time is `backup_us`.
    pub(crate) fn read(paths: &[PathBuf], backup_us: i64, logs: &Logs) -> Result<Backup, Failure> {
        let (mut backup, mut parts, mut saved_at_us) = (Backup::default(), Parts::default(), i64::MIN);
        for path in paths {
            let name = path.display().to_string();
            let at_us = parts.read(path, logs);
            let at_us = at_us.map_err(|error| Failure::failed(format!("{name}: {error}; nothing was sent")))?;
            if at_us > saved_at_us {
                (saved_at_us, backup.file) = (at_us, name);
            }
        }
        if !(saved_at_us.saturating_sub(parts.lag_us)..=saved_at_us).contains(&backup_us) {
            let (file, saved_at, expected) = (backup.file, human::time(saved_at_us), human::time(backup_us));
            let message = format!(
                "{file} is a backup of {saved_at}, but the cluster was restored from one of {expected}; pass that file. \
                 Nothing was sent"
            );
            return Err(Failure::new(Code::Conflict, message));
        }
        // During a split, both shards can have a key. The child has the higher ID, and the later state.
        backup.wallets.extend(parts.shards.into_values().flat_map(|(_, wallets)| wallets));
        Ok(backup)
    }
}

impl Parts {
    /// Adds the shards of one file, and returns its time.
    fn read(&mut self, path: &Path, logs: &Logs) -> Result<i64, BackupError> {
        let mut reader = Reader::open(BufReader::new(File::open(path)?))?;
        while let Some(group) = reader.next_group()? {
            let position = (group.term, group.index);
            if group.id != GroupId::CONTROL && self.shards.get(&group.id).is_none_or(|(known, _)| *known < position) {
                let shard = reader.shard()?;
                self.lag_us = self.lag_us.max(shard.time_lag().behind.0);
                self.shards.insert(group.id, (position, wallets(&shard, logs)));
            }
        }
        Ok(reader.head().saved_at_us)
    }
}

fn wallets(shard: &Shard, logs: &Logs) -> Wallets {
    let mut wallets = Vec::new();
    for policy in shard.policy_defs().iter().filter(|policy| policy.credits) {
        let mut next = Some(Cursor::default());
        while let Some(cursor) = next {
            let page = shard.billing().lots(shard.stamp(), policy.id, cursor, usize::MAX);
            for credits in page.items {
                let name = (policy.name.to_string(), credits.key.clone());
                if credits.balance < 0 || logs.mentions(&name) {
                    wallets.push((name, credits));
                }
            }
            next = page.next;
        }
    }
    wallets
}
