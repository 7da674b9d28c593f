//! Turns the snapshots into the updates of one stream.

use std::sync::Arc;

use futures::future::{BoxFuture, OptionFuture};
use quorate_core::PolicyVersion;
use quorate_proto::capabilities::Capabilities;
use quorate_proto::v1;
use tonic::Status;

use super::pacer::Pacer;
use super::policy_sets::PolicySets;
use super::{Subscription, TopologyReceiver, TopologySnapshot};
use crate::auth::Scope;
use crate::services::client_groups;

/// The state of one topology stream.
///
/// A new client is sent `live_clients = 0` until the other clients know that it exists. Until then their fallback
/// shares add up to the whole limit, which leaves no share for it.
pub(super) struct Watcher {
    pub(super) topology: TopologyReceiver,
    /// The latest policy version that the client has.
    pub(super) known: Option<PolicyVersion>,
    pub(super) accepts_differences: bool,
    /// The set that has that version, if the client accepts differences and this stream has seen it.
    pub(super) base: Option<Arc<v1::PolicySet>>,
    pub(super) capabilities: Capabilities,
    /// Resolves once the cluster-wide total includes this client. `None` after that.
    pub(super) counted: Option<BoxFuture<'static, ()>>,
    /// The policies whose definitions the client is sent.
    pub(super) readable: Scope,
    pub(super) subscription: Subscription,
    pub(super) sets: Arc<PolicySets>,
    pub(super) pacer: Pacer,
}

impl Watcher {
    pub(super) async fn next(mut self) -> Option<(Result<v1::TopologyUpdate, Status>, Watcher)> {
        loop {
            let counted = OptionFuture::from(self.counted.as_mut());
            tokio::select! {
                biased;
                Some(()) = counted => self.counted = None,
                changed = self.topology.changed() => changed.ok()?,
            }
            let policies = self.topology.borrow().as_deref().map_or(0, |snapshot| self.policies_to_handle(snapshot));
            self.pacer.turn(policies).await;
            let snapshot = self.topology.borrow_and_update().clone();
            if let Some(snapshot) = snapshot {
                return Some((Ok(self.update(&snapshot)), self));
            }
        }
    }

    /// Returns the number of policies that the update for `snapshot` copies or matches against patterns.
    fn policies_to_handle(&self, snapshot: &TopologySnapshot) -> usize {
        let needs_all = self.known < Some(snapshot.policies.version()) && self.base.is_none();
        if needs_all || self.subscription.scope.is_limited() { snapshot.policies.as_slice().len() } else { 0 }
    }

    fn update(&mut self, snapshot: &TopologySnapshot) -> v1::TopologyUpdate {
        let mut update = snapshot.topology.clone();
        let version = Some(snapshot.policies.version());
        if self.known < version {
            let set = self.sets.of(snapshot);
            update.policy_difference = self.base.as_deref().and_then(|base| self.difference(base, &set));
            if update.policy_difference.is_none() {
                update.policies = Some(self.view(&set));
            }
            self.known = version;
        }
        if self.known == version && self.accepts_differences {
            self.base = Some(self.sets.of(snapshot));
        }
        if self.counted.is_some() {
            (update.live_clients, update.policy_clients) = (0, Vec::new());
        }
        let names = snapshot.policies.iter().map(|policy| (policy.id.0, &*policy.name));
        client_groups::restrict(&mut update, &self.subscription.scope, names);
        update
    }

    /// Returns the changes from `base` to `set`, unless they are no smaller than the set.
    fn difference(&self, base: &v1::PolicySet, set: &v1::PolicySet) -> Option<v1::PolicyDifference> {
        let difference = self.sets.difference(base, set);
        let is_readable = |policy: &&v1::Policy| self.readable.covers(&policy.name);
        let count = if self.readable.is_limited() {
            set.policies.iter().filter(is_readable).count()
        } else {
            set.policies.len()
        };
        (difference.changed.policies.len() < set.policies.len()).then(|| v1::PolicyDifference {
            after: difference.after,
            changed: Some(self.view(&difference.changed)),
            removed: difference.removed.iter().filter(is_readable).map(|policy| policy.id).collect(),
            count: count as u32,
        })
    }

    /// Returns the policies of `set` as this client may and can read them.
    fn view(&self, set: &v1::PolicySet) -> v1::PolicySet {
        self.capabilities.adapt_set(self.readable.restrict(set.clone()))
    }
}
