//! The output of `quorate audit`.

use quorate_client::admin::AuditEntry;
use serde::Serialize;

use crate::human::to_the_second;
use crate::output::{View, columns};

/// The longest target or key that the table shows in full. A long one would widen every row.
const CELL_CHARS: usize = 48;

/// Entries of the audit log, newest first.
#[derive(Debug, Serialize)]
pub(crate) struct AuditView {
    pub(crate) entries: Vec<EntryView>,
}

/// One entry of the audit log.
#[derive(Debug, Default, Serialize)]
pub(crate) struct EntryView {
    sequence: u64,
    at_us: i64,
    principal: String,
    from: String,
    action: String,
    target: String,
    key: String,
    detail: String,
}

impl From<AuditEntry> for EntryView {
    fn from(entry: AuditEntry) -> Self {
        let AuditEntry { sequence, at, principal, from, action, target, key, detail, .. } = entry;
        EntryView { sequence, at_us: at.0, principal, from, action, target, key, detail }
    }
}

fn cell(text: &str) -> String {
    match text.char_indices().nth(CELL_CHARS) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None if text.is_empty() => "-".into(),
        None => text.into(),
    }
}

impl View for AuditView {
    fn table(&self) -> String {
        let row = |entry: &EntryView| {
            let [from, action, target, key] =
                [&entry.from, &entry.action, &entry.target, &entry.key].map(|text| cell(text));
            let at = to_the_second(entry.at_us);
            [at, entry.principal.clone(), from, action, target, key, entry.detail.clone()]
        };
        columns(
            ["TIME", "PRINCIPAL", "FROM", "ACTION", "TARGET", "KEY", "DETAIL"],
            &[],
            self.entries.iter().map(row).collect(),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_text_stays_within_its_cell() {
        let entry = EntryView {
            at_us: 1_500_000,
            principal: "cert:ann".into(),
            action: "key.reset".into(),
            target: "é".repeat(60),
            key: "a\nb\u{1b}[2J".into(),
            detail: "x\ry".into(),
            ..EntryView::default()
        };
        let table = AuditView { entries: vec![entry] }.table();
        let expected = format!(
            "1970-01-01 00:00:01 UTC  cert:ann   -     key.reset  {}…  a\\nb\\u001b[2J  x\\ry",
            "é".repeat(CELL_CHARS)
        );
        assert_eq!(table.lines().skip(1).collect::<Vec<_>>(), [expected]);
    }
}
