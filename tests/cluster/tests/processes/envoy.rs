//! Envoy's rate limit service on a real cluster: the policies that it creates, its reservations, and its hashed keys.

use std::fs;
use std::io::Write as _;
use std::time::Duration;

use futures::future::join_all;
use quorate_client::{Client, OnUnavailable};
use quorate_gateway::envoy::proto::{
    Code, Entry, RateLimitDescriptor, RateLimitRequest, RateLimitResponse, RateLimitService as _,
};
use quorate_gateway::envoy::{Rls, Settings};
use quorate_tests::harness::operator::{apply, init_cluster, yearly};
use quorate_tests::harness::tool::{end, run};
use quorate_tests::harness::{Cluster, command};
use quorate_tests::wait::until;

const RULES: &str = "domain: d
descriptors:
  - {key: user, rate_limit: {unit: year, requests_per_unit: 2}}
  - {key: chat, rate_limit: {policy: tokens, key_from: chat, reserve: {cost: 200}}}
  - {key: batch, rate_limit: {policy: tokens, key_from: batch, leave: 30%, reserve: {cost: 200, ttl: 10m}}}";
const EDITED: &str = r#"
[[policy]]
name = "envoy/day"
algorithm = "fixed_window"
limit = 1
window = "1d"
caller_limit = true
on_unavailable = "fail_open"

# As release 0.7.0 created it.
[[policy]]
name = "envoy/hour"
algorithm = "fixed_window"
limit = 4_294_967_295
window = "1h"
caller_limit = true
escrow = "2%"
description = "Counters of quorate-gateway for Envoy"
"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateways_that_start_together_create_only_the_missing_policies() {
    let cluster = Cluster::start(3);
    let admin = init_cluster(cluster.endpoints(), Some(2)).await;
    apply(&admin, &(yearly("tokens", 1_000) + EDITED)).await;
    let before = admin.policies().list().await.expect("a node answers").version();

    let (root, mut settings) = (tempfile::tempdir().unwrap(), Settings::default());
    settings.runtime_root = root.path().into();
    fs::create_dir(settings.directory()).unwrap();
    fs::write(settings.directory().join("d.yaml"), RULES).unwrap();
    let mut gateways = Vec::new();
    for _ in 0..3 {
        let builder = Client::builder().endpoints(cluster.endpoints()).deadline(Duration::from_secs(60));
        let limits = builder.clone().limits().unwrap();
        let client = builder.connect().await.expect("the cluster can be reached");
        gateways.push(Rls::new(settings.clone(), client).unwrap().with_limits(limits));
    }
    assert!(!gateways.iter().any(Rls::is_ready));
    for gateway in &gateways {
        tokio::spawn(gateway.clone().run(admin.clone()));
    }
    until("every gateway is ready", || async { gateways.iter().all(Rls::is_ready).then_some(()) }).await;

    let after = admin.policies().list().await.expect("a node answers");
    assert_eq!((after.version().0, after.as_slice().len()), (before.0 + 1, 10));
    let (edited, _) = admin.policies().get("envoy/day").await.expect("the policy exists");
    assert_eq!(edited.on_unavailable, OnUnavailable::FailOpen);
    assert_eq!(after.named("envoy/hour").expect("the policy exists").escrow, None);

    for (gateway, expected) in gateways.iter().zip([Code::Ok, Code::Ok, Code::OverLimit]) {
        assert_eq!(ask(gateway, &[("user", "ann")], None).await.overall_code(), expected);
    }
    estimates_are_held_until_any_gateway_settles_them(&gateways).await;
}

/// Sends one descriptor for each entry.
async fn ask(gateway: &Rls, entries: &[(&str, &str)], hits_addend: Option<u64>) -> RateLimitResponse {
    let descriptor = |&(key, value): &(&str, &str)| RateLimitDescriptor {
        entries: vec![Entry { key: key.into(), value: value.into() }],
        hits_addend,
        ..Default::default()
    };
    let request =
        RateLimitRequest { domain: "d".into(), descriptors: entries.iter().map(descriptor).collect(), hits_addend: 0 };
    gateway.should_rate_limit(tonic::Request::new(request)).await.expect("it is decided").into_inner()
}

