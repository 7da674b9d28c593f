//! The records of one budget, and the accounts of their owners.
//!
//! ```text
//! index:  start of an ID ─► expiry        blocks:  expiry, ID ─► (owner's number)?  body
//! ```
//!
//! Invariant: the index has exactly one slot for each start of an ID and expiry that some records have.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::blocks::{BlockKey, Blocks, Entry};
use super::record::Record;
use crate::codec::{DecodeError, Reader};
use crate::command::RecordClass;
use crate::ids::PolicyId;
use crate::invariant::{InvariantError, ensure_equal};
use crate::key::Fingerprint;
use crate::table::Key;
use crate::table::pages::{Pages, Slot};
use crate::units::Stamp;
use crate::varint::put_uint;

/// Returns the key that orders records by expiry and ID.
fn block_key(until: Stamp, id: [u8; 16]) -> BlockKey {
    let mut key = [0; 24];
    key[..8].copy_from_slice(&(until.0 ^ i64::MIN).to_be_bytes());
    key[8..].copy_from_slice(&id);
    key
}

fn field<const N: usize>(bytes: &[u8], start: usize) -> [u8; N] {
    std::array::from_fn(|at| bytes[start + at])
}

/// Returns the expiry at the start of a block key or of an index slot.
fn expiry(key: &[u8]) -> Stamp {
    Stamp(i64::from_be_bytes(field(key, 0)) ^ i64::MIN)
}

/// The start of a block key: the expiry, and four bytes of the ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct IndexSlot([u8; 12]);

impl IndexSlot {
    fn of(key: &BlockKey) -> IndexSlot {
        IndexSlot(field(key, 0))
    }
}

impl Slot for IndexSlot {
    fn key(&self) -> Key {
        let table = u64::from(u32::from_be_bytes(field(&self.0, 8))) << 32;
        Key { fingerprint: Fingerprint { table, ring: u64::from_be_bytes(field(&self.0, 0)) }, policy: PolicyId(0) }
    }

    fn unused() -> Self {
        IndexSlot([0; 12])
    }
}

/// The bytes that one owner holds in each class.
pub(super) type Held = [u64; RecordClass::ALL.len()];

#[derive(Clone, Debug, Default)]
pub(super) struct RecordPool {
    blocks: Blocks,
    index: Pages<IndexSlot>,
    /// The number and the bytes of each owner that has any. Records without an owner count under the empty name.
    accounts: BTreeMap<Arc<str>, (u64, Held)>,
    /// The owners by their numbers, which start at 1 and are not replicated state.
    names: BTreeMap<u64, Arc<str>>,
    len: u64,
    bytes: u64,
}

impl RecordPool {
    /// Returns a copy without an index, which would be duplicated within seconds of a snapshot's start.
    pub(super) fn fork(&self) -> RecordPool {
        RecordPool { blocks: self.blocks.clone(), names: self.names.clone(), ..RecordPool::default() }
    }

