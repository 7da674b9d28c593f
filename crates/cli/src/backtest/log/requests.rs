//! Turns the fields of a log's lines into requests: a time, a key, a cost and the caller's limit.
//!
//! A line with a missing or invalid value is skipped and counted. A value with two plausible meanings stops the run,
//! because a guess would change the results without a sign.

use encoding_rs::Encoding;
use quorate_client::identity::ClientIp;
use quorate_core::caps::{KEY_BYTES, UNITS};
use quorate_core::text::number::parse_cost;
use regex::Regex;

use super::address::{self, Addresses, Route};
use super::filter::{Condition, Filter};
use super::skipped::{Reason, Skipped};
use crate::backtest::error::RunError;
use crate::backtest::progress::Progress;
use crate::backtest::sort::{Record, Sorter};
use crate::input::date_order::{DateOrder, Dates};
use crate::input::epoch::{Number, TimeUnit};
use crate::input::lines::{INVALID_BYTES, Line};
use crate::input::names::{self, Sampled, quoted};
use crate::input::time::{self, TimeError};

/// The problem with a number such as `1.77245E+12`.
const LOST_DIGITS: &str = "has lost digits in a spreadsheet; format the column as text or as a whole number";

/// The fields to read from a log, and how to read them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Selection {
    /// The fields whose values, joined by `|`, are the key.
    pub(crate) key: Vec<String>,
    /// The fields whose values, joined by a space, are the time. If empty, they are detected.
    pub(crate) time: Vec<String>,
    pub(crate) cost: Option<String>,
    pub(crate) date_order: Option<DateOrder>,
    pub(crate) time_unit: Option<TimeUnit>,
    /// The field that holds the caller's limit.
    pub(crate) limit: Option<String>,
    /// The field that holds the key's plan.
    pub(crate) plan: Option<String>,
    /// The names of the plans in the policy file, in ascending order.
    pub(crate) plans: Vec<String>,
    /// The layout of a line. If `None`, the format is detected.
    pub(crate) pattern: Option<Regex>,
    /// The trusted proxies, behind which the clients are found.
    pub(crate) proxies: Option<ClientIp>,
    /// The conditions that a request must meet to be replayed.
    pub(crate) conditions: Vec<Condition>,
    /// The encoding of a log without a byte-order mark.
    pub(crate) encoding: Option<&'static Encoding>,
}

impl Selection {
    pub(super) fn first_key(&self) -> &str {
        self.key.first().map_or("", String::as_str)
    }

    /// Returns the place of the cost among a line's values.
    fn cost_place(&self) -> usize {
        self.key.len() + self.time.len()
    }

    fn limit_place(&self) -> usize {
        self.cost_place() + usize::from(self.cost.is_some())
    }

    fn plan_place(&self) -> usize {
        self.limit_place() + usize::from(self.limit.is_some())
    }

    fn conditions_place(&self) -> usize {
        self.plan_place() + usize::from(self.plan.is_some())
    }
}

/// The collector of one file's requests. A format fills `values` and calls [`add`](Self::add) for each line.
pub(super) struct Requests<'a> {
    pub(super) file: &'a str,
    /// The selection, which a format completes with the time fields before it reads a line.
    pub(super) selection: Selection,
    /// The fields that give a request's hops, which a format also sets before it reads a line.
    pub(super) route: Option<Route>,
    /// The text of each of [`names`](Self::names) in the current line. Empty if the line lacks the field.
    pub(super) values: Vec<String>,
    /// True if a comma in a number may be a decimal comma.
    pub(super) has_decimal_comma: bool,
    /// The number of requests found, selected or not.
    pub(super) found: u64,
    /// A warning about the first plan that the policy file lacks.
    pub(super) unknown_plan: Option<String>,
    sorter: &'a mut Sorter,
    skipped: &'a mut Skipped,
    addresses: &'a mut Addresses,
    filter: &'a mut Filter,
    /// For each field of the key, whether its name says that it holds addresses.
    is_address: Vec<bool>,
    progress: &'a mut Progress,
    position: &'a dyn Fn() -> u64,
    key: String,
    time: String,
    has_read_a_number: bool,
    dates: Dates,
    undecided: Option<Undecided>,
}

/// The requests whose dates have two readings, from before the order of day and month is known.
struct Undecided {
    day_first: Sorter,
    month_first: Sorter,
    first_line: u64,
    first_text: String,
}

/// The reason why a line gives no request.
enum Problem {
    Skip(Reason),
    Stop(String),
}

