//! The rules for a key's rows, whatever their sum.

use quorate_proto::v1::{UsageResponse, WindowUsage};

use crate::check::CheckResult;
use crate::workload::billing::Step;
use crate::workload::billing::policies::{BILLED, CLOSING_ROWS, PREPAID, TOPPED_UP};

/// Returns whether `later` is the final `row`, which can change only in that a lot pays what it owes.
fn is_unchanged(row: &WindowUsage, later: &WindowUsage) -> bool {
    later.owed <= row.owed && *row == WindowUsage { owed: row.owed, ..later.clone() }
}

/// Checks that `read` has each final row of `known` unchanged. No run is so long that a key may drop one.
pub(super) fn check_final(known: &[WindowUsage], read: &[WindowUsage]) -> CheckResult {
    match known.iter().find(|row| row.ended && !read.iter().any(|later| is_unchanged(row, later))) {
        Some(row) => Err(format!("the final row {row:?} has changed or is gone")),
        None => Ok(()),
    }
}

/// Checks that `rows` do not overlap, and become final in time. Returns the running one, which contains the shard's time.
pub(super) fn check_times<'a>(policy: &str, rows: &'a [WindowUsage]) -> Result<&'a WindowUsage, String> {
    let Some((running, over)) = rows.split_last().filter(|(last, _)| !last.ended && !last.closing) else {
        return Err("no window is running".to_owned());
    };
    if !rows.iter().flat_map(|row| [row.start_us, row.end_us]).is_sorted() {
        return Err("the rows overlap".to_owned());
    }
    if running.end_us % 1_000_000 != 0 {
        return Err("the running total has the window of an override that has an end".to_owned());
    }
    let (_, final_after_ms) =
        BILLED.into_iter().chain(PREPAID).find(|(name, _)| *name == policy).expect("the policy is billed");
    if over.iter().filter(|row| row.closing).count() > CLOSING_ROWS {
        return Err(format!("more than {CLOSING_ROWS} totals are closing"));
    }
    // Later totals make these final, even if refunds empty them afterwards. So the reference model judges their number.
    let pushed = if policy == TOPPED_UP { over.iter().take_while(|row| row.ended && !row.closing).count() } else { 0 };
    for row in &over[pushed..] {
        let is_in_time = |final_at| if row.ended { final_at < running.end_us } else { final_at > running.start_us };
        if row.ended == row.closing || !final_after_ms.iter().any(|ms| is_in_time(row.end_us + ms * 1_000)) {
            return Err(format!("{row:?} does not follow final_after"));
        }
    }
    Ok(running)
}

/// Checks a `listing` of the final or the running windows, which `step` made between the reads `before` and `after`.
pub(super) fn check_listing(
    ended: bool,
    listing: &UsageResponse,
    before: &[WindowUsage],
    step: &Step,
    after: &[WindowUsage],
) -> CheckResult {
    let is_wrong = |row: &&WindowUsage| row.closing || row.ended != ended || (ended && !after.contains(row));
    if let Some(row) = listing.usage.iter().find(is_wrong) {
        return Err(format!("the listing must not have {row:?}"));
    }
    let unchanged = step.rows.iter().filter(|row| row.used > 0 && before.contains(row));
    let (closing, others): (Vec<_>, Vec<_>) = unchanged.partition(|row| row.closing);
    if listing.closing < closing.len() as u64 {
        return Err(format!("the listing does not count {closing:?}"));
    }
    for row in others.into_iter().filter(|row| row.ended == ended) {
        if listing.usage.iter().filter(|it| (it.start_us, it.end_us) == (row.start_us, row.end_us)).count() != 1 {
            return Err(format!("the listing must have {row:?} once"));
        }
    }
    Ok(())
}
