//! The commands that carry the text of keys: assignments, erasures, and charges under policies that record usage.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::ShardCommand;
use crate::answer::Answer;
use crate::ids::PolicyId;
use crate::key::{Fingerprint, RingSecret, TableSecret};
use crate::policy::{Assignment, PlanChange, PlanSync, Revision};
use crate::units::Stamp;

/// The change of one key's assignment.
///
/// ```
/// use quorate_core::{Assign, Assignment, RingSecret, TableSecret};
/// let (ring, table) = (RingSecret([1; 16]), TableSecret([2; 16]));
/// let assign = Assign::set(&ring, &table, Assignment::new("acme", "pro")).with_top_up(true);
/// assert_eq!(assign.assignment(), Some(Assignment::new("acme", "pro")));
/// assert_eq!(Assign::remove(&ring, &table, "acme").assignment(), None);
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Assign {
    pub(crate) change: PlanChange,
    pub(crate) ring: u64,
    /// With this, the shard finds the key under every policy, also under those that a plan names later.
    pub(crate) secret: TableSecret,

    pub(crate) top_up: bool,
    /// The patterns that limit a removal or a sync, sorted. Empty for an assignment, and for a principal without patterns.
    pub(crate) patterns: Box<[Box<str>]>,
    pub(crate) kind: AssignKind,
}

/// The way in which an [`Assign`] changes its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum AssignKind {
    /// Its change is one event.
    Event,
    /// It replaces the whole subscription. Its change has the present plan.
    Sync(PlanSync),
    /// It only reads the revision. Its change has only the key.
    Revision,
}

impl PlanSync {
    /// Returns the change that gives `key` the present plan.
    pub(crate) fn present(&self, key: &str) -> PlanChange {
        match &self.plan {
            Some(plan) => PlanChange::assign(Assignment::new(key, &**plan).with_anchor(self.anchor)),
            None => PlanChange::unassign(key),
        }
    }
}

impl Assign {
    /// The policy ID under which an assigned key is hashed. No policy has it.
    pub(crate) const POLICY: PolicyId = PolicyId(0);

    /// Creates the command for `change`.
    pub fn new(ring: &RingSecret, table: &TableSecret, change: PlanChange) -> Assign {
        Assign {
            ring: ring.hash(change.key().as_bytes()),
            change,
            secret: *table,
            top_up: false,
            patterns: Box::default(),
            kind: AssignKind::Event,
        }
    }

    /// Creates the command that replaces the subscription of `key`. It is refused if its revision is out of date.
    pub fn sync(ring: &RingSecret, table: &TableSecret, key: &str, sync: PlanSync) -> Assign {
        let present = Assign::new(ring, table, sync.present(key));
        Assign { kind: AssignKind::Sync(sync), ..present }
    }

    /// Creates the command that reads the revision of `key`. [`Answer::revision`] returns it.
    pub fn read_revision(ring: &RingSecret, table: &TableSecret, key: &str) -> Assign {
        Assign { kind: AssignKind::Revision, ..Assign::remove(ring, table, key) }
    }

    /// Returns the new state, if the command is a sync.
    pub fn as_sync(&self) -> Option<&PlanSync> {
        if let AssignKind::Sync(sync) = &self.kind { Some(sync) } else { None }
    }

    /// Returns whether the command only reads the revision.
    pub fn reads_revision(&self) -> bool {
        self.kind == AssignKind::Revision
    }

    /// Creates the change that sets or replaces an assignment.
    pub fn set(ring: &RingSecret, table: &TableSecret, assignment: Assignment) -> Assign {
        Assign::new(ring, table, PlanChange::assign(assignment))
    }

    /// Creates the change that ends the assignment of `key`.
    pub fn remove(ring: &RingSecret, table: &TableSecret, key: impl Into<Box<str>>) -> Assign {
        Assign::new(ring, table, PlanChange::unassign(key))
    }

    /// Returns the change with its options.
    pub fn change(&self) -> &PlanChange {
        &self.change
    }

    /// Sets whether a token bucket whose capacity grows gets the difference at once.
    #[must_use]
    pub fn with_top_up(self, top_up: bool) -> Assign {
        Assign { top_up, ..self }
    }

