//! Sends false-positive reports, which mark a denial as mistaken, to any reachable node.

use std::collections::BTreeSet;

use quorate_proto::convert::receipt_to_wire;
use quorate_proto::v1;
use tokio::time::timeout;

use crate::caps;
use crate::dispatch::Dispatcher;
use crate::error::{Error, ErrorKind};
use crate::transport::wire::ReportError;
use crate::types::decision::Decision;
use crate::types::topology::Topology;

/// Sends the report to the leader of the deciding shard, or else to the first reachable node. It stops at a node that
/// may have counted the report, so that none is counted twice.
pub(crate) async fn send(dispatcher: &Dispatcher, decision: &Decision, note: &str) -> Result<(), Error> {
    let report = report(decision, note)?;
    let topology = dispatcher.topology();
    let deliver = async {
        let mut problem = "no topology received yet".to_owned();
        let mut is_refused = false;
        for address in addresses(&topology, decision) {
            match dispatcher.wire.report(address, report.clone()).await {
                Ok(()) => return Ok(()),
                Err(ReportError::NotReached(why)) => {
                    is_refused = why.is_refusal();
                    problem = format!("{address}: {why}");
                }
                Err(ReportError::Refused(why)) if why.is_refusal() => {
                    return Err(Error::new(ErrorKind::Forbidden, why.to_string()));
                }
                Err(ReportError::Refused(why)) => return Err(Error::invalid(why.to_string())),
                Err(ReportError::Unknown(why)) => {
                    let text = format!("{address}: {why}; the false-positive report may or may not have been counted");
                    return Err(Error::new(ErrorKind::Unavailable, text));
                }
            }
        }
        Err(Error::new(
            if is_refused { ErrorKind::Forbidden } else { ErrorKind::Unavailable },
            format!("the false-positive report could not be delivered to any node; last error: {problem}"),
        ))
    };
    let late = |_| {
        let text = format!(
            "no node confirmed the false-positive report within {:?}; it may or may not have been counted",
            caps::REPORT_TIMEOUT
        );
        Err(Error::new(ErrorKind::Deadline, text))
    };
    timeout(caps::REPORT_TIMEOUT, deliver).await.unwrap_or_else(late)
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
