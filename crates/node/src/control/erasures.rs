//! Removes the text of erased keys from the audit log.
//!
//! Nodes commit their entries in the background, so one can arrive after its key was erased, even from a node that was cut off
//! then. The state therefore remembers recent erasures, and applies them to late entries too.
//!
//! Invariant: neither the command nor the record has the key's text.

use std::collections::VecDeque;
use std::sync::Arc;

use quorate_core::PolicyId;
use quorate_proto::v1::{AuditEntry, ErasedKey};

use super::audit::without_quotes;
use super::scope::Scope;
use super::state::ControlState;
use crate::caps;

/// The most recent erasures, by ID. Cloning is cheap.
pub(super) type Erasures = Arc<VecDeque<ErasedKey>>;

impl ControlState {
    /// Returns the hash by which an erasure names `key`.
    pub(crate) fn erasure_hash(&self, key: &str) -> u64 {
        self.table_secret().hash(PolicyId(0), key.as_bytes())
    }

    /// Returns the time at which `key` was last erased under `policy`, if that is remembered.
    pub(crate) fn last_erasure_us(&self, policy: &str, key: &str) -> Option<i64> {
        let hash = self.erasure_hash(key);
        let erasures = self.erasures.iter().filter(|it| it.hash == hash && Scope::new(&it.patterns).covers(policy));
        erasures.map(|erasure| erasure.at_us).max()
    }

    /// Returns the sequence numbers of the audit entries from which `erasure` removes the key, in ascending order.
    pub(crate) fn entries_to_erase(&self, erasure: &ErasedKey) -> Vec<u64> {
        let named = self.audit.iter().filter(|entry| self.hash_of_entry(entry) == Some(erasure.hash));
        named.filter(|entry| self.may_erase(erasure, entry)).map(|entry| entry.sequence).collect()
    }

    pub(super) fn erase_key(&mut self, erasure: ErasedKey) {
        let is_same = |old: &ErasedKey| *old == ErasedKey { id: old.id, ..erasure.clone() };
        if self.erasures.iter().any(|old| old.hash == erasure.hash && is_same(old)) {
            return;
        }
        let sequences = self.entries_to_erase(&erasure);
        self.audit.edit(&sequences, remove_key);
        let erasures = Arc::make_mut(&mut self.erasures);
        let id = erasures.back().map_or(1, |last| last.id.saturating_add(1));
        erasures.push_back(ErasedKey { id, ..erasure });
        if erasures.len() > caps::ERASURES {
            erasures.pop_front();
        }
    }

    /// Returns the ID and the time of the newest erasure that is remembered. Together they identify it.
    pub(crate) fn newest_erasure(&self) -> Option<(u64, i64)> {
        self.erasures.back().map(|erasure| (erasure.id, erasure.at_us))
    }

    /// Removes the keys from `entries` that have been erased since their actions.
    pub(crate) fn remove_erased_keys(&self, entries: &mut [AuditEntry]) {
        for entry in entries {
            let Some(hash) = self.hash_of_entry(entry) else { continue };
            let started_us = entry.at_us.saturating_sub(caps::ERASURE_GRACE.0);
            let mut later = self.erasures.iter().filter(|it| it.hash == hash && it.at_us >= started_us);
            if later.any(|erasure| self.may_erase(erasure, entry)) {
                remove_key(entry);
            }
        }
    }

    /// Appends `entries` without their erased keys, and drops old erasures.
    pub(super) fn append_audit(&mut self, mut entries: Vec<AuditEntry>) {
        self.remove_erased_keys(&mut entries);
        let oldest_us = entries.first().map_or(i64::MIN, |entry| entry.at_us.saturating_sub(caps::ERASURE_TTL.0));
        while self.erasures.front().is_some_and(|erasure| erasure.at_us < oldest_us) {
            Arc::make_mut(&mut self.erasures).pop_front();
        }
        self.audit.append(entries, self.cluster_version);
    }

    /// Hashes the entry's key, which is whole, because a field is longer than any key.
    fn hash_of_entry(&self, entry: &AuditEntry) -> Option<u64> {
        (!entry.key.is_empty()).then(|| self.erasure_hash(&entry.key))
    }

    /// Returns whether `entry` is within the erasure's patterns, or by its principal: the entry's plan may be unknown or removed.
    fn may_erase(&self, erasure: &ErasedKey, entry: &AuditEntry) -> bool {
        let scope = Scope::new(&erasure.patterns);
        let is_covered = if entry.action.starts_with("plan.") {
            scope.plan_filter(self.policy_defs())(&entry.target)
        } else {
            scope.covers(&entry.target)
        };
        is_covered || entry.principal == erasure.principal
    }
}

/// Removes the key, and the caller's text in the detail, which may quote the key in any spelling.
fn remove_key(entry: &mut AuditEntry) {
    let kept = without_quotes(&entry.detail);
    entry.detail = if kept.is_empty() { "key erased".to_owned() } else { format!("{kept}; key erased") };
    entry.key = String::new();
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::{COMMANDS_VERSION, ControlCommand};

    fn append(state: &mut ControlState, at_us: i64, target: &str, key: &str, detail: &str) {
        let [action, target, key, detail] = ["override.set", target, key, detail].map(str::to_owned);
        let entry = AuditEntry { at_us, action, target, key, detail, ..Default::default() };
        state.apply(ControlCommand::AppendAudit(vec![entry]));
    }

    #[test]
    fn erasure_covers_committed_and_late_entries_within_its_patterns() {
        let mut state = ControlState::default();
        append(&mut state, 1, "shop", "ann", "limit = 5, reason: for Ann");
        append(&mut state, 2, "search", "ann", "");
        append(&mut state, 3, "shop", "anna", "");
        let (hash, patterns) = (state.erasure_hash("ann"), vec!["shop*".to_owned()]);
        let command = ControlCommand::EraseKey(ErasedKey { id: 0, hash, at_us: 9, principal: "a".into(), patterns });
        assert_eq!(command.required_version(), 6);
        for _ in 0..2 {
            state.apply(ControlCommand::decode(&command.encode(), COMMANDS_VERSION).unwrap());
        }

        let mut state = ControlState::from_parts(&state.to_parts(), COMMANDS_VERSION).unwrap();
        append(&mut state, 1, "shop", "ann", "limit = 5, reason: for Ann");
        append(&mut state, 9 + caps::ERASURE_GRACE.0, "shop", "ann", r#"lot "ann-1""#);
        append(&mut state, 10 + caps::ERASURE_GRACE.0, "shop", "ann", "");
        assert_eq!(
            Vec::from_iter(state.audit.iter().map(|entry| (&*entry.key, &*entry.detail))),
            [("", "limit = 5; key erased"), ("ann", ""), ("anna", ""), ("", "key erased"), ("ann", "")]
        );
        assert_eq!(state.erasures.len(), 1);
        append(&mut state, 10 + caps::ERASURE_TTL.0, "shop", "", "");
        assert_eq!(state.erasures.len(), 0);
    }
}
