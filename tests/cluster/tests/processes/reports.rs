//! Figures that are summed over all nodes: false-positive reports and the number of live clients.

use std::time::Duration;

use quorate_client::{Client, Decision, ErrorKind};
use quorate_tests::harness::Cluster;
use quorate_tests::harness::operator::{apply, init_cluster, yearly};
use quorate_tests::harness::tool::run;
use quorate_tests::wait::until;

async fn denial(client: &Client, key: &str) -> Decision {
    until("the key is denied", || async { client.check("yearly", key).await.ok().filter(|decision| !decision.allowed) })
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn false_positive_reports_are_summed_over_nodes() {
    let cluster = Cluster::start(3);
    let admin = init_cluster(cluster.endpoints(), Some(6)).await;
    apply(&admin, &["yearly", "idle"].map(|name| yearly(name, 1)).concat()).await;
    let builder = Client::builder().endpoints(cluster.endpoints()).deadline(Duration::from_secs(60));
    let client = builder.connect().await.expect("the cluster can be reached");

    // Use keys on all shards, so that the reports go to several leaders.
    for key in 0..12 {
        let denied = denial(&client, &format!("key{key}")).await;
        client.report_false_positive(&denied, "a test\n\u{1b}[31mwith escapes").await.expect("the report is accepted");
    }
    let from_all = async || admin.policies().reports().await.ok().filter(|reports| reports.unheard.is_empty());
    let reports = until("every node reports", from_all).await;
    assert_eq!(reports.false_positives.into_iter().collect::<Vec<_>>(), [("yearly".to_owned(), 12)]);

    let denied = denial(&client, "last").await;
    admin.policies().remove(["yearly"]).await.expect("the policy is removed");
    let refusal = async || client.report_false_positive(&denied, "").await.err();
    let gone = until("a report for the removed policy fails", refusal).await;
    assert_eq!(gone.kind(), ErrorKind::Invalid);
    assert!(admin.policies().reports().await.expect("a node answers").false_positives.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tool_reports_a_false_positive_with_its_key_and_note() {
    let cluster = Cluster::start_with(1, &["--logging-level", "info,key_text=debug"]);
    let admin = init_cluster(cluster.endpoints(), Some(1)).await;
    apply(&admin, &yearly("yearly", 1)).await;
    let endpoints = cluster.endpoints().join(",");
    let report = |policy, note: &str| {
        run("quorate", ["--endpoints", &endpoints, "false-positive", policy, "ann", "--note", note])
    };

    let (unknown, long) = (report("yearli", ""), report("yearly", &"n".repeat(513)));
    assert!(unknown.code == 6 && unknown.stderr.contains("no policy is named \"yearli\""), "{unknown:?}");
    assert!(long.code == 2 && long.stderr.contains("the note has 513 bytes; the maximum is 512"), "{long:?}");
    let counted = report("yearly", "case\n4711");
    assert_eq!(counted.code, 0, "{counted:?}");
    let reports = admin.policies().reports().await.expect("the node answers");
    assert_eq!(Vec::from_iter(reports.false_positives), [("yearly".to_owned(), 1)]);
    let is_logged = || async { cluster.log(0).contains(r#"note=key="ann" case\n4711"#).then_some(()) };
    until("the node logs the key and the note", is_logged).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_clients_are_counted() {
    let cluster = Cluster::start(3);
    init_cluster(cluster.endpoints(), None).await;
    let mut clients = Vec::new();
    for _ in 0..8 {
        let connected = Client::builder().endpoints(cluster.endpoints()).connect().await;
        clients.push(connected.expect("the cluster can be reached"));
    }
    // The clients send no checks, so no shard has a session for them.
    for client in &clients {
        until("every client sees all 8 clients", || async { (client.topology().live_clients == 8).then_some(()) })
            .await;
    }
    clients.truncate(3);
    let rest = &clients[0];
    until("dropped clients are no longer counted", || async { (rest.topology().live_clients == 3).then_some(()) })
        .await;
}
