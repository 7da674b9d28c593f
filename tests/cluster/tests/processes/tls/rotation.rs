//! Certificates and the CA are replaced in a running cluster.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::Duration;

use quorate_client::admin::{Admin, ClusterStatus, UnreachableCause};
use quorate_tests::faults::raw_h2::RawH2Client;
use quorate_tests::harness::health::healthy;
use quorate_tests::harness::operator::FEW_SHARDS;
use quorate_tests::harness::pki::request;
use quorate_tests::harness::tool::run;
use quorate_tests::harness::{Cluster, Pki};
use quorate_tests::load::background::verify_limits;
use quorate_tests::wait::until;
use quorate_tls::issue::{Authority, CA_VALIDITY};
use quorate_tls::{Identity, Tls};
use rustix::process::Signal;

use super::{
    CHECKS, apply_policies, assert_forwards, builder, connect, end_without_failure, handshake, start_load, unary_check,
};

const DAY: Duration = Duration::from_secs(86_400);

/// Issues node `node` a certificate for `days` days, and returns its expiry. The files are replaced as in a Kubernetes
/// volume: each is a link through `..NAME`, and that link is swapped.
fn renew(pki: &Pki, authority: &Authority, node: usize, days: u32) -> i64 {
    let name = format!("n{}", node + 1);
    let (request, version) = (request(&name, "node").valid_for(days * DAY), format!("..{name}-{days}"));
    let pair = authority.issue(&request).expect("a certificate can be issued");
    pair.write(&pki.dir().join(&version), &name).expect("the certificate can be written");
    let link = |name: &str, target: &Path| {
        let new = pki.dir().join("link.new");
        symlink(target, &new).and_then(|()| std::fs::rename(new, pki.dir().join(name))).expect("a link can be made");
    };
    let data = format!("..{name}");
    link(&data, Path::new(&version));
    for file in ["crt", "key"].map(|extension| format!("{name}.{extension}")) {
        if !pki.dir().join(&file).is_symlink() {
            link(&file, &Path::new(&data).join(&file));
        }
    }
    request.not_after
}

/// Returns the expiry of the certificate that the node at `endpoint` presents.
async fn served_expiry(endpoint: &str, tls: &Tls) -> i64 {
    let stream = handshake(endpoint, tls).await;
    let chain = stream.get_ref().1.peer_certificates().expect("a server has a certificate");
    Identity::from_certificate(&chain[0]).expect("it is a node's certificate").not_after
}

/// Renews every node's certificate, and waits until all serve the new one. Returns the first node's expiry.
async fn renew_all(cluster: &Cluster, authority: &Authority, days: u32) -> i64 {
    let expiries = [0, 1, 2].map(|node| renew(cluster.pki(), authority, node, days));
    let tls = cluster.pki().anonymous();
    for (endpoint, expiry) in cluster.endpoints().iter().zip(expiries) {
        let is_renewed = || async { (served_expiry(endpoint, &tls).await == expiry).then_some(()) };
        until("the node serves its new certificate", is_renewed).await;
    }
    expiries[0]
}

/// Sends SIGHUP to every node, and waits until each has reloaded its files.
async fn reload_all(cluster: &Cluster) {
    for node in 0..cluster.len() {
        let reloads = || cluster.log(node).matches("received SIGHUP").count();
        let before = reloads();
        cluster.signal(node, Signal::HUP);
        until("the node reloads", || async { (reloads() > before).then_some(()) }).await;
    }
}

