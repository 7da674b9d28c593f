//! Tests of the paged map against a `BTreeMap`.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::ids::PolicyId;
use crate::key::Fingerprint;

#[derive(Clone, Debug, PartialEq)]
struct TestSlot(Key, Option<Arc<u64>>);

impl Slot for TestSlot {
    fn key(&self) -> Key {
        self.0
    }

    fn unused() -> Self {
        TestSlot(Key::default(), None)
    }
}

fn key(hash: u64, ring: u64) -> Key {
    Key { fingerprint: Fingerprint { table: hash, ring }, policy: PolicyId(1) }
}

fn check(pages: &Pages<TestSlot>, model: &BTreeMap<Key, u64>) {
    assert_eq!(pages.len(), model.len() as u64);
    assert!(
        pages
            .from(Key::default())
            .map(|slot| (slot.0, **slot.1.as_ref().unwrap()))
            .eq(model.iter().map(|(k, v)| (*k, *v)))
    );
    assert_eq!(pages.chunks.len(), (pages.count.pages as usize).div_ceil(PAGES_PER_CHUNK));
    let all = || pages.chunks.iter().flat_map(|chunk| chunk.iter());
    assert!(
        all().skip(pages.count.pages as usize).all(|page| page.slots.is_empty()),
        "storage beyond the last page must be empty"
    );
    let keys = KEYS_PER_PAGE * u64::from(pages.count.pages);
    assert!(pages.len() <= keys && pages.len() >= (keys - KEYS_PER_PAGE) * 3 / 4, "{} pages", pages.count.pages);
    for number in pages.count.pages..2 * pages.count.pages {
        let page = page_at(&pages.chunks, storage_index(number));
        assert!(page.slots.len() < page.len as usize + SHRINK_SLOTS, "a page must release its spare capacity");
        assert!(page.used().iter().all(|slot| pages.count.page_of(slot.0.fingerprint.table).0 == number));
        assert!(
            page.slots[page.len as usize..].iter().all(|slot| slot.1.is_none()),
            "unused slots must not keep values alive"
        );
    }
}

/// Returns a hash from one of four distributions: uniform, small, clustered, or only three distinct values.
fn hash(kind: u8, raw: u64) -> u64 {
    match kind % 4 {
        0 => raw,
        1 => raw % 5_000,
        2 => ((raw % 7) << 61) | (raw % 900),
        _ => u64::MAX - raw % 3,
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 40, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn random_operations_match_a_btree_map(
        kind: u8,
        spread in 1_u64..2_000,
        steps in prop::collection::vec((any::<u64>(), 0_u8..10), 1..6_000),
    ) {
        let (mut pages, mut model) = (Pages::<TestSlot>::default(), BTreeMap::new());
        let mut captures = vec![];
        for (at, (raw, what)) in steps.into_iter().enumerate() {
            // Inserts dominate in the first 3,000 steps, and removals afterward.
            let grows = at < 3_000;
            let mut key = key(hash(kind, raw), raw % spread);
            if what >= 5 {
                // Pick an existing key if there is one at or above the random key.
                key = model.range(key..).next().map_or(key, |(key, _)| *key);
            }
            match (what, grows) {
                (0..=4, true) | (0, false) => {
                    let before = pages.put(TestSlot(key, Some(Arc::new(raw))));
                    prop_assert_eq!(before.map(|slot| *slot.1.unwrap()), model.insert(key, raw));
                }
                (5, _) => {
                    let slot = pages.get_mut(key);
                    prop_assert_eq!(slot.is_some(), model.contains_key(&key));
                    if let Some(slot) = slot {
                        slot.1 = Some(Arc::new(raw));
                        model.insert(key, raw);
                    }
                }
                (6, _) => {
                    prop_assert_eq!(pages.get(key).map(|slot| **slot.1.as_ref().unwrap()), model.get(&key).copied());
                    prop_assert_eq!(pages.lookup(key).is_some(), model.contains_key(&key));
                    let from: Vec<Key> = pages.from(key).take(70).map(|slot| slot.0).collect();
                    prop_assert!(from.iter().eq(model.range(key..).take(70).map(|(key, _)| key)));
                }
                (7, true) if at % 40 == 0 => captures.push((pages.clone(), model.clone())),
                _ => {
                    let gone = pages.remove(key);
                    prop_assert_eq!(gone.map(|slot| *slot.1.unwrap()), model.remove(&key));
                }
            }
            if at % 500 == 0 {
                check(&pages, &model);
            }
        }
        check(&pages, &model);
        captures.iter().for_each(|(pages, model)| check(pages, model));
        for key in model.keys() {
            pages.remove(*key);
        }
        check(&pages, &BTreeMap::new());
    }
}

#[test]
fn map_stays_compact_while_growing_and_shrinking() {
    let (mut pages, mut model) = (Pages::<TestSlot>::default(), BTreeMap::new());
    let hash = |i: u64| i.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    for i in 0..60_000 {
        pages.put(TestSlot(key(hash(i), i), Some(Arc::new(i))));
        model.insert(key(hash(i), i), i);
    }
    check(&pages, &model);
    assert!(pages.chunks.len() > 8, "{}", pages.chunks.len());
    let longest = pages.chunks.iter().flat_map(|chunk| chunk.iter()).map(|page| page.len).max();
    assert!(longest < Some(4 * KEYS_PER_PAGE as u32), "{longest:?} slots in a page");
    let used: usize = pages.chunks.iter().flat_map(|chunk| chunk.iter()).map(|page| page.slots.len()).sum();
    assert!(used < 60_000 * 11 / 10, "{used} slots for 60000 keys");
    for i in 0..59_990 {
        pages.remove(key(hash(i), i)).unwrap();
        model.remove(&key(hash(i), i));
    }
    check(&pages, &model);
    assert_eq!((pages.chunks.len(), pages.count.pages), (1, 1));
}

#[test]
fn halving_keeps_every_key_reachable_and_pages_at_their_usual_size() {
    let hash = |i: u64| i.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    // These give page counts of 1, 2, 3, a power of two, and odd and even ones in between.
    for keys in [20, 60, 90, 2_048, 2_900, 2_930] {
        let (mut pages, mut model) = (Pages::<TestSlot>::default(), BTreeMap::new());
        for i in 0..keys {
            pages.put(TestSlot(key(hash(i), i), Some(Arc::new(i))));
            model.insert(key(hash(i), i), i);
        }
        let (before, mut cursor) = ((pages.clone(), model.clone()), Some(Key::default()));
        pages.start_halving();
        while let Some(from) = cursor {
            let is_foreign = |slot: &TestSlot| slot.0.fingerprint.ring % 2 == 1 && model.remove(&slot.0).is_some();
            let (seen, last) = pages.remove_where(from, 50, is_foreign);
            cursor = (seen == 50).then(|| last.next());
            pages.halve_before(cursor);
            assert!(pages.from(Key::default()).map(|slot| slot.0).eq(model.keys().copied()), "{keys} keys");
            for (key, value) in model.iter().step_by(7) {
                assert_eq!(pages.remove(*key).and_then(|slot| slot.1).as_deref(), Some(value));
                assert_eq!(pages.put(TestSlot(*key, Some(Arc::new(*value)))), None);
            }
        }
        assert_eq!(pages.len(), keys / 2);
        assert!(pages.count.pages.abs_diff(before.0.count.pages / 2) <= 1, "{keys} keys in {:?}", pages.count);
        check(&pages, &model);
        check(&before.0, &before.1);
    }
}
