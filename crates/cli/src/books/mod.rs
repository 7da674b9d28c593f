//! `quorate credits import`, `export` and `reconcile`: a bookkeeper's files, and their arithmetic.
//!
//! ```text
//! lots ─► import ─► cluster ─► row ─► kept files ─► read ─► ledger: the latest row of each thing ─► each key's sums
//! ```

mod exports;
#[cfg(feature = "internals")]
pub(crate) mod fuzzing;
pub(crate) mod import;
mod ledger;
mod lots;
mod read;
mod row;
mod sums;
#[cfg(test)]
mod tests;

use std::path::PathBuf;

use jiff::civil::Date;
use quorate_core::text::escape;
use quorate_proto::v1;

use self::exports::GAP_DAYS;
use self::ledger::Ledger;
use self::row::ExportRow;
use crate::caps;
use crate::connect;
use crate::exit::{Code, Failure, Outcome};
use crate::global::Global;
use crate::human::count;
use crate::listing::Listing;
use crate::output::{Format, note, print};

const INCOMPLETE: &str = "quorate: warning: the cluster was restored from a backup, so the rows marked `incomplete` may \
    lack usage; leave out the exports made between that backup and the restore";
const CAUSES: &str =
    "check that no export is missing or cut short, and whether these keys were reset, erased or restored";
/// The last line of an export that has failed halfway, so that it cannot pass for a whole one.
const UNFINISHED: &str = "this export is unfinished";

/// Prints the books of all keys of `policy`.
pub(crate) async fn export(global: &Global, policy: &str) -> Outcome {
    let admin = connect::admin(global)?;
    let mut listing = Listing::new(global.output);
    let mut page_token = String::new();
    let mut is_incomplete = false;
    loop {
        let request = v1::CreditsExportRequest { policy: policy.to_owned(), page_size: 0, page_token };
        let page = admin.credits_export(request).await;
        if page.is_err() && !listing.is_empty() && matches!(global.output, Format::Csv | Format::Jsonl) {
            print(&format!("{UNFINISHED}\n"))?;
        }
        let page = page.map_err(|error| listing.interrupted(error))?;
        is_incomplete |= page.books.iter().flat_map(|books| &books.totals).any(|total| total.incomplete);
        listing.add(page.books.into_iter().flat_map(|books| ExportRow::all(policy, books)))?;
        page_token = page.next_page_token;
        if page_token.is_empty() {
            break;
        }
    }
    if listing.finish()? == 0 && global.output == Format::Table {
        note("no key has credits or usage");
    }
    if is_incomplete {
        note(INCOMPLETE);
    }
    Ok(Code::Ok)
}

/// Prints the sums of the keys that do not add up in `files`, or of `all`. A gap between exports fails it, unless the day
/// before it is `accepted`.
pub(crate) fn reconcile(format: Format, files: &[PathBuf], all: bool, accepted: &[Date]) -> Outcome {
    let mut ledger = Ledger::new(caps::LEDGER_RUN_BYTES);
    for file in files {
        let name = file.display();
        let before = ledger.rows;
        if let Err(error) = read::read(file, &mut ledger) {
            return Err(Failure::failed(escape::line(&format!("cannot reconcile {name}: {error}"))));
        }
        if ledger.rows == before {
            note(&escape::line(&format!("quorate: warning: {name} has no rows; check that its export succeeded")));
        }
    }
    if ledger.rows == 0 {
        return Err(Failure::failed("these files have no rows, so nothing was reconciled"));
    }
    let gaps = ledger.gaps().filter(|(_, day)| !accepted.contains(day)).map(|(policy, day)| {
        escape::line(&format!(
            "quorate: {policy} has no export for over {GAP_DAYS} days after {day}, so the sums may lack lots and totals of \
             that time; pass the missing files, or compare that time with your payments and pass --accept-gap {day}"
        ))
        .into_owned()
    });
    let gaps = Vec::from_iter(gaps);
    let mut listing = Listing::new(format);
    let (mut keys, mut wrong) = (0, 0);
    let mut latest = String::new();
    let books = ledger.close().map_err(Failure::failed)?;
    for sums in books.sums().map_err(Failure::failed)? {
        let sums = sums.map_err(|error| listing.interrupted(Failure::failed(error)))?;
        keys += 1;
        wrong += u64::from(!sums.adds_up());
        latest = latest.max(sums.at.clone());
        if all || !sums.adds_up() {
            listing.add(std::iter::once(sums))?;
        }
    }
    listing.finish_with(&[("checked", keys), ("unbalanced", wrong)])?;
    gaps.iter().for_each(|gap| note(gap));
    if wrong > 0 {
        note(&format!("quorate: keys that do not add up: {} of {}; {CAUSES}", count(wrong), count(keys)));
    }
    if wrong > 0 || !gaps.is_empty() {
        return Ok(Code::Unbalanced);
    }
    note(&format!("keys that add up: all {}; the latest export is of {latest}", count(keys)));
    Ok(Code::Ok)
}
