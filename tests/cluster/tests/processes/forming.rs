//! Real nodes that form a cluster from their settings and heal it, and the commands that service managers and
//! packages use.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use quorate_client::Client;
use quorate_client::admin::AuditQuery;
use quorate_core::NodeId;
use quorate_node::internals::transport::JoinTransport as _;
use quorate_node::internals::transport::TonicJoinTransport;
use quorate_proto::v1;
use quorate_tests::harness::health::{healthy, member};
use quorate_tests::harness::operator::{apply, yearly};
use quorate_tests::harness::ports::three_ports;
use quorate_tests::harness::tool::{ProgramOutput, end, run};
use quorate_tests::harness::{Cluster, command};
use quorate_tests::wait::{until, until_ok};
use rustix::process::{Pid, Signal, kill_process};
use tokio::net::UnixDatagram;

const DEADLINE: Duration = Duration::from_secs(30);

/// Waits until `quorated healthcheck` exits with `code` and prints `text`.
async fn until_healthcheck(probes: &str, code: i32, text: &str) {
    until_ok(text, || async {
        let output = end(command("quorated").arg("healthcheck").env("QUORATE_METRICS_LISTEN", probes));
        let is_expected = output.code == code && (output.stdout.contains(text) || output.stderr.contains(text));
        if is_expected { Ok(()) } else { Err(format!("{output:?}")) }
    })
    .await;
}

#[tokio::test]
async fn secure_nodes_form_a_cluster_and_one_replaces_itself_after_losing_its_data() {
    let planned = Cluster::planned(3).with_tls();
    let members = planned.endpoints().join(",");
    let mut cluster = planned.with_flags(&["--initial-members", &members]);
    let probes = format!("127.0.0.1:{}", three_ports());
    let flags = |rejoin: bool| [format!("--metrics-listen={probes}"), format!("--rejoin={rejoin}")];
    cluster.restart_with_flags(2, &flags(false));
    until_healthcheck(&probes, 1, "not ready: waiting for 2 nodes to answer").await;
    assert_eq!(run("quorated", ["healthcheck", "--live", "--metrics-listen", &probes]).code, 0);
    cluster.restart(1);
    cluster.restart(0);
    until_healthcheck(&probes, 0, "ok").await;

    let admin = cluster.admin();
    healthy(&admin).await;
    apply(&admin, &yearly("once", 1)).await;
    let builder = Client::builder().endpoints(cluster.endpoints()).tls(cluster.pki().tls("admin", "admin"));
    let builder = builder.remember_denials(Duration::ZERO).connect_timeout(DEADLINE).deadline(DEADLINE);
    let client = builder.connect().await.unwrap();
    assert!(client.check("once", "alice").await.unwrap().allowed);

    let former = member(&admin, &cluster, 2).await;
    cluster.kill(2);
    fs::remove_dir_all(cluster.data_directory(2)).unwrap();
    cluster.restart_with_flags(2, &flags(false));
    until_healthcheck(&probes, 1, &format!("quorate node remove {former}")).await;
    cluster.restart_with_flags(2, &flags(true));
    until_healthcheck(&probes, 0, "ok").await;
    assert_eq!(member(&admin, &cluster, 2).await, NodeId(4));

    // The new node must count toward every majority by the time it is ready.
    cluster.kill(0);
    assert!(!client.check("once", "alice").await.unwrap().allowed);
    let log = until("the audit log is read", || async { admin.audit(AuditQuery::default()).await.ok() }).await;
    let of = |action: &str| -> Vec<_> {
        let entries = log.iter().filter(|entry| entry.action == action);
        entries.map(|entry| (entry.principal.clone(), entry.target.clone())).collect()
    };
    assert_eq!(of("cluster.init"), [("initial_members".to_owned(), "quorate".to_owned())]);
    assert_eq!(of("node.replace"), [("cert:n3".to_owned(), former.to_string())]);
}

#[tokio::test]
async fn announced_member_must_answer_before_a_cluster_is_founded() {
    let planned = Cluster::planned(3);
    let [waiting, late, announced] = <[String; 3]>::try_from(planned.endpoints()).unwrap();
    let mut cluster = planned.with_flags(&["--initial-members", &format!("{waiting},{late}")]);
    let probes = format!("127.0.0.1:{}", three_ports());
    cluster.restart_with_flags(0, &[format!("--metrics-listen={probes}")]);
    until_healthcheck(&probes, 1, "waiting for 1 node to answer").await;
    let announcement = v1::Announcement { cluster_id: vec![7; 16].into(), members: vec![announced.clone()] };
    TonicJoinTransport.announce(&waiting, announcement).await;
    cluster.restart(1);
    let reason = format!("waiting for 1 node to answer; no cluster is founded until all of them do ({announced}");
    until_healthcheck(&probes, 1, &reason).await;
}

#[tokio::test]
async fn waiting_node_tells_the_service_manager_that_it_started_and_why_it_waits() {
    let (directory, port) = (tempfile::tempdir().unwrap(), three_ports());
    let (socket_path, config) = (directory.path().join("notify"), directory.path().join("node.toml"));
    let socket = UnixDatagram::bind(&socket_path).unwrap();
    let settings = format!(
        "data_dir = {:?}\nlisten = '127.0.0.1:{port}'\ninitial_members = '127.0.0.1:{port},{}'\n\
         [metrics]\nlisten = '127.0.0.1:{}'\n",
        directory.path().join("data"),
        port + 1,
        port + 2
    );
    fs::write(&config, settings).unwrap();
    let mut node = command("quorated");
    node.env("QUORATE_CONFIG", &config).env("NOTIFY_SOCKET", &socket_path).env("QUORATE_LOGGING_LEVEL", "error");
    let mut node = tokio::process::Command::from(node).kill_on_drop(true).spawn().unwrap();
    let mut received = String::new();
    let mut expect = async |text: &str| {
        while !received.contains(text) {
            let mut message = [0; 4096];
            let length = tokio::time::timeout(DEADLINE, socket.recv(&mut message)).await.expect(text).unwrap();
            received += &String::from_utf8_lossy(&message[..length]);
        }
    };
    expect("READY=1\n").await;
    expect("STATUS=waiting for 1 node to answer").await;
    let healthcheck = || end(command("quorated").arg("healthcheck").env("QUORATE_CONFIG", &config));
    let ProgramOutput { code, stderr, .. } = healthcheck();
    assert!(code == 1 && stderr.contains("not ready: waiting for 1 node"), "{stderr}");
    kill_process(Pid::from_raw(node.id().unwrap() as i32).unwrap(), Signal::TERM).unwrap();
    expect("STOPPING=1\n").await;
    assert!(node.wait().await.unwrap().success());
    for (output, cause) in [(healthcheck(), "no response"), (run("quorated", ["healthcheck"]), "is not set")] {
        assert!(output.code == 1 && output.stderr.contains(cause), "{output:?}");
    }
}

#[test]
fn completions_and_manual_pages_cover_the_settings() {
    assert!(run("quorated", ["completions", "bash"]).stdout.contains("--initial-members"));
    let directory = tempfile::tempdir().unwrap();
    let pages = directory.path().join("man1");
    assert_eq!(end(command("quorated").arg("man").arg(&pages)).code, 0);
    let page = fs::read_to_string(pages.join("quorated.1")).unwrap();
    assert!(page.contains(r"\-\-initial\-members") && page.contains("QUORATE_CONFIG"), "{page}");
    let mode = fs::metadata(pages.join("quorated-healthcheck.1")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o644);
}