async fn estimates_are_held_until_any_gateway_settles_them(gateways: &[Rls]) {
    let token = |response: RateLimitResponse| match response.dynamic_metadata?.fields.remove("reservation")?.kind? {
        prost_types::value::Kind::StringValue(token) => Some(token),
        other => panic!("{other:?}"),
    };
    let admitted = async |priority| -> Vec<String> {
        let entries = [(priority, "acme")];
        let responses = join_all(gateways.iter().cycle().take(20).map(|gateway| ask(gateway, &entries, None))).await;
        responses.into_iter().filter_map(token).collect()
    };
    let remaining = async || ask(&gateways[0], &[("chat", "acme")], Some(0)).await.statuses[0].limit_remaining;

    let denied = ask(&gateways[0], &[("chat", "acme"), ("user", "ann")], None).await;
    assert_eq!((denied.overall_code(), token(denied)), (Code::OverLimit, None));
    until("the estimate of a denied request is refunded", || async { (remaining().await == 1_000).then_some(()) })
        .await;

    let (batch, chat) = (admitted("batch").await, admitted("chat").await);
    assert_eq!((batch.len(), chat.len(), remaining().await), (3, 2, 0));
    for gateway in gateways {
        for (token, count) in [(&batch[0], Some(50)), (&batch[1], None), (&chat[0], Some(230))] {
            assert_eq!(ask(gateway, &[("quorate_reservation", token)], count).await.overall_code(), Code::Ok);
        }
        assert_eq!(remaining().await, 120, "a repeated settlement changes nothing");
    }
}

#[tokio::test]
async fn tool_finds_a_hashed_key_from_its_plain_text() {
    let cluster = Cluster::start(1);
    let admin = init_cluster(cluster.endpoints(), Some(1)).await;
    apply(&admin, &yearly("api", 5)).await;
    let tool = |line: &str| run("quorate", line.split(' ').chain(["--endpoints", &cluster.endpoints()[0], "--json"]));
    let hash = "ba7816bf8f01cfea414140de5dae2223";
    let descriptor = format!("d|route=a|key={hash}");
    // The rule had the plain key before it hashed that.
    for key in ["d|route=a|key=abc", &descriptor, hash] {
        assert_eq!(tool(&format!("check api {key}")).code, 0);
    }
    for (typed, found) in [("abc", hash), ("d|route=a|key=abc", &descriptor), ("other", "other")] {
        assert_eq!(tool(&format!("explain {typed}")).json()["key"], found);
        let output = tool(&format!("override set api {typed} --limit 9"));
        assert_eq!((output.code, output.stderr.contains("the hashed form")), (0, typed != found), "{output:?}");
    }
    assert!(!tool("override ls").stdout.contains("abc"));
    assert!(tool("audit --key abc").stdout.contains(hash));
    let unused = tool("block api d|route=a|key=unused 1h");
    assert!(unused.code == 2 && unused.stderr.contains("--not-secret"), "{unused:?}");
    let unused = tool("explain d|route=a|key=unused");
    assert!(unused.stderr.contains("active keys like it look hashed"), "{unused:?}");

    let mut secret = tempfile::NamedTempFile::new().unwrap();
    secret.write_all(b"abc\r\n").unwrap();
    assert_eq!(end(command("quorate").args(["keys", "hash"]).stdin(secret.reopen().unwrap())).stdout.trim(), hash);
}

#[tokio::test]
async fn health_names_an_override_on_a_plain_secret_and_the_command_that_moves_it() {
    let cluster = Cluster::start(1);
    let admin = init_cluster(cluster.endpoints(), Some(1)).await;
    apply(&admin, &yearly("envoy/year", 5)).await;
    let tool = |line: &str| run("quorate", line.split(' ').chain(["--endpoints", &cluster.endpoints()[0]]));
    let hashed = "d|api_key=ba7816bf8f01cfea414140de5dae2223";
    for refused in ["override set envoy/year d|api_key=abc --limit 0", "block envoy/year d|api_key=abc 1h"].map(tool) {
        assert!(refused.code == 2 && refused.stderr.contains(hashed) && !refused.stderr.contains("abc"), "{refused:?}");
    }
    assert!(admin.override_list(None).await.expect("a node answers").is_empty());
    assert_eq!(tool("override set envoy/year d|api_key=abc --limit 0 --reason leaked --not-secret").code, 0);
    let health = until("the advice", || async { Some(tool("cluster health")).filter(|health| health.code == 0) }).await;
    assert!(health.stdout.contains(&format!("`quorate override hash envoy/year '{hashed}'`")), "{health:?}");
    assert!(!health.stdout.contains("abc"), "{health:?}");

    assert_eq!(tool(&format!("override hash envoy/year {hashed}")).code, 0);
    assert_eq!(admin.override_list(None).await.expect("a node answers").len(), 2);
    assert!(tool("cluster health").stdout.contains("--remove-plain"));
    assert_eq!(tool(&format!("override hash envoy/year {hashed} --remove-plain")).code, 0);
    let moved = admin.override_list(None).await.expect("a node answers");
    let moved = Vec::from_iter(moved.iter().map(|one| (&*one.value.key, one.value.limit, &*one.value.reason)));
    assert_eq!(moved, [(hashed, Some(0), "leaked")]);
    assert!(!tool("cluster health").stdout.contains("override"));
}
