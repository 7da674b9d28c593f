//! Per-policy totals of a backtest, printed as a table or as JSON.

use std::io::{self, Write};

use comfy_table::{Cell, CellAlignment, Table, presets};
use quorate_core::PolicyDef;
use quorate_core::text::escape;
use serde::Serialize;

use super::denials::{Denials, DeniedKeys};
use super::log::{Filter, Selected, Skipped};
use super::replay::Assigned;
use super::series::Series;
use super::sort::Sorted;
use crate::human::count;
use crate::sort::spool::SpoolError;

/// Number of most-denied keys listed for each policy.
const KEYS_SHOWN: usize = 5;

/// The result of a check, as one of its policies sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Granted,
    /// This policy alone would deny the check, even if it is in shadow mode.
    Denied,
    /// The cost is above this policy's `max_cost`.
    Refused,
    /// Only another limit of the same check denied or refused it.
    DeniedElsewhere,
}

/// The number of checks with each [`Verdict`].
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counts {
    pub(super) granted: u64,
    pub(super) denied: u64,
    pub(super) refused: u64,
    pub(super) denied_elsewhere: u64,
}

impl Counts {
    pub(super) fn asked(&self) -> u64 {
        self.granted + self.denied + self.refused + self.denied_elsewhere
    }
}

/// The running totals, by policy index. Peeks are not counted.
#[derive(Debug, Default)]
pub(super) struct Tally {
    counts: Vec<Counts>,
    denials: Denials,
    series: Series,
}

impl Tally {
    /// Counts a check at the time `at`, which must not be before that of an earlier call.
    pub(super) fn add(&mut self, policy: usize, key: &str, at: u64, verdict: Verdict) -> Result<(), SpoolError> {
        if self.counts.len() <= policy {
            self.counts.resize(policy + 1, Counts::default());
        }
        let counts = &mut self.counts[policy];
        match verdict {
            Verdict::Granted => {
                counts.granted += 1;
                self.series.add(policy, at, true);
            }
            Verdict::Denied => {
                counts.denied += 1;
                self.series.add(policy, at, false);
                self.denials.add(policy, key)?;
            }
            Verdict::Refused => counts.refused += 1,
            Verdict::DeniedElsewhere => counts.denied_elsewhere += 1,
        }
        Ok(())
    }

    /// Returns the results with the totals of `specs`. The caller describes the input.
    pub(super) fn finish(mut self, specs: Vec<PolicyDef>) -> Result<Results, SpoolError> {
        self.counts.resize(specs.len(), Counts::default());
        let totals = self.counts.into_iter().zip(self.denials.finish(specs.len())?);
        let policies = specs.into_iter().zip(totals).map(|(spec, (counts, keys))| PolicyResult { spec, counts, keys });
        Ok(Results { policies: policies.collect(), series: self.series, ..Results::default() })
    }
}

/// The results of a backtest.
#[derive(Debug, Default)]
pub(super) struct Results {
    pub(super) policies: Vec<PolicyResult>,
    pub(super) series: Series,
    /// The names of the input files.
    pub(super) files: Vec<String>,
    pub(super) is_trace: bool,
    /// The formats of the logs.
    pub(super) formats: Vec<String>,
    /// The first distinct keys of the logs, escaped for display.
    pub(super) key_sample: Option<String>,
    /// The number of events or requests, and the time that they cover.
    pub(super) span: String,
    pub(super) forfeits: u64,
    pub(super) skipped: Skipped,
    pub(super) filter: Filter,
    pub(super) warnings: Vec<String>,
    /// The requests in order of time. A trace's are kept only for a report.
    pub(super) requests: Sorted,
    pub(super) assigned: Assigned,
}

#[derive(Debug)]
pub(super) struct PolicyResult {
    /// The policy as it was at the end.
    pub(super) spec: PolicyDef,
    pub(super) counts: Counts,
    pub(super) keys: DeniedKeys,
}

/// The totals of one policy, under the names of the JSON output.
#[derive(Serialize)]
struct Row<'a> {
    policy: &'a str,
    mode: &'static str,
    asked: u64,
    granted: u64,
    denied: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    refused: Option<u64>,
    denied_elsewhere: u64,
    keys_denied: u64,
    most_denied: Vec<Denied<'a>>,
}

