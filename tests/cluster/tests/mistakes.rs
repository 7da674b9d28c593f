//! What operators mix up breaks no cluster: endpoints of two, a node that gives another's address, one that was emptied while it ran, one that
//! was copied, one that comes back after its place was given up, one whose log nobody takes. Nor does root, who starts a service's node by
//! hand, break the machine.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown, lchown, symlink};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use quorate_client::admin::{Admin, NewCluster, NodeRemoval};
use quorate_client::{ErrorKind, NodeId};
use quorate_node::transport::{Newcomers as _, TonicNewcomers};
use quorate_tests::operator::{apply, found, yearly};
use quorate_tests::tool::run;
use quorate_tests::{Cluster, command, ordinary, until};
use rustix::process::{Pid, Signal, kill_process};

/// A cluster of so many first nodes; the others are only planned.
async fn made(nodes: usize, first: usize, name: &str) -> (Cluster, Admin) {
    let mut cluster = Cluster::planned(nodes);
    (0..first).for_each(|node| cluster.restart(node));
    let members = cluster.endpoints()[..first].to_vec();
    let admin = Admin::new(members.clone()).expect("addresses").deadline(Duration::from_secs(30));
    let new = NewCluster { nodes: members, name: Some(name.to_owned()), shards: Some(1), ..NewCluster::default() };
    until("the cluster is made", || async { admin.cluster_init(new.clone()).await.ok() }).await;
    (cluster, admin)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_looked_at_in_one_cluster_is_not_done_to_another() {
    let ((one, admin), (other, _)) = (made(1, 1, "one").await, made(1, 1, "other").await);
    let both = [one.endpoints(), other.endpoints()].concat().join(",");
    // Where the first takes long to answer, the other is looked at: what comes of it names this zone.
    let mut other = other.with_flags(&["--zone", "elsewhere"]);
    other.restart(0);
    until("the other says which it is", || async {
        let health = run("quorate", ["--endpoints", &other.endpoints()[0], "cluster", "health"]);
        health.stdout.contains("elsewhere").then_some(())
    })
    .await;
    // Only the first has a policy to ask its shards with, and a client begins with any endpoint.
    apply(&admin, &yearly("per-user", 1)).await;
    for _ in 0..8 {
        let health = run("quorate", ["--endpoints", &both, "cluster", "health", "--probe"]);
        assert_ne!(health.stdout.contains("ANSWER"), health.stdout.contains("elsewhere"), "{health:?}");
    }
    // Whoever drains a node asks the others first: here, one that has its number in another cluster.
    let told = run("quorate", ["--endpoints", &both, "node", "drain", "n1", "--force", "--yes"]);
    assert_eq!(told.code, 0, "{told:?}");
    let (mut drained, mut left) = if told.stderr.contains("cluster one:") { (one, other) } else { (other, one) };
    assert_eq!(drained.ended(0).await, Some(0), "{told:?}");
    assert!(left.runs(0), "{told:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_address_that_leads_to_another_cluster_is_told_as_such() {
    let (mut cluster, _) = made(3, 3, "one").await;
    (0..3).for_each(|node| cluster.kill(node));
    fs::remove_dir_all(cluster.data_directory(2)).expect("the directory is there");
    cluster.restart(2);
    let address = cluster.endpoints()[2].clone();
    found(vec![address.clone()], Some(1)).await;
    (0..2).for_each(|node| cluster.restart(node));
    let (others, problem) = (cluster.endpoints()[..2].join(","), format!("({address}): this is node "));
    until("the others say who is there, and what to do", || async {
        let health = run("quorate", ["--endpoints", &others, "cluster", "health"]).stdout;
        let what_to_do = health.lines().skip_while(|line| !line.contains(&problem)).nth(1);
        what_to_do.is_some_and(|text| text.contains("find out which of the two belongs there")).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_not_where_it_says_is_not_taken_in() {
    let (cluster, admin) = made(2, 1, "quorate").await;
    let directory = tempfile::tempdir().expect("a directory can be made");
    let endpoints = cluster.endpoints();
    let start = |advertise: &str| {
        let mut node = command("quorated");
        node.arg("--data-dir").arg(directory.path().join("n2"));
        node.args(["--listen", &endpoints[1], "--advertise", advertise, "--join", &endpoints[0]]);
        node
    };
    // Another's address: it ends at once.
    let told = start(&endpoints[0]).output().expect("quorated can be started");
    let text = String::from_utf8_lossy(&told.stderr);
    assert!(told.status.code() == Some(1) && text.contains("set `advertise`"), "{told:?}");

    // Nobody's: it may be a matter of time.
    let log = directory.path().join("log");
    let to = File::create(&log).expect("a file can be made");
    let mut node =
        start("127.0.0.1:1").stdout(to.try_clone().expect("a handle")).stderr(to).spawn().expect("it starts");
    until("it is told why", || async {
        fs::read_to_string(&log).is_ok_and(|log| log.contains("the cluster cannot reach the node")).then_some(())
    })
    .await;
    let status = admin.status().await.expect("the cluster answers");
    node.kill().and_then(|()| node.wait()).expect("it ends");
    assert_eq!(status.nodes.len(), 1, "{status:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_others_miss_makes_no_cluster_of_its_own() {
    let (mut cluster, admin) = made(3, 3, "quorate").await;
    // Under its feet: it ends by itself, and says what happened.
    fs::remove_dir_all(cluster.data_directory(2)).expect("the directory is there");
    assert_eq!(cluster.ended(2).await, Some(1));
    assert!(cluster.log(2).contains("was emptied while it ran"), "{}", cluster.log(2));
    cluster.restart(2);
    until("the others miss it", || async {
        let status = admin.status().await.ok()?;
        status.nodes.iter().any(|node| node.problem.contains("in no cluster")).then_some(())
    })
    .await;
    let new = NewCluster { nodes: cluster.endpoints()[2..].to_vec(), shards: Some(1), ..NewCluster::default() };
    let alone = Admin::new(cluster.endpoints()[2..].to_vec()).expect("an address");
    let refused = alone.cluster_init(new).await.expect_err("the others miss it");
    assert!(refused.kind() == ErrorKind::Conflict && refused.to_string().contains("--join"), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_log_nobody_takes_runs_and_stops_all_the_same() {
    let cluster = Cluster::planned(1);
    let endpoint = cluster.endpoints().remove(0);
    let full = File::options().write(true).open("/dev/full").expect("every Linux has one");
    let mut node = command("quorated");
    node.arg("--data-dir").arg(cluster.data_directory(0)).args(["--listen", &endpoint]);
    let mut node = node.stdout(Stdio::null()).stderr(full).spawn().expect("quorated can be started");
    until("it answers", || async { TonicNewcomers.identify(&endpoint).await.ok() }).await;
    kill_process(Pid::from_child(&node), Signal::TERM).expect("a running process takes signals");
    assert!(node.wait().expect("it ends").success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_data_directory_is_no_other_nodes_and_nobodys_without_its_record() {
    let (mut cluster, _) = made(2, 1, "quorate").await;
    assert!(cluster.stopped(0).await);
    let elsewhere = tempfile::tempdir().expect("a directory can be made");
    let (own, copy) = (cluster.data_directory(0), elsewhere.path().join("copy"));
    let copied = std::process::Command::new("cp").arg("-a").arg(&own).arg(&copy).status();
    assert!(copied.expect("cp is there").success());
    cluster.restart(0);
    let endpoints = cluster.endpoints();
    let refused = |directory: &Path, advertise: &str| {
        let directory = directory.to_str().expect("a path of letters");
        let told = run("quorated", ["--data-dir", directory, "--listen", &endpoints[1], "--advertise", advertise]);
        assert_eq!(told.code, 1, "{told:?}");
        told.stderr
    };

    // A copy beside the node that it is of: with an address of its own, and with the settings as they were.
    let told = refused(&copy, &endpoints[1]);
    assert!(told.contains("a copy of that node's data directory"), "{told}");
    let told = refused(&copy, &endpoints[0]);
    assert!(told.contains("another process runs as this node"), "{told}");
    assert!(cluster.runs(0));

    // Without the file that says whose it is.
    assert!(cluster.stopped(0).await);
    fs::remove_file(own.join("member")).expect("it is there");
    let told = refused(&own, &endpoints[0]);
    assert!(told.contains("\"member\"") && told.contains("log/"), "{told}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_was_removed_before_it_heard_of_the_cluster_is_told_so() {
    let (mut cluster, admin) = made(4, 3, "quorate").await;
    let members = cluster.endpoints()[..3].to_vec();
    cluster.join(3, &members);
    until("it has a place", || async { cluster.log(3).contains("this node is a member").then_some(()) }).await;
    cluster.kill(3);
    let removal = NodeRemoval { node: NodeId(4), ..NodeRemoval::default() };
    until("it is to go", || async { admin.node_remove(removal).await.ok() }).await;
    until("it has gone", || async { (admin.status().await.ok()?.nodes.len() == 3).then_some(()) }).await;
    cluster.join(3, &members);
    assert_eq!(cluster.ended(3).await, Some(3), "{}", cluster.log(3));
}

/// Fails unless all in a directory is that user's, and nobody else's to look into.
fn assert_kept_by(user: u32, directory: &Path) {
    for entry in fs::read_dir(directory).expect("it can be listed") {
        let entry = entry.expect("it can be listed");
        let found = entry.metadata().expect("nobody takes it away");
        assert_eq!((found.uid(), found.mode() & 0o077), (user, 0), "{}", entry.path().display());
        if found.is_dir() {
            assert_kept_by(user, &entry.path());
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_service_keeps_is_its_own_and_leads_root_nowhere() {
    let mut cluster = Cluster::planned(1);
    let (service, directory) = (cluster.give_directory(0), cluster.data_directory(0));
    // Of a time when anybody could open it.
    let lock = File::create(directory.join("LOCK")).expect("a file can be made");
    lock.set_permissions(Permissions::from_mode(0o644)).expect("it is this user's");
    fchown(&lock, Some(service), None).expect("root can give it away");
    cluster.restart(0);
    ordinary::made(&cluster, 1).await;
    assert!(cluster.stopped(0).await, "{}", cluster.log(0));
    assert_kept_by(service, &directory);

    if !rustix::process::geteuid().is_root() {
        return;
    }
    let elsewhere = tempfile::tempdir().expect("a directory can be made");
    for link in [directory.join("control"), directory] {
        fs::rename(&link, link.with_extension("old")).expect("it is there");
        symlink(elsewhere.path(), &link).expect("a link can be made");
        lchown(&link, Some(service), None).expect("root can give it away");
        cluster.restart(0);
        assert_eq!(cluster.ended(0).await, Some(1), "{}", cluster.log(0));
        assert_eq!(fs::read_dir(elsewhere.path()).expect("it is there").count(), 0, "that is root's");
    }
}
