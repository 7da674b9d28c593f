//! Reads through a node that has lost its majority keep their output and exit code, and warn that they may be stale.

use quorate_tests::harness::Cluster;
use quorate_tests::harness::operator::{apply, yearly};
use quorate_tests::harness::tool::run;
use quorate_tests::wait::until;

const WARNING: &str = "may lack recent changes";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_without_a_majority_answers_with_a_warning() {
    let mut cluster = Cluster::start(3);
    let admin = cluster.init(Some(1)).await;
    apply(&admin, &yearly("api", 5)).await;
    let endpoints = cluster.endpoints();
    let cli =
        |node: usize, line: &str| run("quorate", ["--endpoints", &endpoints[node]].into_iter().chain(line.split(' ')));
    assert_eq!(cli(0, "override set api alice --limit 77").code, 0);
    let status = cli(0, "cluster status --json").json();
    let leader = status["shards"][0]["leader"].as_u64().unwrap() as usize - 1;
    let reads = ["explain alice", "override ls", "check missing alice"];
    let before = reads.map(|line| cli(leader, line));
    assert!(before.iter().all(|read| !read.stderr.contains(WARNING)), "{before:?}");

    let [first, second] = [1, 2].map(|offset| (leader + offset) % 3);
    cluster.kill(first);
    let refused = cli(leader, &format!("node drain n{}", leader + 1));
    assert!(refused.stderr.contains(&format!("`--force` (down, lagging or stopping: n{})", first + 1)), "{refused:?}");

    cluster.kill(second);
    until("the leader lease has ended", || async { cli(leader, "override ls").stderr.contains(WARNING).then_some(()) })
        .await;
    for (line, before) in reads.into_iter().zip(before) {
        let after = cli(leader, line);
        assert!(after.stderr.contains(WARNING), "{after:?}");
        assert_eq!((after.code, after.stdout.contains("77")), (before.code, before.code == 0), "{after:?}");
    }
}
