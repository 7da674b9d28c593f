//! The commands that carry the text of keys: assignments, and charges under policies that record usage.

use std::sync::Arc;

use super::ShardCommand;
use crate::ids::PolicyId;
use crate::key::{Fingerprint, RingSecret, TableSecret};
use crate::policy::{Anchor, Assignment};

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
    pub(crate) key: Box<str>,
    pub(crate) ring: u64,
    /// With this, the shard finds the key under every policy, also under those that a plan names later.
    pub(crate) secret: TableSecret,
    pub(crate) plan: Option<Arc<str>>,
    pub(crate) anchor: Option<Anchor>,
    pub(crate) top_up: bool,
}

impl Assign {
    /// The policy ID under which an assigned key is hashed. No policy has it.
    pub(crate) const POLICY: PolicyId = PolicyId(0);

    /// Creates the change that sets or replaces an assignment.
    pub fn set(ring: &RingSecret, table: &TableSecret, Assignment { key, plan, anchor }: Assignment) -> Assign {
        Assign { plan: Some(plan), anchor, ..Assign::remove(ring, table, key) }
    }

    /// Creates the change that ends the assignment of `key`.
    pub fn remove(ring: &RingSecret, table: &TableSecret, key: impl Into<Box<str>>) -> Assign {
        let key = key.into();
        Assign { ring: ring.hash(key.as_bytes()), key, secret: *table, plan: None, anchor: None, top_up: false }
    }

    /// Sets whether a token bucket whose capacity grows gets the difference at once.
    #[must_use]
    pub fn with_top_up(self, top_up: bool) -> Assign {
        Assign { top_up, ..self }
    }

    /// Returns the key's text.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Returns the assignment that the key has afterwards.
    pub fn assignment(&self) -> Option<Assignment> {
        Some(Assignment { key: self.key.clone(), plan: self.plan.clone()?, anchor: self.anchor })
    }

    /// Returns whether a token bucket whose capacity grows gets the difference at once.
    pub fn tops_up(&self) -> bool {
        self.top_up
    }

    /// Returns the key's fingerprint under `policy`.
    pub fn fingerprint_under(&self, policy: PolicyId) -> Fingerprint {
        Fingerprint { table: self.secret.hash(policy, self.key.as_bytes()), ring: self.ring }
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
