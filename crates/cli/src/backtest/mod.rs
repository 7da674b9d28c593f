//! `quorate backtest`: replays access logs or a trace of checks against a policy file, offline.
//!
//! Both run through the same state machine as a real shard, so the results match a cluster's to the microsecond. No
//! cluster is contacted. Memory follows the number of live keys: whatever grows with the number of lines goes to
//! temporary files.

mod caps;
mod denials;
mod error;
#[cfg(feature = "internals")]
pub(crate) mod fuzzing;
mod jsonl;
mod ledger;
pub(crate) mod log;
mod log_run;
mod progress;
mod replay;
mod report;
mod series;
mod sizing;
mod sort;
mod summary;
mod timeline;
mod trace;
mod trace_run;

use std::collections::BTreeSet;
use std::io::{BufWriter, Write};
use std::path::PathBuf;

use encoding_rs::Encoding;
use quorate_core::Stamp;
use quorate_core::policy::file::PolicyFile;

pub(crate) use self::error::RunError;
use self::progress::Progress;
use self::replay::Replay;
use self::report::ReportFile;
use crate::assignments::{self, Layout};
use crate::output::Format;
use crate::policies;

/// The inputs and options of a backtest.
#[derive(Debug)]
pub(crate) struct Job {
    pub(crate) policies: PathBuf,
    pub(crate) input: Input,
    /// The file that gives keys their plans before the first request.
    pub(crate) assignments: Option<(PathBuf, Layout)>,
    pub(crate) output: Format,
    /// The path of the HTML report to write.
    pub(crate) report: Option<PathBuf>,
    pub(crate) shows_progress: bool,
    pub(crate) version: quorate_core::ShardVersion,
}

#[derive(Debug)]
pub(crate) enum Input {
    Trace {
        file: PathBuf,
        encoding: Option<&'static Encoding>,
    },
    Logs {
        files: Vec<PathBuf>,
        selection: Box<log::Selection>,
        /// The names of the policies to run. If empty, all run.
        policies: Vec<String>,
    },
}

/// The lines that a finished backtest has for standard error.
#[derive(Debug)]
pub(crate) struct Messages {
    /// The part of a log's summary that the JSON formats have no place for.
    pub(crate) notes: Vec<String>,
    pub(crate) warnings: Vec<String>,
}

impl Job {
    /// Runs the backtest, and writes its results to `out`.
    pub(crate) fn run(&self, out: &mut impl Write) -> Result<Messages, RunError> {
        let mut file = self.read_policies()?;
        let plans: BTreeSet<_> = file.defs.iter().flat_map(|def| &def.plans).map(|it| it.plan.clone()).collect();
        let plans = Vec::from_iter(plans);
        self.select_policies(&mut file)?;
        let mut replay = self.install(&file)?;
        let assignment_warnings = self.assign(&mut replay, &plans)?;
        // Fail now rather than after a long run.
        let report = self.report.as_deref().map(ReportFile::create).transpose()?;
        let (mut out, mut progress) = (BufWriter::new(out), Progress::new(self.shows_progress));
        let lines = (self.output == Format::Jsonl).then_some(&mut out);
        let results = match &self.input {
            Input::Trace { file, encoding } => {
                trace_run::run(replay, file, *encoding, report.is_some(), lines, &mut progress)
            }
            Input::Logs { files, selection, .. } => {
                let selection = log::Selection { plans, ..(**selection).clone() };
                log_run::run(replay, files, &selection, lines, &mut progress)
            }
        };
        progress.clear();
        out.flush().map_err(RunError::Write)?;
        let mut results = results?;
        results.warnings.extend(assignment_warnings);
        if let Some(report) = report {
            let sizes = sizing::measure(&results, &file.overrides, &mut progress)?;
            progress.clear();
            report.write(&report::page(&policies::name(&self.policies), &results, &sizes))?;
        }
        let written = match self.output {
            Format::Jsonl => Ok(()),
            Format::Table | Format::Csv => results.write_table(&mut out),
            Format::Json => results.write_json(&mut out),
        };
        written.and_then(|()| out.flush()).map_err(RunError::Write)?;
        let needs_notes = self.output != Format::Table && matches!(self.input, Input::Logs { .. });
        Ok(Messages { notes: if needs_notes { results.notes() } else { Vec::new() }, warnings: results.warnings })
    }

    /// Returns the policies, with their plans and overrides.
    fn read_policies(&self) -> Result<PolicyFile, RunError> {
        let mut file = policies::read_file(&self.policies)?;
        let name = policies::name(&self.policies);
        file.defs = policies::merged(&file, &[], &name)?;
        Ok(file)
    }

    /// Keeps only the policies to run.
    fn select_policies(&self, file: &mut PolicyFile) -> Result<(), RunError> {
        let Input::Logs { policies: names, .. } = &self.input else { return Ok(()) };
        if file.defs.is_empty() {
            return Err(RunError::Log {
                place: policies::name(&self.policies),
                message: "there are no policies".into(),
            });
        }
        if let Some(name) = names.iter().find(|name| !file.defs.iter().any(|policy| policy.name == **name)) {
            let known = file.defs.iter();
            return Err(RunError::UnknownPolicy(replay::unknown_policy(name, known).to_string()));
        }
        if !names.is_empty() {
            file.defs.retain(|policy| names.contains(&policy.name));
            file.overrides.retain(|spec| names.contains(&spec.policy));
        }
        Ok(())
    }

    /// Applies the file of assignments, if there is one, and returns the warnings about it.
    fn assign(&self, replay: &mut Replay, plans: &[String]) -> Result<Vec<String>, RunError> {
        let Some((path, layout)) = &self.assignments else { return Ok(Vec::new()) };
        let file = assignments::read(path, layout, plans, replay.policies())?;
        for row in &file.rows {
            for change in std::iter::once(row.immediate()).chain(row.later()) {
                replay.import(Stamp(0), change).map_err(|error| RunError::Log {
                    place: format!("{}:{}", policies::name(path), row.line),
                    message: error.to_string(),
                })?;
            }
        }
        Ok(file.warnings)
    }

    fn install(&self, file: &PolicyFile) -> Result<Replay, RunError> {
        let rejected = |line, message| RunError::Line { file: policies::name(&self.policies), line, message };
        let mut replay =
            Replay::at_version(file.defs.clone(), self.version).map_err(|error| rejected(1, error.to_string()))?;
        for spec in &file.overrides {
            replay.set_override(Stamp(0), spec).map_err(|error| rejected(spec.line, error.to_string()))?;
        }
        Ok(replay)
    }
}
