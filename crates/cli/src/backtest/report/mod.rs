//! The report of a backtest: one HTML page that needs no other file, no network and no script.
//!
//! Keys, names and messages come from the input, and reach the page only through [`text`]. The page's content security
//! policy also forbids scripts and requests.

mod chart;

use std::ffi::OsStr;
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};

use quorate_core::Mode;
use quorate_core::text::escape;
use tempfile::NamedTempFile;

use super::error::RunError;
use super::sizing::{Sizes, TARGETS_PER_MILLE};
use super::summary::{PolicyResult, Results};
use crate::human::count;
use crate::views::policy::PolicyView;

const HEAD: &str = concat!(
    r#"<!DOCTYPE html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>Quorate backtest</title>
<style>
"#,
    include_str!("style.css"),
    "</style>\n</head>\n"
);

/// The destination of a report. An existing file is replaced only by a complete page.
pub(super) struct ReportFile {
    path: PathBuf,
    /// The file beside `path` that takes its place, or `None` if `path` is a link, a device or a pipe.
    draft: Option<NamedTempFile>,
}

impl ReportFile {
    pub(super) fn create(path: &Path) -> Result<ReportFile, RunError> {
        let failed = |source| RunError::Report { file: path.into(), source };
        if path.is_dir() {
            return Err(failed(std::io::ErrorKind::IsADirectory.into()));
        }
        if holds_other_data(path) {
            return Err(failed(std::io::Error::other("the file exists, and is no HTML page; choose another path")));
        }
        if path.symlink_metadata().is_ok_and(|metadata| !metadata.is_file()) {
            return Ok(ReportFile { path: path.into(), draft: None });
        }
        let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
        // The report gets the permissions of any new file, not those of a temporary one.
        let draft = tempfile::Builder::new().make_in(folder, |draft| File::create_new(draft));
        Ok(ReportFile { path: path.into(), draft: Some(draft.map_err(failed)?) })
    }

    pub(super) fn write(self, page: &str) -> Result<(), RunError> {
        let written = match self.draft {
            Some(mut draft) => {
                draft.write_all(page.as_bytes()).and_then(|()| Ok(draft.persist(&self.path).map(drop)?))
            }
            None => std::fs::write(&self.path, page),
        };
        written.map_err(|source| RunError::Report { file: self.path, source })
    }
}

/// Returns whether `path` is a file with contents, such as a log, that has neither the name nor the start of a report.
fn holds_other_data(path: &Path) -> bool {
    let is_html = |extension: &OsStr| ["html", "htm"].iter().any(|html| extension.eq_ignore_ascii_case(html));
    if path.extension().is_some_and(is_html) || !path.metadata().is_ok_and(|file| file.is_file() && file.len() > 0) {
        return false;
    }
    let mut start = [0; "<!DOCTYPE html>".len()];
    File::open(path).and_then(|mut file| file.read_exact(&mut start)).is_err() || !HEAD.as_bytes().starts_with(&start)
}

/// Returns `raw` as HTML text, with its control characters made visible.
fn text(raw: &str) -> String {
    let entities = [('&', "&amp;"), ('<', "&lt;"), ('>', "&gt;"), ('"', "&quot;"), ('\'', "&#39;")];
    entities.into_iter().fold(escape::line(raw).into_owned(), |text, (special, entity)| text.replace(special, entity))
}

fn code(raw: &str) -> String {
    format!("<code>{}</code>", text(raw))
}

/// Formats a share, without rounding it to nothing or to everything.
fn percent(part: u64, whole: u64) -> String {
    match 100.0 * part as f64 / whole.max(1) as f64 {
        _ if part == 0 => "0%".into(),
        _ if part == whole => "100%".into(),
        ..0.01 => "&lt;0.01%".into(),
        share @ ..10.0 => format!("{share:.2}%"),
        share => format!("{:.1}%", share.min(99.9)),
    }
}

