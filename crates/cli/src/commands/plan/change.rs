//! `plan assign`, `plan unassign` and `plan unschedule`: one change of one key.

use clap::Args;
use quorate_client::admin::Admin;
use quorate_core::{ChangeTime, PlanChange, Stamp};

use super::zones;
use crate::argument_error::ArgumentError;
use crate::assignments::times::{WrittenAnchor, parse_instant, parse_when};
use crate::connect;
use crate::exit::{Code, Failure};
use crate::output::{Format, note, show};
use crate::views::plans::AssignedView;

/// The options of an assignment or its removal.
#[derive(Debug, Args)]
pub(crate) struct ChangeOptions {
    /// Schedule the change for period-end, or for a time such as 2026-04-15T10:22:00Z or Unix seconds [default: now]
    #[arg(long, value_name = "WHEN", value_parser = parse_at)]
    at: Option<ChangeTime>,
    /// End the running period with the change, keep its total, and start an empty one
    #[arg(long)]
    end_period: bool,
    /// Time of the event in the billing system; a change older than the key's last one is ignored
    #[arg(long, value_name = "TIME", value_parser = parse_instant)]
    as_of: Option<Stamp>,
}

impl ChangeOptions {
    pub(super) fn apply_to(self, change: PlanChange) -> PlanChange {
        change.with_at(self.at.unwrap_or_default()).with_end_period(self.end_period).with_as_of(self.as_of)
    }
}

pub(super) fn parse_at(text: &str) -> Result<ChangeTime, ArgumentError> {
    parse_when(text, ChangeTime::PeriodEnd, "now")
}

pub(super) async fn run(
    admin: &Admin,
    format: Format,
    change: PlanChange,
    anchor: Option<WrittenAnchor>,
) -> Result<(), Failure> {
    let key = change.key();
    connect::validate_key_length(key)?;
    let result = admin.plan_change(change.clone()).await?;
    // With `as_of`, a removal counts even for a key without a plan, because its sign-up may still arrive.
    let needs_plan = change.assignment().is_none() && change.at != ChangeTime::Never && change.as_of.is_none();
    if needs_plan && result.previous.assignment.is_none() && result.previous == result.current {
        let advice = match result.current.scheduled {
            Some(_) => "it keeps its scheduled change, which `quorate plan unschedule` removes",
            None => "`quorate plan members` lists those that have one",
        };
        return Err(Failure::new(Code::NotFound, format!("the key {key:?} has no plan; {advice}")));
    }
    let mut view = AssignedView::from(result.clone());
    if let Some((new, written)) = change.assignment().zip(anchor)
        && !result.ignored
        && let Some(warning) = zones::warning(admin, &new.plan, &written).await
    {
        view.warn("anchor_zone", warning);
    }
    report(format, &view)
}

/// Shows the result of a change, and its warnings. An ignored change can have warnings too.
pub(super) fn report(format: Format, view: &AssignedView) -> Result<(), Failure> {
    show(format, view)?;
    for warning in &view.warnings {
        note(&format!("quorate: warning: {}", warning.message));
    }
    Ok(())
}
