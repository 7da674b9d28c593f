//! Unattended backups on real processes: the schedule, rotation, the metric, and what a restore says about its gap.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use quorate_tests::harness::operator::{apply, yearly};
use quorate_tests::harness::{Cluster, command};
use quorate_tests::wait::until;
use rustix::process::{Pid, Signal, kill_process};

use crate::backup::{connect, quorate, restored};
use crate::metrics::{planned, scrape};

fn backups(directory: &Path) -> BTreeSet<PathBuf> {
    let paths = std::fs::read_dir(directory).expect("a directory").map(|entry| entry.expect("an entry").path());
    paths.filter(|path| path.extension().is_some_and(|extension| extension == "backup")).collect()
}

fn succeed(cluster: &Cluster, arguments: &[&str]) -> (String, String) {
    let ended = quorate(cluster, arguments);
    assert_eq!(ended.code, 0, "{ended:?}");
    (ended.stdout, ended.stderr)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rotation_keeps_the_backups_of_a_lost_cluster() {
    let directory = tempfile::tempdir().expect("a directory can be made");
    let path = directory.path().to_str().expect("the path is UTF-8");
    let (lost, empty) = (Cluster::start(1), Cluster::start(1));
    let [good, useless] = [1, 2].map(|day| format!("{path}/quorate-2020010{day}T000000Z.backup"));
    for (cluster, file) in [(&lost, &good), (&empty, &useless)] {
        cluster.init(Some(1)).await;
        succeed(cluster, &["snapshot", "save", file]);
    }
    let (_, said) = succeed(&empty, &["snapshot", "save", "--keep", "1", path]);
    assert!(Path::new(&good).exists() && !Path::new(&useless).exists(), "{said}");
    assert!(said.contains("of another cluster were kept"), "{said}");
    assert_eq!(backups(directory.path()).len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn schedule_rotates_backups_and_sets_the_metric() {
    let (cluster, metrics) = planned();
    let cluster = cluster.started();
    cluster.init(Some(1)).await;
    let last_backup = || async {
        let text = scrape(metrics).await?;
        text.lines().find_map(|line| line.strip_prefix("quorate_last_backup_timestamp_seconds ")?.parse::<f64>().ok())
    };
    assert_eq!(until("the metric exists", last_backup).await, 0.0);
    let (_, said) = succeed(&cluster, &["token", "create", "nightly", "--role", "backup"]);
    assert!(said.contains("protects nothing"), "{said}");

    let started = std::time::UNIX_EPOCH.elapsed().expect("the clock is set").as_secs() as f64;
    let directory = tempfile::tempdir().expect("a directory can be made");
    let mut schedule = command("quorate");
    schedule.args(["--endpoints", &cluster.endpoints()[0], "snapshot", "save", "--keep=1", "--every=1s"]);
    let mut schedule = schedule.arg(directory.path()).stdout(Stdio::null()).spawn().expect("the CLI starts");
    let first = until("a backup is saved", || async { backups(directory.path()).pop_first() }).await;
    until("the next one replaces it", || async { (!first.exists()).then_some(()) }).await;
    until("the metric has its time", || async { last_backup().await.filter(|time| *time >= started) }).await;
    kill_process(Pid::from_child(&schedule), Signal::TERM).expect("the CLI still runs");
    assert!(schedule.wait().expect("the CLI ends").success());
    assert!(!backups(directory.path()).is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_is_audited_and_marks_usage_as_incomplete() {
    let cluster = Cluster::start(1);
    apply(&cluster.init(Some(1)).await, &(yearly("api", 1_000) + "record_usage = true\n")).await;
    assert!(connect(&cluster).await.check("api", "acme").cost(100).await.expect("a decision").allowed);
    let usage = ["--output", "json", "usage", "ls", "api"];
    let is_incomplete = |json: &str| json.replace(' ', "").contains("\"incomplete\":true");
    assert!(!is_incomplete(&succeed(&cluster, &usage).0));
    let directory = tempfile::tempdir().expect("a directory can be made");
    let file = directory.path().join("cluster.backup");
    succeed(&cluster, &["snapshot", "save", file.to_str().expect("the path is UTF-8")]);
    drop(cluster);

    let cluster = restored(1, &file);
    let listed = until("usage is listed", || async { Some(quorate(&cluster, &usage)).filter(|it| it.code == 0) }).await;
    assert!(is_incomplete(&listed.stdout) && listed.stderr.contains("restore"), "{listed:?}");
    let is_audited = || async { quorate(&cluster, &["audit"]).stdout.contains("cluster.restore").then_some(()) };
    until("the restore is audited", is_audited).await;
}
