//! Problems that nodes report, with codes that programs can match on.

use quorate_proto::{problem, v1};

/// A problem that a node reports about itself.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeProblem {
    /// A stable identifier, such as `disk_slow`. Later releases may add codes.
    pub code: String,
    /// A description of the problem, for people.
    pub summary: String,
    /// The steps that the operator should take, or empty if none are needed.
    pub remedy: String,
}

impl NodeProblem {
    pub(super) fn from_proto(problem: v1::NodeProblem) -> Self {
        NodeProblem { code: problem.code, summary: problem.summary, remedy: problem.remedy }
    }
}

/// The reason why a node did not respond to a status request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum UnreachableCause {
    /// The process at the node's address is in no cluster, so the node has lost its data directory.
    DataLost,
    /// The process at the node's address is a different node, of this cluster or of another.
    WrongNode,
    /// The node and the one that reports the status do not accept each other's TLS settings or certificates.
    TlsRefused,
    /// Any other cause, such as a refused connection or a timeout.
    Other,
}

impl UnreachableCause {
    /// Decodes `NodeStatus.problem_code`. Returns `None` if it is empty.
    pub(super) fn from_code(code: &str) -> Option<Self> {
        match code {
            "" => None,
            problem::DATA_LOST => Some(Self::DataLost),
            problem::WRONG_NODE => Some(Self::WrongNode),
            problem::TLS_REFUSED => Some(Self::TlsRefused),
            _ => Some(Self::Other),
        }
    }
}
