//! Computes the next policy set from the current set and a change.
//!
//! The computation is pure, so every node gets the same result. Policy IDs are assigned here, in request order, and are
//! never reused.

use std::collections::{BTreeSet, HashMap};
use std::fmt::Display;

use quorate_core::{PolicyDef, PolicyDefs, PolicyId, PolicyVersion, Stamp, caps};
use quorate_proto::capabilities::Capabilities;
use quorate_proto::convert::{def_from_wire, def_to_wire};
use quorate_proto::v1::AuditEntry;

use super::command::PutPolicies;
use super::refusal::ControlRefusal;
use crate::caps::POLICY_RECORD_NAMES;

/// The effect of a change on one policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeKind {
    /// An identical policy already existed.
    Unchanged,
    /// No policy with this name existed.
    Added,
    /// A policy with this name existed and was replaced.
    Changed,
    /// The policy was removed, along with the state of its keys.
    Removed,
}

/// The outcome of a change for one named policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The policy's name.
    pub name: String,
    /// The effect on the policy.
    pub kind: ChangeKind,
    /// A warning for the operator about the change's side effects.
    pub warning: Option<String>,
    /// The previous definition, if the policy was changed.
    pub before: Option<PolicyDef>,
}

/// An entry in the history of policy changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicyRecord {
    /// The policy set version that the change produced.
    pub version: PolicyVersion,
    /// The time of the request.
    pub at: Stamp,
    /// Names of the added policies.
    pub added: Vec<String>,
    /// Names of the changed policies.
    pub changed: Vec<String>,
    /// Names of the removed policies.
    pub removed: Vec<String>,
    /// The number of affected policies omitted from the lists because of their size limit.
    pub unlisted: u32,
}

/// Applies `put` to `set`. Returns the new set, the last assigned policy ID and the outcome for each affected policy.
/// If nothing changes, the set keeps its version.
///
/// # Errors
/// Fails if the change is invalid or conflicts with the current set.
pub(super) fn next_policies(
    set: &PolicyDefs,
    last_id: PolicyId,
    put: &PutPolicies,
) -> Result<(PolicyDefs, PolicyId, Vec<Change>), ControlRefusal> {
    if let Some(expected) = put.expected_version.filter(|expected| *expected != set.version()) {
        return Err(ControlRefusal::Conflict(format!(
            "the policies are at {}, but the request expected {expected}: list them again and reapply the change",
            set.version()
        )));
    }
    let policies = validate(put)?;
    let mut next = SetBuilder::new(set, last_id);
    for name in &put.remove {
        next.remove(name)?;
    }
    let caller = Capabilities::named(put.capabilities.iter().map(String::as_str));
    for policy in policies {
        next.ensure_replaceable(&policy.name, &caller)?;
        next.place(policy)?;
    }
    if put.prune {
        let named: BTreeSet<&str> = put.policies.iter().map(|policy| policy.name.as_str()).collect();
        next.prune(&named);
    }
    next.finish(set.version())
}

/// Returns the policies of `put`, if it is valid.
fn validate(put: &PutPolicies) -> Result<Vec<PolicyDef>, ControlRefusal> {
    let (mut names, mut policies) = (BTreeSet::new(), Vec::new());
    for policy in &put.policies {
        let invalid =
            |problem: &dyn Display| ControlRefusal::Invalid(format!("policy {}: {problem}", shown(&policy.name)));
        let def = def_from_wire(policy).map_err(|problem| invalid(&problem))?;
        def.validate().map_err(|problems| invalid(&problems))?;
        policies.push(def);
        if !names.insert(policy.name.as_str()) {
            return Err(ControlRefusal::Invalid(format!("policy {} is given twice", shown(&policy.name))));
        }
    }
    for name in &put.remove {
        if !names.insert(name) {
            return Err(ControlRefusal::Invalid(format!(
                "policy {} is removed twice, or both applied and removed",
                shown(name)
            )));
        }
    }
    Ok(policies)
}