    pub(super) fn len(&self) -> u64 {
        self.len
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn owners(&self) -> impl Iterator<Item = &Arc<str>> {
        self.accounts.keys()
    }

    pub(super) fn held_by(&self, owner: &str) -> Held {
        self.accounts.get(owner).map(|(_, held)| *held).unwrap_or_default()
    }

    pub(super) fn first_expiry(&self) -> Option<Stamp> {
        self.blocks.first_key().map(|key| expiry(&key))
    }

    pub(super) fn last_expiry(&self) -> Option<Stamp> {
        self.blocks.last_key().map(|key| expiry(&key))
    }

    /// Iterates over the records in order of expiry and ID.
    pub(super) fn iter(&self) -> impl Iterator<Item = Record> {
        self.blocks.iter().map(|entry| self.unpack(&entry))
    }

    /// Like [`iter`](Self::iter), from the place of a record with this expiry and ID.
    pub(super) fn from(&self, until: Stamp, id: [u8; 16]) -> impl Iterator<Item = Record> {
        self.blocks.from(block_key(until, id)).map(|entry| self.unpack(&entry))
    }

    /// Returns the record of `id`, even if it has expired.
    pub(super) fn get(&self, id: [u8; 16]) -> Option<Record> {
        let first = IndexSlot::of(&block_key(Stamp(i64::MIN), id));
        let mut candidates = self.index.from(first.key()).take_while(|slot| id.starts_with(&slot.0[8..]));
        candidates.find_map(|slot| self.get_expiring(expiry(&slot.0), id))
    }

    /// Returns the record of `id` if it expires at `until`. This needs no index.
    pub(super) fn get_expiring(&self, until: Stamp, id: [u8; 16]) -> Option<Record> {
        let key = block_key(until, id);
        self.blocks.seek(&key).filter(|entry| entry.key == key).map(|entry| self.unpack(&entry))
    }

    fn unpack(&self, entry: &Entry<'_>) -> Record {
        let decode = |mut value: Reader<'_>| -> Result<Record, DecodeError> {
            let owner = self.names.get(&value.uint()?).cloned();
            let mut record = Record::get_body(field(&entry.key, 8), expiry(&entry.key), value)?;
            record.owner = owner;
            Ok(record)
        };
        decode(Reader::new(entry.value)).expect("`insert` has encoded the record")
    }

    /// Adds a record whose ID the pool does not have.
    pub(super) fn insert(&mut self, record: &Record) {
        let (number, held) = self.accounts.entry(record.owner.clone().unwrap_or_default()).or_insert_with_key(|name| {
            let taken = (1..).zip(self.names.keys()).take_while(|(lowest, number)| lowest == *number).count() as u64;
            self.names.insert(taken + 1, Arc::clone(name));
            (taken + 1, Held::default())
        });
        held[record.class as usize] += record.bytes();
        let mut value = Vec::with_capacity(80);
        put_uint(&mut value, if record.owner.is_some() { *number } else { 0 });
        record.put_body(&mut value);
        let key = block_key(record.until, record.id);
        self.blocks.set(&key, Some(&value));
        self.index.put(IndexSlot::of(&key));
        self.len += 1;
        self.bytes += record.bytes();
    }

    /// Removes a record that the pool has.
    pub(super) fn remove(&mut self, record: &Record) {
        let mut key = block_key(record.until, record.id);
        self.blocks.set(&key, None);
        let slot = IndexSlot::of(&key);
        key[slot.0.len()..].fill(0);
        if self.blocks.seek(&key).is_none_or(|other| IndexSlot::of(&other.key) != slot) {
            self.index.remove(slot.key());
        }
        let owner = record.owner.as_deref().unwrap_or_default();
        let (number, held) = self.accounts.get_mut(owner).expect("the owner of a record has an account");
        held[record.class as usize] -= record.bytes();
        if *held == Held::default() {
            self.names.remove(number);
            self.accounts.remove(owner);
        }
        self.len -= 1;
        self.bytes -= record.bytes();
    }

    /// Checks the index and the totals against the records.
    pub(super) fn verify(&self) -> Result<(), InvariantError> {
        let mut recounted: BTreeMap<Arc<str>, Held> = BTreeMap::new();
        for record in self.iter() {
            recounted.entry(record.owner.clone().unwrap_or_default()).or_default()[record.class as usize] +=
                record.bytes();
        }
        ensure_equal("the bytes of the records", self.bytes, recounted.values().flatten().sum())?;
        let kept = self.accounts.iter().map(|(name, (_, held))| (Arc::clone(name), *held));
        ensure_equal("the bytes of each principal", kept.collect(), recounted)?;
        let mut slots: Vec<IndexSlot> = self.blocks.iter().map(|entry| IndexSlot::of(&entry.key)).collect();
        ensure_equal("the number of records", self.len, slots.len() as u64)?;
        slots.dedup();
        slots.sort_unstable_by_key(IndexSlot::key);
        ensure_equal("the index of the records", self.index.from(Key::default()).copied().collect(), slots)
    }
}
