//! Reads the problems that nodes report, by their codes.
//!
//! Nodes of release 0.1.0 send only text. Only their fallbacks and [`CAUSE_UNKNOWN`] depend on a node's wording.

use quorate_client::admin::{NodeProblem, UnreachableCause};
use quorate_proto::problem::{CALLS_UNDECIDED, CONNECTIONS_REFUSED};

use crate::views::cluster::NodeView;

/// The code of a node's summary of its `memory_pressure`.
const MEMORY_PRESSURE: &str = "memory_pressure";

/// The code of advice from the control group's leader that is a problem of the whole cluster.
pub(super) const REPLICAS_MISSING: &str = "replicas_missing";

/// The codes of advice that makes the cluster unhealthy. A warning would also make its node unfit, to no purpose.
const TIME_OR_DATA_LOST: [&str; 2] = ["time_far_behind", "entries_lost"];

/// The codes of advice that callers go unserved by the cluster's fault, which makes it unhealthy too.
const CALLERS_UNSERVED: [&str; 2] = [CALLS_UNDECIDED, CONNECTIONS_REFUSED];

/// The codes of the warnings that broken links alone can cause.
const LINK_WARNINGS: [&str; 3] = ["link_down", "isolated", "network_unstable"];

/// The words in the remedy of a node that cannot tell why its callers go unserved.
pub(super) const CAUSE_UNKNOWN: &str = "the cause is unknown";

/// A warning or a piece of advice from a node.
pub(super) struct Reported<'a> {
    pub(super) code: &'a str,
    pub(super) summary: &'a str,
    pub(super) remedy: Option<&'a str>,
}

/// Returns the reason why `node`, which is unreachable, did not respond.
pub(super) fn unreachable_cause(node: &NodeView) -> UnreachableCause {
    match node.unreachable_cause {
        Some(cause) => cause,
        None if node.problem.contains("in no cluster") => UnreachableCause::DataLost,
        None if node.problem.starts_with("this is node ") => UnreachableCause::WrongNode,
        None => UnreachableCause::Other,
    }
}

/// Returns the node's warnings.
pub(super) fn warnings(node: &NodeView) -> Vec<Reported<'_>> {
    read(&node.warning_details, &node.warnings)
}

/// Returns whether all of the node's warnings are of its links.
pub(crate) fn warns_only_of_links(node: &NodeView) -> bool {
    warnings(node).iter().all(|warning| LINK_WARNINGS.contains(&warning.code))
}

/// Returns the node's advice. Its summary of the memory pressure is left out if the details have arrived.
pub(super) fn advice(node: &NodeView) -> Vec<Reported<'_>> {
    let mut advice = read(&node.advice_details, &node.advice);
    advice.retain(|one| one.code != MEMORY_PRESSURE || node.memory_pressure.is_empty());
    advice.retain(|one| one.code != REPLICAS_MISSING && !TIME_OR_DATA_LOST.contains(&one.code));
    advice.retain(|one| !CALLERS_UNSERVED.contains(&one.code));
    advice
}

/// Returns the node's reports that it leaves its callers unserved.
pub(super) fn callers_unserved(node: &NodeView) -> Vec<Reported<'_>> {
    let mut reports = read(&node.advice_details, &node.advice);
    reports.retain(|one| CALLERS_UNSERVED.contains(&one.code));
    reports
}

/// Returns the node's reports that its shards are far behind the clocks, or have lost committed entries.
pub(super) fn time_or_data_lost(node: &NodeView) -> Vec<Reported<'_>> {
    let mut reports = read(&node.advice_details, &node.advice);
    reports.retain(|one| TIME_OR_DATA_LOST.contains(&one.code));
    reports
}

/// Returns the node's first warning without its remedy. The cluster moves no replicas to a node that has a warning.
pub(crate) fn first_warning(node: &NodeView) -> Option<&str> {
    warnings(node).first().map(|warning| warning.summary)
}

/// Uses `details` if there is one for each of `texts`. Otherwise splits each text at its first `"; "`.
fn read<'a>(details: &'a [NodeProblem], texts: &'a [String]) -> Vec<Reported<'a>> {
    let from_details = |problem: &'a NodeProblem| {
        let remedy = Some(problem.remedy.as_str()).filter(|remedy| !remedy.is_empty());
        Reported { code: &problem.code, summary: &problem.summary, remedy }
    };
    let from_text = |text: &'a String| {
        let (summary, remedy) =
            text.split_once("; ").map_or((&**text, None), |(summary, remedy)| (summary, Some(remedy)));
        Reported { code: "unclassified", summary, remedy }
    };
    match details.len() == texts.len() {
        true => details.iter().map(from_details).collect(),
        false => texts.iter().map(from_text).collect(),
    }
}
