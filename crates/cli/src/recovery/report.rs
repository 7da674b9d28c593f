//! The result of a recovery: what the logs had, what was sent, and what is left to the operator.

use std::fmt::{self, Write as _};

use quorate_core::CreditChange;
use quorate_proto::v1::RestoreGap;
use serde::Serialize;

use super::verdict::{Change, Doubt, Evidence, Skip};
use crate::exit::Code;
use crate::output::{View, columns};
use crate::{caps, human};

/// The fate of one change.
#[derive(Debug)]
pub(super) enum Outcome {
    Sent,
    Skipped(Skip),
    Doubtful(Doubt),
    Failed(String),
}

/// A line of a log, or the backup's file.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(super) struct Place {
    pub(super) file: String,
    pub(super) line: Option<u64>,
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.file)?;
        self.line.map_or(Ok(()), |line| write!(f, ":{line}"))
    }
}

#[derive(Debug, Default, Serialize)]
pub(super) struct FileView {
    pub(super) file: String,
    pub(super) lines: u64,
    pub(super) credit_lines: u64,
    /// The lines about something else that have the text of one about credits.
    pub(super) quoting_lines: u64,
}

#[derive(Debug, Serialize)]
struct ChangeView {
    /// `add`, `void` or `forgive`.
    action: &'static str,
    policy: String,
    key: String,
    id: String,
    /// `None` for the void of a whole lot.
    units: Option<u64>,
    #[serde(flatten)]
    place: Place,
    #[serde(skip_serializing_if = "Option::is_none")]
    problem: Option<String>,
}

#[derive(Debug, Serialize)]
struct LineView {
    #[serde(flatten)]
    place: Place,
    problem: String,
}

#[derive(Debug, Default, Serialize)]
struct Skipped {
    before_backup: u64,
    present: u64,
    forgotten: u64,
    erased: u64,
}

/// The output of `credits recover`.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Report {
    dry_run: bool,
    pub(super) backup_us: i64,
    restore_us: i64,
    pub(super) files: Vec<FileView>,
    /// In a dry run, the changes that would be sent.
    sent: Vec<ChangeView>,
    skipped: Skipped,
    doubtful: Vec<ChangeView>,
    failed: Vec<ChangeView>,
    unreadable_lines: u64,
    /// The first of the unreadable lines.
    unreadable: Vec<LineView>,
    warnings: Vec<String>,
    /// False if an error has stopped the run.
    finished: bool,
    /// Whether the logs have a change from between the backup and the restore.
    #[serde(skip)]
    has_change_of_gap: bool,
}

impl Report {
    pub(crate) fn new(gap: RestoreGap, dry_run: bool) -> Report {
        Report { dry_run, backup_us: gap.backup_us, restore_us: gap.restore_us, ..Report::default() }
    }

    pub(crate) fn warn(&mut self, warning: String) {
        self.warnings.push(warning);
    }

    pub(super) fn unreadable(&mut self, place: Place, problem: String) {
        self.unreadable_lines += 1;
        if self.unreadable.len() < caps::RECOVERY_LISTED_PROBLEMS {
            self.unreadable.push(LineView { place, problem });
        }
    }

    pub(super) fn add(&mut self, policy: &str, change: Change, outcome: Outcome) {
        let Change { credit, evidence, made_us, place, .. } = change;
        let forgives = evidence == Evidence::Debt;
        // The old cluster's clock may have been ahead, so a change that is missing counts whatever its time.
        self.has_change_of_gap |= match outcome {
            _ if forgives => false,
            Outcome::Skipped(reason) => reason != Skip::BeforeBackup && made_us < self.restore_us,
            _ => true,
        };
        let (list, problem) = match outcome {
            Outcome::Sent => (&mut self.sent, None),
            Outcome::Doubtful(doubt) => (&mut self.doubtful, Some(doubt.to_string())),
            Outcome::Failed(problem) => (&mut self.failed, Some(problem)),
            Outcome::Skipped(reason) => {
                let count = match reason {
                    Skip::BeforeBackup => &mut self.skipped.before_backup,
                    Skip::Present => &mut self.skipped.present,
                    Skip::Forgotten => &mut self.skipped.forgotten,
                    Skip::Erased => &mut self.skipped.erased,
                };
                *count += 1;
                return;
            }
        };
        let CreditChange { key, id, units, void_units, .. } = credit;
        let action = match units {
            Some(_) if forgives => "forgive",
            Some(_) => "add",
            None => "void",
        };
        let (policy, units) = (policy.to_owned(), units.or(void_units));
        list.push(ChangeView { action, policy, key, id, units, place, problem });
    }

