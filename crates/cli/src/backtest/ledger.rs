//! The charges of a trace's granted checks, by line, for later refunds and renewals.
//!
//! Any later line may name any of them, so all are kept, in temporary files. An index has one slot per line, which
//! locates the line's record.

use quorate_core::{Charge, Cost, Fingerprint, Index, PolicyId, Position, Stamp};

use super::replay::Granted;
use crate::sort::spool::{Spool, SpoolError, damaged, put_varint, take_varint};

const SLOT_BYTES: u64 = 8;
/// The slot of a line that charged nothing. Other slots hold a record's offset, above its length.
const EMPTY: u64 = 0;
/// The slot of a line whose charge has been refunded.
const REFUNDED: u64 = u64::MAX;
/// The number of a slot's bits that hold the length.
const LENGTH_BITS: u32 = 16;

#[derive(Debug, Default)]
pub(super) struct Ledger {
    slots: Spool,
    records: Spool,
    bytes: Vec<u8>,
}

/// The charges of a line.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Entry {
    Nothing,
    Granted(Granted),
    Refunded,
}

impl Entry {
    pub(super) fn granted(self) -> Option<Granted> {
        if let Entry::Granted(granted) = self { Some(granted) } else { None }
    }
}

impl Ledger {
    /// Stores the charges of `line`, which must be after all lines that are stored.
    pub(super) fn insert(&mut self, line: usize, granted: &Granted) -> Result<(), SpoolError> {
        self.bytes.clear();
        let mut put = |number| put_varint(&mut self.bytes, number);
        [granted.receipt.index.0, granted.receipt.place.into(), granted.at.0 as u64].into_iter().for_each(&mut put);
        for Charge { policy, key, cost, mark } in &granted.charges {
            [policy.0.into(), key.ring, key.table, cost.get(), mark.is_some().into()].into_iter().for_each(&mut put);
            mark.iter().flat_map(|mark| [(mark >> 64) as u64, *mark as u64]).for_each(&mut put);
        }
        while self.slots.len() < line as u64 * SLOT_BYTES {
            self.slots.append(&EMPTY.to_le_bytes())?;
        }
        self.slots.append(&((self.records.len() << LENGTH_BITS) | self.bytes.len() as u64).to_le_bytes())?;
        self.records.append(&self.bytes)
    }

    pub(super) fn get(&mut self, line: usize) -> Result<Entry, SpoolError> {
        let (offset, mut slot) = (line as u64 * SLOT_BYTES, EMPTY.to_le_bytes());
        if offset < self.slots.len() {
            self.slots.read_at(offset, &mut slot)?;
        }
        match u64::from_le_bytes(slot) {
            EMPTY => Ok(Entry::Nothing),
            REFUNDED => Ok(Entry::Refunded),
            slot => {
                self.bytes.resize((slot % (1 << LENGTH_BITS)) as usize, 0);
                self.records.read_at(slot >> LENGTH_BITS, &mut self.bytes)?;
                decode(&self.bytes).map(Entry::Granted)
            }
        }
    }

    /// Like [`get`](Self::get), and marks a charge as refunded.
    pub(super) fn take(&mut self, line: usize) -> Result<Entry, SpoolError> {
        let entry = self.get(line)?;
        if matches!(entry, Entry::Granted(_)) {
            self.slots.write_at(line as u64 * SLOT_BYTES, &REFUNDED.to_le_bytes())?;
        }
        Ok(entry)
    }
}

fn decode(mut bytes: &[u8]) -> Result<Granted, SpoolError> {
    let bytes = &mut bytes;
    let receipt = Position { index: Index(take_varint(bytes)?), place: take_varint(bytes)? as u32 };
    let mut granted = Granted { receipt, at: Stamp(take_varint(bytes)? as i64), charges: Vec::new() };
    while !bytes.is_empty() {
        let mut take = || take_varint(bytes);
        let (policy, key) = (PolicyId(take()? as u32), Fingerprint { ring: take()?, table: take()? });
        let cost = Cost::exact(take()?).ok_or_else(damaged)?;
        let mark = if take()? == 0 { None } else { Some((i128::from(take()? as i64) << 64) | i128::from(take()?)) };
        granted.charges.push(Charge { policy, key, cost, mark });
    }
    Ok(granted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn charges_that_left_the_memory_are_refunded_once() {
        let granted = |line: usize| {
            let key = Fingerprint { ring: u64::MAX - line as u64, table: line as u64 };
            let charge = |mark| Charge { policy: PolicyId(7), key, cost: Cost::MAX, mark };
            let charges = [None, Some(-5), Some(i128::MAX - line as i128)].map(charge).to_vec();
            Granted { receipt: Position { index: Index(line as u64), place: 0 }, at: Stamp(1 << 62), charges }
        };
        let mut ledger = Ledger { slots: Spool::with_memory(64), records: Spool::with_memory(500), bytes: Vec::new() };
        (0..100).step_by(3).for_each(|line| ledger.insert(line, &granted(line)).unwrap());
        for line in 0..110 {
            let (first, second) = (ledger.take(line).unwrap(), ledger.take(line).unwrap());
            match line % 3 == 0 && line < 100 {
                true => assert_eq!((first, second), (Entry::Granted(granted(line)), Entry::Refunded)),
                false => assert_eq!((first, second), (Entry::Nothing, Entry::Nothing)),
            }
        }
    }
}
