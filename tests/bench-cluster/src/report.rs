//! The report of `bench-cluster peers`: medians and ratios, as text and as JSON.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use clap::ValueEnum as _;
use comfy_table::{CellAlignment, Table, presets};
use serde_json::{Value, json};

use crate::cases::Case;
use crate::contenders::Contender;
use crate::machine;
use crate::measure::Measured;
use crate::ratios::{RATIOS, Ratio};

/// Returns all cases in the order in which the report lists them.
fn cases() -> impl Iterator<Item = &'static Case> {
    Contender::value_variants().iter().flat_map(|contender| contender.cases())
}

/// The measurements collected so far.
pub(crate) struct Report {
    rounds: u32,
    keys: u64,
    seconds: u64,
    shards: u32,
    runs: BTreeMap<Case, Vec<Measured>>,
    left_out: BTreeMap<&'static str, String>,
}

/// The medians of one case over all rounds, taken separately for each figure.
pub(crate) struct Median {
    pub(crate) case: Case,
    pub(crate) of: Measured,
}

impl Report {
    pub(crate) fn new(rounds: u32, keys: u64, seconds: u64, shards: u32) -> Report {
        Report { rounds, keys, seconds, shards, runs: BTreeMap::new(), left_out: BTreeMap::new() }
    }

    pub(crate) fn add(&mut self, case: Case, measured: Measured) {
        self.runs.entry(case).or_default().push(measured);
    }

    pub(crate) fn leave_out(&mut self, contender: &'static str, why: String) {
        self.left_out.insert(contender, why);
    }

    pub(crate) fn medians(&self) -> Vec<Median> {
        let measured = |case: &Case| self.runs.get(case).map(|runs| Median { case: *case, of: medians(runs) });
        cases().filter_map(measured).collect()
    }

    /// Computes the ratio within each round and returns the median over the rounds.
    fn ratio(&self, ratio: &Ratio) -> Option<f64> {
        let mut figures: Vec<f64> = self.runs.get(&ratio.of)?.iter().map(ratio.figure).collect();
        if let Some(to) = &ratio.to {
            figures = figures.iter().zip(self.runs.get(to)?).map(|(of, to)| of / (ratio.figure)(to)).collect();
        }
        Some(median(figures))
    }

    pub(crate) fn json(&self) -> Value {
        let case = |case: &Case, runs: &Vec<Measured>| {
            json!({
                "name": case.name,
                "callers": case.callers,
                "batch": case.batch,
                "clients": case.clients,
                "rate": case.rate,
                "median": medians(runs),
                "runs": runs,
            })
        };
        let ratio = |ratio: &Ratio| {
            let goal = ratio.goal.map(|goal| goal.to_string());
            Some(json!({ "what": ratio.what, "median": self.ratio(ratio)?, "goal": goal }))
        };
        let ratios: Vec<Value> = RATIOS.iter().filter_map(ratio).collect();
        json!({
            "machine": machine::describe(),
            "rounds": self.rounds,
            "seconds": self.seconds,
            "keys": self.keys,
            "shards": self.shards,
            "left_out": self.left_out,
            "cases": cases().filter_map(|of| Some(case(of, self.runs.get(of)?))).collect::<Vec<_>>(),
            "ratios": ratios,
        })
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", machine::describe())?;
        if let Some(contention) = machine::contention() {
            writeln!(f, "CPU pressure: tasks waited for a core during {contention:.0} % of the last minute")?;
        }
        let rounds = self.runs.values().map(Vec::len).min().unwrap_or(0);
        writeln!(f, "medians of {rounds} rounds of {} s, {} keys, {} shards\n", self.seconds, self.keys, self.shards)?;
        let mut table = Table::new();
        table.load_preset(presets::ASCII_MARKDOWN);
        table.set_header([
            "case",
            "callers",
            "decisions/s",
            "p50 ms",
            "p99 ms",
            "p99.9 ms",
            "client µs",
            "servers µs",
            "all µs",
            "server cores",
            "granted",
        ]);
        for Median { case, of } in self.medians() {
            let ms = |us: f64| format!("{:.2}", us / 1e3);
            table.add_row([
                case.name.to_owned(),
                case.callers.to_string(),
                format!("{:.0}", of.per_second),
                ms(of.p50_us),
                ms(of.p99_us),
                ms(of.p99_9_us),
                format!("{:.2}", of.client_us),
                format!("{:.2}", of.servers_us),
                format!("{:.2}", of.all_us()),
                format!("{:.2}", of.server_cores()),
                format!("{:.0}%", 100.0 * of.granted as f64 / of.decisions as f64),
            ]);
        }
        table.column_iter_mut().skip(1).for_each(|column| column.set_cell_alignment(CellAlignment::Right));
        writeln!(f, "{table}\n")?;
        for ratio in RATIOS {
            if let Some(median) = self.ratio(ratio) {
                write!(f, "{median:>8.3}  {}", ratio.what)?;
                if let Some(goal) = ratio.goal {
                    write!(f, " {}", goal.verdict(median))?;
                }
                writeln!(f)?;
            }
        }
        for (contender, why) in &self.left_out {
            writeln!(f, "{contender} was skipped: {why}")?;
        }
        Ok(())
    }
}

fn medians(runs: &[Measured]) -> Measured {
    let of = |figure: fn(&Measured) -> f64| median(runs.iter().map(figure).collect());
    Measured {
        decisions: of(|run| run.decisions as f64) as u64,
        granted: of(|run| run.granted as f64) as u64,
        seconds: of(|run| run.seconds),
        per_second: of(|run| run.per_second),
        p50_us: of(|run| run.p50_us),
        front_us: of(|run| run.front_us),
        p99_us: of(|run| run.p99_us),
        p99_9_us: of(|run| run.p99_9_us),
        client_us: of(|run| run.client_us),
        servers_us: of(|run| run.servers_us),
    }
}

/// Writes `value` to the file at `path`.
pub(crate) fn write_json(path: &Path, value: &Value) -> Result<(), String> {
    let text = serde_json::to_string_pretty(value).map_err(|error| error.to_string())?;
    std::fs::write(path, text + "\n").map_err(|error| format!("{}: {error}", path.display()))
}

/// Returns the median: the middle value, the mean of the two middle values, or 0 if there are none.
pub(crate) fn median(mut figures: Vec<f64>) -> f64 {
    figures.sort_by(f64::total_cmp);
    let middle = figures.len() / 2;
    match figures.len() {
        0 => 0.0,
        odd if odd % 2 == 1 => figures[middle],
        _ => f64::midpoint(figures[middle - 1], figures[middle]),
    }
}
