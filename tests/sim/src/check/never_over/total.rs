//! The running total of a recorded key from shard version 5 on, and its closing ones.
//!
//! Unlike [`quorate_law::Meter`], it starts from an upgraded key, and covers corrections after a negative adjustment.
//!
//! Invariant: the key's usage equals its total, unless an override that has an end changes its window.

use quorate_law::{Charge, Key, Time};

use crate::workload::plans::METERED_FINAL_AFTER;

#[derive(Clone)]
pub(super) struct Total {
    /// The key without the overrides that have an end.
    pub(super) own: Key,
    /// The IDs of the charges in the total.
    pub(super) charges: Vec<u64>,
    /// Those in each of the ended totals of `own`.
    ended_charges: Vec<Vec<u64>>,
    is_aside: bool,
}

fn used(key: &Key) -> i64 {
    key.window_total().map_or(0, |(_, used)| used as i64)
}

impl Total {
    pub(super) fn of(key: &mut Key) -> Total {
        // An override that is already in force keeps its usage.
        let mut total = Total { own: key.clone(), charges: Vec::new(), ended_charges: Vec::new(), is_aside: true };
        total.align(key);
        total
    }

    /// Restores the invariant after a change of both `key` and the total.
    pub(super) fn align(&mut self, key: &mut Key) {
        if self.own.override_end().is_some() {
            self.own.set_override(None, false);
        }
        self.ended_charges.resize_with(self.own.totals().len(), || std::mem::take(&mut self.charges));
        if used(&self.own) == 0 {
            self.charges.clear();
        }
        let was_aside = self.is_aside;
        self.is_aside = !self.own.rule().preserves_charges_under(&key.rule());
        if !self.is_aside {
            key.adjust(used(&self.own) - used(key));
        } else if !was_aside {
            // The override's window starts empty, so it has none of the charges so far.
            key.adjust(-used(key));
            key.void_charges();
        }
    }

    /// Changes `charge` by `units`, which `usual` does without a record. Returns whether a total has changed.
    pub(super) fn correct(
        &mut self,
        key: &mut Key,
        charge: &Charge,
        (units, now): (i64, Time),
        usual: impl Fn(&mut Key),
    ) -> bool {
        if let Some(at) = self.ended_charges.iter().position(|ids| ids.contains(&charge.id)).filter(|_| units < 0) {
            let (end, used) = self.own.totals()[at];
            let is_closing = now < end + Time::from(METERED_FINAL_AFTER.0) && used > 0;
            if is_closing {
                self.own.lower_total(at, units.unsigned_abs());
            }
            return is_closing;
        }
        let before = used(&self.own);
        if units > 0 || self.charges.contains(&charge.id) {
            usual(key);
            self.own.adjust(units);
        } else if !self.is_aside {
            usual(key);
            self.own.adjust(used(key) - before);
        }
        self.align(key);
        used(&self.own) != before
    }
}
