//! The policies that Envoy's rate limit service creates in a real cluster.

use std::fs;
use std::time::Duration;

use quorate_client::{Client, OnUnavailable};
use quorate_gateway::envoy::proto::{Code, Entry, RateLimitDescriptor, RateLimitRequest, RateLimitService as _};
use quorate_gateway::envoy::{Rls, Settings};
use quorate_tests::harness::Cluster;
use quorate_tests::harness::operator::{apply, init_cluster, yearly};
use quorate_tests::wait::until;

const RULES: &str = "domain: d\ndescriptors: [{key: user, rate_limit: {unit: year, requests_per_unit: 2}}]";
const EDITED: &str = r#"
[[policy]]
name = "envoy/day"
algorithm = "fixed_window"
limit = 1
window = "1d"
caller_limit = true
on_unavailable = "fail_open"
"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateways_that_start_together_create_only_the_missing_policies() {
    let cluster = Cluster::start(3);
    let admin = init_cluster(cluster.endpoints(), Some(2)).await;
    apply(&admin, &(yearly("other", 1) + EDITED)).await;
    let before = admin.policies().list().await.expect("a node answers").version();

    let (root, mut settings) = (tempfile::tempdir().unwrap(), Settings::default());
    settings.runtime_root = root.path().into();
    fs::create_dir(settings.directory()).unwrap();
    fs::write(settings.directory().join("d.yaml"), RULES).unwrap();
    let mut gateways = Vec::new();
    for _ in 0..3 {
        let client = Client::builder().endpoints(cluster.endpoints()).deadline(Duration::from_secs(60)).connect().await;
        gateways.push(Rls::new(settings.clone(), client.expect("the cluster can be reached")).unwrap());
    }
    assert!(!gateways.iter().any(Rls::is_ready));
    for gateway in &gateways {
        tokio::spawn(gateway.clone().run(admin.clone()));
    }
    until("every gateway is ready", || async { gateways.iter().all(Rls::is_ready).then_some(()) }).await;

    let after = admin.policies().list().await.expect("a node answers");
    assert_eq!((after.version().0, after.as_slice().len()), (before.0 + 1, 9));
    let (edited, _) = admin.policies().get("envoy/day").await.expect("the policy exists");
    assert_eq!(edited.on_unavailable, OnUnavailable::FailOpen);

    let entries = vec![Entry { key: "user".into(), value: "ann".into() }];
    let descriptors = vec![RateLimitDescriptor { entries, ..Default::default() }];
    let request = RateLimitRequest { domain: "d".into(), descriptors, hits_addend: 0 };
    for (gateway, expected) in gateways.iter().zip([Code::Ok, Code::Ok, Code::OverLimit]) {
        let response = gateway.should_rate_limit(tonic::Request::new(request.clone())).await.expect("it is decided");
        assert_eq!(response.get_ref().overall_code(), expected);
    }
}
