//! Collects the failures of an admin call's attempts, decides which of them allow a retry, and builds the final error.
//!
//! A failure seen before the deadline is more informative than the timeout itself. For example, a cluster without a
//! leader is reported as such even if the deadline expires during a later attempt.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_proto::{AGREED, trailers};
use tonic::{Code, Status};

use crate::error::{Error, ErrorKind, group_by_error};
use crate::transport::grpc::{Grpc, STILL_RESOLVING, status_message};
use crate::transport::unary::{Failover, Idempotency};
use crate::transport::wire::{Wire as _, WireError};

/// The last failure of each node, collected for the call's final error.
pub(super) struct Failures {
    pub(super) failover: Failover,
    deadline: Duration,
    last: BTreeMap<String, (ErrorKind, String)>,
    /// The nodes whose last failure was a failed TLS handshake, and the reasons.
    refusals: BTreeMap<String, WireError>,
}

impl Failures {
    pub(super) fn new(idempotency: Idempotency, deadline: Duration) -> Failures {
        let failover = Failover::new(idempotency, deadline);
        Failures { failover, deadline, last: BTreeMap::new(), refusals: BTreeMap::new() }
    }

    pub(super) fn record(&mut self, address: &str, kind: ErrorKind, why: String) {
        self.last.insert(address.to_owned(), (kind, why));
        self.refusals.remove(address);
    }

    /// Records that no connection to `address` could be opened.
    pub(super) fn record_unreachable(&mut self, address: &str, why: WireError) {
        self.record(address, ErrorKind::Unavailable, why.to_string());
        if why.is_refusal() {
            self.refusals.insert(address.to_owned(), why);
        }
    }

    /// Records that the deadline expired while waiting for `address`, unless that node has failed before.
    pub(super) fn record_silence(&mut self, address: &str) {
        let why = if Grpc::default().is_resolving(address) { STILL_RESOLVING } else { "no answer in time" };
        self.last.entry(address.to_owned()).or_insert_with(|| (ErrorKind::Unavailable, why.to_owned()));
    }

    /// Returns whether some node was reached and reported a temporary failure, such as a missing leader.
    pub(super) fn any_node_responded(&self) -> bool {
        self.last.values().any(|(kind, _)| *kind == ErrorKind::NoLeader)
    }

    /// Records a connection that broke during the call. Returns an error if the call is not safe to retry.
    pub(super) fn record_lost_connection(&mut self, address: &str, status: Status) -> Result<(), Error> {
        let reason = format!("connection lost during the call ({})", status_message(&status));
        self.failover.record_unknown_outcome();
        if !self.failover.may_retry() {
            let text = format!("{address}: {reason}; it may have been done: check the result before you retry");
            return Err(Error::new(ErrorKind::Unavailable, text).charged(true).caused_by(status));
        }
        self.record(address, ErrorKind::Unavailable, reason);
        Ok(())
    }

    /// Records that the node does not know whether the call took effect. Returns an error unless the call is an
    /// idempotent write.
    pub(super) fn record_unknown(&mut self, address: &str, status: Status) -> Result<(), Error> {
        if self.failover.idempotency != Idempotency::Idempotent {
            return Err(self.refused(address, status));
        }
        self.failover.record_unknown_outcome();
        self.record(address, ErrorKind::NoLeader, status_message(&status));
        Ok(())
    }

    /// Builds the error for a node's rejection, taking into account that an earlier attempt may have taken effect.
    pub(super) fn refused(&self, address: &str, status: Status) -> Error {
        let error = refused(status, address);
        let maybe_applied = self.failover.may_have_run || error.may_have_charged();
        error.charged(maybe_applied)
    }

    fn text(&self) -> String {
        self.last.iter().map(|(address, (_, why))| format!("{address}: {why}")).collect::<Vec<_>>().join("; ")
    }

    /// Builds the error for a deadline that expired during an attempt at `address`. Earlier failures take precedence
    /// over the timeout.
    pub(super) fn timeout_error(&mut self, address: &str) -> Error {
        let deadline = self.deadline;
        self.failover.record_unknown_outcome();
        if !self.any_node_responded() {
            let others = if self.last.is_empty() { String::new() } else { format!(" ({})", self.text()) };
            let hint = if self.failover.idempotency == Idempotency::ReadOnly {
                "retry with a longer deadline"
            } else {
                "the change may still take effect: check the result, then retry with a longer deadline"
            };
            let text = format!("{address} did not finish within {deadline:?}{others}; {hint}");
            return Error::new(ErrorKind::Deadline, text).charged(self.failover.may_have_run);
        }
        self.record_silence(address);
        self.error()
    }

