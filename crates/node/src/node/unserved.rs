//! Turns the reasons for which callers keep getting no decision into findings of `quorate cluster health`.
//!
//! Invariant: every reason that lasts gives a finding, unless the status already has a more specific one for it.

use quorate_http::unserved::{self, Lasting, Reason, Unserved};
use quorate_proto::problem::{CALLER_ERROR, CALLER_REFUSED, CALLS_FAILING, CALLS_UNDECIDED, CONNECTIONS_REFUSED};
use quorate_proto::v1::{self, NodeProblem};

use super::Node;
use super::deadlines::{lacks_majority, names_cause};
use crate::auth::{CREDENTIALS_REFUSED, SEVERAL_PRINCIPALS};

const HTTP_API: &str = "its HTTP API";
const CAUSE_UNKNOWN: &str = "if health names no other fault, the cause is unknown: read the logs of this node and of the \
                             shards' leaders";
const REDUCE_LOAD: &str = "find the busiest keys and callers with `quorate top`, and check the disks";
const NEW_CREDENTIALS: &str =
    "no fallback covers that, so give the caller other credentials; the node's log has its address";

impl Node {
    /// Returns the count of each port, with its name in the metrics.
    pub(super) fn ports(&self) -> [(&'static str, &Unserved); 2] {
        [("node", self.ingress.unserved()), ("http", &unserved::OF_SERVERS)]
    }

    /// Returns the findings on unserved callers that `status` does not explain yet.
    pub(super) fn advice_on_unserved(&self, status: &v1::NodeStatus) -> Vec<NodeProblem> {
        let mut findings = Vec::new();
        for (subject, (_, port)) in ["it", HTTP_API].into_iter().zip(self.ports()) {
            let runs = Reason::ALL.iter().filter_map(|reason| port.lasting(*reason));
            findings
                .extend(runs.filter(|run| !is_explained(run.reason, status)).filter_map(|run| finding(subject, &run)));
        }
        findings
    }
}

fn is_explained(reason: Reason, status: &v1::NodeStatus) -> bool {
    let mut advice = status.advice_details.iter();
    match reason {
        Reason::Forbidden | Reason::CredentialsEnded => advice.any(|advice| advice.code == CREDENTIALS_REFUSED),
        Reason::TableFull => status.memory_pressure.iter().any(|owner| owner.refused_ago_us.is_some()),
        Reason::Overloaded | Reason::Deadline | Reason::Uncommitted | Reason::Unavailable => {
            lacks_majority(status) || advice.any(names_cause)
        }
        _ => false,
    }
}

/// Describes `run`, or returns `None` if its reason is harmless.
fn finding(subject: &str, run: &Lasting) -> Option<NodeProblem> {
    let undecided = if run.is_total { CALLS_UNDECIDED } else { CALLS_FAILING };
    let (code, why, remedy) = match run.reason {
        Reason::Redirect | Reason::Unauthenticated | Reason::Conflict => return None,
        Reason::UntrustedProxy => (CALLER_ERROR, "their proxy is not trusted", "list it in `trusted_proxies`"),
        Reason::NoRules => (undecided, "it has no rules for the proxy", "give it the rules"),
        Reason::Invalid => (CALLER_ERROR, "they are invalid", "correct the caller, whose error has the details"),
        Reason::UnknownPolicy => (
            CALLER_ERROR,
            "they name an unknown policy",
            "no fallback covers that, so apply the policy, or correct the caller",
        ),
        Reason::Forbidden => (CALLER_REFUSED, "the caller's role or patterns do not allow them", NEW_CREDENTIALS),
        Reason::CredentialsEnded => {
            (CALLER_REFUSED, "the caller's credentials have expired or were revoked", NEW_CREDENTIALS)
        }
        Reason::CertificateExpired => (
            CALLER_REFUSED,
            "a caller's certificate has expired",
            "no fallback covers that, so issue another with `quorate cert client NAME --force`",
        ),
        Reason::ConnectionLimit if subject == HTTP_API => (
            CONNECTIONS_REFUSED,
            "it is at its limit of connections",
            "raise the limit on open files (`ulimit -n`, or LimitNOFILE=), or find the client that opens too many with `ss -tn`",
        ),
        Reason::ConnectionLimit => (
            CONNECTIONS_REFUSED,
            "it is at its limit of connections, of which one address may take half",
            "raise `connections` and the limit on open files (`ulimit -n`, or LimitNOFILE=), or find the client that opens \
             too many",
        ),
        Reason::TableFull => {
            (CALLS_FAILING, "a memory budget is full", "see `quorate policy ls`, and raise `memory.state_bytes`")
        }
        Reason::Overloaded => (undecided, "a queue or a memory budget for calls is full", REDUCE_LOAD),
        Reason::Deadline => (undecided, "their deadline passed before they were proposed", CAUSE_UNKNOWN),
        Reason::Uncommitted => (undecided, "they were not committed in time", CAUSE_UNKNOWN),
        Reason::NoLeader => (undecided, "it knows no leader of their shard", CAUSE_UNKNOWN),
        Reason::Unavailable => (undecided, "it got no answer for them", CAUSE_UNKNOWN),
        Reason::Internal => (undecided, "of an internal error", CAUSE_UNKNOWN),
    };
    // Other errors may quote a key, or tell a team about another.
    let is_quoted = matches!(run.reason, Reason::UnknownPolicy | Reason::CertificateExpired | Reason::ConnectionLimit);
    let example = if is_quoted && !run.example.is_empty() { format!(" ({})", run.example) } else { String::new() };
    let (count, seconds) = (run.count, run.duration.as_secs());
    let summary =
        format!("{subject} has left {count} attempts in {seconds} s without a decision, because {why}{example}");
    let is_of_team = matches!(code, CALLER_ERROR | CALLER_REFUSED);
    let principal = if is_of_team { SEVERAL_PRINCIPALS.to_owned() } else { String::new() };
    Some(NodeProblem { principal, ..NodeProblem::new(code, summary, remedy) })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quorate_http::unserved::Fault;

    use super::*;

    #[test]
    fn shard_without_a_majority_blames_nothing_else() {
        let replicas = vec![v1::ReplicaStatus { shard: 1, voter: true, leader: 0, ..Default::default() }];
        let status = v1::NodeStatus { replicas, ..Default::default() };
        let reasons = [Reason::Deadline, Reason::Unavailable, Reason::NoLeader, Reason::UnknownPolicy];
        assert_eq!(reasons.map(|reason| is_explained(reason, &status)), [true, true, false, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn every_reason_that_lasts_gives_a_finding_or_is_harmless() {
        for &reason in Reason::ALL {
            let port = Unserved::default();
            for _ in 0..30 {
                port.add(reason, 1, "an error; its remedy");
                tokio::time::advance(Duration::from_secs(1)).await;
            }
            let found = port.lasting(reason).and_then(|run| finding("it", &run));
            let expected = match (reason.fault(), reason) {
                (Fault::None, _) => None,
                (Fault::Caller, _) => Some(CALLER_ERROR),
                (Fault::Credentials, _) => Some(CALLER_REFUSED),
                (_, Reason::ConnectionLimit) => Some(CONNECTIONS_REFUSED),
                (_, Reason::TableFull) => Some(CALLS_FAILING),
                _ => Some(CALLS_UNDECIDED),
            };
            assert_eq!(found.as_ref().map(|found| &*found.code), expected, "{reason:?}");
            assert!(found.iter().all(|found| !found.summary.contains("; ")), "{found:?}");
            assert!(!is_explained(reason, &v1::NodeStatus::default()), "{reason:?}");
        }
    }
}
