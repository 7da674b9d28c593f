//! Reads the fields of a policy that become its [`Calendar`].

use super::calendar::WEEKDAYS;
use super::fields::Reader;
use super::values::{Given, Rejection, expected};
use super::{Anchor, Calendar, Period};
use crate::text::word;

impl Reader<'_> {
    pub(super) fn calendar(&mut self) -> Option<Calendar> {
        if self.value("calendar").is_none() {
            for name in ["timezone", "starts_on", "anchor"] {
                if self.value(name).is_some() && !self.misnamed.contains(&"calendar") {
                    let remedy = format!(
                        "write calendar = \"day\", \"week\", \"month\", \"quarter\" or \"year\", or remove {name}"
                    );
                    self.add(
                        name,
                        format!("{name} needs a fixed_window with a calendar instead of a window; {remedy}"),
                    );
                }
            }
            return None;
        }
        if self.value("window").is_some() && self.algorithm() == Some("fixed_window") {
            self.add("window", "window and calendar both set the window; remove one of them".into());
        }
        let timezone = self.text("timezone", false).unwrap_or("UTC");
        // A mistake here must not make the fields that need a calendar look wrong too.
        let Some(period) = self.field("calendar", false, period) else { return Calendar::new(Period::Day, "UTC").ok() };
        let period = match period {
            Period::Week { .. } => Period::Week { starts_on: self.field("starts_on", false, weekday).unwrap_or(1) },
            Period::Month { .. } => Period::Month { starts_on: self.field("starts_on", false, month_day).unwrap_or(1) },
            period => {
                if self.value("starts_on").is_some() {
                    self.add(
                        "starts_on",
                        format!("starts_on is for a week or a month, not a {}; use anchor", period.name()),
                    );
                }
                period
            }
        };
        let anchor = self.anchor();
        let calendar = Calendar::new(period, timezone).map_err(|problem| self.add(problem.field, problem.message));
        Some(anchor.into_iter().fold(calendar.ok().or_else(|| Calendar::new(period, "UTC").ok())?, Calendar::anchored))
    }

    fn anchor(&mut self) -> Option<Anchor> {
        if self.value("anchor").is_some() && self.value("starts_on").is_some() {
            self.add("starts_on", "starts_on and anchor both set the start of a window; remove one of them".into());
        }
        self.field("anchor", false, Given::anchor)
    }

    /// Reads the anchor of an override or a plan, for which `starts_on` is a short form.
    pub(super) fn anchor_or_first_day(&mut self) -> Option<Anchor> {
        let day = |given: Given<'_>| weekday(given).or_else(|_| month_day(given)).map(Anchor::on_day);
        self.anchor().or_else(|| self.field("starts_on", false, day))
    }
}

fn period(given: Given<'_>) -> Result<Period, Rejection> {
    let periods = [
        (Period::Day, "daily"),
        (Period::Week { starts_on: 1 }, "weekly"),
        (Period::Month { starts_on: 1 }, "monthly"),
        (Period::Quarter, "quarterly"),
        (Period::Year, "yearly"),
    ];
    let text = given.text().unwrap_or_default();
    let found =
        periods.iter().find(|(period, adverb)| word::matches(text, period.name()) || word::matches(text, adverb));
    found.map(|(period, _)| *period).ok_or_else(|| expected(text, &periods.map(|(period, _)| period.name())))
}

fn weekday(given: Given<'_>) -> Result<u8, Rejection> {
    let text = given.text().unwrap_or_default();
    let found = (1..).zip(WEEKDAYS).find(|(_, name)| word::matches(text, name) || word::matches(text, &name[..3]));
    found.map(|(number, _)| number).ok_or_else(|| expected(text, &WEEKDAYS))
}

fn month_day(given: Given<'_>) -> Result<u8, Rejection> {
    let day = given.count().ok().filter(|day| (1..=31).contains(day));
    day.map(|day| day as u8).ok_or_else(|| Rejection("expected a day of the month, 1 to 31 (31 is the last)".into()))
}