    /// Builds the error for a call that no node could complete before the deadline.
    pub(super) fn error(&self) -> Error {
        let (deadline, tried) = (self.deadline, self.text());
        let done = if self.failover.may_have_run { "; it may have been done" } else { "" };
        if let Some(refusal) = self.refusals.values().next().filter(|_| !self.any_node_responded()) {
            let tried = group_by_error(self.last.iter().map(|(address, (_, why))| (address, why)));
            let text = format!("cannot connect to the cluster: {tried}{done}");
            return Error::new(ErrorKind::Forbidden, text)
                .charged(self.failover.may_have_run)
                .caused_by(refusal.clone());
        }
        let (kind, text) = if self.any_node_responded() {
            let remedy = "try again, or check the cluster status";
            (
                ErrorKind::NoLeader,
                format!(
                    "no node could complete the request within the deadline of {deadline:?} ({tried}){done}; {remedy}"
                ),
            )
        } else {
            let remedy = "check the endpoints, and that the nodes run";
            (ErrorKind::Unavailable, format!("no node can be reached ({tried}){done}; {remedy}"))
        };
        Error::new(kind, text).charged(self.failover.may_have_run)
    }
}

/// Converts an error status from the node at `address` into an [`Error`].
pub(crate) fn refused(status: Status, address: &str) -> Error {
    let reason = status.metadata().get(trailers::REASON).and_then(|reason| reason.to_str().ok());
    let kind = match status.code() {
        Code::Aborted if reason == Some(trailers::STALE_REVISION) => ErrorKind::StaleRevision,
        Code::Aborted if reason == Some(trailers::NEEDS_FORCE) => ErrorKind::NeedsForce,
        Code::InvalidArgument | Code::OutOfRange => ErrorKind::Invalid,
        Code::NotFound => ErrorKind::NotFound,
        Code::AlreadyExists | Code::Aborted | Code::FailedPrecondition => ErrorKind::Conflict,
        Code::PermissionDenied | Code::Unauthenticated => ErrorKind::Forbidden,
        Code::ResourceExhausted => ErrorKind::Overloaded,
        Code::DeadlineExceeded if status.metadata().contains_key(AGREED) => ErrorKind::Unfinished,
        Code::DeadlineExceeded | Code::Cancelled => ErrorKind::Deadline,
        Code::Unimplemented | Code::Ok => ErrorKind::Protocol,
        _ => ErrorKind::Unknown,
    };
    let text = match (kind, status.message()) {
        (ErrorKind::Protocol, _) => format!(
            "{address} does not implement this call ({}): it runs an older release or is not a Quorate node; \
             upgrade it, or check the endpoints",
            status_message(&status)
        ),
        (_, "") => format!("{address}: {}", status_message(&status)),
        (_, message) => message.to_owned(),
    };
    let maybe_applied = matches!(kind, ErrorKind::Deadline | ErrorKind::Unfinished | ErrorKind::Unknown);
    Error::new(kind, text).charged(maybe_applied).caused_by(status)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEADLINE: Duration = Duration::from_secs(2);

    fn failures(idempotency: Idempotency, known: &[(&str, ErrorKind, &str)]) -> Failures {
        let mut failures = Failures::new(idempotency, DEADLINE);
        for (address, kind, why) in known {
            failures.record(address, *kind, (*why).to_owned());
        }
        failures
    }

    /// Returns the error for a deadline that expires after the request was `sent` to `address`, or during the dial.
    fn timed_out(mut failures: Failures, address: &str, sent: bool) -> Error {
        if sent {
            return failures.timeout_error(address);
        }
        failures.record_silence(address);
        failures.error()
    }

    const NO_MAJORITY: (&str, ErrorKind, &str) = ("a:1", ErrorKind::NoLeader, "no majority");
    const CONNECTION_REFUSED: (&str, ErrorKind, &str) = ("a:1", ErrorKind::Unavailable, "connection refused");

    #[test]
    fn earlier_failure_takes_precedence_over_the_timeout() {
        for sent in [true, false] {
            let error = timed_out(failures(Idempotency::NonIdempotent, &[NO_MAJORITY]), "a:1", sent);
            assert_eq!((error.kind(), error.may_have_charged()), (ErrorKind::NoLeader, sent));
            let text = error.to_string();
            assert!(text.contains("a:1: no majority") && text.contains("deadline of 2s"), "{text}");
        }
        let error = timed_out(failures(Idempotency::ReadOnly, &[CONNECTION_REFUSED]), "b:1", false);
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        assert!(error.to_string().contains("a:1: connection refused; b:1: no answer in time"), "{error}");
    }

    #[test]
    fn timeout_is_reported_if_no_node_responded() {
        let error = failures(Idempotency::NonIdempotent, &[CONNECTION_REFUSED]).timeout_error("b:1");
        assert_eq!((error.kind(), error.may_have_charged()), (ErrorKind::Deadline, true));
        assert!(error.to_string().starts_with("b:1 did not finish within 2s (a:1: connection refused)"), "{error}");
        let error = failures(Idempotency::ReadOnly, &[]).timeout_error("b:1");
        assert_eq!((error.kind(), error.may_have_charged()), (ErrorKind::Deadline, false));
    }

    #[test]
    fn only_the_last_failure_of_a_node_is_reported() {
        let error = failures(Idempotency::Idempotent, &[NO_MAJORITY, CONNECTION_REFUSED]).error();
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        assert!(!error.to_string().contains("no majority"), "{error}");
    }

    #[test]
    fn lost_connection_is_fatal_only_for_non_idempotent_calls() {
        let broken = || Status::from_error(Box::new(std::io::Error::from(std::io::ErrorKind::BrokenPipe)));
        for (idempotency, maybe_applied) in [(Idempotency::ReadOnly, false), (Idempotency::Idempotent, true)] {
            let mut failures = failures(idempotency, &[]);
            assert!(failures.record_lost_connection("a:1", broken()).is_ok());
            let error = failures.error();
            assert_eq!((error.kind(), error.may_have_charged()), (ErrorKind::Unavailable, maybe_applied));
            assert!(error.to_string().contains("a:1: connection lost during the call (broken pipe)"), "{error}");
        }
        let error = failures(Idempotency::NonIdempotent, &[]).record_lost_connection("a:1", broken()).unwrap_err();
        assert_eq!((error.kind(), error.may_have_charged()), (ErrorKind::Unavailable, true));
        assert!(error.to_string().starts_with("a:1: connection lost during the call (broken pipe)"), "{error}");
    }

    #[test]
    fn unknown_outcome_carries_over_to_later_errors() {
        let unknown = || Status::unknown("the leader was lost");
        let error = failures(Idempotency::NonIdempotent, &[]).record_unknown("a:1", unknown()).unwrap_err();
        assert_eq!((error.kind(), error.may_have_charged()), (ErrorKind::Unknown, true));
        let mut failures = failures(Idempotency::Idempotent, &[]);
        assert!(failures.record_unknown("a:1", unknown()).is_ok());
        let refused = failures.refused("b:1", Status::not_found("no such node"));
        assert_eq!((refused.kind(), refused.may_have_charged()), (ErrorKind::NotFound, true));
        let error = failures.error();
        assert_eq!((error.kind(), error.may_have_charged()), (ErrorKind::NoLeader, true));
    }

    #[test]
    fn committed_change_is_reported_as_unfinished_not_as_timeout() {
        let mut status = Status::deadline_exceeded("shard 7 has no leader");
        assert_eq!(refused(status.clone(), "a:1").kind(), ErrorKind::Deadline);
        status.metadata_mut().insert(AGREED, "true".parse().unwrap());
        assert_eq!(refused(status, "a:1").kind(), ErrorKind::Unfinished);
    }

    #[test]
    fn reason_refines_a_conflict() {
        for (reason, kind) in [
            ("stale_revision", ErrorKind::StaleRevision),
            ("needs_force", ErrorKind::NeedsForce),
            ("other", ErrorKind::Conflict),
        ] {
            let mut status = Status::aborted("refused");
            status.metadata_mut().insert(trailers::REASON, reason.parse().unwrap());
            assert_eq!(refused(status, "a:1").kind(), kind);
        }
    }

    #[test]
    fn unimplemented_error_quotes_the_server_message() {
        let error = refused(Status::unimplemented("unknown service quorate.v1.Admin"), "a:1");
        assert_eq!(error.kind(), ErrorKind::Protocol);
        let text = error.to_string();
        assert!(text.contains("(unknown service quorate.v1.Admin)") && text.contains("not a Quorate node"), "{text}");
    }
}
