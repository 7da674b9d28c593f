//! The memory of an idle node.

use std::fs;

use quorate_tests::harness::Cluster;
use quorate_tests::harness::operator::init_cluster;
use quorate_tests::wait::until;

/// The most anonymous memory that an idle node may have. The program's own pages are left out, because a debug build is
/// several times larger than a release build.
const IDLE_KIB: u64 = 20 << 10;

/// Returns a numeric field of the only node's `/proc/PID/status`.
fn status_field(cluster: &Cluster, name: &str) -> u64 {
    let pid = cluster.pid(0).expect("the node runs");
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("the status can be read");
    let value = status.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok());
    value.expect("the field exists")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
async fn idle_node_with_twelve_shards_uses_little_memory_also_after_a_restart() {
    let mut cluster = Cluster::start(1);
    init_cluster(cluster.endpoints(), Some(12)).await;
    assert_eq!(status_field(&cluster, "THP_enabled:"), 0);
    let resident = status_field(&cluster, "RssAnon:");
    assert!(resident < IDLE_KIB, "{resident} KiB");

    cluster.kill(0);
    cluster.restart(0);
    let has_restarted = || async { (cluster.log(0).matches("this node is a member").count() == 2).then_some(()) };
    until("the node has read its log", has_restarted).await;
    let resident = status_field(&cluster, "RssAnon:");
    assert!(resident < IDLE_KIB, "{resident} KiB after a restart");
}
