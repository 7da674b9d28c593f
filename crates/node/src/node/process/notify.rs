//! Reports the node's stage to systemd, if it runs as a service of `Type=notify`.
//!
//! The service counts as started once the node listens, even if it waits for other nodes. Otherwise starting the first
//! node of a cluster would block until the operator had started the rest.

use quorate_http::systemd;
use tokio::sync::watch;

use crate::node::readiness::Stage;

/// Reports that the node has started, and then each of its `stages` as the status text.
pub(super) async fn report_stages(mut stages: watch::Receiver<Stage>) {
    let mut started = Some("READY=1");
    loop {
        let stage = stages.borrow_and_update().clone();
        let status = format!("STATUS={stage}");
        let stopping = (stage == Stage::Stopping).then_some("STOPPING=1");
        let assignments = Vec::from_iter(started.take().into_iter().chain(stopping).chain([&*status]));
        if let Err(error) = systemd::notify(&assignments) {
            return tracing::warn!(%error, "cannot notify the service manager; check NOTIFY_SOCKET");
        }
        if stages.changed().await.is_err() {
            return;
        }
    }
}
