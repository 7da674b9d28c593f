//! Calls that reach a node whose control state may be stale.

use super::*;

#[tokio::test(start_paused = true)]
async fn stale_node_serves_the_policies_that_it_knows_and_denies_no_other() {
    let cluster = MemoryCluster::new();
    assert_eq!(reason(cluster.check(&[limit("new", "k", 1)], "a").await), "NotFound");
    cluster.world().is_stale = true;
    assert!(is_allowed(&cluster.check(&[limit("api", "k", 1)], "b").await.unwrap()));
    for id in ["", "c"] {
        let status = cluster.check(&[limit("new", "k", 1)], id).await.unwrap_err();
        assert_eq!(status.code(), tonic::Code::Unavailable, "{status}");
        assert!(status.message().contains("no policy is named \"new\""), "{status}");
        assert!(!status.metadata().contains_key(trailers::MAY_HAVE_CHARGED));
    }
}
