//! Revoked certificates of clients and nodes.

use quorate_client::admin::Admin;
use quorate_tests::harness::health::{healthy, member};
use quorate_tests::harness::operator::{apply, yearly};
use quorate_tests::harness::tool::end;
use quorate_tests::harness::{Cluster, command};
use quorate_tests::wait::until;

use super::wire::{Caller, UNAUTHENTICATED};
use super::{audit_log, create_token, quorate, succeeds};
use crate::backup::restored;

/// Returns the names in the list of revoked certificates.
async fn revoked_names(admin: &Admin) -> Vec<String> {
    let list = until("the list is read", || async { admin.cert_list_revoked().await.ok() }).await;
    list.into_iter().map(|record| record.name).collect()
}

/// Returns whether `caller` is refused for a revoked certificate when it creates a token.
async fn is_revoked(caller: &Caller) -> bool {
    let created = caller.call(&caller.http2().await, "/quorate.v1.Security/TokenCreate", Some(b"")).await;
    created.is_err_and(|(code, text)| code == UNAUTHENTICATED && text.contains("certificate has been revoked"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoked_certificate_is_refused_by_every_node_and_after_a_restart() {
    let mut cluster = Cluster::planned(4).with_tls().with_flags(&["--auto-split=false"]).started();
    let admin = cluster.init(Some(1)).await;
    apply(&admin, &yearly("api", 1_000)).await;
    let dir = cluster.pki().dir().display().to_string();
    let caller = |cluster: &Cluster, node: usize, name: &str, role: &str| Caller {
        address: cluster.endpoints().remove(node),
        tls: cluster.pki().tls(name, role),
        token: None,
    };
    let mut streams = Vec::new();
    for node in 0..3 {
        streams.push(caller(&cluster, node, "shop", "client").frames(node == 0).await.expect("the certificate works"));
    }
    for (name, cause) in [("admin", "this call uses the certificate"), ("n2", "in use by n")] {
        let refused = quorate(&cluster, None, &format!("cert revoke {name} --dir {dir}"));
        assert!(refused.code == 7 && refused.stderr.contains(cause), "{refused:?}");
    }

    let revoked = succeeds(&cluster, None, &format!("cert revoke {dir}/shop.crt")).stdout;
    assert!(revoked.starts_with("revoked the certificate of shop with the fingerprint "), "{revoked}");
    assert_eq!(succeeds(&cluster, None, &format!("cert revoke shop --dir {dir}")).stdout, revoked);
    for node in 0..4 {
        assert!(is_revoked(&caller(&cluster, node, "shop", "client")).await, "node {node}");
    }
    for mut stream in streams {
        assert!(stream.receive().await.is_err(), "an open stream must end");
    }
    let token = Some(create_token(&cluster, "boss --role admin"));
    assert!(is_revoked(&Caller { token, ..caller(&cluster, 0, "shop", "client") }).await);
    assert!(!is_revoked(&caller(&cluster, 0, "other", "client")).await);

    healthy(&admin).await;
    let removed = member(&admin, &cluster, 3).await;
    succeeds(&cluster, None, &format!("node remove {removed} --yes"));
    assert!(is_revoked(&caller(&cluster, 1, "n4", "node")).await);

    // A member whose key is stolen is cut off, and comes back with a new one.
    let stolen = member(&admin, &cluster, 2).await;
    let problem = async || {
        let status = Admin::new([cluster.endpoints().remove(0)]).ok()?.tls(cluster.pki().tls("admin", "admin"));
        status.status().await.ok()?.nodes.into_iter().find(|node| node.id == stolen).map(|node| node.problem)
    };
    succeeds(&cluster, None, &format!("cert revoke n3 --dir {dir} --force"));
    until("the node is cut off", || async { problem().await.filter(|problem| problem.contains("revoked")) }).await;
    succeeds(&cluster, None, &format!("cert node n3 --dir {dir} --host 127.0.0.1 --force"));
    healthy(&admin).await;

    let names = ["shop".to_owned(), format!("{removed} ({})", cluster.endpoints()[3]), "n3".to_owned()];
    let log = audit_log(&admin).await;
    let audited = log.iter().filter_map(|line| line.strip_prefix("cert:admin|cert.revoke|")?.split('|').next());
    assert_eq!(audited.collect::<Vec<_>>(), names);
    let directory = tempfile::tempdir().expect("a directory can be made");
    let file = directory.path().join("cluster.backup");
    succeeds(&cluster, None, &format!("snapshot save {}", file.display()));
    (0..3).for_each(|node| cluster.kill(node));
    (0..3).for_each(|node| cluster.restart(node));
    assert_eq!(revoked_names(&admin).await, names);
    assert!(is_revoked(&caller(&cluster, 2, "shop", "client")).await);
    (0..3).for_each(|node| cluster.kill(node));
    assert_eq!(revoked_names(&restored(1, &file).admin()).await, names);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removal_of_a_dead_node_needs_its_certificate_and_revokes_it() {
    let mut cluster = Cluster::planned(4).with_tls().with_flags(&["--auto-split=false"]).started();
    let admin = cluster.init(Some(1)).await;
    healthy(&admin).await;
    let (dead, dir) = (member(&admin, &cluster, 3).await, cluster.pki().dir().display().to_string());
    cluster.kill(3);
    let refused = quorate(&cluster, None, &format!("node remove {dead} --yes"));
    assert!(refused.code == 2 && refused.stderr.contains("--cert FILE"), "{refused:?}");
    let remove = || quorate(&cluster, None, &format!("node remove {dead} --yes --cert {dir}/n4.crt"));
    until("the node is removed", || async { (remove().code == 0).then_some(()) }).await;
    let thief = Caller { address: cluster.endpoints().remove(0), tls: cluster.pki().tls("n4", "node"), token: None };
    assert!(is_revoked(&thief).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_that_was_down_during_a_revocation_passes_on_no_change() {
    let mut cluster = Cluster::planned(3).with_tls().started();
    let admin = cluster.init(Some(1)).await;
    apply(&admin, &yearly("api", 1_000)).await;
    let (token, dir) = (create_token(&cluster, "leaked --role admin"), cluster.pki().dir().display().to_string());
    let mut calls = Vec::new();
    for arguments in ["token create back-door --role admin", "override set api k --limit 5000", "adjust api k -5"] {
        for (name, token) in [("stolen", None), ("admin", Some(("QUORATE_TOKEN", &token)))] {
            let mut call = command("quorate");
            call.envs(cluster.pki().env(name, "admin")).envs(token);
            call.args(["--endpoints", &cluster.endpoints()[2]]).args(arguments.split(' '));
            calls.push(call);
        }
    }
    healthy(&admin).await;
    assert!(cluster.stopped(2).await);
    succeeds(&cluster, None, &format!("cert revoke stolen --dir {dir}"));
    succeeds(&cluster, None, "token revoke leaked");

    // The calls reach the restarted node before any other node does.
    (0..2).for_each(|node| cluster.pause(node));
    cluster.restart(2);
    let address = cluster.endpoints().remove(2);
    until("the node listens", || async { tokio::net::TcpStream::connect(&address).await.ok() }).await;
    #[expect(clippy::disallowed_methods, reason = "the test waits for real processes, outside the simulator")]
    let calls = Vec::from_iter(calls.into_iter().map(|mut call| tokio::task::spawn_blocking(move || end(&mut call))));
    tokio::time::sleep(std::time::Duration::from_secs(2)).await;
    (0..2).for_each(|node| cluster.resume(node));
    for call in calls {
        let output = call.await.expect("the tool ends");
        assert_ne!(output.code, 0, "{output:?}");
    }
    healthy(&admin).await;
    assert_eq!(admin.token_list().await.expect("the tokens"), []);
    assert!(admin.override_list(None).await.expect("the overrides").is_empty());
}
