//! The revisions of the policy set: for each recent version, its author and the means to undo it.
//!
//! A revision holds only the definitions that its change replaced or removed. An earlier set is rebuilt by undoing
//! revisions from the current one backward, so a small change takes little space however many policies there are.
//! Revisions stay encoded, because they are stored with every change of the control state and rarely read.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use quorate_core::{PolicyDefs, PolicyVersion};
use quorate_proto::convert::{def_to_wire, defs_to_wire};
use quorate_proto::v1;

use super::policies::{Change, ChangeKind};
use crate::caps;

/// The encoded [`v1::StoredRevision`] that produced each version. Cloning is cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Revisions(Arc<BTreeMap<u64, Bytes>>);

impl Revisions {
    /// Rebuilds the revisions from their chunks, each with its version, in order.
    pub(super) fn restore<'a>(chunks: impl IntoIterator<Item = (u64, &'a [u8])>) -> Revisions {
        let mut joined: BTreeMap<u64, Vec<u8>> = BTreeMap::new();
        for (version, chunk) in chunks.into_iter().filter(|(_, chunk)| !chunk.is_empty()) {
            joined.entry(version).or_default().extend_from_slice(chunk);
        }
        Revisions(Arc::new(joined.into_iter().map(|(version, bytes)| (version, bytes.into())).collect()))
    }

    /// Returns every chunk, with its version and its index within that version.
    pub(super) fn chunks(&self) -> impl Iterator<Item = (u64, usize, Bytes)> {
        self.0.iter().flat_map(|(version, bytes)| {
            let chunks = bytes.chunks(caps::POLICY_REVISION_CHUNK_BYTES).enumerate();
            chunks.map(move |(index, chunk)| (*version, index, bytes.slice_ref(chunk)))
        })
    }

    /// Records that `changes` turned `before` into `version`. The detail of `audit` is the author's message.
    pub(super) fn record(
        &mut self,
        version: PolicyVersion,
        before: &PolicyDefs,
        changes: &[Change],
        audit: &v1::AuditEntry,
    ) {
        let kinds: BTreeMap<&str, ChangeKind> = changes.iter().map(|change| (&*change.name, change.kind)).collect();
        let is_replaced = |name: &str| matches!(kinds.get(name), Some(ChangeKind::Changed | ChangeKind::Removed));
        let added = changes.iter().filter(|change| change.kind == ChangeKind::Added);
        let revision = v1::StoredRevision {
            author: audit.principal.clone(),
            address: audit.address.clone(),
            message: audit.detail.clone(),
            added: added.map(|change| change.name.clone()).collect(),
            previous: before.iter().filter(|policy| is_replaced(&policy.name)).map(def_to_wire).collect(),
        };
        let revisions = Arc::make_mut(&mut self.0);
        revisions.insert(version.0, revision.encode_to_vec().into());
        let is_over = |revisions: &BTreeMap<u64, Bytes>| {
            revisions.len() > caps::POLICY_HISTORY
                || revisions.values().map(Bytes::len).sum::<usize>() > caps::POLICY_REVISION_BYTES
        };
        while revisions.len() > 1 && is_over(revisions) {
            revisions.pop_first();
        }
    }

    /// Starts to walk back from `current`, which must be the set that the newest revision produced.
    pub(crate) fn rewind(&self, current: &PolicyDefs) -> Rewind<'_> {
        let policies = defs_to_wire(current).policies.into_iter().map(|policy| (policy.name.clone(), policy));
        Rewind { revisions: self, version: current.version().0, policies: policies.collect() }
    }
}

/// The policy set at an earlier version.
pub(crate) struct Rewind<'a> {
    revisions: &'a Revisions,
    version: u64,
    policies: BTreeMap<String, v1::Policy>,
}

