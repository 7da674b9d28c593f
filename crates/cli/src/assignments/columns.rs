//! Finds the columns of a file of assignments, and hands each row's values to the [`Collector`].

use super::error::{FileError, RowError};
use super::rows::{Collector, Values, is_absent};
use super::{FIELDS, Layout};
use crate::input::json::{Fidelity, Picker};
use crate::input::lines::{Line, Lines};
use crate::input::names::{self, Sampled, listed, quoted};
use crate::input::table::{RowKind, Rows, Table};
use crate::listing::unguarded;

const FLAGS: &str =
    "choose columns with --key and --plan (in `backtest`: --assignments-key and --assignments-plan), and --anchor";
/// The indexes in [`FIELDS`] of the anchor, and of the first field of a scheduled change.
const ANCHOR: usize = 2;
const SCHEDULED_AT: usize = 3;
/// The words by which a name such as `old_anchor` says that its column does not hold the present anchor.
const OTHER_ANCHOR_WORDS: &[&str] = &[
    "archived",
    "backup",
    "bak",
    "before",
    "changed",
    "created",
    "deprecated",
    "former",
    "future",
    "last",
    "legacy",
    "modified",
    "next",
    "obsolete",
    "old",
    "past",
    "pending",
    "prev",
    "previous",
    "prior",
    "proposed",
    "updated",
    "was",
];

/// Returns the file's name for each of [`FIELDS`], and the number of leading ones that it must have.
fn select(fields: &[Sampled], layout: &Layout, out: &mut Collector<'_>) -> Result<(Values, usize), FileError> {
    let mut wanted = FIELDS.map(String::from);
    [wanted[0], wanted[1]] = layout.required().map(String::from);
    let is_filtered = |name: &str| layout.conditions.iter().any(|it| names::is(name, &it.column));
    for name in fields.iter().map(|field| field.name.as_str()) {
        let is_used = is_filtered(name) || wanted.iter().any(|it| names::is(name, it));
        if name.to_lowercase().contains("status") && !is_used {
            out.warn(&format!(
                "the column {} is ignored, so canceled subscriptions get their plans too; choose rows by their status, \
                 as with --where {}",
                quoted(name),
                quoted(&format!("{name}=active,trialing"))
            ));
        }
    }
    if let Some(anchor) = &layout.anchor {
        wanted[2].clone_from(anchor);
    } else if !layout.no_anchor && !fields.iter().any(|field| names::is(&field.name, "anchor")) {
        let is_unused =
            |field: &&Sampled| !field.name.is_empty() && !wanted.iter().any(|it| names::is(&field.name, it));
        let mut unused = Vec::from_iter(fields.iter().filter(is_unused));
        unused.retain(|field| !is_filtered(&field.name) || is_named_like_anchor(field));
        if let Some(anchor) = find_anchor(&unused, out)? {
            wanted[2] = anchor;
        } else {
            out.ignores_anchor_column = unused.iter().any(|field| is_named_like_anchor(field));
        }
    }
    out.anchors_are_utc = wanted[2].to_lowercase().contains("utc");
    Ok((wanted, 2 + usize::from(layout.anchor.is_some())))
}

/// Returns the one of the `unused` fields that holds the anchor under a name such as `billing_cycle_anchor`.
fn find_anchor(unused: &[&Sampled], out: &mut Collector<'_>) -> Result<Option<String>, FileError> {
    let list = |fields: &[&Sampled]| listed(fields.iter().map(|field| &*field.name));
    let has_times = |field: &Sampled| field.values.iter().any(|value| names::is_time(value));
    let mut found = unused.to_vec();
    found.retain(|field| is_named_like_anchor(field));
    if found.iter().any(|field| has_times(field)) {
        found.retain(|field| has_times(field));
    } else {
        found.retain(|field| field.values.iter().all(|value| is_absent(value)));
    }
    if found.iter().all(|field| names_other_anchor(&field.name)) {
        found.clear();
    }
    match found[..] {
        [] if unused.is_empty() => {}
        [] => out.warn(&format!("no anchor column was found, and these are ignored: {}; {FLAGS}", list(unused))),
        [only] => {
            let name = quoted(&only.name);
            out.warn(&format!("the column {name} is read as the anchor; `plan import` confirms that with --anchor, and ignores it with --no-anchor"));
            return Ok(Some(only.name.clone()));
        }
        _ => {
            return Err(out.bad_columns(format!(
                "several columns could be the anchor: {}; {FLAGS} or --no-anchor",
                list(&found)
            )));
        }
    }
    Ok(None)
}

