//! Converts a node's errors to the reasons of [`Unserved`], and renders that count.

use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::registry::Registry;
use quorate_core::reasons;
use quorate_http::unserved::{Fault, LASTING_HELP, Reason, TOTAL_HELP, Unserved};
use quorate_proto::trailers;
use quorate_proto::v1::{self, ErrorCode};
use tonic::Code;

use super::render::{Series, gauge};

/// Returns the reason for the error of a frame, or of one of its commands.
pub(crate) fn reason_of_error(error: &v1::Error) -> Reason {
    match error.code() {
        ErrorCode::NotLeader if error.leader == 0 => Reason::NoLeader,
        ErrorCode::NotLeader
        | ErrorCode::WrongShard
        | ErrorCode::UnknownSession
        | ErrorCode::SessionSpan
        | ErrorCode::Acknowledged => Reason::Redirect,
        ErrorCode::CostAboveMax => Reason::Conflict,
        ErrorCode::Invalid => reason_of_invalid(&error.message),
        ErrorCode::UnknownPolicy => Reason::UnknownPolicy,
        ErrorCode::Forbidden => Reason::Forbidden,
        ErrorCode::TableFull => Reason::TableFull,
        ErrorCode::Overloaded => Reason::Overloaded,
        ErrorCode::Deadline => Reason::Deadline,
        ErrorCode::Unknown => Reason::Uncommitted,
        ErrorCode::Unavailable | ErrorCode::PoliciesBehind => Reason::Unavailable,
        ErrorCode::Unspecified => Reason::Internal,
    }
}

/// Returns the reason for a gRPC status with this [`trailers::REASON`], or `None` if the call has succeeded.
pub(crate) fn reason_of_status(code: Code, trailer: &str, message: &str) -> Option<Reason> {
    match (code, trailer) {
        (_, trailers::TABLE_FULL | trailers::IDEMPOTENCY_FULL) => Some(Reason::TableFull),
        (_, trailers::KEY_REUSED | trailers::COST_ABOVE_MAX | trailers::HANDLE_EXPIRED | trailers::HANDLE_SPENT) => {
            Some(Reason::Conflict)
        }
        (Code::InvalidArgument, _) => Some(reason_of_invalid(message)),
        _ => Reason::of_code(code),
    }
}

/// A shard tells its refusals apart only by their texts.
fn reason_of_invalid(message: &str) -> Reason {
    if [reasons::KEYS_FULL, reasons::HANDLES_FULL, reasons::DENIALS_FULL].iter().any(|text| message.contains(text)) {
        Reason::TableFull
    } else if reasons::is_routine(message) {
        Reason::Conflict
    } else {
        Reason::Invalid
    }
}

/// Registers the counts of `ports`, each with the value of its label `port`.
pub(super) fn register(registry: &mut Registry, ports: &[(&str, &Unserved)]) {
    let (mut totals, mut lasting) = (Vec::new(), Vec::new());
    for (port, unserved) in ports {
        for &reason in Reason::ALL {
            let labels = [("port", *port), ("reason", reason.name()), ("fault", reason.fault().name())];
            let labels = Vec::from(labels.map(|(name, value)| (name, value.to_owned())));
            if reason.fault() != Fault::None {
                lasting.push((labels.clone(), gauge(unserved.lasting(reason).is_some().into())));
            }
            totals.push((labels, ConstCounter::new(unserved.total(reason))));
        }
    }
    registry.register("unserved", TOTAL_HELP, Series(totals));
    registry.register("unserved_lasting", LASTING_HELP, Series(lasting));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirects_and_repeats_are_harmless() {
        let reason = |code: ErrorCode, leader, message: &str| {
            reason_of_error(&v1::Error { code: code.into(), leader, message: message.to_owned(), ..Default::default() })
        };
        assert_eq!([2, 0].map(|leader| reason(ErrorCode::NotLeader, leader, "")), [Reason::Redirect, Reason::NoLeader]);
        let texts = [reasons::KEY_REUSED, reasons::LEASE_OVERRIDDEN, reasons::KEYS_FULL, reasons::NO_CALLER_LIMIT];
        assert_eq!(
            texts.map(|text| reason(ErrorCode::Invalid, 0, text)),
            [Reason::Conflict, Reason::Conflict, Reason::TableFull, Reason::Invalid]
        );
    }
}