/// Truncates and escapes an untrusted name for use in a message.
fn shown(name: &str) -> String {
    format!("{:?}", name.chars().take(caps::POLICY_NAME_BYTES).collect::<String>())
}

/// A policy set under construction.
struct SetBuilder {
    /// The policies by name.
    policies: HashMap<String, PolicyDef>,
    last_id: PolicyId,
    changes: Vec<Change>,
}

impl SetBuilder {
    fn new(set: &PolicyDefs, last_id: PolicyId) -> SetBuilder {
        let policies = set.iter().map(|policy| (policy.name.clone(), policy.clone())).collect();
        SetBuilder { policies, last_id, changes: Vec::new() }
    }

    fn note(&mut self, name: &str, kind: ChangeKind) {
        self.changes.push(Change::new(name.to_owned(), kind));
    }

    fn remove(&mut self, name: &str) -> Result<(), ControlRefusal> {
        if self.policies.remove(name).is_none() {
            let name = shown(name);
            return Err(ControlRefusal::NotFound(format!(
                "no policy is named {name}; nothing was changed: list the policies to see their names"
            )));
        }
        self.note(name, ChangeKind::Removed);
        Ok(())
    }

    /// Fails if the policy `name` uses a feature that `caller` lacks, because replacing it would lose the feature
    /// unnoticed. Removing such a policy is allowed: the result is what the caller asks for.
    fn ensure_replaceable(&self, name: &str, caller: &Capabilities) -> Result<(), ControlRefusal> {
        match self.policies.get(name).and_then(|old| caller.missing_for(&def_to_wire(old))) {
            None => Ok(()),
            Some(feature) => Err(ControlRefusal::Conflict(format!(
                "policy {name:?} uses {}, which this client or tool does not know and would remove; nothing was applied: \
                 upgrade the client or tool, or leave this policy out",
                feature.name
            ))),
        }
    }

    /// Adds or replaces a policy. A replaced policy keeps its ID, and a new one gets the next ID.
    fn place(&mut self, mut new: PolicyDef) -> Result<(), ControlRefusal> {
        let old = self.policies.get(&new.name);
        let mut kept = old;
        if quorate_core::planted!(ChangedPolicyRenumbered) && old.is_some_and(|old| old.algorithm != new.algorithm) {
            kept = None;
        }
        new.id = match kept {
            Some(old) => old.id,
            None => {
                let exhausted = || ControlRefusal::Invalid("policy IDs are exhausted: create a new cluster".to_owned());
                self.last_id = PolicyId(self.last_id.0.checked_add(1).ok_or_else(exhausted)?);
                self.last_id
            }
        };
        let warning = old.and_then(|old| new.change_warning(old));
        match self.policies.insert(new.name.clone(), new.clone()) {
            None => self.note(&new.name, ChangeKind::Added),
            Some(old) if old == new => self.note(&new.name, ChangeKind::Unchanged),
            Some(old) => {
                self.changes.push(Change { name: new.name, kind: ChangeKind::Changed, warning, before: Some(old) });
            }
        }
        Ok(())
    }

    fn prune(&mut self, named: &BTreeSet<&str>) {
        let gone = self.policies.keys().filter(|name| !named.contains(name.as_str()));
        let gone: BTreeSet<String> = gone.cloned().collect();
        for name in gone {
            self.policies.remove(&name);
            self.note(&name, ChangeKind::Removed);
        }
    }

    fn finish(self, version: PolicyVersion) -> Result<(PolicyDefs, PolicyId, Vec<Change>), ControlRefusal> {
        if self.policies.len() > caps::POLICIES {
            return Err(ControlRefusal::Invalid(format!(
                "the change would result in {} policies, but a cluster has at most {}: remove some first",
                self.policies.len(),
                caps::POLICIES
            )));
        }
        let changed = self.changes.iter().any(|change| change.kind != ChangeKind::Unchanged);
        let version = PolicyVersion(version.0 + u64::from(changed));
        let set = PolicyDefs::new(version, self.policies.into_values());
        if set.plan_limits() > caps::PLAN_LIMITS {
            return Err(ControlRefusal::Invalid(format!(
                "the plans would have {} limits together, but a cluster has at most {}: remove some first",
                set.plan_limits(),
                caps::PLAN_LIMITS
            )));
        }
        Ok((set, self.last_id, self.changes))
    }
}

