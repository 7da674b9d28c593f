//! The audit log: who changed what, when and from where.
//!
//! Each kind of entry has its own limit. Resets and overrides can be frequent, and must not push out the record of who
//! changed a policy, a node or a token. Clients that give units back must not push out the record of any operator.
//! Policy changes, which need only the operator role, must not push out what an admin did, and nothing but other
//! tokens may push out the record of a token.
//!
//! Within a kind, the principal and action with the most entries give way first, so one team cannot push out another's.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use prost::Message as _;
use quorate_proto::v1::AuditEntry;

use super::version::Feature;
use crate::caps;

/// The most recent audit entries, oldest first. Cloning is cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct AuditLog(Arc<Vec<Arc<AuditEntry>>>);

/// The start of the action of each kind of entry. The first match counts, and the last prefix matches every action.
const PREFIXES: [&str; KINDS] = ["key.give_back", "key.", "override.", "policy.", "token.", ""];
/// The number of kinds of entries.
pub(crate) const KINDS: usize = 6;
/// The number of kinds before [`Feature::AUDIT_KINDS`], where the last of them also takes the entries of later kinds.
const BASIC_KINDS: usize = 4;
/// The start of a lot's quoted ID in a detail. It comes last, and an erasure cuts it off.
const LOT_LABEL: &str = "lot \"";
/// The same for an override's reason.
const REASON_LABEL: &str = "reason: ";

/// Returns the index of the entry's kind.
pub(crate) fn kind(entry: &AuditEntry) -> usize {
    // Assignments and credits share the limit of overrides, which the same principals can set.
    let is_billing = entry.action.starts_with("plan.") || entry.action.starts_with("credits.");
    let action = if is_billing { "override." } else { &entry.action };
    PREFIXES.iter().take_while(|prefix| !action.starts_with(**prefix)).count()
}

/// Returns the detail of an entry about a key without the caller's own text, which may quote the key.
pub(crate) fn without_quotes(detail: &str) -> &str {
    let end = [LOT_LABEL, REASON_LABEL].into_iter().filter_map(|label| detail.find(label)).min();
    detail[..end.unwrap_or(detail.len())].trim_end_matches([',', ';', ' '])
}

/// Removes the credentials, which only a command needs.
pub(crate) fn without_credentials(entry: AuditEntry) -> AuditEntry {
    AuditEntry { token_id: 0, certificate: Default::default(), ..entry }
}

/// Returns the entry as it is stored: without credentials, and with each field cut to [`caps::AUDIT_FIELD_BYTES`].
pub(crate) fn truncate(entry: AuditEntry) -> AuditEntry {
    let mut entry = without_credentials(entry);
    let AuditEntry { principal, address, action, target, key, detail, .. } = &mut entry;
    for field in [principal, address, action, target, key, detail] {
        if field.len() > caps::AUDIT_FIELD_BYTES {
            let longest = caps::AUDIT_FIELD_BYTES - '…'.len_utf8();
            field.truncate((0..=longest).rfind(|at| field.is_char_boundary(*at)).unwrap_or(0));
            field.push('…');
        }
    }
    entry
}

impl AuditLog {
    /// Rebuilds the log from stored entries, which are sorted by sequence number.
    pub(super) fn restore(entries: Vec<AuditEntry>) -> AuditLog {
        AuditLog(Arc::new(entries.into_iter().map(Arc::new).collect()))
    }

    /// Returns the entries, oldest first.
    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = &AuditEntry> + ExactSizeIterator {
        self.0.iter().map(|entry| &**entry)
    }

    /// Returns the sequence number of the newest entry, or 0 if there is none.
    pub(crate) fn last_sequence(&self) -> u64 {
        self.0.last().map_or(0, |entry| entry.sequence)
    }

    /// Numbers and appends `entries`, and discards the oldest entries of each kind that is over its limit. Appending
    /// the same entries again, as a node does after a lost response, changes nothing.
    pub(super) fn append(&mut self, entries: Vec<AuditEntry>, cluster_version: u32) {
        let entries: Vec<AuditEntry> = entries.into_iter().map(truncate).collect();
        if entries.last().is_none_or(|last| self.contains(last)) {
            return;
        }
        let Some(last) = self.last_sequence().checked_add(entries.len() as u64) else { return };
        let numbered = (self.last_sequence() + 1..=last).zip(entries);
        let log = Arc::make_mut(&mut self.0);
        log.extend(numbered.map(|(sequence, entry)| Arc::new(AuditEntry { sequence, ..entry })));
        // Replicas of different releases must discard the same entries.
        let kinds = if Feature::AUDIT_KINDS.ensure_allowed(cluster_version).is_ok() { KINDS } else { BASIC_KINDS };
        let mut used = [(0, 0); KINDS];
        log.reverse();
        if Feature::AUDIT_SHARES.ensure_allowed(cluster_version).is_ok() {
            interleave(log);
        }
        log.retain(|entry| {
            let (count, bytes) = &mut used[kind(entry).min(kinds - 1)];
            (*count, *bytes) = (*count + 1, *bytes + entry.encoded_len());
            *count <= caps::AUDIT_ENTRIES && *bytes <= caps::AUDIT_BYTES
        });
        log.sort_by_key(|entry| entry.sequence);
        debug_assert_eq!(self.last_sequence(), last, "the newest entry must stay, because it numbers the next");
    }

