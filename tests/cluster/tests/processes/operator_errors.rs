//! Operator mistakes must not damage a cluster: mixed endpoints of two clusters, a wrong advertised address, a wiped or
//! copied data directory, the return of a removed node, and unwritable log output. Starting a service's node as root
//! must not damage the machine.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown, lchown, symlink};
use std::path::Path;
use std::process::Stdio;

use quorate_client::admin::{Admin, AuditQuery, NewCluster, NodeRemoval, NodeStatus, UnreachableCause};
use quorate_client::{ErrorKind, NodeId};
use quorate_node::internals::transport::{JoinTransport as _, TonicJoinTransport};
use quorate_tests::harness::health::agree;
use quorate_tests::harness::operator::{apply, init_as, init_cluster, yearly};
use quorate_tests::harness::tool::run;
use quorate_tests::harness::{Cluster, command};
use quorate_tests::load::canary;
use quorate_tests::wait::until;
use rustix::process::{Pid, Signal, kill_process};

/// Initializes a cluster of the `first` of `nodes` nodes. The other nodes are not started.
async fn made(nodes: usize, first: usize, name: &str) -> (Cluster, Admin) {
    let mut cluster = Cluster::planned(nodes).with_flags(&["--auto-split=false"]);
    (0..first).for_each(|node| cluster.restart(node));
    let members = cluster.endpoints()[..first].to_vec();
    let new = NewCluster { nodes: members, name: Some(name.to_owned()), shards: Some(1), ..NewCluster::default() };
    (cluster, init_as(new).await)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cli_acts_on_the_cluster_that_it_inspected() {
    let ((one, admin), (other, _)) = (made(1, 1, "one").await, made(1, 1, "other").await);
    let both = [one.endpoints(), other.endpoints()].concat().join(",");
    // Either cluster may answer first. This zone name makes the second one recognizable in the output.
    let mut other = other.with_flags(&["--zone", "elsewhere"]);
    other.restart(0);
    until("the second cluster reports its zone", || async {
        let health = run("quorate", ["--endpoints", &other.endpoints()[0], "cluster", "health"]);
        health.stdout.contains("elsewhere").then_some(())
    })
    .await;
    // Only the first cluster has a policy to probe with, so probe results must never appear with the second one's
    // status.
    apply(&admin, &yearly("per-user", 1)).await;
    for _ in 0..8 {
        let health = run("quorate", ["--endpoints", &both, "cluster", "health", "--probe"]);
        assert_ne!(health.stdout.contains("RESPONSE"), health.stdout.contains("elsewhere"), "{health:?}");
    }
    // `node drain` prefers to ask other nodes; here the other endpoint is node 1 of a different cluster.
    let result = run("quorate", ["--endpoints", &both, "node", "drain", "n1", "--force", "--yes"]);
    assert_eq!(result.code, 0, "{result:?}");
    let (mut drained, mut left) = if result.stderr.contains("cluster one:") { (one, other) } else { (other, one) };
    assert_eq!(drained.ended(0).await, Some(0), "{result:?}");
    assert!(left.runs(0), "{result:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_reports_an_address_that_leads_to_another_cluster() {
    let (mut cluster, _) = made(3, 3, "one").await;
    (0..3).for_each(|node| cluster.kill(node));
    fs::remove_dir_all(cluster.data_directory(2)).expect("the data directory can be removed");
    cluster.restart(2);
    let address = cluster.endpoints()[2].clone();
    init_cluster(vec![address.clone()], Some(1)).await;
    (0..2).for_each(|node| cluster.restart(node));
    let (others, problem) = (cluster.endpoints()[..2].join(","), format!("({address}): this is node "));
    until("health names the other node and gives the remedy", || async {
        let health = run("quorate", ["--endpoints", &others, "cluster", "health"]).stdout;
        let what_to_do = health.lines().skip_while(|line| !line.contains(&problem)).nth(1);
        what_to_do.is_some_and(|text| text.contains("find out which node should have this address")).then_some(())
    })
    .await;
    let admin = Admin::new([others]).expect("the endpoints are valid");
    until("the status has the code of the problem", || async {
        let status = admin.status().await.ok()?;
        status.nodes.iter().any(|node| node.unreachable_cause == Some(UnreachableCause::WrongNode)).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_a_wrong_advertised_address_cannot_join() {
    let (cluster, admin) = made(2, 1, "quorate").await;
    let directory = tempfile::tempdir().expect("a directory can be made");
    let endpoints = cluster.endpoints();
    let start = |advertise: &str| {
        let mut node = command("quorated");
        node.arg("--data-dir").arg(directory.path().join("n2"));
        node.args(["--listen", &endpoints[1], "--advertise", advertise, "--join", &endpoints[0]]);
        node
    };
    // A node that advertises another member's address exits at once.
    let result = start(&endpoints[0]).output().expect("quorated can be started");
    let text = String::from_utf8_lossy(&result.stderr);
    assert!(result.status.code() == Some(1) && text.contains("set `advertise`"), "{result:?}");

    // A node that advertises an unreachable address keeps retrying, since the address may come up later.
    let log = directory.path().join("log");
    let to = File::create(&log).expect("a file can be made");
    let mut node = start("127.0.0.1:1")
        .stdout(to.try_clone().expect("the file handle can be cloned"))
        .stderr(to)
        .spawn()
        .expect("quorated can be started");
    until("the node logs why it cannot join", || async {
        fs::read_to_string(&log).is_ok_and(|log| log.contains("the cluster cannot reach the node")).then_some(())
    })
    .await;
    let status = admin.status().await.expect("the cluster answers");
    node.kill().and_then(|()| node.wait()).expect("the node can be killed");
    assert_eq!(status.nodes.len(), 1, "{status:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wiped_member_refuses_to_start_a_second_cluster() {
    let (mut cluster, admin) = made(3, 3, "quorate").await;
    // A node that is still applying the first entries would fail on a write instead.
    until("the initialization is audited", || async { admin.audit(AuditQuery::default()).await.ok()?.pop() }).await;
    agree(&admin).await;
    // A node whose data directory is deleted while it runs exits and says why.
    fs::remove_dir_all(cluster.data_directory(2)).expect("the data directory can be removed");
    assert_eq!(cluster.ended(2).await, Some(1));
    assert!(cluster.log(2).contains("was emptied while it ran"), "{}", cluster.log(2));
    cluster.restart(2);
    until("the status reports the wiped node", || async {
        let status = admin.status().await.ok()?;
        // Released tools match the text, and current ones the cause.
        let is_wiped = |node: &NodeStatus| {
            node.problem.contains("in no cluster") && node.unreachable_cause == Some(UnreachableCause::DataLost)
        };
        status.nodes.iter().any(is_wiped).then_some(())
    })
    .await;
    let new = NewCluster { nodes: cluster.endpoints()[2..].to_vec(), shards: Some(1), ..NewCluster::default() };
    let without_quorate_env = Admin::new(cluster.endpoints()[2..].to_vec()).expect("an address");
    let refused = without_quorate_env
        .cluster_init(new)
        .await
        .expect_err("init must fail while another cluster lists this address");
    assert!(refused.kind() == ErrorKind::Conflict && refused.to_string().contains("--join"), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /dev/full")]
async fn node_runs_and_stops_although_stderr_is_unwritable() {
    let cluster = Cluster::planned(1);
    let endpoint = cluster.endpoints().remove(0);
    let full = File::options().write(true).open("/dev/full").expect("/dev/full can be opened");
    let mut node = command("quorated");
    node.arg("--data-dir").arg(cluster.data_directory(0)).args(["--listen", &endpoint]);
    let mut node = node.stdout(Stdio::null()).stderr(full).spawn().expect("quorated can be started");
    until("the node answers", || async { TonicJoinTransport.identify(&endpoint).await.ok() }).await;
    kill_process(Pid::from_child(&node), Signal::TERM).expect("a running process takes signals");
    assert!(node.wait().expect("the node exits").success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copied_or_unidentified_data_directory_is_refused() {
    let (mut cluster, _) = made(2, 1, "quorate").await;
    assert!(cluster.stopped(0).await);
    let elsewhere = tempfile::tempdir().expect("a directory can be made");
    let (own, copy) = (cluster.data_directory(0), elsewhere.path().join("copy"));
    let copied = std::process::Command::new("cp").arg("-a").arg(&own).arg(&copy).status();
    assert!(copied.expect("cp can be run").success());
    cluster.restart(0);
    let endpoints = cluster.endpoints();
    let refused = |directory: &Path, advertise: &str| {
        let directory = directory.to_str().expect("the path is UTF-8");
        let result = run("quorated", ["--data-dir", directory, "--listen", &endpoints[1], "--advertise", advertise]);
        assert_eq!(result.code, 1, "{result:?}");
        result.stderr
    };

    // Start the copy while the original runs: first with its own address, then with the original's.
    let result = refused(&copy, &endpoints[1]);
    assert!(result.contains("a copy of that node's data directory"), "{result}");
    let result = refused(&copy, &endpoints[0]);
    assert!(result.contains("another process runs as this node"), "{result}");
    assert!(cluster.runs(0));

    // Start the original without its member file.
    assert!(cluster.stopped(0).await);
    fs::remove_file(own.join("member")).expect("the member file can be removed");
    let result = refused(&own, &endpoints[0]);
    assert!(result.contains("\"member\"") && result.contains("log/"), "{result}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_removed_right_after_joining_learns_of_its_removal() {
    let (mut cluster, admin) = made(4, 3, "quorate").await;
    let members = cluster.endpoints()[..3].to_vec();
    cluster.join(3, &members);
    until("the node has joined", || async { cluster.log(3).contains("this node is a member").then_some(()) }).await;
    cluster.kill(3);
    let removal = NodeRemoval { node: NodeId(4), ..NodeRemoval::default() };
    until("the removal is accepted", || async { admin.node_remove(removal).await.ok() }).await;
    until("the node has left the cluster", || async { (admin.status().await.ok()?.nodes.len() == 3).then_some(()) })
        .await;
    cluster.join(3, &members);
    assert_eq!(cluster.ended(3).await, Some(3), "{}", cluster.log(3));
}

/// Asserts that everything under `directory` is owned by `user` and inaccessible to group and others.
fn assert_kept_by(user: u32, directory: &Path) {
    for entry in fs::read_dir(directory).expect("the directory can be listed") {
        let entry = entry.expect("the directory can be listed");
        let found = entry.metadata().expect("the entry's metadata can be read");
        assert_eq!((found.uid(), found.mode() & 0o077), (user, 0), "{}", entry.path().display());
        if found.is_dir() {
            assert_kept_by(user, &entry.path());
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_started_as_root_runs_as_the_directory_owner_and_follows_no_symlink() {
    let mut cluster = Cluster::planned(1);
    let (service, directory) = (cluster.give_directory(0), cluster.data_directory(0));
    // A lock file with permissions that are too wide; the node must tighten them.
    let lock = File::create(directory.join("LOCK")).expect("a file can be made");
    lock.set_permissions(Permissions::from_mode(0o644)).expect("the permissions can be set");
    fchown(&lock, Some(service), None).expect("the owner can be set");
    cluster.restart(0);
    canary::init_for_canary(&cluster, 1).await;
    assert!(cluster.stopped(0).await, "{}", cluster.log(0));
    assert_kept_by(service, &directory);

    if !rustix::process::geteuid().is_root() {
        return;
    }
    let elsewhere = tempfile::tempdir().expect("a directory can be made");
    for link in [directory.join("control"), directory] {
        fs::rename(&link, link.with_extension("old")).expect("the directory can be renamed");
        symlink(elsewhere.path(), &link).expect("a link can be made");
        lchown(&link, Some(service), None).expect("the owner can be set");
        cluster.restart(0);
        assert_eq!(cluster.ended(0).await, Some(1), "{}", cluster.log(0));
        assert_eq!(
            fs::read_dir(elsewhere.path()).expect("the directory can be listed").count(),
            0,
            "the node wrote into a directory of root"
        );
    }
}
