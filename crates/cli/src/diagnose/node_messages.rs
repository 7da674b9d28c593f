//! All code that depends on the wording of a node's messages.
//!
//! Nodes of release 0.1.0 describe their problems only as text. These patterns must keep matching what they send.

use crate::views::cluster::NodeView;

/// Returns true if the error from contacting a member says that the process at its address belongs to no cluster,
/// which means that the member has lost its data.
pub(super) fn has_lost_its_data(node: &NodeView) -> bool {
    node.problem.contains("in no cluster")
}

/// Returns true if the error from contacting a member came from a different node, of this cluster or of another.
pub(super) fn is_wrong_node(node: &NodeView) -> bool {
    node.problem.starts_with("this is node ")
}

/// Splits a node's warning or advice at the first `"; "` into the problem and, if there is one, the remedy.
pub(super) fn split_remedy(message: &str) -> (&str, Option<&str>) {
    message.split_once("; ").map_or((message, None), |(problem, remedy)| (problem, Some(remedy)))
}

/// Returns the node's first warning without its remedy. The cluster moves no replicas to a node that has a warning.
pub(crate) fn first_warning(node: &NodeView) -> Option<&str> {
    node.warnings.first().map(|warning| split_remedy(warning).0)
}
