//! The table of assigned keys.
//!
//! A check names its key only by a fingerprint, whose table hash differs under each policy. So the table is ordered by
//! the ring hash, and a lookup hashes the text of each assigned key with that ring hash. Nearly always there is one. A
//! key's states are therefore not marked, and a plan can name another policy without visiting its keys.
//!
//! Invariants: `sum`, `bytes` and `sizes` are the totals over all entries, and there is a `secret` if there are any.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::digest::{Hash, Part, Sum};
use crate::ids::{PolicyId, Position};
use crate::invariant::{InvariantError, ensure_equal};
use crate::key::{Fingerprint, TableSecret};
use crate::policy::Assignment;
use crate::ring::HashRange;
use crate::table::Key;
use crate::table::pages::{Pages, Slot};

/// The accounted size of an assignment without its key's text.
const ASSIGNMENT_BYTES: u64 = 144;

/// An assigned key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Member {
    pub(crate) assignment: Assignment,
    /// Charges before this log position are void under every policy with plans. It stands in for an annotation of each
    /// state when a key without any gets another window or rate, so that importing idle keys takes no further memory.
    pub(crate) void_before: Position,
}

#[derive(Clone, Debug)]
struct Entry {
    key: Key,
    /// `None` in an unused slot.
    member: Option<Arc<Member>>,
}

impl Slot for Entry {
    fn key(&self) -> Key {
        self.key
    }

    fn unused() -> Self {
        Entry { key: Key::default(), member: None }
    }
}

/// The assigned keys of a shard, each identified by its fingerprint under the policy ID 0. Cloning is copy-on-write.
#[derive(Clone, Debug, Default)]
pub(crate) struct Assignments {
    pub(crate) secret: Option<TableSecret>,
    /// The next entry that the sweep visits, while it drops the keys that a split has given to another shard.
    pub(crate) sweep_cursor: Option<Key>,
    entries: Pages<Entry>,
    /// The number of keys of each plan that has any.
    sizes: BTreeMap<Arc<str>, u64>,
    bytes: u64,
    sum: Sum,
}

/// Returns the place of a key in the table. A shard's ring hashes share their high bits, and pages need uniform ones.
pub(super) fn place(id: Fingerprint) -> Key {
    Key { fingerprint: Fingerprint { table: id.ring.reverse_bits(), ring: id.table }, policy: PolicyId(0) }
}

fn id_at(place: Key) -> Fingerprint {
    Fingerprint { table: place.fingerprint.ring, ring: place.fingerprint.table.reverse_bits() }
}

impl Member {
    fn bytes(&self) -> u64 {
        ASSIGNMENT_BYTES + self.assignment.key.len() as u64
    }

    fn hash(&self, id: Fingerprint) -> u128 {
        let Assignment { key, plan, anchor } = &self.assignment;
        let anchor = anchor.map_or([0, 2], |anchor| [anchor.seconds() as u64, anchor.is_instant().into()]);
        let words = [id.table, id.ring, self.void_before.index.0, self.void_before.place.into()];
        let hash = Hash::of(Part::Assignment).bytes(key.as_bytes()).bytes(plan.as_bytes());
        words.into_iter().chain(anchor).fold(hash, Hash::word).end()
    }
}

impl Assignments {
    #[inline]
    pub(crate) fn len(&self) -> u64 {
        self.entries.len()
    }

    /// Returns the bytes that count against the budget for logs.
    #[inline]
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn sizes(&self) -> &BTreeMap<Arc<str>, u64> {
        &self.sizes
    }

    /// Returns the table's contribution to the digest, which is 0 until it is first used.
    pub(crate) fn digest(&self) -> u128 {
        let Some(secret) = self.secret else { return 0 };
        let cursor =
            self.sweep_cursor.map_or([0; 3], |Key { fingerprint, .. }| [1, fingerprint.table, fingerprint.ring]);
        let mut sum = self.sum;
        sum.add(cursor.into_iter().fold(Hash::of(Part::Assignment).bytes(&secret.0), Hash::word).end());
        sum.0
    }

    pub(crate) fn get(&self, id: Fingerprint) -> Option<&Member> {
        self.entries.get(place(id))?.member.as_deref()
    }

    /// Iterates in table order, starting at the place `from`.
    pub(crate) fn from(&self, from: Key) -> impl Iterator<Item = (Fingerprint, &Member)> {
        self.entries.from(from).filter_map(|entry| Some((id_at(entry.key), entry.member.as_deref()?)))
    }

    /// Iterates over the keys with this ring hash.
    pub(crate) fn with_ring(&self, ring: u64) -> impl Iterator<Item = (Fingerprint, &Member)> {
        self.from(place(Fingerprint { table: 0, ring })).take_while(move |(id, _)| id.ring == ring)
    }

    /// Returns the table hash that identifies `key`, if it is assigned.
    pub(crate) fn find(&self, key: Key) -> Option<u64> {
        let secret = self.secret?;
        let is_key =
            |member: &Member| secret.hash(key.policy, member.assignment.key.as_bytes()) == key.fingerprint.table;
        self.with_ring(key.fingerprint.ring).find(|(_, member)| is_key(member)).map(|(id, _)| id.table)
    }

    pub(crate) fn put(&mut self, id: Fingerprint, mut member: Member) {
        self.remove(id);
        let size = self.sizes.entry(Arc::clone(&member.assignment.plan));
        // All keys of a plan share one copy of its name.
        member.assignment.plan = Arc::clone(size.key());
        *size.or_default() += 1;
        self.bytes += member.bytes();
        self.sum.add(member.hash(id));
        self.entries.put(Entry { key: place(id), member: Some(Arc::new(member)) });
    }

    pub(crate) fn remove(&mut self, id: Fingerprint) {
        let Some(member) = self.entries.remove(place(id)).and_then(|entry| entry.member) else { return };
        self.bytes -= member.bytes();
        self.sum.remove(member.hash(id));
        match self.sizes.get_mut(&member.assignment.plan) {
            Some(size @ 2..) => *size -= 1,
            _ => drop(self.sizes.remove(&member.assignment.plan)),
        }
    }

    /// Checks the totals against the entries.
    pub(super) fn verify(&self) -> Result<(), InvariantError> {
        let mut sizes = BTreeMap::new();
        let mut sum = Sum::default();
        let mut bytes = 0;
        for (id, member) in self.from(Key::default()) {
            *sizes.entry(Arc::clone(&member.assignment.plan)).or_default() += 1;
            sum.add(member.hash(id));
            bytes += member.bytes();
        }
        ensure_equal("the number of assignments", self.len(), sizes.values().sum())?;
        ensure_equal("the keys of each plan", &self.sizes, &sizes)?;
        ensure_equal("the bytes of the assignments", self.bytes, bytes)?;
        ensure_equal("the digest of the assignments", self.sum, sum)
    }

    /// Starts to drop the keys that a split has given away.
    pub(crate) fn start_sweep(&mut self) {
        self.sweep_cursor = (self.len() > 0).then(Key::default);
    }

    /// Visits up to `count` keys, and drops those outside `owned`.
    pub(crate) fn sweep(&mut self, count: usize, owned: HashRange) {
        let Some(cursor) = self.sweep_cursor else { return };
        let mut ids: Vec<Fingerprint> = self.from(cursor).take(count + 1).map(|(id, _)| id).collect();
        self.sweep_cursor = ids.split_off(count.min(ids.len())).pop().map(place);
        ids.into_iter().filter(|id| !owned.contains(id.ring)).for_each(|id| self.remove(id));
    }
}
