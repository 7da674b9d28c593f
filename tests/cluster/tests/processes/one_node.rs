//! `quorated --http`: one process that serves the HTTP API, and its growth to three.

use std::process::Command;

use quorate_tests::harness::Cluster;
use quorate_tests::harness::health::{healthy, spread};
use quorate_tests::harness::operator::{apply, yearly};
use quorate_tests::harness::ports::three_ports;
use quorate_tests::harness::tool::end;
use quorate_tests::wait::until;
use serde_json::json;

use crate::http_api::{Caller, create_token};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn charges_survive_a_crash_and_the_growth_to_three_nodes() {
    let mut cluster = Cluster::planned(3);
    let (first, port) = (cluster.endpoints().remove(0), three_ports());
    let flags = |node: u16| [format!("--initial-members={first}"), format!("--http={}", port + node)];
    let caller = |node: u16| Caller { port: port + node, headers: String::new() };
    cluster.restart_with_flags(0, &flags(0));
    let admin = cluster.admin();
    healthy(&admin).await;
    apply(&admin, &yearly("api", 100)).await;
    let alice = json!({ "policy": "api", "key": "alice", "cost": 7 });
    let granted = caller(0).keyed("order-1").ok("check", &alice).await;

    cluster.restart_with_flags(0, &flags(0));
    assert_eq!(caller(0).remaining("alice").await, 93);
    for node in [1, 2] {
        cluster.restart_with_flags(node.into(), &flags(node));
        caller(0).keyed(&format!("while-{node}-joins")).ok("check", &alice).await;
    }
    spread(&admin, &cluster, &[0, 1, 2]).await;
    healthy(&admin).await;

    cluster.kill(0);
    assert_eq!(caller(1).keyed("order-1").ok("check", &alice).await, granted);
    assert_eq!(caller(2).remaining("alice").await, 79);
    let with_token = Caller { port: port + 1, headers: "Authorization: Bearer secret\r\n".into() };
    assert_eq!(with_token.refused("check", &alice).await, "401 unauthenticated");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_certificates_serves_https_and_lends_callers_no_rights() {
    let port = three_ports();
    let mut cluster = Cluster::planned(1).with_tls().with_flags(&[&format!("--http={port}")]).started();
    let ca = cluster.pki().ca();
    let status = |scheme: &str, path: &str, arguments: &[&str]| {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--noproxy", "*", "--output", "/dev/null", "--write-out", "%{http_code}", "--cacert"]);
        end(curl.arg(&ca).args(arguments).arg(format!("{scheme}://127.0.0.1:{port}{path}"))).stdout
    };
    until("the API listens", async || (status("https", "/livez", &[]) == "200").then_some(())).await;
    assert_eq!(status("https", "/healthcheck", &[]), "500", "there is no cluster yet");
    let admin = cluster.init(Some(1)).await;
    apply(&admin, &(yearly("api", 1) + &yearly("other", 1))).await;
    until("the node is ready", async || (status("https", "/healthcheck", &[]) == "200").then_some(())).await;

    let token = format!("Authorization: Bearer {}", create_token(&admin, "shop", &["api"]).await);
    let check = |scheme, policy: &str, header: &str| {
        status(scheme, "/v1/check", &["-H", header, "-d", &json!({ "policy": policy, "key": "k" }).to_string()])
    };
    assert_eq!(check("http", "api", &token), "000");
    assert_eq!(check("https", "api", "Accept: */*"), "401");
    assert_eq!(check("https", "api", "Idempotency-Key: a"), "401");
    assert_eq!(check("https", "other", &token), "403");
    assert_eq!(check("https", "api", &token), "200");
    assert_eq!(check("https", "api", &token), "429");
    admin.token_revoke("shop", None).await.expect("the token exists");
    until("the token is refused", async || (check("https", "api", &token) == "401").then_some(())).await;
    assert!(cluster.stopped(0).await, "{}", cluster.log(0));
}
