//! Backup, restore and salvage on real processes: the restored cluster has every answered charge.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use quorate_client::Client;
use quorate_client::admin::Admin;
use quorate_tests::harness::health::{agree, spread};
use quorate_tests::harness::operator::{MANY_SHARDS, apply, init_cluster};
use quorate_tests::harness::tool::{ProgramOutput, end, run};
use quorate_tests::harness::{Cluster, command, signals};
use quorate_tests::wait::until;
use rustix::process::{Pid, Signal};

const LIMIT: u64 = 500;
const KEYS: usize = 60;
const POLICY: &str = "[[policy]]\nname = \"drip\"\nalgorithm = \"token_bucket\"\ncapacity = 500\nrefill = \"1/366d\"\n";
const TIMEOUT: Duration = Duration::from_secs(60);

fn keys() -> Vec<String> {
    (0..KEYS).map(|number| format!("key-{number}")).collect()
}

async fn cluster() -> (Cluster, Admin, Client) {
    let cluster = Cluster::start(3);
    let admin = init_cluster(cluster.endpoints(), Some(MANY_SHARDS)).await;
    apply(&admin, POLICY).await;
    let client = connect(&cluster).await;
    (cluster, admin, client)
}

pub(crate) async fn connect(cluster: &Cluster) -> Client {
    let builder = Client::builder().endpoints(cluster.endpoints()).connect_timeout(TIMEOUT).deadline(TIMEOUT);
    builder.connect().await.expect("the cluster can be reached")
}

pub(crate) fn quorate(cluster: &Cluster, arguments: &[&str]) -> ProgramOutput {
    let endpoints = cluster.endpoints().join(",");
    run("quorate", ["--endpoints", endpoints.as_str()].iter().chain(arguments))
}

/// Restores the backup `file` into a node's data directory, passing the file as a relative path.
fn restore(cluster: &Cluster, node: usize, file: &Path, token: &str) -> ProgramOutput {
    let endpoints = cluster.endpoints();
    let mut restore = command("quorated");
    restore.current_dir(file.parent().expect("the backup has a parent directory"));
    restore.arg("restore");
    match node {
        // The nodes agree however they got the backup.
        1 => restore.arg("-").stdin(std::fs::File::open(file).expect("the backup is readable")),
        _ => restore.arg(file.file_name().expect("the backup has a file name")),
    };
    restore.arg("--data-dir").arg(cluster.data_directory(node));
    restore.args(["--members", &endpoints.join(","), "--advertise", &endpoints[node], "--token", token]);
    end(&mut restore)
}

/// Restores the backup `file` into `nodes` nodes and starts them, with a zone setting that the backup does not have.
pub(crate) fn restored(nodes: usize, file: &Path) -> Cluster {
    restored_into(Cluster::planned(nodes), file)
}

fn restored_into(cluster: Cluster, file: &Path) -> Cluster {
    let cluster = cluster.with_flags(&["--zone", "north"]);
    for node in 0..cluster.len() {
        let service = cluster.give_directory(node);
        let ended = restore(&cluster, node, file, "the first");
        assert_eq!(ended.code, 0, "{ended:?}");
        let made =
            std::fs::metadata(cluster.data_directory(node).join("member")).expect("the restore wrote a member file");
        assert_eq!(made.uid(), service, "files restored by root must belong to the directory's owner");
    }
    let again = restore(&cluster, 0, file, "the first");
    assert!(again.code == 1 && again.stderr.contains("give an empty one"), "{again:?}");
    cluster.started()
}