impl Rewind<'_> {
    /// Returns the version that has been reached.
    pub(crate) fn version(&self) -> PolicyVersion {
        PolicyVersion(self.version)
    }

    /// Goes back by one version, and returns the change that was undone, without its `record`. Returns `None` if that
    /// change is not kept.
    pub(crate) fn undo(&mut self) -> Option<v1::PolicyRevision> {
        let stored = v1::StoredRevision::decode(self.revisions.0.get(&self.version)?.clone()).ok()?;
        self.version = self.version.checked_sub(1)?;
        let mut edits = Vec::new();
        for name in stored.added {
            edits.push(v1::PolicyEdit { after: self.policies.remove(&name), name, before: None });
        }
        for before in stored.previous {
            let after = self.policies.insert(before.name.clone(), before.clone());
            edits.push(v1::PolicyEdit { name: before.name.clone(), before: Some(before), after });
        }
        edits.sort_by(|a, b| a.name.cmp(&b.name));
        let v1::StoredRevision { author, address, message, .. } = stored;
        Some(v1::PolicyRevision { record: None, author, address, message, edits })
    }

    /// Returns the set at the version that has been reached.
    pub(crate) fn into_set(self) -> v1::PolicySet {
        let mut policies: Vec<v1::Policy> = self.policies.into_values().collect();
        policies.sort_by_key(|policy| policy.id);
        v1::PolicySet { version: self.version, policies }
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::{AlgorithmDef, Micros, PolicyDef};

    use super::super::state::tests::{genesis, put_of, sample_state};
    use super::super::{COMMANDS_VERSION, ControlCommand, ControlState, Genesis, PutPolicies};
    use super::*;

    fn put(state: &mut ControlState, names: impl IntoIterator<Item = usize>, limit: u64, prune: bool) {
        let policy = |number| {
            let mut policy =
                PolicyDef::new(format!("p{number}"), AlgorithmDef::FixedWindow { limit, window: Micros(1_000_000) });
            policy.description = "d".repeat(quorate_core::caps::DESCRIPTION_BYTES);
            policy
        };
        let policies: Vec<_> = names.into_iter().map(policy).collect();
        state.apply(ControlCommand::PutPolicies(PutPolicies { prune, ..put_of(&policies) }));
    }

    fn oldest(state: &ControlState) -> u64 {
        let mut rewind = state.revisions.rewind(state.policy_defs());
        while rewind.undo().is_some() {}
        rewind.version().0
    }

    #[test]
    fn every_kept_version_is_rebuilt_exactly_from_the_stored_state() {
        let mut state = ControlState::default();
        state.apply(ControlCommand::Genesis(genesis()));
        let mut sets = vec![defs_to_wire(state.policy_defs())];
        for (names, limit, prune) in [(0..40, 1, false), (30..50, 2, false), (45..47, 2, true), (0..46, 3, false)] {
            put(&mut state, names, limit, prune);
            sets.push(defs_to_wire(state.policy_defs()));
        }
        let state = ControlState::decode(&state.encode(), COMMANDS_VERSION).unwrap();
        for (steps, expected) in sets.iter().rev().enumerate() {
            let mut rewind = state.revisions.rewind(state.policy_defs());
            (0..steps).for_each(|_| assert!(rewind.undo().is_some()));
            assert_eq!(rewind.into_set(), *expected);
        }
    }

    #[test]
    fn size_is_bounded_but_the_last_change_can_always_be_undone() {
        let mut state = sample_state();
        put(&mut state, 0..2_100, 1, false);
        assert_eq!(oldest(&state), 0);
        put(&mut state, [], 1, true);
        assert_eq!(oldest(&state), 4);
        assert!(state.to_parts().values().all(|part| part.len() <= caps::CONTROL_PART_BYTES));
        put(&mut state, [0], 1, false);
        assert_eq!(oldest(&state), 5);
    }

    #[test]
    fn history_starts_at_cluster_version_3() {
        let mut state = ControlState::default();
        state.apply(ControlCommand::Genesis(Genesis { version: 2, ..genesis() }));
        put(&mut state, [0], 1, false);
        assert!(!state.to_parts().keys().any(|name| name.starts_with("revision/")));
        state.apply(ControlCommand::RaiseVersion(3));
        put(&mut state, [0], 2, false);
        assert_eq!(oldest(&state), 1);
    }

    #[test]
    fn policies_adopted_from_elsewhere_end_the_history() {
        let (mut state, mut other) = (sample_state(), sample_state());
        put(&mut state, [0], 1, false);
        put(&mut other, [1], 2, false);
        state.replace_policies(other.policy_defs().clone());
        assert_eq!(oldest(&state), 4);
    }
}
