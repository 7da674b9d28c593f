//! Reads the problems that nodes report, by their codes.
//!
//! Only [`CAUSE_UNKNOWN`] depends on a node's wording.

use quorate_client::admin::NodeProblem;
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

/// Returns whether all of the node's warnings are of its links.
pub(crate) fn warns_only_of_links(node: &NodeView) -> bool {
    node.warning_details.iter().all(|warning| LINK_WARNINGS.contains(&&*warning.code))
}

/// Returns the node's advice, without the entries that health reports in another form.
pub(super) fn advice(node: &NodeView) -> impl Iterator<Item = &NodeProblem> {
    node.advice_details.iter().filter(|one| {
        let code = one.code.as_str();
        let is_problem =
            code == REPLICAS_MISSING || TIME_OR_DATA_LOST.contains(&code) || CALLERS_UNSERVED.contains(&code);
        code != MEMORY_PRESSURE && !is_problem
    })
}

/// Returns the node's reports that it leaves its callers unserved.
pub(super) fn callers_unserved(node: &NodeView) -> impl Iterator<Item = &NodeProblem> {
    node.advice_details.iter().filter(|one| CALLERS_UNSERVED.contains(&&*one.code))
}

/// Returns the node's reports that its shards are far behind the clocks, or have lost committed entries.
pub(super) fn time_or_data_lost(node: &NodeView) -> impl Iterator<Item = &NodeProblem> {
    node.advice_details.iter().filter(|one| TIME_OR_DATA_LOST.contains(&&*one.code))
}

/// Returns the node's first warning without its remedy. The cluster moves no replicas to a node that has a warning.
pub(crate) fn first_warning(node: &NodeView) -> Option<&str> {
    node.warning_details.first().map(|warning| warning.summary.as_str())
}
