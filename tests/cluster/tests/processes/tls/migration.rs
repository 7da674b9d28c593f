//! A running cluster moves from plaintext to required TLS, in two rolling restarts.

use quorate_client::admin::Admin;
use quorate_client::{ErrorKind, Fallback};
use quorate_tests::harness::health::healthy;
use quorate_tests::harness::operator::FEW_SHARDS;
use quorate_tests::harness::{Cluster, Pki};
use quorate_tests::load::background::{POLICY, verify_limits};
use quorate_tests::wait::until;

use super::{CHECKS, apply_policies, assert_forwards, builder, connect, end_without_failure, start_load, unary_check};

const UNAUTHENTICATED: u32 = 16;

async fn restart(cluster: &mut Cluster, node: usize, flags: &[String], admin: &Admin) {
    assert!(cluster.stopped(node).await, "the node did not shut down cleanly: {}", cluster.log(node));
    cluster.restart_with_flags(node, flags);
    healthy(admin).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn migration_from_plaintext_fails_no_check() {
    let (mut cluster, pki) = (Cluster::start(3), Pki::new());
    let (admin, endpoints) = (cluster.init(Some(FEW_SHARDS)).await, cluster.endpoints());
    apply_policies(&admin).await;
    healthy(&admin).await;

    let (plaintext_client, load) = start_load(builder(&cluster)).await;
    for node in 0..3 {
        let flags = [pki.node_flags(node), vec!["--auth=optional".to_owned()]].concat();
        restart(&mut cluster, node, &flags, &admin).await;
        load.answers(CHECKS).await;
        // Nodes with and without certificates forward to each other.
        assert_forwards(&endpoints[0], None).await;
        assert_forwards(&endpoints[2], None).await;
    }
    let mut checks = end_without_failure(load).await;

    let tls = pki.tls("shop", "client");
    let (client, load) = start_load(builder(&cluster).tls(tls.clone())).await;
    drop((plaintext_client, admin));
    let admin = cluster.admin().tls(pki.tls("admin", "admin"));
    until("no node has a plaintext connection, not even from another node", || async {
        let nodes = admin.status().await.ok()?.nodes;
        let plaintext = nodes.iter().map(|node| Some(node.security.as_ref()?.plaintext_connections));
        (plaintext.sum::<Option<u64>>()? == 0).then_some(())
    })
    .await;
    for node in 0..3 {
        restart(&mut cluster, node, &pki.node_flags(node), &admin).await;
        load.answers(CHECKS).await;
        assert_forwards(&endpoints[0], Some(&tls)).await;
    }
    checks.extend(end_without_failure(load).await);
    verify_limits(&client, &checks).await.unwrap_or_else(|problem| panic!("{problem}"));

    let (code, message) = unary_check(&mut connect(&endpoints[0], None).await, 0).await.expect("the node answers");
    assert!(code == UNAUTHENTICATED && message.contains("QUORATE_TLS_CA"), "{code} {message}");
    let late = builder(&cluster).connect_lazily().expect("the endpoints are valid");
    let refused = late.check(POLICY, "late").on_unavailable(Fallback::FailOpen).await.expect_err("it is refused");
    assert!(refused.kind() == ErrorKind::Forbidden && refused.to_string().contains("plaintext"), "{refused}");
}
