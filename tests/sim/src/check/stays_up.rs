//! Checker `stays up` (liveness under a fault): one sick node or one broken link does not stop service.
//!
//! - From 15 s after the fault began, and while it lasts, the cluster decides 98% of each client's checks within 50 ms.
//! - Throughout that time, the cluster's status names the node, or an end of the link between two nodes.
//! - Distance alone fails no check, and makes no node unfit.

use std::ops::Range;

use quorate_proto::v1::{ClusterStatusResponse, NodeStatus};

use super::CheckResult;
use super::observations::Observations;
use crate::common::layout::{MachineId, address};
use crate::workload::history::{Call, Op, Outcome};

/// The time that the cluster has to work around a fault, in microseconds.
pub const GRACE_US: i64 = 15_000_000;
/// The latency up to which a decision is prompt, in microseconds.
const PROMPT_US: i64 = 50_000;
/// The share of each client's checks that must be prompt.
const PROMPT_PERCENT: usize = 98;
/// The codes of the warnings and advice that report a sick node. Others, such as a skewed clock, do not count.
const CODES: [&str; 7] = ["starved", "network_unstable", "link_down", "disk_hung", "distant", "disk_slow", "probation"];

/// Checks that each of `clients` clients got prompt decisions for the checks that it started in `window`.
pub fn served_promptly(ops: &[Op], clients: usize, window: &Range<i64>) -> CheckResult {
    for client in 0..clients {
        let checks = checks_of(ops, client, window)?;
        let is_prompt = |op: &Op| is_decided(op) && op.ended_at.is_some_and(|at| at - op.started_at <= PROMPT_US);
        let late: Vec<usize> = checks.iter().copied().filter(|call| !is_prompt(&ops[*call])).collect();
        if late.len() * 100 > checks.len() * (100 - PROMPT_PERCENT) {
            return Err(format!(
                "{} of {} checks of client {client} were not decided within {PROMPT_US} us; the first is call {}",
                late.len(),
                checks.len(),
                late[0]
            ));
        }
    }
    Ok(())
}

/// Checks that the cluster decided every check that one of `clients` clients started in `window`.
pub fn none_failed(ops: &[Op], clients: usize, window: &Range<i64>) -> CheckResult {
    for client in 0..clients {
        if let Some(call) = checks_of(ops, client, window)?.into_iter().find(|call| !is_decided(&ops[*call])) {
            return Err(format!("without any fault, call {call} returned {:?}", ops[call].outcome));
        }
    }
    Ok(())
}

/// Checks that no node has ever reported itself unfit.
pub fn none_unfit(seen: &Observations) -> CheckResult {
    match seen.first_unfit_at.first_key_value() {
        Some((machine, at)) => Err(format!("without any fault, machine {machine} was unfit at {at} us")),
        None => Ok(()),
    }
}

/// Checks that `status` names the node on one of the machines `affected`.
pub fn named(status: &ClusterStatusResponse, affected: &[MachineId]) -> CheckResult {
    let is_affected = |node: &&NodeStatus| affected.iter().any(|machine| address(*machine) == node.address);
    let is_named = |node: &NodeStatus| !node.reachable || problem_codes(node).any(|code| CODES.contains(&code));
    if status.nodes.iter().filter(is_affected).any(is_named) {
        return Ok(());
    }
    Err(format!("the cluster's status does not report the fault of the machines {affected:?}"))
}

/// Returns the codes of the node's warnings and advice.
pub fn problem_codes(node: &NodeStatus) -> impl Iterator<Item = &str> {
    node.warning_details.iter().chain(&node.advice_details).map(|problem| problem.code.as_str())
}

/// Returns the numbers of the checks that `client` started in `window`. Fails if there are none.
fn checks_of(ops: &[Op], client: usize, window: &Range<i64>) -> Result<Vec<usize>, String> {
    let counts = |op: &Op| op.client == client && matches!(op.call, Call::Check(_)) && window.contains(&op.started_at);
    let checks: Vec<usize> = (0..ops.len()).filter(|call| counts(&ops[*call])).collect();
    if checks.is_empty() {
        return Err(format!("client {client} started no check in {window:?} us"));
    }
    Ok(checks)
}

/// Returns whether the cluster has decided the whole check.
pub fn is_decided(op: &Op) -> bool {
    matches!(&op.outcome, Outcome::Decided(verdict) if !verdict.is_partial)
}

#[cfg(test)]
mod tests {
    use quorate_client::{DecidedBy, Decision};
    use quorate_proto::v1::NodeProblem;

    use super::*;
    use crate::workload::history::Verdict;

    #[test]
    fn late_checks_and_fallbacks_count_against_each_client() {
        let verdict = Verdict::of(&Decision::default());
        let (call, outcome) = (Call::Check(Vec::new()), Outcome::Decided(verdict.clone()));
        let mut ops = vec![Op { client: 0, started_at: 0, ended_at: Some(PROMPT_US), call, tag: None, outcome }; 50];
        ops[0].ended_at = Some(PROMPT_US + 1);
        assert_eq!(served_promptly(&ops, 1, &(0..1)), Ok(()));
        assert_eq!(none_failed(&ops, 1, &(0..1)), Ok(()));
        assert!(served_promptly(&ops, 2, &(0..1)).unwrap_err().contains("client 1 started no check"));
        ops[1].outcome = Outcome::Fallback(DecidedBy::FailOpen, verdict);
        assert!(served_promptly(&ops, 1, &(0..1)).unwrap_err().starts_with("2 of 50"));
        assert!(none_failed(&ops, 1, &(0..1)).is_err());
    }

    #[test]
    fn only_a_symptom_of_the_affected_node_names_it() {
        let is_named = |machine, reachable, code: &str| {
            let advice_details = vec![NodeProblem { code: code.to_owned(), ..NodeProblem::default() }];
            let node = NodeStatus { address: address(machine), reachable, advice_details, ..NodeStatus::default() };
            named(&ClusterStatusResponse { nodes: vec![node], ..ClusterStatusResponse::default() }, &[0]).is_ok()
        };
        assert!(is_named(0, true, "disk_slow") && is_named(0, false, ""));
        assert!(!is_named(1, true, "disk_slow") && !is_named(0, true, "memory_pressure"));
    }
}