    /// Sorts the changes by key, and warns if the logs had none that the backup could lack.
    pub(crate) fn close(&mut self, finished: bool) {
        self.finished = finished;
        for list in [&mut self.sent, &mut self.doubtful, &mut self.failed] {
            list.sort_by(|one, other| (&one.policy, &one.key).cmp(&(&other.policy, &other.key)));
        }
        if self.files.iter().all(|file| file.credit_lines == 0) {
            self.warn(
                "found no add or void in these files; pass the logs of the old cluster's nodes, at the level info"
                    .into(),
            );
        } else if finished && !self.has_change_of_gap {
            self.warn(
                "found no add or void between the backup and the restore; check that these are the old cluster's logs, \
                 that they are complete, and their times right"
                    .into(),
            );
        }
    }

    /// Returns the lines for standard error.
    pub(crate) fn notes(&self) -> Vec<String> {
        let mut notes = Vec::from_iter(self.unreadable.iter().map(|it| format!("{}: {}", it.place, it.problem)));
        let unlisted = self.unreadable_lines - self.unreadable.len() as u64;
        if unlisted > 0 {
            notes.push(format!("{} more lines are unreadable", human::count(unlisted)));
        }
        let (failed, others) = self.failed.split_at(self.failed.len().min(caps::RECOVERY_LISTED_PROBLEMS));
        for ChangeView { action, policy, key, id, place, problem, .. } in failed.iter().chain(&self.doubtful) {
            let problem = problem.as_deref().unwrap_or_default();
            notes.push(format!("{place}: did not {action} lot {id} of {policy} {key}: {problem}"));
        }
        if !others.is_empty() {
            notes.push(format!("{} more changes have failed; -o json lists all", human::count(others.len() as u64)));
        }
        if !self.doubtful.is_empty() {
            notes.push("compare the doubtful changes with your exports; if all are missing, pass --force".to_owned());
        }
        notes.extend(self.warnings.iter().map(|warning| format!("warning: {warning}")));
        notes
    }

    pub(crate) fn code(&self) -> Code {
        if !self.failed.is_empty() || self.unreadable_lines > 0 {
            Code::Failed
        } else if !self.doubtful.is_empty() {
            Code::Conflict
        } else {
            Code::Ok
        }
    }
}

impl View for Report {
    fn table(&self) -> String {
        let (backup, restore) = (human::to_the_second(self.backup_us), human::to_the_second(self.restore_us));
        let mut text = format!("backup of {backup}, restored at {restore}\n\n");
        let row = |it: &FileView| [it.file.clone(), human::count(it.lines), human::count(it.credit_lines)];
        let header = ["FILE", "LINES", "ABOUT CREDITS"];
        text += &columns(header, &header[1..], self.files.iter().map(row).collect());
        for changes in self.sent.chunks(caps::TABLE_ROWS) {
            let row = |it: &ChangeView| {
                let units = it.units.map_or_else(|| "all".to_owned(), human::count);
                [it.action.to_owned(), it.policy.clone(), it.key.clone(), it.id.clone(), units]
            };
            text.push('\n');
            text +=
                &columns(["CHANGE", "POLICY", "KEY", "LOT", "UNITS"], &["UNITS"], changes.iter().map(row).collect());
        }
        let counts = [
            (if self.dry_run { "would send" } else { "sent" }, self.sent.len() as u64),
            ("already in the cluster", self.skipped.present),
            ("older than the backup", self.skipped.before_backup),
            ("ended and forgotten", self.skipped.forgotten),
            ("of erased keys", self.skipped.erased),
            ("doubtful", self.doubtful.len() as u64),
            ("failed", self.failed.len() as u64),
            ("unreadable lines", self.unreadable_lines),
        ];
        text.push('\n');
        for (at, (label, count)) in counts.into_iter().enumerate() {
            if at == 0 || count > 0 {
                let _ = writeln!(text, "{label}: {}", human::count(count));
            }
        }
        text
    }
}