/// Makes checks until the node closes `connection`.
async fn wait_until_closed(mut connection: RawH2Client) {
    let checking = async {
        while let Ok(status) = unary_check(&mut connection, 0).await {
            assert_eq!(status, (0, String::new()));
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(super::DEADLINE, checking).await.expect("the node closes the connection");
}

/// Returns a status to which every node has responded.
async fn status_of_all(admin: &Admin) -> ClusterStatus {
    let complete = async || admin.status().await.ok().filter(|status| status.nodes.iter().all(|node| node.reachable));
    until("every node responds", complete).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rotations_fail_no_check() {
    let mut cluster = Cluster::planned(3).with_tls().started();
    let (admin, endpoints, pki) = (cluster.init(Some(FEW_SHARDS)).await, cluster.endpoints(), cluster.pki());
    apply_policies(&admin).await;
    healthy(&admin).await;
    let tls = pki.tls("shop", "client");
    let (client, load) = start_load(builder(&cluster).tls(tls.clone())).await;

    // The nodes notice new certificates on their own.
    let (old, new) = (pki.authority(), Authority::new(CA_VALIDITY).expect("a CA can be created"));
    let expiry = renew_all(&cluster, old, 100).await;
    load.answers(CHECKS).await;

    // A bad file changes nothing.
    std::fs::write(pki.issue("n1", "node").0, "not a certificate").expect("the file can be written");
    reload_all(&cluster).await;
    let log = cluster.log(0);
    assert!(log.lines().any(|line| line.contains("WARN") && line.contains("n1.crt")), "{log}");
    assert_eq!(served_expiry(&endpoints[0], &tls).await, expiry);
    let status = status_of_all(&admin).await;
    let reports_it = |node: &&quorate_client::admin::NodeStatus| {
        node.security.as_ref().is_some_and(|security| security.reload_error.is_some())
    };
    assert_eq!(status.nodes.iter().filter(reports_it).map(|node| &node.address).collect::<Vec<_>>(), [&endpoints[0]]);
    load.answers(CHECKS).await;

    // A new CA: trust both, reissue everything, and trust only the new one.
    let forgotten = connect(&endpoints[1], Some(&pki.tls("forgotten", "client"))).await;
    pki.trust(&[old, &new]);
    reload_all(&cluster).await;
    tls.reload().expect("the bundle is valid");
    renew_all(&cluster, &new, 200).await;
    pki.replace(&new, &request("shop", "client"));
    pki.replace(&new, &request("admin", "admin"));
    for node in status_of_all(&cluster.admin()).await.nodes {
        let security = node.security.expect("the node has a certificate");
        assert!(security.trusted_cas.len() == 2 && security.issuers == security.trusted_cas[1..], "{security:?}");
    }
    tls.reload().expect("the certificate is valid");
    load.answers(CHECKS).await;
    pki.trust(&[&new]);
    reload_all(&cluster).await;
    wait_until_closed(forgotten).await;
    for node in 0..3 {
        let has_closed = || async { cluster.log(node).contains("no longer trusted").then_some(()) };
        until("the links with the old certificates end", has_closed).await;
    }
    healthy(&cluster.admin()).await;
    assert_forwards(&endpoints[0], Some(&tls)).await;
    let checks = end_without_failure(load).await;
    verify_limits(&client, &checks).await.unwrap_or_else(|problem| panic!("{problem}"));

    // `salvage` does not take nodes that refuse it for stopped ones.
    cluster.kill(0);
    let [file, data] = [cluster.pki().dir().join("salvage"), cluster.data_directory(0)];
    let salvage = ["salvage", &file.display().to_string(), "--yes", "--data-dir", &data.display().to_string()]
        .map(str::to_owned)
        .to_vec();
    let refused = run("quorated", &salvage);
    assert!(refused.code == 1 && refused.stderr.contains("Pass this node's --tls-ca"), "{refused:?}");
    let alive = run("quorated", [salvage, cluster.pki().node_flags(0)].concat());
    assert!(alive.code == 1 && alive.stderr.contains("it is not lost"), "{alive:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_that_the_others_refuse_is_not_taken_for_a_stopped_one() {
    let mut cluster = Cluster::planned(3).with_tls().started();
    let admin = cluster.init(Some(1)).await;
    cluster.kill(2);
    let mut expired = request("n3", "node");
    expired.not_after = expired.not_before + 1;
    cluster.pki().replace(cluster.pki().authority(), &expired);
    cluster.restart(2);
    let address = &cluster.endpoints()[2];
    until("the status names the cause", || async {
        let node = admin.status().await.ok()?.nodes.into_iter().find(|node| node.address == *address)?;
        (node.unreachable_cause == Some(UnreachableCause::TlsRefused)).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_ends_when_its_certificate_expires() {
    let cluster = Cluster::planned(1).with_tls().started();
    let (pki, endpoint) = (cluster.pki(), &cluster.endpoints()[0]);
    apply_policies(&cluster.init(Some(1)).await).await;
    let mut lasting = connect(endpoint, Some(&pki.tls("lasting", "client"))).await;
    assert_eq!(unary_check(&mut lasting, 0).await.expect("the node answers").0, 0);
    let brief = request("brief", "client").valid_for(Duration::from_secs(4));
    pki.replace(pki.authority(), &brief);
    wait_until_closed(connect(endpoint, Some(&pki.tls("brief", "client"))).await).await;
    assert!(quorate_tls::now() > brief.not_after, "the connection ended early");
    assert_eq!(unary_check(&mut lasting, 0).await.expect("the other connection stays open").0, 0);
}
