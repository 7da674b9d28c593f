//! Finds the node that runs on a machine, so that the transports can deliver calls to it.

use std::sync::{Arc, Mutex, PoisonError};

use quorate_node::internals::identity::Identity;
use quorate_node::internals::node::Node;
use quorate_node::internals::services::NO_CLUSTER;
use quorate_node::internals::transport::Handler;

use crate::common::layout::MachineId;

/// The registry of running nodes, by machine. Clones share the same registry.
#[derive(Clone, Default)]
pub struct Nodes(Arc<Mutex<Vec<Option<Arc<Node>>>>>);

impl Nodes {
    /// Registers `node` as running on `machine`, or clears the entry if it is `None`.
    pub fn set(&self, machine: MachineId, node: Option<Arc<Node>>) {
        let mut nodes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if nodes.len() <= machine {
            nodes.resize(machine + 1, None);
        }
        let before = std::mem::replace(&mut nodes[machine], node);
        drop(nodes);
        drop(before);
    }

    /// Returns the node that runs on `machine`.
    pub fn get(&self, machine: MachineId) -> Option<Arc<Node>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).get(machine).cloned().flatten()
    }

    /// Returns the handler on `machine` for a call to the node `expected`. Like the real peer service, rejects the call
    /// if a different node has taken over the address.
    pub fn handler(&self, machine: MachineId, expected: Identity) -> Result<Arc<dyn Handler>, &'static str> {
        let node = self.get(machine).ok_or(NO_CLUSTER)?;
        match (node.identity(), node.handler()) {
            (Some(me), Some(handler)) if me == expected => Ok(handler),
            (Some(_), _) => Err("the address now belongs to a different node"),
            _ => Err(NO_CLUSTER),
        }
    }
}
