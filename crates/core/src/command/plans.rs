//! The commands that carry the text of keys: assignments, and charges under policies that record usage.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::ShardCommand;
use crate::ids::PolicyId;
use crate::key::{Fingerprint, RingSecret, TableSecret};
use crate::policy::Assignment;
use crate::policy::PlanChange;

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
    /// The patterns that limit a removal, sorted. Empty for an assignment, and for a principal without patterns.
    pub(crate) patterns: Box<[Box<str>]>,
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
        }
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

    /// Limits a removal or an unscheduling to the plans whose policies all match one of `patterns`, if there are any.
    /// That needs shard version 6. An assignment stays as it is.
    #[must_use]
    pub fn with_patterns(self, patterns: &[String]) -> Assign {
        if self.change.assignment().is_some() {
            return self;
        }
        let sorted = BTreeSet::from_iter(patterns.iter().map(String::as_str));
        Assign { patterns: sorted.into_iter().map(Box::from).collect(), ..self }
    }

    /// Returns an upper bound of the bytes that the command's texts take in an entry.
    pub(super) fn text_bytes(&self) -> usize {
        let patterns: usize = self.patterns.iter().map(|pattern| pattern.len() + 4).sum();
        self.key().len() + self.change.target.plan.len() + patterns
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

    pub(crate) fn fingerprint(&self) -> Fingerprint {
        self.fingerprint_under(Assign::POLICY)
    }
}

impl From<Assign> for ShardCommand {
    fn from(assign: Assign) -> Self {
        ShardCommand::Assign(Box::new(assign))
    }
}

/// A command with the text of some of its keys. [`ShardCommand::named`] creates it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Named {
    pub(crate) command: ShardCommand,
    /// One for each of the command's [keys](ShardCommand::keys).
    pub(crate) names: Vec<Option<Arc<[u8]>>>,
}