fn is_named_like_anchor(field: &Sampled) -> bool {
    field.name.to_lowercase().contains("anchor")
}

fn names_other_anchor(name: &str) -> bool {
    let mut words = String::new();
    let mut follows_lowercase = false;
    for character in name.chars() {
        if follows_lowercase && character.is_uppercase() {
            words.push(' ');
        }
        follows_lowercase = character.is_lowercase();
        words.extend(character.to_lowercase());
    }
    words.replace("anchor", " ").split(|c: char| !c.is_alphabetic()).any(|word| OTHER_ANCHOR_WORDS.contains(&word))
}

/// Clears the values of columns that have a name of [`FIELDS`], but are the user's own.
struct OwnColumns<'a> {
    layout: &'a Layout,
    has_warned: bool,
}

impl OwnColumns<'_> {
    /// `has_field` tells whether the file has the field at an index. A time alone would cancel the row's plan, so a
    /// scheduled change needs the column of its time and one more.
    fn clear(&mut self, values: &mut Values, has_field: impl Fn(usize) -> bool, out: &mut Collector<'_>) {
        if self.layout.no_anchor {
            values[ANCHOR].clear();
        }
        let is_change = has_field(SCHEDULED_AT) && (SCHEDULED_AT + 1..FIELDS.len()).any(has_field);
        if self.layout.scheduled || (is_change && !self.layout.no_scheduled) {
            return;
        }
        for (name, value) in FIELDS.iter().zip(values).skip(SCHEDULED_AT) {
            if !is_absent(value) && !self.layout.no_scheduled && !self.has_warned {
                self.has_warned = true;
                out.warn(&format!(
                    "the column {name} is ignored; a scheduled change needs both scheduled_at and scheduled_plan, or \
                     --scheduled for cancellations"
                ));
            }
            value.clear();
        }
    }
}

pub(super) fn read_table(
    lines: &mut Lines,
    table: &Table,
    layout: &Layout,
    out: &mut Collector<'_>,
) -> Result<(), FileError> {
    let (wanted, required) = select(&table.columns, layout, out)?;
    let mut places = [None; FIELDS.len()];
    for (index, name) in wanted.iter().enumerate() {
        if index < required || table.columns.iter().any(|column| names::is(&column.name, name)) {
            places[index] = Some(table.column(name).map_err(|problem| out.bad_columns(format!("{problem}; {FLAGS}")))?);
        }
    }
    let filtered: Result<Vec<usize>, _> = layout.conditions.iter().map(|it| table.column(&it.column)).collect();
    let filtered = filtered.map_err(|problem| out.bad_columns(format!("--where: {problem}")))?;
    let is_row = |out: &Collector<'_>, line: &str| places[1].is_some_and(|plan| out.is_plan(table.cell_in(line, plan)));
    let rows = table.rows(lines, |line| {
        if is_row(out, &line.text) {
            out.reject(line.number, &RowError::AboveHeader);
        }
    });
    let mut rows = rows.map_err(|error| out.unreadable(error))?;
    let mut own_columns = OwnColumns { layout, has_warned: false };
    // `plan members` writes all columns, and quotes spaces only if the key has them.
    let is_export = places.iter().all(Option::is_some);
    while let Some(kind) = rows.advance(|line| is_row(out, line)).map_err(|error| out.unreadable(error))? {
        let mut values = match kind {
            RowKind::RepeatedHeader => continue,
            RowKind::Cells if is_decoration(&rows) => continue,
            RowKind::Cells => cells(&rows, places, table.columns.len(), layout),
            RowKind::TooLong => Err(RowError::TooLong),
            RowKind::ExtraCells => Err(RowError::ExtraCells),
            RowKind::OpenQuote => Err(RowError::OpenQuote),
        };
        if let Ok(values) = &mut values {
            if !out.filter.admits(filtered.iter().map(|place| rows.cell(*place))) {
                continue;
            }
            own_columns.clear(values, |index| places[index].is_some(), out);
            let has_spaces = places[0].is_some_and(|place| rows.exact_cell(place) != rows.cell(place));
            if has_spaces && !is_export && !layout.trim_keys {
                let key = quoted(&values[0]);
                let warning = format!("the key {key} keeps its spaces; `plan import` removes them with --trim-keys");
                out.warn_of_row(rows.record().number, &warning);
            }
        }
        out.add(rows.record(), values);
    }
    Ok(())
}

