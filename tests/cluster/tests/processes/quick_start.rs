//! The quick start: `quorated dev`, the CLI and the Rust example.

use std::fs::{self, Permissions};
use std::net::TcpListener;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use quorate_tests::harness::binaries::binary;
use quorate_tests::harness::cluster::service_user;
use quorate_tests::harness::command;
use quorate_tests::harness::dev::Dev;
use quorate_tests::harness::operator::yearly;
use quorate_tests::harness::ports::three_ports;
use quorate_tests::harness::tool::{end, run};
use quorate_tests::wait::until;
use rustix::process::{Pid, Signal};

/// Returns the IDs of the processes whose command line mentions `directory`.
fn processes_in(directory: &Path) -> Vec<i32> {
    let needle = directory.to_string_lossy().into_owned();
    let entries = fs::read_dir("/proc").expect("/proc is there").flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    pids.filter(|pid| {
        fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| String::from_utf8_lossy(&line).contains(&needle))
    })
    .collect()
}

/// Copies `quorated` into `directory` and returns the copy's path.
fn copied_into(directory: &Path) -> PathBuf {
    let program = directory.join("quorated");
    let copied = Command::new("cp").arg("-p").arg(binary("quorated")).arg(&program).status();
    assert!(copied.expect("cp can be run").success());
    program
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dev_starts_a_cluster_and_keeps_its_data_across_restarts() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let port = three_ports();
    let mut dev = Dev::start(directory.path(), port);
    dev.answers().await;

    let starter = dev.quorate(&["policy", "get", "per-user", "-o", "json"]);
    assert_eq!(starter.json()["policies"][0]["escrow"], "5%", "{starter:?}");

    // Use a yearly window, because a refilling policy would make the result depend on the machine's speed.
    let file = directory.path().join("year.toml");
    fs::write(&file, yearly("year", 100)).expect("a file can be written");
    let applied = dev.quorate(&["policy", "apply", "-f", file.to_str().expect("the path is UTF-8")]);
    assert_eq!(applied.code, 0, "{applied:?}");
    let log = dev.quorate(&["policy", "log", "-o", "json"]);
    assert_eq!(log.json()["changes"][0]["added"][0], "year", "{log:?}");
    until("every shard decides", || async {
        let health = dev.quorate(&["cluster", "health", "--probe", "-o", "json"]);
        (health.code == 0 && health.json()["probes"][0]["answered_in_us"].is_u64()).then_some(())
    })
    .await;
    let spent = dev.quorate(&["check", "year", "alice", "--cost", "7", "-o", "json"]);
    assert_eq!(spent.code, 0, "{spent:?}");
    assert_eq!(spent.json()["limits"][0]["remaining"], 93, "{spent:?}");

    let again = Dev::start(&directory.path().join("other"), port);
    let mut again = again;
    let code = again.wait();
    assert!(code.is_some_and(|code| code != 0), "dev must fail on a port in use; it printed: {}", again.printed());
    assert_eq!(again.printed().lines().count(), 1, "the error must be one line: {}", again.printed());

    dev.signal(Signal::INT);
    assert_eq!(dev.wait(), Some(0), "Ctrl-C stops it cleanly; it printed: {}", dev.printed());
    if cfg!(target_os = "linux") {
        assert!(processes_in(directory.path()).is_empty(), "no node may outlive dev");
    }

    let dev = Dev::start(directory.path(), port);
    dev.answers().await;
    let seen = dev.quorate(&["peek", "year", "alice", "-o", "json"]);
    assert_eq!(seen.json()["limits"][0]["remaining"], 93, "the charge must survive the restart: {seen:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dev_keeps_its_record_of_denials_across_restarts() {
    let (directory, port) = (tempfile::tempdir().expect("a temporary directory"), three_ports());
    let is_recorded = || {
        let log = |node| fs::read_to_string(directory.path().join(format!("data/n{node}/quorated.log")));
        (1..=3).any(|node| log(node).expect("the node has a log").contains(r#"policy="login" key="alice""#))
    };
    let mut dev = Dev::start_with_denied_keys(directory.path(), port);
    dev.answers().await;
    until("the denial is logged", || async {
        dev.quorate(&["check", "login", "alice", "--cost", "5"]);
        is_recorded().then_some(())
    })
    .await;
    dev.signal(Signal::INT);
    assert_eq!(dev.wait(), Some(0), "{}", dev.printed());

    let dev = Dev::start_with_denied_keys(directory.path(), port);
    dev.answers().await;
    assert!(is_recorded());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
async fn dev_restarts_killed_nodes_and_nodes_exit_with_it() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    chown(directory.path(), Some(service_user()), None).expect("the owner can be set");
    // Restarts must work although the data directory's owner cannot reach the executable, and although the executable
    // is deleted (as a rebuild would) while dev runs.
    let built = tempfile::tempdir().expect("a temporary directory");
    let program = copied_into(built.path());
    let mut dev = Dev::start_from(&program, directory.path(), three_ports());
    dev.answers().await;
    fs::remove_file(&program).expect("the executable can be removed");

    let parent = dev.pid().as_raw_pid();
    let children = || processes_in(directory.path()).into_iter().filter(|pid| *pid != parent).collect::<Vec<_>>();
    let before = children();
    assert_eq!(before.len(), 3, "three nodes: {before:?}");
    let name = |pid: &i32| fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    assert!(before.iter().all(|pid| name(pid) == "quorated\n"), "the nodes must keep the process name `quorated`");
    let victim = Pid::from_raw(before[0]).expect("a pid is not 0");
    rustix::process::kill_process(victim, Signal::KILL).expect("a child can be killed");
    until("the killed node is started again", || async {
        let now = children();
        (now.len() == 3 && !now.contains(&before[0])).then_some(())
    })
    .await;
    dev.answers().await;

    dev.signal(Signal::KILL);
    dev.wait();
    until("the nodes end with their parent", || async { processes_in(directory.path()).is_empty().then_some(()) })
        .await;
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs user namespaces")]
fn dev_runs_as_root_of_a_user_namespace_in_a_world_writable_directory() {
    let shared = tempfile::tempdir().expect("a temporary directory");
    fs::set_permissions(shared.path(), Permissions::from_mode(0o1777)).expect("the permissions can be set");
    // Occupy the port, so that dev exits right after it has created its directory.
    let port = three_ports();
    let _taken = TcpListener::bind(("127.0.0.1", port)).expect("the port is free");
    let mut dev = Command::new("unshare");
    // Run a copy, since the service user may not be able to reach the build directory.
    dev.env_clear().uid(service_user()).arg("--map-root-user").arg(copied_into(shared.path()));
    dev.args(["dev", "--port", &port.to_string(), "--data-dir"]).arg(shared.path().join("data"));
    let result = end(&mut dev);
    // Some systems do not let unprivileged users create user namespaces.
    let may_not = result.stderr.starts_with("unshare: ") && !result.stderr.contains("failed to execute");
    assert!(result.stderr.contains("is taken") || may_not, "{result:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
async fn dev_survives_a_node_killed_during_initialization() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let dev = Dev::start(directory.path(), three_ports());
    // Kill the node that receives the init call, at an arbitrary stage of initialization.
    let first = directory.path().join("data/n1");
    for _ in 0..2 {
        let pid = until("the first node runs", || async { processes_in(&first).first().copied() }).await;
        let victim = Pid::from_raw(pid).expect("a pid is not 0");
        rustix::process::kill_process(victim, Signal::KILL).expect("a child can be killed");
        until("the node has exited", || async { (!processes_in(&first).contains(&pid)).then_some(()) }).await;
    }
    dev.answers().await;
    let status = dev.quorate(&["policy", "ls", "-o", "json"]);
    assert!(status.stdout.contains("per-user"), "{status:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dev_continues_without_a_corrupt_node_and_can_replace_it() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let port = three_ports();
    let data = |node: &str| directory.path().join("data").join(node);
    let damage = |node: &str| fs::write(data(node).join("member"), "rotten").expect("a file can be written");
    let mut dev = Dev::start(directory.path(), port);
    until("the cluster is initialized", || async {
        dev.printed().contains("A Quorate cluster is running").then_some(())
    })
    .await;
    dev.signal(Signal::INT);
    assert_eq!(dev.wait(), Some(0), "{}", dev.printed());

    damage("n1");
    let mut dev = Dev::start(directory.path(), port);
    dev.answers().await;
    let address = format!("127.0.0.1:{port}");
    until("dev runs, names the corrupt node and gives the remedy", || async {
        let printed = dev.printed();
        let names_node = printed.contains("node n1 ended with code 1: the file \"member\"");
        let resumed = printed.contains("A Quorate cluster is running; resumed");
        (names_node && resumed && printed.contains(&format!("node remove {address}`"))).then_some(())
    })
    .await;
    // Dev keeps restarting the node, which may create files while the directory is removed; so retry.
    until("the node's directory is removed", || async { fs::remove_dir_all(data("n1")).ok() }).await;
    let removed = dev.quorate(&["node", "remove", &address, "--yes"]);
    assert_eq!(removed.code, 0, "a replacement node must take over the replicas: {removed:?}");

    dev.signal(Signal::INT);
    assert_eq!(dev.wait(), Some(0), "{}", dev.printed());
    damage("n2");
    damage("n3");
    let mut dev = Dev::start(directory.path(), port);
    assert_eq!(dev.wait(), Some(1), "{}", dev.printed());
    assert!(dev.printed().contains("too few nodes are left: node n2 ended"), "{}", dev.printed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_readme_example_runs() {
    let root = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."));
    let readme = fs::read_to_string(root.join("crates/client/README.md")).expect("there is a README");
    let example = fs::read_to_string(root.join("crates/client/examples/quickstart.rs")).expect("there is an example");
    let block = readme
        .split("```rust,no_run\n")
        .nth(1)
        .and_then(|rest| rest.split("```").next())
        .expect("the README has a Rust block");
    assert!(example.ends_with(block), "the README shows crates/client/examples/quickstart.rs as it is");

    let directory = tempfile::tempdir().expect("a temporary directory");
    let dev = Dev::start(directory.path(), three_ports());
    dev.answers().await;
    let mut quickstart = command("quickstart");
    let ran = quickstart.env("QUORATE_ENDPOINTS", dev.endpoints()).output().expect("the example can be run");
    let printed = String::from_utf8_lossy(&ran.stdout);
    assert!(ran.status.success(), "{}", String::from_utf8_lossy(&ran.stderr));
    assert_eq!(printed.trim(), "go ahead; 197 of 200 left");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cli_exit_codes_match_outcomes() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let dev = Dev::start(directory.path(), three_ports());
    dev.answers().await;

    let file = directory.path().join("two.toml");
    fs::write(&file, yearly("two", 2) + "max_cost = 5\n").expect("a file can be written");
    let file = file.to_str().expect("the path is UTF-8");
    let cases: &[(&[&str], i32)] = &[
        (&["policy", "apply", "-f", file], 0),
        (&["check", "two", "k", "--cost", "2"], 0),
        (&["check", "two", "k"], 8),
        (&["peek", "two", "k"], 8),
        (&["reset", "two", "k"], 0),
        (&["check", "two", "k"], 0),
        (&["check", "two", "k", "--cost", "6"], 1),
        (&["shard", "move", "1", "--from", "n1", "--to", "1"], 2),
        (&["check", "no-such-policy", "k"], 6),
        (&["policy", "get", "no-such-policy"], 6),
        (&["policy", "rm", "two"], 2),
        (&["policy", "rm", "two", "--yes"], 0),
        (&["check", "two", "k"], 6),
        (&["check", "two"], 2),
        (&["cluster", "init", "--nodes", "127.0.0.1:1"], 7),
    ];
    for (arguments, code) in cases {
        let ended = dev.quorate(arguments);
        assert_eq!(ended.code, *code, "quorate {}: {ended:?}", arguments.join(" "));
    }
    until("the status is healthy", async || (dev.quorate(&["cluster", "status"]).code == 0).then_some(())).await;

    // Without a policy the shards cannot be probed, but the cluster's health is still reported.
    let listed = dev.quorate(&["policy", "ls", "-o", "json"]).json();
    let policies = listed["policies"].as_array().expect("a list of policies");
    let names = policies.iter().map(|policy| policy["name"].as_str().expect("a policy has a name"));
    let removed = dev.quorate(&["policy", "rm", "--yes"].into_iter().chain(names).collect::<Vec<_>>());
    assert_eq!(removed.code, 0, "{removed:?}");
    until("a healthy cluster without a policy is reported as healthy", || async {
        let health = dev.quorate(&["cluster", "health", "--probe"]);
        (health.code == 0 && health.stdout.starts_with("healthy\n")).then_some(())
    })
    .await;

    let unreachable = run("quorate", ["--endpoints", "127.0.0.1:1", "--timeout", "1s", "check", "per-user", "k"]);
    assert_eq!(unreachable.code, 3, "{unreachable:?}");
}
