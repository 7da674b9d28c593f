//! [`Host`]: the node that the API runs in, and the header with which it tells callers where checks take one hop.

use http::{HeaderMap, HeaderName, HeaderValue};
use quorate_client::wire::LocalNode;

const LEADER: HeaderName = HeaderName::from_static("quorate-leader");

/// The node that the API runs in.
pub trait Host: LocalNode {
    /// Returns whether the node has the newest policies.
    fn is_up_to_date(&self) -> bool;

    /// Returns the node that leads all shards, if there is one.
    fn leader(&self) -> Option<Leader>;
}

/// The node that leads all shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Leader {
    This,
    /// The ID of another node.
    Other(u64),
}

impl Leader {
    pub(super) fn add_to(self, headers: &mut HeaderMap) {
        match self {
            Leader::This => headers.insert(LEADER, HeaderValue::from_static("self")),
            Leader::Other(id) => headers.insert(LEADER, id.into()),
        };
    }
}
