//! `quorate adjust`: records a key's usage after the fact, or gives usage back.

use clap::Args;
use quorate_core::Cost;
use quorate_core::text::number::parse_whole;

use super::request::RequestArgs;
use crate::argument_error::ArgumentError;
use crate::connect;
use crate::exit::{Code, Outcome};
use crate::global::Global;
use crate::output::{note, show};
use crate::views::keys::{block_warning, debt_warning, takes_caller_limit, units_used};

/// Arguments of `adjust`.
#[derive(Debug, Args)]
#[command(after_help = "The limit is not checked: a key that ends up beyond it is denied until it has recovered. \
                        Leaky buckets and concurrency limits cannot be adjusted.")]
pub(crate) struct AdjustArgs {
    /// Name of the policy
    pub(crate) policy: String,
    /// Key whose usage to change
    pub(crate) key: String,
    /// Units to record as used, such as 500, or to give back, such as -500
    #[arg(value_parser = parse_units, allow_hyphen_values = true)]
    pub(crate) units: i64,
    #[command(flatten)]
    request: RequestArgs,
}

pub(super) fn parse_units(text: &str) -> Result<i64, ArgumentError> {
    let (sign, digits) = match text.strip_prefix(['-', '−']) {
        Some(digits) => (-1, digits),
        None => (1, text.strip_prefix('+').unwrap_or(text)),
    };
    let units = Cost::new(parse_whole(digits)?);
    let units = units.and_then(|units| i64::try_from(units.get()).ok());
    units
        .map(|units| sign * units)
        .ok_or_else(|| ArgumentError::Rule(format!("must be at most {} in either direction", Cost::MAX).into()))
}

/// Adjusts the key and prints its allowance afterwards.
///
/// # Errors
/// Fails if the key was not adjusted, or if the outcome is unknown.
pub(crate) async fn run(global: &Global, args: AdjustArgs) -> Outcome {
    let AdjustArgs { policy, key, units, request } = args;
    let key = Box::pin(connect::counted_key(global, Some(&policy), key)).await;
    let before = if units < 0 { connect::key_report(global, &policy, &key).await } else { None };
    let mut adjusted = connect::adjust(global, &policy, &key, units, request.into_id()).await?;
    if let Some(warning) = adjusted.warning() {
        crate::output::note(&format!("quorate: warning: {warning}"));
    }
    if adjusted.replayed {
        // The key's present state says nothing about the earlier adjustment.
        return show(global.output, &adjusted).map(|()| Code::Ok);
    }
    let needs_report = adjusted.remaining == Some(0) || adjusted.takes_caller_limit;
    let after = if needs_report { connect::key_report(global, &policy, &key).await } else { None };
    if let Some(report) = &after {
        (adjusted.takes_caller_limit, adjusted.used) = (takes_caller_limit(report), units_used(report));
    }
    show(global.output, &adjusted)?;
    let warning = before.as_ref().and_then(block_warning);
    for warning in warning.into_iter().chain(after.as_ref().and_then(debt_warning)) {
        note(&warning);
    }
    Ok(Code::Ok)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units_take_a_sign_and_the_usual_spellings() {
        assert_eq!(
            ["500", "+1,000", "-2k", "−3", "0"].map(|text| parse_units(text).unwrap()),
            [500, 1000, -2000, -3, 0]
        );
        for bad in ["", "-", "--5", "1.5", "-1000000000001"] {
            assert!(parse_units(bad).is_err(), "{bad}");
        }
    }
}