impl<'a> Requests<'a> {
    /// Creates a collector. `position` returns the number of bytes read from the file.
    pub(super) fn new(
        file: &'a str,
        selection: Selection,
        (sorter, skipped, addresses, filter): (&'a mut Sorter, &'a mut Skipped, &'a mut Addresses, &'a mut Filter),
        (progress, position): (&'a mut Progress, &'a dyn Fn() -> u64),
    ) -> Requests<'a> {
        let is_address = selection.key.iter().map(|name| address::is_address_name(name)).collect();
        Requests {
            file,
            dates: Dates::new(selection.date_order),
            unknown_plan: None,
            selection,
            route: None,
            values: Vec::new(),
            has_decimal_comma: false,
            found: 0,
            sorter,
            skipped,
            addresses,
            filter,
            is_address,
            progress,
            position,
            key: String::new(),
            time: String::new(),
            has_read_a_number: false,

            undecided: None,
        }
    }

    /// Completes the selection from the `fields` of a sample, and returns its [`names`](Self::names).
    pub(super) fn select(&mut self, fields: &[Sampled]) -> Result<Vec<String>, RunError> {
        if self.selection.time.is_empty() {
            self.selection.time = names::find_time(fields).map_err(|message| self.error(message))?;
        }
        self.route = Route::find(&self.selection.key, fields);
        Ok(self.names())
    }

    /// Returns the names of the selected fields, in this order: key, time, cost, limit, plan, conditions, route.
    pub(super) fn names(&mut self) -> Vec<String> {
        let Selection { key, time, cost, limit, plan, conditions, .. } = &self.selection;
        let tested = conditions.iter().map(|condition| &condition.field);
        let route = self.route.iter().flat_map(|route| [&route.forwarded, &route.peer]);
        let names: Vec<String> =
            key.iter().chain(time).chain(cost).chain(limit).chain(plan).chain(tested).chain(route).cloned().collect();
        self.values.resize(names.len(), String::new());
        names
    }

    /// Describes the fields that gave the time, and those in which trusted proxies were looked for.
    pub(super) fn sources(&self) -> String {
        let time = names::listed(self.selection.time.iter().map(String::as_str));
        match &self.route {
            Some(Route { forwarded, peer, .. }) if self.selection.proxies.is_some() => {
                format!("time from {time}, client from {} and {}", quoted(forwarded), quoted(peer))
            }
            _ => format!("time from {time}"),
        }
    }

    /// Returns an error about the whole file.
    pub(super) fn error(&self, message: impl ToString) -> RunError {
        RunError::Log { place: self.file.into(), message: message.to_string() }
    }

    pub(super) fn error_at(&self, line: u64, message: String) -> RunError {
        RunError::Log { place: format!("{}:{line}", self.file), message }
    }

    pub(super) fn skip(&mut self, line: u64, reason: Reason, text: &str) {
        self.progress.step(|_| (self.position)());
        self.skipped.add(reason, self.file, line, text);
    }

    /// Fails at a `line` with invalid bytes unless the user has named the encoding. In a log of another encoding, skipping
    /// such lines would leave out whole keys.
    fn ensure_encoding_is_named(&self, line: u64) -> Result<(), RunError> {
        let problem =
            || self.error_at(line, format!("{INVALID_BYTES}; with --encoding utf-8, stray bytes do not stop the run"));
        self.selection.encoding.map(drop).ok_or_else(problem)
    }

    /// Adds the request that `values` describe, or counts the line as skipped or left out.
    pub(super) fn add(&mut self, source: &Line) -> Result<(), RunError> {
        let line = source.number;
        self.progress.step(|_| (self.position)());
        let compared = &self.values[self.selection.conditions_place()..];
        // Invalid bytes cannot change whether a value matches a pattern in ASCII.
        if !self.selection.conditions.iter().all(Condition::is_ascii) && source.has_invalid_bytes_in(compared) {
            self.ensure_encoding_is_named(line)?;
        }
        if !self.filter.admits(compared) {
            self.learn_from_time(line);
            return Ok(());
        }
        self.resolve_addresses();
        // Different invalid bytes would become the same key.
        let key = &self.values[..self.selection.key.len()];
        if source.has_invalid_bytes_in(key) {
            self.ensure_encoding_is_named(line)?;
            self.skipped.add(Reason::InvalidBytes, self.file, line, &key.join("|"));
            self.learn_from_time(line);
            return Ok(());
        }
        let (day_first, month_first, value, limit) = match self.read(line) {
            Ok(request) => request,
            Err(Problem::Stop(message)) => return Err(self.error_at(line, message)),
            Err(Problem::Skip(reason)) => {
                let text = match reason {
                    Reason::InvalidTime => self.time.as_str(),
                    Reason::LongKey => self.key.as_str(),
                    Reason::InvalidCost => self.values[self.selection.cost_place()].as_str(),
                    Reason::InvalidLimit => self.values[self.selection.limit_place()].as_str(),
                    _ => "",
                };
                self.skipped.add(reason, self.file, line, text);
                return Ok(());
            }
        };
        self.found += 1;
        let plan = self.read_plan(line);
        let record = Record { order: day_first, plan, value, limit, policy: None, key: &self.key };
        if day_first == month_first {
            return Ok(self.sorter.push(record)?);
        }
        let undecided = self.undecided.get_or_insert_with(|| Undecided {
            day_first: Sorter::default(),
            month_first: Sorter::default(),
            first_line: line,
            first_text: quoted(&self.time),
        });
        undecided.day_first.push(record)?;
        Ok(undecided.month_first.push(Record { order: month_first, ..record })?)
    }

    /// Ends the file. Fails if none of its dates has settled the order of day and month, although it matters.
    pub(super) fn finish(&mut self) -> Result<(), RunError> {
        let Some(Undecided { day_first, month_first, first_line, first_text }) = self.undecided.take() else {
            return Ok(());
        };
        let chosen = match self.dates.order {
            Some(DateOrder::Dmy) => day_first.finish()?,
            Some(DateOrder::Mdy) => month_first.finish()?,
            None => {
                let message = format!(
                    "the date in {first_text} is ambiguous: it could start with the day or with the month; add \
                     --date-order dmy or --date-order mdy"
                );
                return Err(self.error_at(first_line, message));
            }
        };
        let mut reader = chosen.reader()?;
        while let Some(record) = reader.next_record()? {
            self.sorter.push(record)?;
        }
        Ok(())
    }

    /// Reads the time of a request that is left out, since it can settle the order of day and month, or the unit.
    fn learn_from_time(&mut self, line: u64) {
        let parts = &self.values[self.selection.key.len()..self.selection.cost_place()];
        if join(parts, ' ', &mut self.time) && self.read_time(line).is_ok() {
            self.found += 1;
        }
    }

    fn resolve_addresses(&mut self) {
        let (key, rest) = self.values.split_at_mut(self.selection.key.len());
        for (part, value) in key.iter_mut().enumerate() {
            let hops = match (&self.route, &*rest) {
                (Some(route), [.., forwarded, peer]) if route.part == part => Some((forwarded.as_str(), peer.as_str())),
                _ => None,
            };
            self.addresses.resolve(value, self.is_address[part], hops);
        }
    }

    /// Sets `key` and `time`. Returns the time if the day comes first, the time if the month does, the cost, and the
    /// caller's limit.
    fn read(&mut self, line: u64) -> Result<(u64, u64, u64, Option<u64>), Problem> {
        let (key, rest) = self.values.split_at(self.selection.key.len());
        if !join(&rest[..self.selection.time.len()], ' ', &mut self.time) {
            return Err(Problem::Skip(Reason::NoTime));
        }
        let has_key = join(key, '|', &mut self.key);
        let (day_first, month_first) = self.read_time(line)?;
        if !has_key {
            return Err(Problem::Skip(Reason::NoKey));
        }
        if self.key.len() > KEY_BYTES {
            return Err(Problem::Skip(Reason::LongKey));
        }
        // Distinct IDs would count as one key.
        if self.key.contains('+') && Number::parse(&self.key).is_some_and(|number| number.is_abbreviated) {
            return Err(Problem::Stop(format!("the key {} {LOST_DIGITS}", quoted(&self.key))));
        }
        Ok((day_first, month_first, self.read_cost()?, self.read_limit()?))
    }

    fn read_time(&mut self, line: u64) -> Result<(u64, u64), Problem> {
        if let Some(number) = Number::parse(&self.time) {
            return self.read_number(number).map(|at| (at, at));
        }
        let stop = |why: &str| Problem::Stop(format!("the time {} {why}", quoted(&self.time)));
        let moment = time::parse(&self.time).map_err(|error| match error {
            // Among valid times, one without its date or year is only damaged.
            TimeError::NoDate | TimeError::NoYear if self.found > 0 => Problem::Skip(Reason::InvalidTime),
            TimeError::Invalid => Problem::Skip(Reason::InvalidTime),
            TimeError::NoDate => stop("has no date; if another field holds it, use --time DATE --time TIME"),
            TimeError::NoYear => stop("has no year; export the log with full dates"),
            TimeError::UnclearZone => stop("has an ambiguous time zone; export it with an offset, such as +01:00"),
            TimeError::UnclearLocalTime => {
                stop("is ambiguous, because the clocks change then; export it with an offset")
            }
        })?;
        self.dates.read(moment, line).map_err(|error| stop(&error.to_string()))
    }

    fn read_number(&mut self, number: Number) -> Result<u64, Problem> {
        let stop = |why: &str| Err(Problem::Stop(format!("the time {} {why}", quoted(&self.time))));
        if number.is_abbreviated {
            return stop(LOST_DIGITS);
        }
        let compact_date = || time::parse(&self.time).ok().filter(|_| self.time.len() == 14)?.day_first;
        let at = match self.selection.time_unit {
            Some(unit) => number.in_unit(unit),
            None => number.as_unix_time().or_else(compact_date),
        };
        // The first number decides whether the times count from 1970. A later one that does not is only invalid.
        if at.is_none() && self.selection.time_unit.is_none() && !self.has_read_a_number && self.found == 0 {
            self.selection.time_unit = self.selection.time.last().and_then(|name| TimeUnit::in_name(name));
            if self.selection.time_unit.is_some() {
                return self.read_number(number);
            }
            return stop(
                "is no Unix time from 1990 to 2100, so its unit is ambiguous; add --time-unit s, ms, us, ns or \
                 spreadsheet (days since 1900)",
            );
        }
        self.has_read_a_number = true;
        at.ok_or(Problem::Skip(Reason::InvalidTime))
    }

    fn read_cost(&self) -> Result<u64, Problem> {
        if self.selection.cost.is_none() {
            return Ok(1);
        }
        self.read_units(self.selection.cost_place(), "cost", Reason::InvalidCost)?.ok_or(Problem::Skip(Reason::NoCost))
    }

    fn read_limit(&self) -> Result<Option<u64>, Problem> {
        if self.selection.limit.is_none() {
            return Ok(None);
        }
        self.read_units(self.selection.limit_place(), "limit", Reason::InvalidLimit)
    }

    /// Returns the index of the request's plan, which is past the end for an unknown one.
    fn read_plan(&mut self, line: u64) -> Option<usize> {
        let Selection { plan: Some(_), plans, .. } = &self.selection else { return None };
        let name = &self.values[self.selection.plan_place()];
        if is_absent(name) {
            return None;
        }
        let index = plans.binary_search(name);
        if index.is_err() && self.unknown_plan.is_none() {
            self.unknown_plan = Some(format!(
                "{}:{line}: no plan is named {}; requests with an unknown plan have their policies' numbers",
                self.file,
                quoted(name)
            ));
        }
        Some(index.unwrap_or(plans.len()))
    }

    /// Returns the whole number at `place` among the values, or `None` if it is absent. `name` is for messages.
    fn read_units(&self, place: usize, name: &str, invalid: Reason) -> Result<Option<u64>, Problem> {
        let text = self.values[place].as_str();
        let has_digits_only = |c: char| c.is_ascii_digit() || ['.', ','].contains(&c);
        let units = match text.parse::<u64>() {
            Ok(units) => units,
            Err(_) if is_absent(text) => return Ok(None),
            Err(_) => {
                let is_decimal = text.contains(['.', ',']) && text.trim().chars().all(has_digits_only);
                let stop = |why: &str| Problem::Stop(format!("the {name} {} is not usable: {why}", quoted(text)));
                match text.split_once(',').filter(|_| is_decimal && self.has_decimal_comma) {
                    Some((_, decimals)) if decimals.len() == 3 => {
                        return Err(stop("its comma could mark thousands or decimals; save it without separators"));
                    }
                    Some((whole, decimals)) if decimals.bytes().all(|digit| digit == b'0') => parse_cost(whole),
                    Some(_) => parse_cost(&text.replace(',', ".")),
                    None => parse_cost(text),
                }
                .map_err(|error| if is_decimal { stop(error.reason()) } else { Problem::Skip(invalid) })?
            }
        };
        if units <= UNITS { Ok(Some(units)) } else { Err(Problem::Skip(invalid)) }
    }
}

/// Returns whether a field has no value. Servers write `-` then.
fn is_absent(value: &str) -> bool {
    matches!(value, "" | "-")
}

/// Replaces `out` by the joined `parts`. Returns false if one of them is absent.
fn join(parts: &[String], separator: char, out: &mut String) -> bool {
    out.clear();
    for part in parts {
        if !out.is_empty() {
            out.push(separator);
        }
        out.push_str(part);
    }
    !parts.iter().any(|part| is_absent(part))
}