    /// Applies `edit` to the entries with these `sequences`, which are sorted.
    pub(super) fn edit(&mut self, sequences: &[u64], edit: fn(&mut AuditEntry)) {
        for entry in Arc::make_mut(&mut self.0) {
            if sequences.binary_search(&entry.sequence).is_ok() {
                edit(Arc::make_mut(entry));
            }
        }
    }

    fn contains(&self, entry: &AuditEntry) -> bool {
        let is_same = |old: &AuditEntry| *old == AuditEntry { sequence: old.sequence, ..entry.clone() };
        self.iter().any(|old| old.at_us == entry.at_us && is_same(old))
    }
}

/// Reorders `log`, which is newest first, so that the newest entry of each principal and action precedes all second
/// newest ones, and so on.
fn interleave(log: &mut Vec<Arc<AuditEntry>>) {
    let mut counts: BTreeMap<(&str, &str), usize> = BTreeMap::new();
    let mut ranked = Vec::with_capacity(log.len());
    for entry in log.iter() {
        let count = counts.entry((&entry.principal, &entry.action)).or_default();
        *count += 1;
        ranked.push((*count, Arc::clone(entry)));
    }
    ranked.sort_by_key(|(rank, entry)| (*rank, Reverse(entry.sequence)));
    *log = ranked.into_iter().map(|(_, entry)| entry).collect();
}

#[cfg(test)]
mod tests {
    use super::*;

    const VERSION: u32 = Feature::AUDIT_KINDS.version();

    fn entry(action: &str, at_us: i64, key: &str) -> AuditEntry {
        AuditEntry { action: action.into(), at_us, key: key.into(), ..AuditEntry::default() }
    }

    #[test]
    fn frequent_resets_discard_only_older_resets() {
        let mut log = AuditLog::default();
        log.append(vec![entry("token.create", 0, ""), entry("override.set", 0, "alice")], VERSION);
        let count = 2 * caps::AUDIT_ENTRIES as i64;
        log.append((0..count).map(|at| entry("key.reset", at, "bob")).collect(), VERSION);
        let actions: Vec<&str> = log.iter().take(3).map(|entry| &*entry.action).collect();
        assert_eq!(actions, ["token.create", "override.set", "key.reset"]);
        assert_eq!((log.iter().len(), log.last_sequence()), (caps::AUDIT_ENTRIES + 2, count as u64 + 2));
    }

    #[test]
    fn one_teams_assignments_discard_only_its_own() {
        let by = |principal: &str, action, at| AuditEntry { principal: principal.into(), ..entry(action, at, "k") };
        for (version, first_kept) in [(Feature::AUDIT_SHARES.version(), [1, 2, 205]), (VERSION, [203, 204, 205])] {
            let mut log = AuditLog::default();
            log.append(vec![by("token:search", "plan.assign", 0), by("token:shop", "override.set", 0)], version);
            log.append((0..1_200).map(|at| by("token:shop", "plan.assign", at)).collect(), version);
            assert_eq!(Vec::from_iter(log.iter().take(3).map(|entry| entry.sequence)), first_kept);
            assert_eq!((log.iter().len(), log.last_sequence()), (caps::AUDIT_ENTRIES, 1_202));
        }
    }

    #[test]
    fn units_given_back_discard_no_reset() {
        let mut log = AuditLog::default();
        log.append(vec![entry("key.reset", 0, "alice")], VERSION);
        log.append((0..2 * caps::AUDIT_ENTRIES as i64).map(|at| entry("key.give_back", at, "")).collect(), VERSION);
        assert_eq!((log.iter().len(), &*log.iter().next().unwrap().key), (caps::AUDIT_ENTRIES + 1, "alice"));
    }

    #[test]
    fn size_is_bounded_whatever_the_text() {
        let mut log = AuditLog::default();
        log.append(
            (0..caps::AUDIT_ENTRIES as i64).map(|at| entry("key.reset", at, &"é".repeat(2_000))).collect(),
            VERSION,
        );
        assert!(log.iter().all(|entry| entry.key.len() <= caps::AUDIT_FIELD_BYTES && entry.key.ends_with("é…")));
        assert!(log.iter().map(|entry| entry.encoded_len()).sum::<usize>() <= caps::AUDIT_BYTES);
        assert_eq!(log.last_sequence(), caps::AUDIT_ENTRIES as u64);
    }

    #[test]
    fn repeated_append_is_ignored() {
        let (mut log, batch) = (AuditLog::default(), vec![entry("key.reset", 1, "a"), entry("key.reset", 2, "a")]);
        log.append(batch.clone(), VERSION);
        log.append(vec![entry("key.reset", 2, "b")], VERSION);
        log.append(batch, VERSION);
        assert_eq!(log.last_sequence(), 3);
    }
}
