//! Health reports the callers that a node keeps refusing, and nobody else. A node that is turned away is not ready.

use std::time::Duration;

use quorate_client::Role;
use quorate_client::admin::NewToken;
use quorate_tests::harness::health::healthy;
use quorate_tests::harness::operator::{apply, yearly};
use quorate_tests::harness::pki::{Pki, request};
use quorate_tests::harness::ports::three_ports;
use quorate_tests::harness::tool::{ProgramOutput, end};
use quorate_tests::harness::{Cluster, command};
use quorate_tests::wait::{until, until_ok};
use serde_json::json;

use crate::http_api::create_token;

/// Runs `quorate` with the certificate `name` of `pki`, and trusts the cluster's CA.
fn quorate(cluster: &Cluster, pki: &Pki, name: &str, line: &str) -> ProgramOutput {
    let mut quorate = command("quorate");
    quorate.envs(pki.env(name, "admin")).env("QUORATE_TLS_CA", cluster.pki().ca());
    end(quorate.env("QUORATE_ENDPOINTS", cluster.endpoints().join(",")).args(line.split(' ')))
}

fn curl(arguments: &[&str]) -> String {
    end(std::process::Command::new("curl").args(["--silent", "--noproxy", "*"]).args(arguments)).stdout
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_certificate_and_unknown_policy_are_advice_but_strangers_and_billing_are_not() {
    let (port, strangers) = (three_ports(), Pki::new());
    let flags = [format!("--http={port}"), format!("--metrics-listen=127.0.0.1:{}", port + 1)];
    let cluster = Cluster::planned(1).with_tls().with_flags(&[&flags[0], &flags[1]]).started();
    let admin = cluster.init(Some(1)).await;
    apply(&admin, &yearly("api", 1_000)).await;
    let client = create_token(&admin, "shop", &[]).await;
    let billing =
        admin.token_create(NewToken::new("books", Role::Billing)).await.expect("a token can be created").token;
    let ca = cluster.pki().ca().display().to_string();
    let post = |token: &str, route: &str, body: serde_json::Value| {
        let (header, url) = (format!("Authorization: Bearer {token}"), format!("https://127.0.0.1:{port}/v1/{route}"));
        curl(&["--cacert", &ca, "-H", &header, "-d", &body.to_string(), "-o", "/dev/null", "-w", "%{http_code}", &url])
    };
    let mut expired = request("old", "client");
    (expired.not_before, expired.not_after) = (quorate_tls::now() - 200, quorate_tls::now() - 100);
    [cluster.pki(), &strangers].into_iter().for_each(|pki| pki.replace(pki.authority(), &expired));
    let metrics = || curl(&[&format!("http://127.0.0.1:{}/metrics", port + 1)]);

    assert_eq!(quorate(&cluster, &strangers, "old", "check api alice").code, 4);
    assert_eq!(post("wrong", "check", json!({ "policy": "api", "key": "alice" })), "401");
    assert_eq!(post(&billing, "plans/list", json!({})), "200");
    let page = metrics();
    let has_fault = |line: &&str| line.starts_with("quorate_unserved_total") && !line.contains(r#"fault="none""#);
    assert!(
        page.lines().filter(has_fault).all(|line| line.ends_with(" 0")) && page.contains("quorate_unserved"),
        "{page}"
    );

    let advice = until_ok("health names both callers", || async {
        assert_eq!(quorate(&cluster, cluster.pki(), "old", "check api alice").code, 4);
        assert_eq!(post(&client, "check", json!({ "policy": "gone", "key": "alice" })), "404");
        assert_eq!(post(&billing, "plans/list", json!({})), "200");
        let health = quorate(&cluster, cluster.pki(), "admin", "cluster health --production --json");
        let advice = health.json()["advice"].take();
        let lasting =
            metrics().lines().filter(|it| it.starts_with("quorate_unserved_lasting") && it.ends_with(" 1")).count();
        if advice[1].is_object() && lasting == 2 { Ok(advice) } else { Err(health.stdout) }
    })
    .await;
    assert_eq!([&advice[0]["code"], &advice[1]["code"]], ["caller_refused", "caller_error"], "{advice}");
    assert!(advice[1]["problem"].as_str().is_some_and(|text| text.contains("\"gone\"")), "{advice}");
    let health = quorate(&cluster, cluster.pki(), "admin", "cluster health");
    assert!(health.code == 0 && !health.stdout.contains("token:books"), "{health:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_that_its_running_peers_turn_away_is_not_ready() {
    let (mut cluster, other) = (Cluster::planned(3).with_tls().started(), Pki::new());
    healthy(&cluster.init(Some(1)).await).await;
    let (pki, port) = (cluster.pki(), three_ports());
    pki.trust(&[pki.authority(), other.authority()]);
    // The peers go back to the one CA, while the third node keeps a copy of both.
    std::fs::copy(pki.ca(), other.ca()).expect("the file can be copied");
    pki.trust(&[pki.authority()]);
    let flags = [other.node_flags(2), vec![format!("--metrics-listen=127.0.0.1:{port}")]].concat();
    cluster.restart_with_flags(2, &flags);
    let readiness = || curl(&["-w", " %{http_code}", &format!("http://127.0.0.1:{port}/readyz")]);
    until("the node names the refusal", async || readiness().contains("do not accept each other").then_some(())).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(readiness().ends_with(" 503"), "{}", readiness());

    (0..2).for_each(|peer| cluster.kill(peer));
    until("a node whose peers are down is ready", async || readiness().ends_with(" 200").then_some(())).await;
}
