//! The part of checker `totals add up` that uses the reference model: an export names each window of a key once, with the
//! total that the model has for it at the end of the run.

use std::collections::BTreeSet;

use quorate_proto::v1::WindowUsage;

use super::never_over::ModelResults;
use super::{CheckResult, KeySpace};
use crate::common::coverage::Fault;
use crate::workload::plans::METERED;

/// Checks the rows of every export.
pub fn check(exports: &[Vec<WindowUsage>], model: &ModelResults, key_space: &KeySpace) -> CheckResult {
    for rows in exports {
        let mut seen = BTreeSet::new();
        for row in rows {
            let totals = key_space.fingerprint(METERED, &row.key).and_then(|(_, key)| model.totals.get(&key));
            if !totals.is_some_and(|totals| totals.contains(&(row.end_us.into(), row.used.into()))) {
                return Err(format!("{row:?} was exported, but the reference model has the totals {totals:?}"));
            }
            if !seen.insert((&row.key, row.end_us)) {
                return Err(format!("{row:?} is in one export twice"));
            }
        }
        model.coverage.add(Fault::TotalExported, rows.len() as u64);
    }
    Ok(())
}
