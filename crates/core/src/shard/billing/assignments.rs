//! The table of assigned keys.
//!
//! A check names its key only by a fingerprint, whose table hash differs under each policy. So the table is ordered by
//! the ring hash, and a lookup hashes the text of each assigned key with that ring hash. Nearly always there is one, and
//! [a crowded tag has an index](super::tag_index). A key's states are therefore not marked, and a plan can name another
//! policy without visiting its keys.
//!
//! Invariants: `sum`, `bytes` and the sizes are the totals over all entries, and there is a `secret` if there are any.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::member::Member;
use super::tag_index::{Full, TagIndexes};
use crate::digest::{Hash, Part, Sum};
use crate::ids::PolicyId;
use crate::invariant::{InvariantError, ensure_equal};
use crate::key::{Fingerprint, TableSecret};
use crate::policy::Assignment;
use crate::ring::HashRange;
use crate::table::Key;
use crate::table::pages::{Pages, Slot};

/// The number of a tag's members that a lookup tries before it uses an index.
const UNINDEXED_MEMBERS: usize = 4;

/// The number of keys of each plan that has any.
type Sizes = BTreeMap<Arc<str>, u64>;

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
    sizes: Sizes,
    /// The sizes by the plans that scheduled changes name.
    scheduled: Sizes,
    bytes: u64,
    sum: Sum,
    tag_indexes: TagIndexes,
}

/// Returns the place of a key in the table. A shard's ring hashes share their high bits, and pages need uniform ones.
pub(in crate::shard) fn place(id: Fingerprint) -> Key {
    Key { fingerprint: Fingerprint { table: id.ring.reverse_bits(), ring: id.table }, policy: PolicyId(0) }
}

fn id_at(place: Key) -> Fingerprint {
    Fingerprint { table: place.fingerprint.ring, ring: place.fingerprint.table.reverse_bits() }
}

/// Counts one more key of the plan of `assignment`. All keys of a plan share one copy of its name.
fn count(sizes: &mut Sizes, assignment: &mut Assignment) {
    if assignment.real().is_some() {
        let size = sizes.entry(Arc::clone(&assignment.plan));
        assignment.plan = Arc::clone(size.key());
        *size.or_default() += 1;
    }
}

fn uncount(sizes: &mut Sizes, assignment: &Assignment) {
    match sizes.get_mut(&assignment.plan) {
        Some(size @ 2..) => *size -= 1,
        _ => drop(sizes.remove(&assignment.plan)),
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

    pub(crate) fn sizes(&self) -> &Sizes {
        &self.sizes
    }

    pub(crate) fn scheduled(&self) -> &Sizes {
        &self.scheduled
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

    /// Returns the member that `key` belongs to.
    pub(crate) fn find(&self, key: Key) -> Option<(Fingerprint, &Member)> {
        let secret = self.secret?;
        let Fingerprint { table, ring } = key.fingerprint;
        let hash = |member: &Member| secret.hash(key.policy, member.assignment.key.as_bytes());
        let mut members = self.with_ring(ring);
        if let Some(found) = members.by_ref().take(UNINDEXED_MEMBERS).find(|(_, member)| hash(member) == table) {
            return Some(found);
        }
        let mut others = members.peekable();
        others.peek()?;
        match self.tag_indexes.find(key, || others.by_ref().map(|(id, member)| (hash(member), id.table)).collect()) {
            Ok(table) => {
                let id = Fingerprint { table: table?, ring };
                Some((id, self.get(id).expect("an index has only members")))
            }
            Err(Full) => others.find(|(_, member)| hash(member) == table),
        }
    }

    pub(crate) fn put(&mut self, id: Fingerprint, mut member: Member) {
        let was_member = self.take(id);
        if was_member == member.is_absent() {
            self.tag_indexes.forget(id.ring);
        }
        if member.is_absent() {
            return;
        }
        count(&mut self.sizes, &mut member.assignment);
        if let Some(next) = member.timeline.as_mut().and_then(|timeline| timeline.scheduled.as_mut()) {
            count(&mut self.scheduled, &mut next.target);
        }
        self.bytes += member.bytes();
        self.sum.add(member.hash(id));
        self.entries.put(Entry { key: place(id), member: Some(Arc::new(member)) });
    }

    pub(crate) fn remove(&mut self, id: Fingerprint) {
        if self.take(id) {
            self.tag_indexes.forget(id.ring);
        }
    }

    /// Removes a member, except from the index of its tag. Returns whether there was one.
    fn take(&mut self, id: Fingerprint) -> bool {
        let Some(member) = self.entries.remove(place(id)).and_then(|entry| entry.member) else { return false };
        self.bytes -= member.bytes();
        self.sum.remove(member.hash(id));
        uncount(&mut self.sizes, &member.assignment);
        if let Some(next) = member.scheduled() {
            uncount(&mut self.scheduled, &next.target);
        }
        true
    }

    /// Checks the totals against the entries.
    pub(in crate::shard) fn verify(&self) -> Result<(), InvariantError> {
        let mut recounted = Assignments::default();
        self.from(Key::default()).for_each(|(id, member)| recounted.put(id, member.clone()));
        ensure_equal("the number of assignments", self.len(), recounted.len())?;
        ensure_equal(
            "the keys of each plan",
            (&self.sizes, &self.scheduled),
            (&recounted.sizes, &recounted.scheduled),
        )?;
        ensure_equal("the bytes of the assignments", self.bytes, recounted.bytes)?;
        ensure_equal("the digest of the assignments", self.sum, recounted.sum)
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
