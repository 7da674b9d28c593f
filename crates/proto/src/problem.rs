//! Problems in a node's status: the codes on which programs act, and the text form of a [`NodeProblem`].

use std::fmt;

use crate::v1::NodeProblem;

/// The node did not respond, for a reason that has no code of its own.
pub const UNREACHABLE: &str = "unreachable";
/// The process at the node's address is in no cluster, so the node has lost its data directory.
pub const DATA_LOST: &str = "data_lost";
/// The process at the node's address is a different node, of this cluster or of another.
pub const WRONG_NODE: &str = "wrong_node";
/// The node and the one that reports the status do not accept each other's TLS settings or certificates.
pub const TLS_REFUSED: &str = "tls_refused";

/// The code of advice that a node's port has decided no call at all for a while. The cluster is then unhealthy.
pub const CALLS_UNDECIDED: &str = "calls_undecided";
/// The code of advice that a node keeps refusing connections for lack of capacity. The cluster is then unhealthy.
pub const CONNECTIONS_REFUSED: &str = "connections_refused";
/// The code of advice that a part of the calls keeps getting no decision.
pub const CALLS_FAILING: &str = "calls_failing";
/// The code of advice that a known caller keeps being refused for its credentials.
pub const CALLER_REFUSED: &str = "caller_refused";
/// The code of advice that a caller keeps sending wrong calls.
pub const CALLER_ERROR: &str = "caller_error";

impl NodeProblem {
    /// Creates a problem. `summary` must not contain `"; "`, at which released tools split the text form.
    pub fn new(code: &str, summary: impl Into<String>, remedy: &str) -> NodeProblem {
        NodeProblem {
            code: code.to_owned(),
            summary: summary.into(),
            remedy: remedy.to_owned(),
            principal: String::new(),
        }
    }
}

/// Writes `summary; remedy`, the form used in `NodeStatus.warnings` and `NodeStatus.advice`.
impl fmt::Display for NodeProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.remedy.as_str() {
            "" => f.write_str(&self.summary),
            remedy => write!(f, "{}; {remedy}", self.summary),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_form_is_the_one_that_released_tools_parse() {
        let slow = NodeProblem::new("disk_slow", "its disk is slow", "replace it");
        assert_eq!(slow.to_string(), "its disk is slow; replace it");
        assert_eq!(NodeProblem::new("stopping", "it is about to stop", "").to_string(), "it is about to stop");
    }
}
