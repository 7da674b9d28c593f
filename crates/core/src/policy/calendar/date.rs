//! Dates of the Gregorian calendar as days since 1970-01-01.
//!
//! Logical time runs for 146,000 years, and date libraries stop at the year 9999.

/// The days in 400 years, after which the calendar repeats.
const ERA_DAYS: i64 = 146_097;

pub(super) const DAY_SECONDS: i64 = 86_400;

pub(super) fn is_leap(year: i64) -> bool {
    year % 4 == 0 && (year % 100 != 0 || year % 400 == 0)
}

/// Returns the first day of a month. Months are numbered `12 * year`, plus 0 for January to 11 for December.
pub(super) fn first_of_month(month: i64) -> i64 {
    // Years that start in March have their leap day last.
    let (year, month) = ((month - 2).div_euclid(12), (month - 2).rem_euclid(12));
    let leap_days = year.div_euclid(4) - year.div_euclid(100) + year.div_euclid(400);
    365 * year + leap_days + (153 * month + 2) / 5 - 719_468
}

pub(super) fn first_of_year(year: i64) -> i64 {
    first_of_month(12 * year)
}

/// Returns the number of the month that contains `day`.
pub(super) fn month_of(day: i64) -> i64 {
    // The estimate from a month's average length is off by one at most.
    let latest = 12 * 1970 + (day * 4_800).div_euclid(ERA_DAYS) + 1;
    (latest - 1..=latest).rfind(|month| first_of_month(*month) <= day).unwrap_or(latest - 2)
}

pub(super) fn year_of(day: i64) -> i64 {
    month_of(day).div_euclid(12)
}
