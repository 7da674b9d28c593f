//! Sends false-positive reports, which mark a denial as mistaken, to any reachable node.

use std::collections::{BTreeSet, VecDeque};

use quorate_proto::convert::receipt_to_wire;
use quorate_proto::v1;
use tokio::time::timeout;

use crate::caps;
use crate::dispatch::Dispatcher;
use crate::error::{Error, ErrorKind};
use crate::transport::unary::{Attempts, Failover, Idempotency, Step, fail_over};
use crate::transport::wire::ReportError;
use crate::types::decision::Decision;
use crate::types::topology::Topology;

/// Sends the report to the leader of the deciding shard, or else to the first reachable node. It stops at a node that
/// may have counted the report, so that none is counted twice.
pub(crate) async fn send(dispatcher: &Dispatcher, decision: &Decision, note: &str) -> Result<(), Error> {
    let report = report(decision, note)?;
    let topology = dispatcher.topology();
    let mut attempts = ReportAttempts {
        dispatcher,
        report,
        addresses: addresses(&topology, decision).collect(),
        failover: Failover::new(Idempotency::NonIdempotent, caps::REPORT_TIMEOUT),
        last: (ErrorKind::Unavailable, "no topology received yet".to_owned()),
    };
    let late = |_| {
        let text = format!(
            "no node confirmed the false-positive report within {:?}; it may or may not have been counted",
            caps::REPORT_TIMEOUT
        );
        Err(Error::new(ErrorKind::Deadline, text))
    };
    timeout(caps::REPORT_TIMEOUT, fail_over(&mut attempts)).await.unwrap_or_else(late)
}

/// The one round of attempts of a report.
struct ReportAttempts<'a> {
    dispatcher: &'a Dispatcher,
    report: v1::FalsePositiveReport,
    addresses: VecDeque<&'a str>,
    failover: Failover,
    last: (ErrorKind, String),
}

impl Attempts for ReportAttempts<'_> {
    type Answer = ();

    fn failover(&mut self) -> &mut Failover {
        &mut self.failover
    }

    async fn step(&mut self) -> Result<Step<()>, Error> {
        let address = self.addresses.pop_front().ok_or_else(|| self.error())?;
        let (kind, why) = match self.dispatcher.wire.report(address, self.report.clone()).await {
            Ok(()) => return Ok(Step::Answered(())),
            Err(ReportError::Refused(why)) if why.is_refusal() => {
                return Err(Error::new(ErrorKind::Forbidden, why.to_string()));
            }
            Err(ReportError::Refused(why)) => return Err(Error::invalid(why.to_string())),
            Err(ReportError::NotReached(why)) if why.is_refusal() => (ErrorKind::Forbidden, why),
            Err(ReportError::NotReached(why)) => (ErrorKind::Unavailable, why),
            Err(ReportError::Unknown(why)) => {
                self.failover.record_unknown_outcome();
                (ErrorKind::Unavailable, why)
            }
        };
        self.last = (kind, format!("{address}: {why}"));
        Ok(Step::Failed)
    }

    fn error(&self) -> Error {
        let (kind, problem) = &self.last;
        let text = if self.failover.may_have_run {
            format!("{problem}; the false-positive report may or may not have been counted")
        } else {
            format!("the false-positive report could not be delivered to any node; last error: {problem}")
        };
        Error::new(*kind, text)
    }
}

fn report(decision: &Decision, note: &str) -> Result<v1::FalsePositiveReport, Error> {
    if note.len() > caps::REPORT_NOTE_BYTES {
        let (long, most) = (note.len(), caps::REPORT_NOTE_BYTES);
        return Err(Error::invalid(format!("the note has {long} bytes; the maximum for a report is {most}")));
    }
    let denied: BTreeSet<_> =
        decision.limits.iter().filter(|limit| !limit.allowed).map(|limit| &limit.policy).collect();
    if denied.is_empty() {
        return Err(Error::invalid("cannot report a false positive: no limit of this decision denied"));
    }
    let policies = denied.into_iter().map(ToString::to_string).collect();
    Ok(v1::FalsePositiveReport { policies, note: note.to_owned(), receipt: Some(receipt_to_wire(&decision.receipt)) })
}

/// Returns the addresses of all nodes, starting with the leader of the deciding shard.
fn addresses<'t>(topology: &'t Topology, decision: &Decision) -> impl Iterator<Item = &'t str> {
    let leader = topology.shard(decision.receipt.shard).and_then(|shard| shard.leader);
    let (first, rest): (Vec<_>, Vec<_>) = topology.nodes.iter().partition(|node| Some(node.id) == leader);
    first.into_iter().chain(rest).map(|node| node.address.as_str())
}

#[cfg(test)]
mod tests {
    use crate::client::Client;
    use crate::error::ErrorKind;
    use crate::testing::FakeCluster;
    use crate::types::decision::Decision;

    const POLICY: &str = "[[policy]]\nname = \"one\"\nalgorithm = \"fixed_window\"\nlimit = 1\nwindow = \"1h\"\n";

    async fn denied(client: &Client) -> Decision {
        assert!(client.check("one", "alice").await.unwrap().allowed);
        let decision = client.check("one", "alice").await.unwrap();
        assert!(!decision.allowed);
        decision
    }

    #[tokio::test(start_paused = true)]
    async fn denial_is_counted_for_its_policy_and_invalid_reports_are_rejected() {
        let cluster = FakeCluster::from_toml(POLICY).unwrap();
        let client = cluster.connect().await.unwrap();
        let granted = client.check("one", "bob").await.unwrap();
        let refused = client.report_false_positive(&granted, "").await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::Invalid);
        let decision = denied(&client).await;
        let long = client.report_false_positive(&decision, &"x".repeat(1_025)).await.unwrap_err();
        assert_eq!(long.kind(), ErrorKind::Invalid);
        assert_eq!(cluster.false_positives("one"), 0);
        client.report_false_positive(&decision, "not a bot").await.unwrap();
        client.report_false_positive(&decision, "").await.unwrap();
        assert_eq!(cluster.false_positives("one"), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn report_fails_as_unavailable_if_no_node_is_reachable() {
        let cluster = FakeCluster::from_toml(POLICY).unwrap();
        let client = cluster.connect().await.unwrap();
        let decision = denied(&client).await;
        cluster.set_unavailable(true);
        let error = client.report_false_positive(&decision, "").await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        assert!(error.to_string().contains("could not be delivered to any node"), "{error}");
    }
}
