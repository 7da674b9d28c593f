//! The deprecated calls of `Keys`, which share the code of `Limits`.

use quorate_proto::v1::keys_server::Keys as _;
use tonic::Code;

use super::cluster::{Delivery, PROMPT};
use super::*;

async fn adjust(cluster: &MemoryCluster, units: i64) -> Result<u64, Status> {
    let request = Request::new(v1::AdjustRequest { policy: "api".into(), key: "alice".into(), units });
    Ok(cluster.keys_service().adjust(request).await?.into_inner().remaining)
}

#[tokio::test(start_paused = true)]
async fn adjustment_travels_as_a_bare_frame() {
    let cluster = MemoryCluster::new();
    cluster.set_network(|_, command| if command.options.is_none() { PROMPT } else { Delivery::Unreachable });
    assert_eq!((adjust(&cluster, 4).await.unwrap(), adjust(&cluster, -1).await.unwrap()), (6, 7));
}

#[tokio::test(start_paused = true)]
async fn unconfirmed_adjustment_is_not_repeated_and_has_no_trailers() {
    let cluster = MemoryCluster::new();
    cluster.set_network(|_, _| Delivery::ReplyLost);
    let status = adjust(&cluster, 4).await.unwrap_err();
    assert_eq!((status.code(), status.metadata().len(), cluster.used("api", "alice")), (Code::Unknown, 0, 4));
}

#[tokio::test(start_paused = true)]
async fn permit_is_held_until_its_release() {
    let cluster = MemoryCluster::new();
    let receipt = cluster.check(&[limit("jobs", "alice", 1)], "").await.unwrap().decision.unwrap().receipt;
    let permit = v1::Permit { policy: "jobs".into(), key: "alice".into(), cost: 1, receipt };
    let (keys, request) =
        (cluster.keys_service(), || Request::new(v1::PermitsRequest { permits: vec![permit.clone()] }));
    for held in [true, false] {
        assert_eq!(keys.renew(request()).await.unwrap().into_inner().held, [held]);
        assert_eq!(keys.release(request()).await.unwrap().into_inner().held, [held]);
    }
}
