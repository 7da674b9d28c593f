//! `plan import`. Every import starts with a dry run, so that a file that the cluster would refuse changes nothing.

use std::collections::HashMap;
use std::path::Path;

use quorate_client::admin::Admin;
use quorate_client::{Error, ErrorKind};
use quorate_core::caps::ASSIGNMENTS_PER_TAG;
use quorate_core::key::route;

use super::effects::{self, Effect};
use super::zones;
use crate::assignments::{self, Layout, Messages, Row};
use crate::exit::Failure;
use crate::human::count;
use crate::output::note;
use crate::policies;
use crate::views::plans::{ImportedView, ScheduledView};

/// The number of rows that are sent at once.
const BATCH_ROWS: usize = 1_000;

pub(super) async fn run(admin: &Admin, path: &Path, layout: &Layout, dry_run: bool) -> Result<ImportedView, Failure> {
    let unchanged =
        |failure: Failure| Failure { message: format!("{}; nothing was changed", failure.message), ..failure };
    let plans = Vec::from_iter(admin.plan_list().await?.into_iter().map(|plan| plan.name));
    let file = assignments::read(path, layout, &plans, &zones::policies(admin, None).await);
    let file = file.map_err(Failure::failed).map_err(unchanged)?;
    warn(file.warnings);
    let name = policies::name(path);
    let mut tally = Box::pin(foresee(admin, &name, &file.rows, dry_run)).await.map_err(unchanged)?;
    let mut outcome = Ok(());
    if !dry_run {
        tally = Tally { file: &name, ..Tally::default() };
        outcome = apply(admin, &file.rows, &mut tally).await;
    }
    warn(tally.losses.into_iter().chain(tally.warnings.lines()));
    outcome.map(|()| tally.view)
}

fn warn(warnings: impl IntoIterator<Item = String>) {
    for warning in warnings {
        note(&format!("quorate: warning: {warning}"));
    }
}

/// Fails if the cluster would refuse any of `rows`. For a `dry_run`, the tally is complete.
async fn foresee<'a>(admin: &Admin, file: &'a str, rows: &'a [Row], dry_run: bool) -> Result<Tally<'a>, Failure> {
    let mut tally = Tally { file, added_by_tag: effects::tags(rows), ..Tally::default() };
    tally.view.dry_run = true;
    let has_schedules = rows.iter().any(|row| row.scheduled.is_some());
    for (index, batch) in rows.chunks(BATCH_ROWS).enumerate() {
        let error = match effects::send(admin, batch, true).await {
            Ok(effects) => {
                tally.extend(batch, effects);
                continue;
            }
            Err(error) => error,
        };
        // There are no previews for a role that may only read.
        match error.kind() {
            ErrorKind::Invalid => return Err(Box::pin(blame(admin, file, batch, error)).await),
            ErrorKind::Forbidden if !has_schedules && dry_run => {
                warn([format!("the import would be refused: {error}")])
            }
            _ => return Err(error.into()),
        }
        let rest = &rows[index * BATCH_ROWS..];
        tally.extend(rest, effects::from_listing(admin, rest).await?);
        break;
    }
    if tally.full_tags.total > 0 {
        return Err(Failure::failed(tally.full_tags.lines().join("\n")));
    }
    Ok(tally)
}

/// Finds the first of `rows` that the cluster refuses, which its `error` does not name.
async fn blame(admin: &Admin, file: &str, mut rows: &[Row], mut error: Error) -> Failure {
    while rows.len() > 1 {
        let (first, second) = rows.split_at(rows.len() / 2);
        match effects::send(admin, first, true).await {
            Ok(_) => rows = second,
            Err(refusal) if refusal.kind() == ErrorKind::Invalid => (rows, error) = (first, refusal),
            Err(_) => return error.into(),
        }
    }
    Failure::failed(format!("{file}:{}: the key {:?} is refused: {error}", rows[0].line, rows[0].key()))
}

async fn apply(admin: &Admin, rows: &[Row], tally: &mut Tally<'_>) -> Result<(), Failure> {
    for batch in rows.chunks(BATCH_ROWS) {
        let effects = effects::send(admin, batch, false).await.map_err(|error| {
            let (failure, done) = (Failure::from(error), count(tally.view.keys));
            let message =
                format!("{}\nat least {done} keys were assigned; it is safe to import the file again", failure.message);
            Failure { message, ..failure }
        })?;
        tally.extend(batch, effects);
        warn(tally.losses.drain(..));
    }
    Ok(())
}

/// The effects of the rows so far.
#[derive(Default)]
struct Tally<'a> {
    file: &'a str,
    view: ImportedView,
    /// The scheduled changes that keys lose. Each is listed, because nothing else remembers them.
    losses: Vec<String>,
    warnings: Messages,
    /// The number of new keys under each `{tag}` that is to be checked and is not yet full.
    added_by_tag: HashMap<&'a [u8], u32>,
    full_tags: Messages,
}

impl Tally<'_> {
    fn extend(&mut self, rows: &[Row], effects: impl IntoIterator<Item = Effect>) {
        for (row, effect) in rows.iter().zip(effects) {
            self.add(row, &effect);
            if let Some(others) = effect.tag_keys {
                self.join_tag(row, others);
            }
        }
    }

    fn add(&mut self, row: &Row, Effect { previous, current, ends_period, warnings, .. }: &Effect) {
        self.view.keys += 1;
        self.view.ended_periods += u64::from(*ends_period);
        if previous != current {
            match previous.plans().next() {
                Some(_) => self.view.changed += 1,
                None => self.view.added += 1,
            }
        }
        let key = row.key();
        let loses = if self.view.dry_run { "would lose" } else { "has lost" };
        if let Some(change) = &previous.scheduled
            && previous.scheduled != current.scheduled
        {
            let change = ScheduledView::from(change).summary();
            self.losses.push(format!("the key {key:?} {loses} its scheduled change: {change}"));
        }
        for warning in warnings {
            self.warnings.add(self.file, row.line, format_args!("key {key:?}: {}", warning.message));
        }
    }

    /// Counts a new key against its `{tag}`, which has `others` in the cluster.
    fn join_tag(&mut self, row: &Row, others: u32) {
        let tag = route(row.key().as_bytes());
        let Some(added) = self.added_by_tag.get_mut(tag) else { return };
        *added += 1;
        if (others + *added) as usize > ASSIGNMENTS_PER_TAG {
            self.added_by_tag.remove(tag);
            let problem = format!(
                "more than {} assigned keys would share the tag {{{}}}, which has {} now; use fewer, or no tag",
                count(ASSIGNMENTS_PER_TAG as u64),
                String::from_utf8_lossy(tag),
                count(others.into())
            );
            self.full_tags.add(self.file, row.line, problem);
        }
    }
}
