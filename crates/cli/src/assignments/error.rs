//! The problems of a file of assignments.

use quorate_core::caps::KEY_BYTES;
use quorate_core::text::escape;

use super::times::InvalidTime;
use crate::caps::IMPORT_MESSAGES;
use crate::human::count;
use crate::input::json::JsonError;
use crate::input::lines::INVALID_BYTES;
use crate::input::names::quoted;
use crate::input::table::OPEN_QUOTE;

#[derive(Debug, thiserror::Error)]
pub(crate) enum FileError {
    #[error("{file} cannot be read: {source}")]
    Read { file: String, source: std::io::Error },
    #[error("{file}: {}", escape::line(problem))]
    Columns { file: String, problem: String },
    #[error("{}\n{file} has invalid rows ({})", problems.lines().join("\n"), count(problems.total))]
    Rows { file: String, problems: Messages },
    #[error("{file} has no assignments")]
    Empty { file: String },
}

#[derive(Debug, thiserror::Error)]
pub(super) enum RowError {
    #[error("the line is too long")]
    TooLong,
    #[error("{INVALID_BYTES} (in `backtest`: --assignments-encoding)")]
    InvalidBytes,
    #[error("{OPEN_QUOTE}")]
    OpenQuote,
    #[error("the row is above the header; move the header to the top")]
    AboveHeader,
    #[error("the row has more cells than the header; put a cell in quotes if it has the delimiter")]
    ExtraCells,
    #[error("the row {} has only {cells} of the header's {columns} cells", quoted(text))]
    MissingCells { text: String, cells: usize, columns: usize },
    #[error(transparent)]
    Json(#[from] JsonError),
    #[error("the field {0} is missing, or is not a string")]
    NoText(String),
    #[error("the key has {0} bytes; it must have 1 to {KEY_BYTES}")]
    KeyLength(usize),
    #[error("the key {} is a rounded number; format the column as text, and enter it again", quoted(.0))]
    RoundedKey(String),
    #[error("the key {} has no plan; name one, or remove the row", quoted(.0))]
    NoPlan(String),
    #[error("no plan is named {}; {known}", quoted(name))]
    UnknownPlan { name: String, known: String },
    #[error("invalid {field} {}: {source}{}", quoted(text), flag_for(source))]
    Time { field: &'static str, text: String, source: InvalidTime },
    #[error("invalid scheduled_end_period {}: expected true or false", quoted(.0))]
    EndPeriod(String),
    #[error("the scheduled change has no time; give it in scheduled_at")]
    NoTime,
    #[error("the key {} has another plan or anchor on line {line}; keep one", quoted(key))]
    Conflict { key: String, line: u64 },
}

fn flag_for(error: &InvalidTime) -> &'static str {
    match error {
        InvalidTime::Order => ", or add --date-order dmy or --date-order mdy",
        InvalidTime::Unit => ", or import days since 1900 with --time-unit spreadsheet",
        _ => "",
    }
}

/// The first few messages about the rows of a file, and a count of all.
#[derive(Debug, Default)]
pub(crate) struct Messages {
    listed: Vec<(u64, String)>,
    pub(crate) total: u64,
}

impl Messages {
    pub(crate) fn add(&mut self, file: &str, line: u64, message: impl std::fmt::Display) {
        self.total += 1;
        if self.listed.len() < IMPORT_MESSAGES {
            let place = self.listed.partition_point(|(other, _)| *other <= line);
            self.listed.insert(place, (line, escape::line(&format!("{file}:{line}: {message}")).into_owned()));
        }
    }

    pub(crate) fn lines(&self) -> Vec<String> {
        let rest = self.total - self.listed.len() as u64;
        let listed = self.listed.iter().map(|(_, message)| message.clone());
        listed.chain((rest > 0).then(|| format!("and {} more", count(rest)))).collect()
    }
}
