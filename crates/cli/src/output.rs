//! Command output. Data goes to standard output, as a table or as JSON; everything else goes to standard error.
//!
//! All human-readable output has its control characters escaped here (see [`escape`]). Names, keys and messages come
//! from files and from the cluster, and could otherwise inject terminal escape sequences.

use std::io::{ErrorKind, Write as _};

use clap::ValueEnum;
use comfy_table::{CellAlignment, Table, presets};
use quorate_core::text::escape;
use serde::Serialize;

use crate::exit::Failure;

/// The format of the data on standard output.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// Human-readable text.
    #[default]
    Table,
    /// One JSON document on a single line; field names include their units.
    Json,
    /// One JSON object per line; only for `backtest`, `usage`, `plan members` and the listings of `credits`.
    Jsonl,
    /// Comma-separated values with a header; only for `usage`, `plan members` and the listings of `credits`.
    Csv,
}

/// The output of a command, which can be rendered as text or serialized as JSON.
pub(crate) trait View: Serialize {
    /// Renders the human-readable form. The text ends with a newline unless it is empty.
    fn table(&self) -> String;
}

/// Writes a view to standard output.
///
/// # Errors
/// Fails if the output cannot be written or `format` is for listings only. A closed pipe is not an error.
pub(crate) fn show(format: Format, view: &impl View) -> Result<(), Failure> {
    match format {
        Format::Table => print(&escape::lines(&view.table())),
        Format::Json => {
            let json = serde_json::to_string(view);
            print(&format!(
                "{}\n",
                json.map_err(|error| Failure::failed(format!("cannot serialize the output as JSON: {error}")))?
            ))
        }
        Format::Jsonl | Format::Csv => Err(unsupported(format)),
    }
}

/// Returns the error for a command that has no output in `format`.
pub(crate) fn unsupported(format: Format) -> Failure {
    Failure::usage(match format {
        Format::Csv => "only usage, plan members and the listings of credits support --output csv; use table or json",
        _ => "only backtest, usage, plan members and the listings of credits support --output jsonl; use table or json",
    })
}

/// Writes text to standard output without escaping it.
///
/// # Errors
/// Fails if the output cannot be written. A closed pipe is not an error.
pub(crate) fn print(text: &str) -> Result<(), Failure> {
    let mut out = std::io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => {
            Err(Failure::failed(format!("cannot write to standard output: {error}")))
        }
        _ => Ok(()),
    }
}

/// Writes an escaped line to standard error, ignoring write errors.
pub(crate) fn note(line: &str) {
    let _ = writeln!(std::io::stderr().lock(), "{}", escape::line(line));
}

/// Renders a borderless table. The columns named in `right` are right-aligned.
pub(crate) fn columns<const N: usize>(header: [&str; N], right: &[&str], rows: Vec<[String; N]>) -> String {
    table(&header, right, rows)
}

/// Like [`columns`], for columns that are chosen at run time.
pub(crate) fn table(
    header: &[&str],
    right: &[&str],
    rows: impl IntoIterator<Item = impl IntoIterator<Item = impl AsRef<str>>>,
) -> String {
    let mut table = Table::new();
    table.load_preset(presets::NOTHING).set_header(header);
    for row in rows {
        // Escape line breaks, so that a cell's content cannot pose as another row.
        table.add_row(row.into_iter().map(|cell| escape::line(cell.as_ref()).into_owned()));
    }
    for (at, name) in header.iter().enumerate() {
        if let Some(column) = table.column_mut(at) {
            column.set_padding((0, 2));
            if right.contains(name) {
                column.set_cell_alignment(CellAlignment::Right);
            }
        }
    }
    let lines: Vec<String> = table.lines().map(|line| format!("{}\n", line.trim_end())).collect();
    lines.concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_in_cells_are_escaped() {
        let rows = vec![["a\nroot  allowed".into(), "\u{1b}[31mred".into()], ["b".into(), "\u{202e}x".into()]];
        assert_eq!(
            columns(["KEY", "WHAT"], &[], rows),
            "KEY               WHAT\na\\nroot  allowed  \\u001b[31mred\nb                 \\u202ex\n"
        );
    }
}
