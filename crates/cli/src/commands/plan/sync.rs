//! `plan sync` and `plan revision`: a key's whole subscription in one command.

use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args};
use quorate_client::admin::Admin;
use quorate_core::{ChangeTime, NextPlan, PlanSync, Revision};

use super::change::{parse_at, report};
use super::zones;
use crate::assignments::times::WrittenAnchor;
use crate::connect;
use crate::exit::Failure;
use crate::output::{Format, show};
use crate::views::plans::{AssignedView, RevisionView};

/// Arguments of `plan sync`.
#[derive(Debug, Args)]
// The error for a missing plan ends with the usage, and clap's own would not name `--none`.
#[command(override_usage = "quorate plan sync [OPTIONS] <KEY> <PLAN|--none>")]
#[command(group(ArgGroup::new("change").args(["next", "next_none"]).requires("at")))]
#[command(
    after_help = "Without --next or --next-none, the key loses its scheduled change. A new period starts only with \
                        an anchor that is later than the start of the running one."
)]
pub(crate) struct SyncArgs {
    /// Key whose subscription to set
    pub(in crate::commands) key: String,
    /// Name of the plan in force
    #[arg(required_unless_present = "none", value_parser = NonEmptyStringValueParser::new())]
    plan: Option<String>,
    /// Leave the key without a plan
    #[arg(long, conflicts_with = "plan")]
    none: bool,
    /// The subscription's original billing anchor, such as 2026-01-31T10:22:00Z or Unix seconds [default: unchanged]
    #[arg(long, value_name = "TIME")]
    anchor: Option<WrittenAnchor>,
    /// Schedule a change to this plan
    #[arg(long, value_name = "PLAN", value_parser = NonEmptyStringValueParser::new())]
    next: Option<String>,
    /// Schedule a cancellation
    #[arg(long)]
    next_none: bool,
    /// Time of the scheduled change; or period-end, which moves if the command is repeated in a later period
    #[arg(long, value_name = "WHEN", value_parser = parse_at, requires = "change")]
    at: Option<ChangeTime>,
    /// Anchor from the scheduled change on [default: unchanged]
    #[arg(long, value_name = "TIME", requires = "next", conflicts_with = "next_none")]
    next_anchor: Option<WrittenAnchor>,
    /// Change nothing and exit with code 7 unless the key still has this revision, from `plan revision`
    #[arg(long)]
    revision: Option<Revision>,
    /// Report what the sync would do, and change nothing
    #[arg(long)]
    dry_run: bool,
}

impl SyncArgs {
    fn state(&self) -> PlanSync {
        let anchor = self.anchor.as_ref().map(|written| written.anchor);
        let next_anchor = self.next_anchor.as_ref().map(|written| written.anchor);
        let next = self.at.map(|at| NextPlan::new(self.next.as_deref(), at).with_anchor(next_anchor));
        PlanSync::new(self.plan.as_deref()).with_anchor(anchor).with_next(next).with_revision(self.revision)
    }
}

pub(super) async fn run(admin: &Admin, format: Format, args: SyncArgs) -> Result<(), Failure> {
    connect::validate_key_length(&args.key)?;
    let result = match args.dry_run {
        true => admin.plan_sync_preview(&args.key, args.state()).await?,
        false => admin.plan_sync(&args.key, args.state()).await?,
    };
    let mut view = AssignedView::from(result);
    view.dry_run = args.dry_run;
    let next_anchor = args.next_anchor.as_ref().or(args.anchor.as_ref());
    for (plan, anchor) in [(args.plan.as_deref(), args.anchor.as_ref()), (args.next.as_deref(), next_anchor)] {
        if let Some((plan, anchor)) = plan.zip(anchor)
            && let Some(warning) = zones::warning(admin, plan, anchor).await
            && view.warnings.iter().all(|earlier| earlier.message != warning)
        {
            view.warn("anchor_zone", warning);
        }
    }
    report(format, &view)
}

pub(super) async fn revision(admin: &Admin, format: Format, key: String) -> Result<(), Failure> {
    connect::validate_key_length(&key)?;
    let revision = admin.plan_revision(&key).await?.to_string();
    show(format, &RevisionView { key, revision })
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches as _;
    use clap::error::ErrorKind;
    use quorate_core::{Anchor, Stamp};

    use super::*;

    fn parse(line: &str) -> Result<PlanSync, ErrorKind> {
        let command = SyncArgs::augment_args(clap::Command::new("sync").no_binary_name(true));
        let matches = command.try_get_matches_from(line.split(' ')).map_err(|error| error.kind())?;
        Ok(SyncArgs::from_arg_matches(&matches).unwrap().state())
    }

    #[test]
    fn flags_give_the_whole_subscription() {
        assert_eq!(parse("acme --none"), Ok(PlanSync::new(None)));
        let anchor = Anchor::new(1_773_570_120, true);
        let canceled = PlanSync::new(Some("pro")).with_next(NextPlan::new(None, ChangeTime::PeriodEnd));
        assert_eq!(parse("acme pro --anchor 1773570120 --next-none --at period-end"), Ok(canceled.with_anchor(anchor)));
        let next = NextPlan::new(Some("pro"), Stamp(1_800_000_000_000_000)).with_anchor(anchor);
        assert_eq!(
            parse("acme --none --next pro --at 1800000000 --next-anchor 1773570120"),
            Ok(PlanSync::new(None).with_next(next))
        );
    }

    #[test]
    fn missing_plan_suggests_none() {
        let command = SyncArgs::augment_args(clap::Command::new("sync"));
        let error = command.try_get_matches_from(["sync", "acme"]).unwrap_err().to_string();
        assert!(error.contains("Usage: quorate plan sync [OPTIONS] <KEY> <PLAN|--none>"), "{error}");
    }

    #[test]
    fn incomplete_or_contradictory_subscription_is_refused() {
        for (line, kind) in [
            ("acme", ErrorKind::MissingRequiredArgument),
            ("acme ", ErrorKind::InvalidValue),
            ("acme pro --none", ErrorKind::ArgumentConflict),
            ("acme pro --at period-end", ErrorKind::MissingRequiredArgument),
            ("acme pro --next free", ErrorKind::MissingRequiredArgument),
            ("acme pro --next-none", ErrorKind::MissingRequiredArgument),
            ("acme pro --next-anchor 2026-03-15", ErrorKind::MissingRequiredArgument),
            ("acme pro --next free --next-none --at period-end", ErrorKind::ArgumentConflict),
            ("acme pro --next-none --at period-end --next-anchor 2026-03-15", ErrorKind::ArgumentConflict),
            ("acme pro --next free --at never", ErrorKind::ValueValidation),
            ("acme pro --revision=", ErrorKind::ValueValidation),
        ] {
            assert_eq!(parse(line), Err(kind), "{line}");
        }
    }
}