impl Change {
    fn new(name: String, kind: ChangeKind) -> Change {
        Change { name, kind, warning: None, before: None }
    }
}

impl PolicyRecord {
    /// Builds the history record of a change, listing at most [`POLICY_RECORD_NAMES`] names of each kind.
    pub(super) fn new(version: PolicyVersion, at: Stamp, changes: &[Change]) -> Self {
        let mut unlisted = 0;
        let mut of = |kind| {
            let mut names: Vec<String> =
                changes.iter().filter(|change| change.kind == kind).map(|change| change.name.clone()).collect();
            unlisted += names.len().saturating_sub(POLICY_RECORD_NAMES) as u32;
            names.truncate(POLICY_RECORD_NAMES);
            names
        };
        let (added, changed) = (of(ChangeKind::Added), of(ChangeKind::Changed));
        let removed = of(ChangeKind::Removed);
        PolicyRecord { version, at, added, changed, removed, unlisted }
    }
}

/// Completes the audit entry of a change with the affected policies and the outcome. The author's message follows that.
pub(super) fn audit_entry(entry: AuditEntry, version: PolicyVersion, changes: &[Change]) -> AuditEntry {
    let affected = || changes.iter().filter(|change| change.kind != ChangeKind::Unchanged);
    let count = |(kind, verb)| match affected().filter(|change| change.kind == kind).count() {
        0 => None,
        count => Some(format!(", {count} {verb}")),
    };
    let kinds = [(ChangeKind::Added, "added"), (ChangeKind::Changed, "changed"), (ChangeKind::Removed, "removed")];
    let counts: String = kinds.into_iter().filter_map(count).collect();
    let separator = if entry.detail.is_empty() { "" } else { ": " };
    let detail = format!("version {}{counts}{separator}{}", version.0, entry.detail);
    AuditEntry { target: affected().map(|change| &*change.name).collect::<Vec<_>>().join(" "), detail, ..entry }
}

#[cfg(test)]
mod tests {
    use quorate_core::{AlgorithmDef, Micros};

    use super::*;

    fn window(name: &str, limit: u64) -> PolicyDef {
        PolicyDef::new(name, AlgorithmDef::FixedWindow { limit, window: Micros(1_000_000) })
    }

    fn put(policies: Vec<PolicyDef>) -> PutPolicies {
        crate::control::state::tests::put_of(&policies)
    }

    fn kinds(changes: &[Change]) -> Vec<ChangeKind> {
        changes.iter().map(|change| change.kind).collect()
    }

    #[test]
    fn ids_are_assigned_in_order_and_never_reused() {
        let (set, last, changes) =
            next_policies(&PolicyDefs::default(), PolicyId(0), &put(vec![window("a", 1), window("b", 2)])).unwrap();
        assert_eq!((set.version(), last), (PolicyVersion(1), PolicyId(2)));
        assert_eq!(kinds(&changes), [ChangeKind::Added; 2]);
        let remove = PutPolicies { remove: vec!["a".into()], ..put(vec![]) };
        let (set, last, _) = next_policies(&set, last, &remove).unwrap();
        let (set, last, changes) = next_policies(&set, last, &put(vec![window("a", 1), window("b", 3)])).unwrap();
        assert_eq!((set.version(), last), (PolicyVersion(3), PolicyId(3)));
        assert_eq!(kinds(&changes), [ChangeKind::Added, ChangeKind::Changed]);
        let ids: Vec<_> = set.iter().map(|policy| (policy.name.as_str(), policy.id.0)).collect();
        assert_eq!(ids, [("b", 2), ("a", 3)]);
    }