/// Returns whether the row is a rule, or a count such as `(2 rows)`, as database shells print them.
fn is_decoration(rows: &Rows<'_>) -> bool {
    let text = &rows.record().text;
    if text.contains("---") && text.chars().all(|c| c.is_whitespace() || "-+|,;:".contains(c)) {
        return true;
    }
    let mut words = rows.cell(0).trim_matches(['(', ')']).split(' ');
    (1..rows.width()).all(|place| rows.cell(place).is_empty())
        && words.next().is_some_and(|count| count.parse::<u64>().is_ok())
        && matches!(words.next(), Some("row" | "rows" | "row(s)"))
}

fn cells(
    rows: &Rows<'_>,
    places: [Option<usize>; FIELDS.len()],
    columns: usize,
    layout: &Layout,
) -> Result<Values, RowError> {
    if places[0].max(places[1]) >= Some(rows.width()) {
        return Err(RowError::MissingCells {
            text: rows.record().text.trim_end().into(),
            cells: rows.width(),
            columns,
        });
    }
    let mut cells = places.map(|place| place.map_or("", |place| rows.cell(place)));
    if !layout.trim_keys {
        cells[0] = places[0].map_or("", |place| rows.exact_cell(place));
    }
    let key = cells[0];
    if cells.iter().any(|text| text.contains('\n')) {
        return Err(RowError::OpenQuote);
    }
    // An exported key of this form has an apostrophe.
    if key.contains("E+") && key.replace(',', ".").parse::<f64>().is_ok() {
        return Err(RowError::RoundedKey(key.into()));
    }
    Ok(cells.map(unguarded))
}

/// Reads all lines. `fields` are those of the sample.
pub(super) fn read_json(
    lines: &mut Lines,
    fields: &[Sampled],
    layout: &Layout,
    out: &mut Collector<'_>,
) -> Result<(), FileError> {
    let (wanted, required) = select(fields, layout, out)?;
    let filtered = layout.conditions.iter().map(|it| it.column.clone());
    let (mut picker, mut line) = (Picker::new(wanted.into_iter().chain(filtered)), Line::default());
    let mut picked = vec![String::new(); picker.wanted.len()];
    let mut own_columns = OwnColumns { layout, has_warned: false };
    let is_sampled = FIELDS.map(|name| fields.iter().any(|field| names::is(&field.name, name)));
    while lines.next_into(&mut line).map_err(|error| out.unreadable(error))? {
        let mut values = members(&mut picker, &line, &mut picked);
        if let Ok(values) = &mut values {
            if !out.filter.admits(picked[FIELDS.len()..].iter().map(String::as_str)) {
                continue;
            }
            own_columns.clear(values, |index| is_sampled[index] || picker.wanted[index].was_seen, out);
        }
        out.add(&line, values);
    }
    for wanted in &picker.wanted[FIELDS.len()..] {
        if !(wanted.was_seen || fields.is_empty() || fields.iter().any(|field| names::is(&field.name, &wanted.name))) {
            let (name, all) = (quoted(&wanted.name), listed(fields.iter().map(|field| &*field.name)));
            return Err(out.bad_columns(format!("--where: no line has a field {name}; the fields are {all}")));
        }
    }
    match picker.wanted[..required].iter().find(|wanted| !wanted.was_seen) {
        Some(missing) if !fields.is_empty() && !fields.iter().any(|field| names::is(&field.name, &missing.name)) => {
            let all = listed(fields.iter().map(|field| &*field.name));
            Err(out
                .bad_columns(format!("no line has a field {}; the fields are {all}; {FLAGS}", quoted(&missing.name))))
        }
        _ => Ok(()),
    }
}

/// Returns the values of [`FIELDS`], and leaves those of the picker's further fields in `picked`.
fn members(picker: &mut Picker, line: &Line, picked: &mut [String]) -> Result<Values, RowError> {
    if line.too_long {
        return Err(RowError::TooLong);
    }
    picker.pick(line, picked)?;
    match picker.wanted[..2].iter().find(|wanted| wanted.fidelity != Fidelity::Exact) {
        Some(wanted) => Err(RowError::NoText(wanted.name.clone())),
        None => Ok(std::array::from_fn(|index| std::mem::take(&mut picked[index]))),
    }
}
