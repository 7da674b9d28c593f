//! Finds the columns of a file of assignments, and hands each row's values to the [`Collector`].

use super::error::{FileError, RowError};
use super::rows::{Collector, Values, is_absent, is_rounded};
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
/// The other names of the anchor's column, if there is none called `anchor`. Stripe's is `billing_cycle_anchor`.
const ANCHOR_NAMES: [&str; 5] =
    ["anchor_utc", "billing_anchor", "billing_anchor_utc", "billing_cycle_anchor", "billing_cycle_anchor_utc"];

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
        }
    }
    out.anchors_are_utc = wanted[2].to_lowercase().contains("utc");
    Ok((wanted, 2 + usize::from(layout.anchor.is_some())))
}

/// Returns the one of the `unused` fields that has one of [`ANCHOR_NAMES`]. Fails if another field could be the anchor,
/// because both reading and ignoring it by mistake would move the keys' billing periods.
fn find_anchor(unused: &[&Sampled], out: &mut Collector<'_>) -> Result<Option<String>, FileError> {
    let list = |fields: &[&Sampled]| listed(fields.iter().map(|field| &*field.name));
    let mut similar = unused.to_vec();
    similar.retain(|field| is_named_like_anchor(field));
    if let [only] = similar[..]
        && ANCHOR_NAMES.iter().any(|name| names::is(&only.name, name))
    {
        return Ok(Some(only.name.clone()));
    }
    if !similar.is_empty() {
        return Err(out.bad_columns(format!(
            "the anchor could be in {}; name its column with --anchor, or pass --no-anchor to read none",
            list(&similar)
        )));
    }
    if !unused.is_empty() {
        out.warn(&format!("no anchor column was found, and these are ignored: {}; {FLAGS}", list(unused)));
    }
    Ok(None)
}

fn is_named_like_anchor(field: &Sampled) -> bool {
    field.name.to_lowercase().contains("anchor")
}

/// Clears the values that `layout` says to ignore. `has_field` tells whether the file has the field at an index.
///
/// Fails if the row has a value of a scheduled change, but the file lacks the column of its time or has only that one.
/// Such a column may be the user's own, and a time alone would cancel the row's plan.
fn clear_ignored(
    values: &mut Values,
    layout: &Layout,
    has_field: impl Fn(usize) -> bool,
    out: &Collector<'_>,
) -> Result<(), FileError> {
    if layout.no_anchor {
        values[ANCHOR].clear();
    }
    if layout.no_scheduled {
        values[SCHEDULED_AT..].iter_mut().for_each(String::clear);
    }
    let Some(index) = (SCHEDULED_AT..FIELDS.len()).find(|index| !is_absent(&values[*index])) else { return Ok(()) };
    if layout.scheduled || has_field(SCHEDULED_AT) && (SCHEDULED_AT + 1..FIELDS.len()).any(has_field) {
        return Ok(());
    }
    let remedy = match index {
        SCHEDULED_AT => "pass --scheduled to cancel the plans at those times",
        _ => "add the column scheduled_at",
    };
    Err(out.bad_columns(format!(
        "the column {} alone is no scheduled change; {remedy}, or ignore it with --no-scheduled",
        FIELDS[index]
    )))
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
    // `plan members` writes all columns, and quotes spaces only if the key has them.
    let is_export = places.iter().all(Option::is_some);
    while let Some(kind) = rows.advance(|line| is_row(out, line)).map_err(|error| out.unreadable(error))? {
        let mut values = match kind {
            RowKind::RepeatedHeader => continue,
            RowKind::Cells if rows.record().has_invalid_bytes => Err(RowError::InvalidBytes),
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
            clear_ignored(values, layout, |index| places[index].is_some(), out)?;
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
    if is_rounded(key) {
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
    let is_sampled = FIELDS.map(|name| fields.iter().any(|field| names::is(&field.name, name)));
    while lines.next_into(&mut line).map_err(|error| out.unreadable(error))? {
        let mut values = members(&mut picker, &line, &mut picked);
        if let Ok(values) = &mut values {
            if !out.filter.admits(picked[FIELDS.len()..].iter().map(String::as_str)) {
                continue;
            }
            clear_ignored(values, layout, |index| is_sampled[index] || picker.wanted[index].was_seen, out)?;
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
    if line.has_invalid_bytes {
        return Err(RowError::InvalidBytes);
    }
    picker.pick(line, picked)?;
    match picker.wanted[..2].iter().find(|wanted| wanted.fidelity != Fidelity::Exact) {
        Some(wanted) => Err(RowError::NoText(wanted.name.clone())),
        None => Ok(std::array::from_fn(|index| std::mem::take(&mut picked[index]))),
    }
}