#[derive(Serialize)]
struct Denied<'a> {
    key: &'a str,
    denied: u64,
}

impl PolicyResult {
    fn row(&self) -> Row<'_> {
        let Counts { granted, denied, refused, denied_elsewhere } = self.counts;
        let most_denied = self.keys.top.iter().take(KEYS_SHOWN).map(|(key, denied)| Denied { key, denied: *denied });
        Row {
            policy: &self.spec.name,
            mode: self.spec.mode.name(),
            asked: self.counts.asked(),
            granted,
            denied,
            refused: (refused > 0).then_some(refused),
            denied_elsewhere,
            keys_denied: self.keys.distinct,
            most_denied: most_denied.collect(),
        }
    }
}

impl Results {
    fn rows(&self) -> Vec<Row<'_>> {
        self.policies.iter().map(PolicyResult::row).collect()
    }

    /// Returns the lines that describe the input: its keys, formats, selection, span, forfeits and skipped lines.
    pub(super) fn notes(&self) -> Vec<String> {
        let keys = self.key_sample.iter().map(|keys| format!("first keys: {keys}"));
        let formats = self.formats.iter().map(|format| format!("format: {format}"));
        let forfeits = match self.forfeits {
            0 => String::new(),
            1 => ", with 1 forfeit".into(),
            more => format!(", with {} forfeits", count(more)),
        };
        let skipped = self.skipped.by_reason().into_iter().map(ToString::to_string);
        keys.chain(formats)
            .chain(self.filter.summary())
            .chain([format!("{}{forfeits}", self.span)])
            .chain(skipped)
            .collect()
    }

    /// Writes one JSON object: `{"policies": [...]}`, with `forfeits` if there were any, and with `selected` and
    /// `left_out` if there were conditions.
    pub(super) fn write_json(&self, out: &mut impl Write) -> io::Result<()> {
        #[derive(Serialize)]
        struct Policies<'a> {
            policies: Vec<Row<'a>>,
            #[serde(skip_serializing_if = "Option::is_none")]
            forfeits: Option<u64>,
            #[serde(flatten)]
            selected: Option<Selected>,
        }
        let forfeits = (self.forfeits > 0).then_some(self.forfeits);
        serde_json::to_writer(
            &mut *out,
            &Policies { policies: self.rows(), forfeits, selected: self.filter.selected() },
        )?;
        writeln!(out)
    }

    /// Writes a human-readable table, and the notes. The column `refused` appears only if a check was refused, and
    /// `denied elsewhere` only for a trace, since a log's policies run independently.
    pub(super) fn write_table(&self, out: &mut impl Write) -> io::Result<()> {
        let rows = self.rows();
        let any_refused = rows.iter().any(|row| row.refused.is_some());
        let mut header = vec!["policy", "mode", "checks", "granted", "denied"];
        header.extend(any_refused.then_some("refused"));
        header.extend(self.is_trace.then_some("denied elsewhere"));
        header.extend(["keys denied", "most denied"]);
        let mut table = Table::new();
        table.load_preset(presets::UTF8_HORIZONTAL_ONLY).set_header(header);
        for row in rows {
            let most: Vec<String> =
                row.most_denied.iter().map(|key| format!("\"{}\" {}", escape::line(key.key), key.denied)).collect();
            let count = |number: u64| Cell::new(number).set_alignment(CellAlignment::Right);
            let mut cells = vec![Cell::new(row.policy), Cell::new(row.mode)];
            cells.extend([row.asked, row.granted, row.denied].map(count));
            cells.extend(any_refused.then(|| count(row.refused.unwrap_or(0))));
            cells.extend(self.is_trace.then(|| count(row.denied_elsewhere)));
            cells.extend([count(row.keys_denied), Cell::new(most.join("\n"))]);
            table.add_row(cells);
        }
        writeln!(out, "{table}\n{}", self.notes().join("\n"))?;
        if any_refused {
            writeln!(out, "a refused check costs more than the policy's max_cost; a cluster answers it with an error")?;
        }
        Ok(())
    }
}
