//! The addresses of the cluster's nodes. They are updated from the control state and read by every peer link.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock};

use quorate_core::NodeId;

/// A map from node ID to `host:port`. Clones are cheap and share the same map.
#[derive(Clone, Debug, Default)]
pub struct Directory(Arc<RwLock<BTreeMap<NodeId, String>>>);

impl Directory {
    /// Returns the address of `node`, if it is known.
    pub fn address(&self, node: NodeId) -> Option<String> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).get(&node).cloned()
    }

    /// Replaces all addresses.
    pub fn set(&self, nodes: impl IntoIterator<Item = (NodeId, String)>) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = nodes.into_iter().collect();
    }
}