    #[test]
    fn no_op_change_keeps_the_version() {
        let (set, last, _) = next_policies(&PolicyDefs::default(), PolicyId(0), &put(vec![window("a", 1)])).unwrap();
        let (again, _, changes) = next_policies(&set, last, &put(vec![window("a", 1)])).unwrap();
        assert_eq!((again, kinds(&changes)), (set, vec![ChangeKind::Unchanged]));
    }

    #[test]
    fn prune_removes_unlisted_policies() {
        let (set, last, _) =
            next_policies(&PolicyDefs::default(), PolicyId(0), &put(vec![window("a", 1), window("b", 2)])).unwrap();
        let prune = PutPolicies { prune: true, ..put(vec![window("b", 2)]) };
        let (set, _, changes) = next_policies(&set, last, &prune).unwrap();
        assert_eq!(set.as_slice().len(), 1);
        assert_eq!(kinds(&changes), [ChangeKind::Unchanged, ChangeKind::Removed]);
    }

    #[test]
    fn invalid_change_is_rejected_as_a_whole() {
        let (set, last, _) = next_policies(&PolicyDefs::default(), PolicyId(0), &put(vec![window("a", 1)])).unwrap();
        let refused = |put: PutPolicies| next_policies(&set, last, &put).unwrap_err();
        let expected = PutPolicies { expected_version: Some(PolicyVersion(7)), ..put(vec![window("a", 2)]) };
        assert!(matches!(refused(expected), ControlRefusal::Conflict(_)));
        assert!(matches!(refused(put(vec![window("a b", 1)])), ControlRefusal::Invalid(_)));
        assert!(matches!(refused(put(vec![window("b", 1), window("b", 2)])), ControlRefusal::Invalid(_)));
        let both = PutPolicies { remove: vec!["a".into()], ..put(vec![window("a", 2)]) };
        assert!(matches!(refused(both), ControlRefusal::Invalid(_)));
        let twice = PutPolicies { remove: vec!["a".into(), "a".into()], ..put(vec![]) };
        assert!(matches!(refused(twice), ControlRefusal::Invalid(_)));
        let hostile = PutPolicies { remove: vec!["\u{1b}[2J".repeat(400)], ..put(vec![]) };
        let error = refused(hostile);
        assert!(matches!(error, ControlRefusal::NotFound(_)));
        assert!(!error.to_string().contains('\u{1b}') && error.to_string().len() < 1500, "{error}");
        let many = (0..4096).map(|i| window(&format!("p{i}"), 1)).collect();
        assert!(matches!(refused(put(many)), ControlRefusal::Invalid(_)));
    }

    #[test]
    fn changing_the_algorithm_gives_a_warning() {
        let (set, last, _) = next_policies(&PolicyDefs::default(), PolicyId(0), &put(vec![window("a", 1)])).unwrap();
        let log = PolicyDef::new("a", AlgorithmDef::SlidingLog { limit: 1, window: Micros(1_000_000) });
        let (_, _, changes) = next_policies(&set, last, &put(vec![log])).unwrap();
        assert!(changes[0].warning.as_ref().unwrap().contains("all of its keys are reset"));
    }

    #[test]
    fn turning_a_sliding_log_into_a_concurrency_limit_gives_a_warning() {
        use quorate_core::AlgorithmDef::{Concurrency, SlidingLog};
        let log = PolicyDef::new("a", SlidingLog { limit: 1, window: Micros(1_000_000) });
        let permits = PolicyDef::new("a", Concurrency { limit: 1, ttl: Micros(1_000_000) });
        assert!(permits.change_warning(&log).unwrap().contains("all of its keys are reset"));
    }

    #[test]
    fn history_record_lists_a_bounded_number_of_names() {
        let changes: Vec<Change> = (0..500).map(|i| Change::new(format!("p{i}"), ChangeKind::Added)).collect();
        let record = PolicyRecord::new(PolicyVersion(1), Stamp(5), &changes);
        assert_eq!((record.added.len(), record.unlisted as usize), (POLICY_RECORD_NAMES, 500 - POLICY_RECORD_NAMES));
    }
}
