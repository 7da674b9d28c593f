//! `quorate settle` and `quorate refund`: correct a grant through its handle.

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use quorate_core::Amounts;
use quorate_core::text::number::parse_cost;

use crate::argument_error::ArgumentError;
use crate::connect;
use crate::exit::{Code, Failure, Outcome};
use crate::global::Global;
use crate::output::show;

const ONCE: &str =
    "A handle is settled or refunded once. Repeating the same command is safe, and changes nothing more.";

/// Arguments of `settle`.
#[derive(Debug, Args)]
#[command(after_help = ONCE)]
pub(crate) struct SettleArgs {
    /// Handle that `quorate reserve` has printed
    #[arg(allow_hyphen_values = true, value_parser = NonEmptyStringValueParser::new())]
    handle: String,
    /// Units used of each limit that is not fixed: by the name of its policy, or in the order of the reservation
    #[arg(required = true, value_name = "[POLICY=]UNITS", value_parser = parse_amount, allow_negative_numbers = true)]
    amounts: Vec<Amount>,
}

/// Arguments of `refund`.
#[derive(Debug, Args)]
#[command(after_help = ONCE)]
pub(crate) struct RefundArgs {
    /// Handle of a reservation, or of a refundable check
    #[arg(allow_hyphen_values = true, value_parser = NonEmptyStringValueParser::new())]
    handle: String,
}

#[derive(Clone, Debug)]
struct Amount {
    policy: Option<String>,
    units: u64,
}

fn parse_amount(text: &str) -> Result<Amount, ArgumentError> {
    let (policy, units) = match text.split_once('=') {
        Some(("", _)) => return Err(ArgumentError::Rule("must be UNITS or POLICY=UNITS".into())),
        Some((policy, units)) => (Some(policy.to_owned()), units),
        None => (None, text),
    };
    Ok(Amount { policy, units: parse_cost(units)? })
}

fn combine(amounts: &[Amount]) -> Result<Amounts, Failure> {
    let named: Vec<_> = amounts.iter().filter_map(|it| Some((it.policy.as_ref()?, it.units))).collect();
    match amounts {
        _ if named.len() == amounts.len() => Ok(Amounts::named(named)),
        _ if !named.is_empty() => Err(Failure::usage("name the policy of every amount, or of none")),
        [only] => Ok(Amounts::same(only.units)),
        _ => Ok(Amounts::list(&amounts.iter().map(|it| it.units).collect::<Vec<_>>())),
    }
}

pub(super) async fn settle(global: &Global, args: SettleArgs) -> Outcome {
    show(global.output, &connect::settle(global, &args.handle, combine(&args.amounts)?).await?)?;
    Ok(Code::Ok)
}

pub(super) async fn refund(global: &Global, args: RefundArgs) -> Outcome {
    show(global.output, &connect::refund(global, &args.handle).await?)?;
    Ok(Code::Ok)
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::commands::cli::{Cli, Command};

    #[test]
    fn handle_may_begin_with_hyphens() {
        for handle in ["-Ab_9", "--Ab_9", "-hAb_9", "-oAb_9", "-1"] {
            let parse = |line: String| Cli::try_parse_from(line.split(' ')).unwrap().command;
            let settle = parse(format!("quorate settle {handle} 7 -o json"));
            assert!(matches!(settle, Command::Settle(args) if args.handle == handle && args.amounts.len() == 1));
            let refund = parse(format!("quorate refund -o json {handle} --timeout 1s"));
            assert!(matches!(refund, Command::Refund(args) if args.handle == handle));
        }
    }

    #[test]
    fn amounts_are_single_listed_or_named() {
        let amounts = |line: &str| combine(&line.split(' ').map(|it| parse_amount(it).unwrap()).collect::<Vec<_>>());
        assert_eq!(amounts("2k"), Ok(Amounts::same(2000)));
        assert_eq!(amounts("7 0"), Ok(Amounts::list(&[7, 0])));
        assert_eq!(amounts("in=7 out=1,000"), Ok(Amounts::named([("in", 7), ("out", 1000)])));
        assert_eq!(amounts("in=7 3").unwrap_err().code, Code::Usage);
    }
}
