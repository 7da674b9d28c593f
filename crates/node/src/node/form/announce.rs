//! Tells the initial members that the cluster exists, in case all of them have lost their data.
//!
//! A node on the list need not announce itself, because the others ask it. A node that joined later is on no list, and
//! its ordinary calls go only to current members, so it calls the listed addresses itself.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::ready;
use futures::stream::FuturesUnordered;
use quorate_client::task;
use quorate_proto::v1::{self, peer_request::Kind};
use tokio::time::sleep;

use crate::caps;
use crate::identity::ClusterId;
use crate::node::Node;
use crate::node::candidate::identify;
use crate::node::member::RunningMember;

impl Node {
    /// Handles the announcement in an `Identify` call, if it has one.
    pub fn announced(&self, announcement: &v1::Announcement) {
        if let Some(cluster) = ClusterId::from_bytes(&announcement.cluster_id).filter(|_| self.member().is_none()) {
            self.forming.hear_of(cluster, &announcement.members);
        }
    }
}

/// Announces the cluster whenever no initial member responds as one of its members, until the node is dropped.
pub(super) async fn run(node: Weak<Node>) {
    while let Some(node) = node.upgrade() {
        let listed = &node.forming.settings.initial_members;
        let Some(member) = node.member().filter(|_| !listed.contains(&node.advertise())) else { return };
        if !has_member_among(&member, listed).await
            && let Ok(me) = identify(&node, &node.advertise()).await
        {
            let cluster_id = member.identity().cluster.0.to_be_bytes().to_vec().into();
            let announcement = v1::Announcement { cluster_id, members: me.known_members() };
            for address in listed.clone() {
                let (transport, announcement) = (Arc::clone(&node.env.newcomers), announcement.clone());
                // A silent address must not delay the next round. The call's timeout bounds the number of these tasks.
                task::spawn(async move { transport.announce(&address, announcement).await });
            }
        }
        drop((node, member));
        sleep(caps::ANNOUNCE_INTERVAL).await;
    }
}

/// Returns whether a member at one of the `listed` addresses responds. This uses the existing links, whereas each
/// announcement opens a connection.
async fn has_member_among(member: &RunningMember, listed: &[String]) -> bool {
    let state = member.state();
    let nodes = state.nodes.values().filter(|node| listed.contains(&node.address));
    let calls = nodes.map(|node| member.call(node.id, Kind::Clock, Bytes::new(), caps::STATUS_TIMEOUT));
    calls.collect::<FuturesUnordered<_>>().any(|answer| ready(answer.is_ok())).await
}