    /// Limits a removal, an unscheduling or a sync to the plans whose policies all match one of `patterns`, if there are any.
    /// That needs shard version 6. An assignment stays as it is.
    #[must_use]
    pub fn with_patterns(self, patterns: &[String]) -> Assign {
        if self.change.assignment().is_some() && self.kind == AssignKind::Event {
            return self;
        }
        let sorted = BTreeSet::from_iter(patterns.iter().map(String::as_str));
        Assign { patterns: sorted.into_iter().map(Box::from).collect(), ..self }
    }

    /// Returns an upper bound of the bytes that the command's texts take in an entry.
    pub(super) fn text_bytes(&self) -> usize {
        let patterns: usize = self.patterns.iter().map(|pattern| pattern.len() + 4).sum();
        let next = self.as_sync().and_then(|sync| sync.next.as_ref());
        let next = next.map_or(0, |next| 32 + next.plan.as_ref().map_or(0, String::len));
        self.key().len() + self.change.target.plan.len() + patterns + next
    }

    /// Returns the key's text.
    pub fn key(&self) -> &str {
        self.change.key()
    }

    /// Returns the assignment that the key has afterwards.
    pub fn assignment(&self) -> Option<Assignment> {
        self.change.assignment().cloned()
    }

    /// Returns whether a token bucket whose capacity grows gets the difference at once.
    pub fn tops_up(&self) -> bool {
        self.top_up
    }

    /// Returns the key's fingerprint under `policy`.
    pub fn fingerprint_under(&self, policy: PolicyId) -> Fingerprint {
        Fingerprint { table: self.secret.hash(policy, self.key().as_bytes()), ring: self.ring }
    }

    /// Returns the key's position on the ring, which is the same under every policy.
    pub fn ring_hash(&self) -> u64 {
        self.ring
    }

    pub(crate) fn fingerprint(&self) -> Fingerprint {
        self.fingerprint_under(Assign::POLICY)
    }
}

impl From<Assign> for ShardCommand {
    fn from(assign: Assign) -> Self {
        ShardCommand::Assign(Box::new(assign))
    }
}

impl Answer {
    /// Returns the result of [`Assign::read_revision`] with this answer, unless it was refused.
    pub fn revision(&self) -> Option<Revision> {
        let Answer::Decision(decision) = self else { return None };
        let limit = decision.limits.first()?;
        Some(Revision { number: limit.limit, read_at: Stamp(limit.reset_after.0) })
    }
}

/// Removes all that a shard holds under a key's text. [`Billing::erasure`](crate::Billing::erasure) lists that.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Erase {
    /// Has the key and the patterns.
    pub(crate) removal: Assign,
    pub(crate) force: bool,
}

impl Erase {
    /// Creates the command for `key`.
    pub fn new(ring: &RingSecret, table: &TableSecret, key: &str) -> Erase {
        Erase { removal: Assign::remove(ring, table, key), force: false }
    }

    /// Sets whether recorded totals and a balance may be discarded. Otherwise a key that has any is refused.
    #[must_use]
    pub fn with_force(self, force: bool) -> Erase {
        Erase { force, ..self }
    }

    /// Limits the command to the policies that match one of `patterns`, if there are any, and to plans of only those.
    #[must_use]
    pub fn with_patterns(self, patterns: &[String]) -> Erase {
        Erase { removal: self.removal.with_patterns(patterns), ..self }
    }

    /// Returns the key's fingerprint under `policy`.
    pub fn fingerprint_under(&self, policy: PolicyId) -> Fingerprint {
        self.removal.fingerprint_under(policy)
    }

    /// Returns the key's position on the ring, which is the same under every policy.
    pub fn ring_hash(&self) -> u64 {
        self.removal.ring
    }
}

impl From<Erase> for ShardCommand {
    fn from(erase: Erase) -> Self {
        ShardCommand::Erase(Box::new(erase))
    }
}

/// A command with the text of some of its keys. [`ShardCommand::named`] creates it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Named {
    pub(crate) command: ShardCommand,
    /// One for each of the command's [keys](ShardCommand::keys).
    pub(crate) names: Vec<Option<Arc<[u8]>>>,
}