/// Returns a table. The cells are HTML. The first `text_columns` columns are aligned left.
fn table(header: &[&str], text_columns: usize, rows: impl Iterator<Item = Vec<String>>) -> String {
    let row = |tag: &str, cells: Vec<String>| {
        let class = |column| if column < text_columns { r#" class="text""# } else { "" };
        let cells = cells.iter().enumerate().map(|(column, cell)| format!("<{tag}{}>{cell}</{tag}>", class(column)));
        format!("<tr>{}</tr>\n", cells.collect::<String>())
    };
    let header = row("th", header.iter().map(|name| (*name).to_owned()).collect());
    let body: String = rows.map(|cells| row("td", cells)).collect();
    format!("<div class=\"scroll\"><table>\n<thead>{header}</thead>\n<tbody>\n{body}</tbody></table></div>\n")
}

/// Returns the page. `sizes` has an entry for each policy of `results`.
pub(super) fn page(policy_file: &str, results: &Results, sizes: &[Sizes]) -> String {
    let files: Vec<String> = results.files.iter().map(|file| code(file)).collect();
    let mut body = format!("<h1>Backtest</h1>\n<p>{} on {}</p>\n", code(policy_file), files.join(", "));
    let skipped = results.skipped.by_reason();
    for note in results.notes().iter().rev().skip(skipped.len()) {
        body += &format!("<p class=\"muted\">{}</p>\n", text(note));
    }
    for warning in &results.warnings {
        body += &format!("<p class=\"notice\">Warning: {}</p>\n", text(warning));
    }
    if results.policies.len() > 1 {
        body += &overview(results);
    }
    for (index, (policy, sizes)) in results.policies.iter().zip(sizes).enumerate() {
        body += &format!("<section id=\"policy-{index}\">\n<h2>{}</h2>\n", text(&policy.spec.name));
        body += &format!("<p class=\"muted\">{}</p>\n{}", definition(policy), totals(policy));
        if policy.counts.asked() > 0 {
            body += &chart::figure(&results.series, results.series.bars(index));
            let (keys, limits) = (top_keys(policy, sizes), limits(policy, sizes, results.is_trace));
            body += &format!("<div class=\"columns\">\n<div>{keys}</div>\n<div>{limits}</div>\n</div>\n");
        }
        body += "</section>\n";
    }
    if !skipped.is_empty() {
        let rows = skipped.iter().map(|lines| vec![text(&lines.reason), code(&lines.first), count(lines.lines)]);
        let table = table(&["Reason", "First such line", "Lines"], 2, rows);
        body += &format!("<section>\n<h2>Skipped lines</h2>\n{table}</section>\n");
    }
    format!("{HEAD}<body>\n<main>\n{body}</main>\n</body>\n</html>\n")
}

fn definition(policy: &PolicyResult) -> String {
    let view = PolicyView::from(&policy.spec);
    let mode = if policy.spec.mode == Mode::Enforce { String::new() } else { format!(" ({})", view.mode) };
    text(&format!("{}: {}{mode}", view.algorithm, view.summary))
}

fn overview(results: &Results) -> String {
    let rows = results.policies.iter().enumerate().map(|(index, policy)| {
        let (name, counts) = (format!("<a href=\"#policy-{index}\">{}</a>", text(&policy.spec.name)), policy.counts);
        let share = percent(counts.denied, counts.asked());
        vec![name, definition(policy), count(counts.granted), count(counts.denied), share, count(policy.keys.distinct)]
    });
    let table = table(&["Policy", "Allows", "Granted", "Denied", "Share denied", "Keys denied"], 2, rows);
    format!("<section>\n<h2>All policies</h2>\n{table}</section>\n")
}

fn totals(PolicyResult { counts, keys, .. }: &PolicyResult) -> String {
    let mut figures = vec![
        ("Checks", count(counts.asked())),
        ("Granted", count(counts.granted)),
        ("Denied", count(counts.denied)),
        ("Share denied", percent(counts.denied, counts.asked())),
        ("Keys denied", count(keys.distinct)),
    ];
    let rare = [("Above max_cost", counts.refused), ("Denied by other limits", counts.denied_elsewhere)];
    figures.extend(rare.into_iter().filter(|(_, checks)| *checks > 0).map(|(name, checks)| (name, count(checks))));
    let figures = figures.into_iter().map(|(name, value)| format!("<div><dt>{name}</dt><dd>{value}</dd></div>"));
    format!("<dl>{}</dl>\n", figures.collect::<String>())
}

fn top_keys(policy: &PolicyResult, sizes: &Sizes) -> String {
    let rows = policy.keys.top.iter().zip(&sizes.top_key_checks);
    let rows =
        rows.map(|((key, denied), checks)| vec![code(key), count(*checks), count(*denied), percent(*denied, *checks)]);
    let content = match policy.keys.top.is_empty() {
        true => "<p class=\"muted\">No key was denied.</p>".into(),
        false => table(&["Key", "Checks", "Denied", "Share"], 1, rows),
    };
    format!("<h3>Keys most affected</h3>\n{content}")
}

fn limits(policy: &PolicyResult, sizes: &Sizes, is_trace: bool) -> String {
    let (field, value) = sizes.field;
    if policy.counts.refused == policy.counts.asked() {
        let advice = format!("Every check is above max_cost, so no {field} would grant any.");
        return format!("<h3>Which {field}?</h3>\n<p class=\"muted\">{advice}</p>");
    }
    let targets = TARGETS_PER_MILLE.into_iter().zip(sizes.candidates).map(|(per_mille, candidate)| {
        let target = if per_mille == 0 { "none".to_owned() } else { format!("at most {}%", per_mille as f64 / 10.0) };
        match candidate {
            Some(candidate) => vec![target, format!("<b>{}</b>", count(candidate.value)), count(candidate.denied)],
            None => vec![target, "above the maximum".into(), String::new()],
        }
    });
    let rows = targets.chain([vec!["as tested".into(), count(value), count(policy.counts.denied)]]);
    let mut note = format!("The smallest {field} that would have denied so few, with the other fields unchanged.");
    if sizes.has_plans {
        note += " Keys with numbers or an anchor from a plan are left out.";
    }
    if sizes.has_overrides {
        note += " Keys with an override in the policy file are left out.";
    }
    if policy.spec.caller_limit {
        note += " The suggested values ignore the callers' limits, and apply to every caller.";
    }
    if policy.counts.refused > 0 {
        note += " Checks above max_cost fail in any case, and do not count as denied.";
    }
    if is_trace {
        note += " Only the trace's checks count, against this policy alone and in its last form.";
    }
    let table = table(&["To deny", &code(field), "Denied"], 1, rows);
    format!("<h3>Which {field}?</h3>\n{table}<p class=\"muted small\">{note}</p>")
}
