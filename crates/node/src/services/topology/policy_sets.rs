//! Converts each policy set for the wire once, and finds its differences from the previous one once, for all streams.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use quorate_proto::convert::defs_to_wire;
use quorate_proto::v1;

use super::TopologySnapshot;
use crate::mutex::locked;

/// The latest set that a stream has asked for, and the latest difference.
#[derive(Default)]
pub(super) struct PolicySets {
    newest: Mutex<Option<Arc<v1::PolicySet>>>,
    difference: Mutex<Option<Arc<Difference>>>,
}

/// The changes from one set to another.
pub(super) struct Difference {
    pub(super) after: u64,
    pub(super) changed: v1::PolicySet,
    /// The policies of the older set that the newer one lacks.
    pub(super) removed: Vec<v1::Policy>,
}

impl PolicySets {
    /// Returns the policies of `snapshot`.
    pub(super) fn of(&self, snapshot: &TopologySnapshot) -> Arc<v1::PolicySet> {
        let mut newest = locked(&self.newest);
        newest.take_if(|set| set.version != snapshot.policies.version().0);
        Arc::clone(newest.get_or_insert_with(|| Arc::new(defs_to_wire(&snapshot.policies))))
    }

    pub(super) fn difference(&self, old: &v1::PolicySet, new: &v1::PolicySet) -> Arc<Difference> {
        let mut last = locked(&self.difference);
        last.take_if(|last| (last.after, last.changed.version) != (old.version, new.version));
        Arc::clone(last.get_or_insert_with(|| Arc::new(Difference::new(old, new))))
    }
}

impl Difference {
    fn new(old: &v1::PolicySet, new: &v1::PolicySet) -> Difference {
        let mut unseen = BTreeMap::new();
        unseen.extend(old.policies.iter().map(|policy| (policy.id, policy)));
        let changed = new.policies.iter().filter(|policy| unseen.remove(&policy.id) != Some(policy)).cloned().collect();
        Difference {
            after: old.version,
            changed: v1::PolicySet { version: new.version, policies: changed },
            removed: unseen.into_values().cloned().collect(),
        }
    }
}