/// Returns the units charged to each key, and asserts that each key is then granted exactly its remainder.
async fn used_up(cluster: &Cluster) -> BTreeMap<String, u64> {
    let client = connect(cluster).await;
    let mut used = BTreeMap::new();
    for key in keys() {
        let peeked = until("the shard decides", || async { client.peek("drip", key.as_str()).await.ok() }).await;
        used.insert(key.clone(), LIMIT - peeked.remaining);
        let rest = client.check("drip", key.as_str()).cost(peeked.remaining).await.expect("a decision");
        let more = client.check("drip", key.as_str()).await.expect("a decision");
        assert!(rest.allowed && !more.allowed, "{key} must be granted its remainder and no more");
    }
    client.close().await;
    used
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_taken_under_load_restores_into_new_clusters() {
    let (mut cluster, _admin, client) = cluster().await;
    let directory = tempfile::tempdir().expect("a directory can be made");
    let file = directory.path().join("cluster.backup");
    let path = file.to_str().expect("the path is UTF-8");
    // Per key: the number of charges sent, and the number answered.
    let counts: Arc<Vec<(AtomicU64, AtomicU64)>> = Arc::new((0..KEYS).map(|_| Default::default()).collect());
    let over = Arc::new(AtomicBool::new(false));
    let callers: Vec<_> = (0..4)
        .map(|_| {
            let (client, counts, over) = (client.clone(), Arc::clone(&counts), Arc::clone(&over));
            tokio::spawn(async move {
                while !over.load(Ordering::SeqCst) {
                    for (key, (asked, answered)) in keys().iter().zip(counts.iter()) {
                        if asked.fetch_add(1, Ordering::SeqCst) >= LIMIT - 50 {
                            asked.fetch_sub(1, Ordering::SeqCst);
                            tokio::time::sleep(Duration::from_millis(1)).await;
                            continue;
                        }
                        let decision = client.check("drip", key.as_str()).await.expect("a decision");
                        assert!(decision.allowed);
                        answered.fetch_add(1, Ordering::SeqCst);
                    }
                }
            })
        })
        .collect();
    let sum = |counts: &Vec<(AtomicU64, AtomicU64)>| counts.iter().map(|one| one.1.load(Ordering::SeqCst)).sum::<u64>();
    until("the load has made some charges", || async { (sum(&counts) > 20 * KEYS as u64).then_some(()) }).await;
    let before: Vec<u64> = counts.iter().map(|one| one.1.load(Ordering::SeqCst)).collect();
    let saved = quorate(&cluster, &["snapshot", "save", path]);
    assert_eq!(saved.code, 0, "{saved:?}");
    over.store(true, Ordering::SeqCst);
    for caller in callers {
        caller.await.expect("a caller ends");
    }
    let taken = quorate(&cluster, &["snapshot", "save", path]);
    assert!(taken.code == 1 && taken.stderr.contains("--force"), "{taken:?}");
    (0..3).for_each(|node| cluster.kill(node));

    let shown = run("quorate", ["snapshot", "inspect", path, "-o", "json"]);
    assert_eq!(shown.code, 0, "{shown:?}");
    assert_eq!(shown.json()["groups"].as_array().map(Vec::len), Some(13));
    assert_eq!(shown.json()["cluster_version"], 9);
    assert!(saved.stdout.contains("cluster version 9, which the quorated that restores it must support"), "{saved:?}");

    for nodes in [1, 3] {
        let mut other = restored_into(Cluster::planned(nodes).with_spread_leaders(), &file);
        let used = used_up(&other).await;
        for ((used, before), (asked, _)) in used_in_order(&used).zip(&before).zip(counts.iter()) {
            let asked = asked.load(Ordering::SeqCst);
            assert!((*before..=asked).contains(&used), "{nodes} nodes: {before} <= {used} <= {asked}");
        }
        // The restored cluster has a new ID, so clients of the old cluster cannot mistake it for theirs.
        let status = quorate(&other, &["cluster", "status", "-o", "json"]).json();
        assert_ne!(status["cluster_id"], shown.json()["cluster_id"]);
        if nodes == 3 {
            // Leaders must still spread evenly although the nodes' zones differ from those in the backup.
            let admin = Admin::new(other.endpoints()).expect("endpoints are addresses");
            spread(&admin, &other, &[0, 1, 2]).await;

            // A node that lost its directory must not be restored with another token while its peers are running.
            other.kill(2);
            let lost = other.data_directory(2);
            std::fs::remove_dir_all(&lost).expect("the data directory can be removed");
            let refused = restore(&other, 2, &file, "the second");
            assert!(
                refused.code == 1 && refused.stderr.contains("a node of another cluster runs there"),
                "{refused:?}"
            );
            assert!(!lost.exists(), "a refused restore must not create the directory");
        }
    }

    let twin = Cluster::planned(1);
    let mut bytes = std::fs::read(&file).expect("the file can be read");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    let damaged = directory.path().join("damaged.backup");
    std::fs::write(&damaged, bytes).expect("a file can be written");
    let refused = restore(&twin, 0, &damaged, "x");
    assert!(refused.code == 1 && refused.stderr.contains("corrupt"), "{refused:?}");
    assert!(!twin.data_directory(0).join("member").exists());
}

fn used_in_order(used: &BTreeMap<String, u64>) -> impl Iterator<Item = u64> {
    keys().into_iter().map(|key| used.get(&key).copied().unwrap_or_default()).collect::<Vec<_>>().into_iter()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn salvage_recovers_the_charges_of_one_surviving_node() {
    let (mut cluster, admin, client) = cluster().await;
    for (at, key) in keys().iter().enumerate() {
        let decision = client.check("drip", key.as_str()).cost(at as u64 + 1).await.expect("a decision");
        assert!(decision.allowed);
    }
    agree(&admin).await;
    client.close().await;

    cluster.kill(1);
    let directory = tempfile::tempdir().expect("a directory can be made");
    let file = directory.path().join("n2.backup");
    let data = cluster.data_directory(1).display().to_string();
    let salvage = || run("quorated", ["salvage", file.to_str().unwrap_or_default(), "--data-dir", &data, "--yes"]);
    let refused = salvage();
    assert!(refused.code == 1 && refused.stderr.contains("it is not lost"), "{refused:?}");
    assert!(!file.exists());

    // Without a quorum, `snapshot save` fails promptly and says why.
    cluster.kill(0);
    let unsaved = quorate(&cluster, &["--timeout", "2s", "snapshot", "save", file.to_str().unwrap_or_default()]);
    assert!(unsaved.code != 0 && unsaved.stderr.contains("not a quorum"), "{unsaved:?}");
    let files = || std::fs::read_dir(directory.path()).expect("the directory can be listed").count();
    assert_eq!(files(), 0, "a failed save must leave no file");

    // A save that is interrupted by SIGHUP leaves no file either. Only on Linux does the CLI handle that signal.
    let signal = if cfg!(target_os = "linux") { Signal::HUP } else { Signal::TERM };
    signals::reset_for_children(signal);
    let mut saving = command("quorate");
    saving.args(["--endpoints", &cluster.endpoints().join(","), "snapshot", "save"]).arg(&file);
    let mut saving = saving.stderr(Stdio::null()).spawn().expect("quorate can be started");
    until("the temporary file is created", || async { (files() > 0).then_some(()) }).await;
    rustix::process::kill_process(Pid::from_child(&saving), signal).expect("a running process takes signals");
    assert_eq!(saving.wait().expect("the CLI exits").code(), Some(1));
    assert_eq!(files(), 0, "an interrupted save must leave no file");

    (0..3).for_each(|node| cluster.kill(node));
    let unasked = run("quorated", ["salvage", file.to_str().unwrap_or_default(), "--data-dir", &data]);
    assert!(unasked.code == 1 && !file.exists(), "salvage must fail without confirmation: {unasked:?}");
    let salvaged = salvage();
    assert_eq!(salvaged.code, 0, "{salvaged:?}");
    let other = restored(1, &file);
    let used = used_up(&other).await;
    let expected: Vec<u64> = (1..=KEYS as u64).collect();
    assert_eq!(used_in_order(&used).collect::<Vec<_>>(), expected, "the salvaged charges must match exactly");

    // Salvage must leave the source node's data usable.
    cluster.restart(1);
    cluster.restart(2);
    let client = connect(&cluster).await;
    let peeked = until("the old cluster decides", || async { client.peek("drip", "key-9").await.ok() }).await;
    assert_eq!(peeked.remaining, LIMIT - 10);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policy_options_survive_a_backup_and_a_salvage() {
    let mut cluster = Cluster::start(1);
    let admin = init_cluster(cluster.endpoints(), Some(1)).await;
    let policy = format!("{POLICY}escrow = \"2.5%\"\nlease = 20\n");
    apply(&admin, &policy).await;

    let directory = tempfile::tempdir().expect("a directory can be made");
    let [saved, salvaged] = ["saved", "salvaged"].map(|name| directory.path().join(name));
    let ended = quorate(&cluster, &["snapshot", "save", saved.to_str().expect("the path is UTF-8")]);
    assert_eq!(ended.code, 0, "{ended:?}");
    cluster.kill(0);
    let data = cluster.data_directory(0);
    let ended = end(command("quorated").arg("salvage").arg(&salvaged).arg("--data-dir").arg(data).arg("--yes"));
    assert_eq!(ended.code, 0, "{ended:?}");

    for file in [saved, salvaged] {
        let other = restored(1, &file);
        let printed = until("the restored cluster lists its policies", || async {
            Some(quorate(&other, &["policy", "get"])).filter(|printed| printed.code == 0)
        })
        .await;
        assert_eq!(printed.stdout, policy, "{}", file.display());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_keeps_the_zones_or_asks_for_them() {
    let mut old = Cluster::planned(1).with_flags(&["--zone", "north"]).started();
    init_cluster(old.endpoints(), Some(1)).await;
    let directory = tempfile::tempdir().expect("a directory can be made");
    let file = directory.path().join("cluster.backup");
    let saved = quorate(&old, &["snapshot", "save", file.to_str().expect("the path is UTF-8")]);
    assert_eq!(saved.code, 0, "{saved:?}");

    let new = Cluster::planned(1);
    new.give_directory(0);
    let moved = restore(&new, 0, &file, "at another address");
    assert!(moved.code == 2 && moved.stderr.contains("each member's zone with --zones"), "{moved:?}");

    old.kill(0);
    std::fs::remove_dir_all(old.data_directory(0)).expect("the data directory can be wiped");
    old.give_directory(0);
    let ended = restore(&old, 0, &file, "at the same address");
    assert_eq!(ended.code, 0, "{ended:?}");
    old.restart(0);
    let admin = old.admin();
    let status = until("the restored node answers", || async { admin.status().await.ok() }).await;
    assert_eq!(status.nodes[0].zone, "north");
}
