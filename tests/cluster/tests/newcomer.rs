//! What the README promises to someone who has just cloned this: one command, a cluster, and the example.

use std::fs::{self, Permissions};
use std::net::TcpListener;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use quorate_tests::binaries::binary;
use quorate_tests::cluster::service_user;
use quorate_tests::dev::{Dev, three_ports};
use quorate_tests::operator::yearly;
use quorate_tests::tool::{end, run};
use quorate_tests::{command, until};
use rustix::process::{Pid, Signal};

/// Pids whose command line names this directory.
fn processes_in(directory: &Path) -> Vec<i32> {
    let needle = directory.to_string_lossy().into_owned();
    let entries = fs::read_dir("/proc").expect("/proc is there").flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    pids.filter(|pid| {
        fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| String::from_utf8_lossy(&line).contains(&needle))
    })
    .collect()
}

/// Copies the program into that directory.
fn copied_into(directory: &Path) -> PathBuf {
    let program = directory.join("quorated");
    let copied = Command::new("cp").arg("-p").arg(binary("quorated")).arg(&program).status();
    assert!(copied.expect("cp is there").success());
    program
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_command_gives_a_cluster_that_goes_on_where_it_was() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let port = three_ports();
    let mut dev = Dev::start(directory.path(), port);
    dev.answers().await;

    // What time gives back would say how fast this machine is.
    let file = directory.path().join("year.toml");
    fs::write(&file, yearly("year", 100)).expect("a file can be written");
    let applied = dev.quorate(&["policy", "apply", "-f", file.to_str().expect("a path of letters")]);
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
    assert!(code.is_some_and(|code| code != 0), "a taken port is refused; it printed: {}", again.printed());
    assert_eq!(again.printed().lines().count(), 1, "in one line: {}", again.printed());

    dev.signal(Signal::INT);
    assert_eq!(dev.wait(), Some(0), "Ctrl-C stops it cleanly; it printed: {}", dev.printed());
    assert!(processes_in(directory.path()).is_empty(), "no node outlives it");

    let dev = Dev::start(directory.path(), port);
    dev.answers().await;
    let seen = dev.quorate(&["peek", "year", "alice", "-o", "json"]);
    assert_eq!(seen.json()["limits"][0]["remaining"], 93, "what was charged is remembered: {seen:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_come_back_and_end_with_their_parent() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    chown(directory.path(), Some(service_user()), None).expect("root can give it away");
    // The program lies where the directory's owner does not get, and is built anew while it runs.
    let built = tempfile::tempdir().expect("a temporary directory");
    let program = copied_into(built.path());
    let mut dev = Dev::start_from(&program, directory.path(), three_ports());
    dev.answers().await;
    fs::remove_file(&program).expect("it is there");

    let parent = dev.pid().as_raw_pid();
    let children = || processes_in(directory.path()).into_iter().filter(|pid| *pid != parent).collect::<Vec<_>>();
    let before = children();
    assert_eq!(before.len(), 3, "three nodes: {before:?}");
    let name = |pid: &i32| fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    assert!(before.iter().all(|pid| name(pid) == "quorated\n"), "killall knows them");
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
fn who_is_root_in_a_container_alone_begins_where_anybody_may() {
    let shared = tempfile::tempdir().expect("a temporary directory");
    fs::set_permissions(shared.path(), Permissions::from_mode(0o1777)).expect("it is this user's");
    // So it has no more to do than to make its directory.
    let port = three_ports();
    let _taken = TcpListener::bind(("127.0.0.1", port)).expect("the port is free");
    let mut dev = Command::new("unshare");
    // Not everybody may get to where it was built.
    dev.env_clear().uid(service_user()).arg("--map-root-user").arg(copied_into(shared.path()));
    dev.args(["dev", "--port", &port.to_string(), "--data-dir"]).arg(shared.path().join("data"));
    let told = end(&mut dev);
    // Some systems let only root have users of his own.
    let may_not = told.stderr.starts_with("unshare: ") && !told.stderr.contains("failed to execute");
    assert!(told.stderr.contains("is taken") || may_not, "{told:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_killed_while_the_cluster_is_made_is_waited_for() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let dev = Dev::start(directory.path(), three_ports());
    // The one that is asked to make it; at whatever moment of the making this finds it.
    let first = directory.path().join("data/n1");
    for _ in 0..2 {
        let pid = until("the first node runs", || async { processes_in(&first).first().copied() }).await;
        let victim = Pid::from_raw(pid).expect("a pid is not 0");
        rustix::process::kill_process(victim, Signal::KILL).expect("a child can be killed");
        until("it is gone", || async { (!processes_in(&first).contains(&pid)).then_some(()) }).await;
    }
    dev.answers().await;
    let status = dev.quorate(&["policy", "ls", "-o", "json"]);
    assert!(status.stdout.contains("per-user"), "{status:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_others_go_on_without_a_damaged_node_which_can_come_back_as_a_new_one() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let port = three_ports();
    let data = |node: &str| directory.path().join("data").join(node);
    let damage = |node: &str| fs::write(data(node).join("member"), "rotten").expect("a file can be written");
    let mut dev = Dev::start(directory.path(), port);
    until("the cluster is made", || async { dev.printed().contains("A Quorate cluster runs").then_some(()) }).await;
    dev.signal(Signal::INT);
    assert_eq!(dev.wait(), Some(0), "{}", dev.printed());

    damage("n1");
    let mut dev = Dev::start(directory.path(), port);
    dev.answers().await;
    let address = format!("127.0.0.1:{port}");
    until("it works, and says what is wrong and what to do", || async {
        let printed = dev.printed();
        let is_told = printed.contains("node n1 ended with code 1: the file \"member\"");
        let goes_on = printed.contains("A Quorate cluster runs; it goes on");
        (is_told && goes_on && printed.contains(&format!("node remove {address}`"))).then_some(())
    })
    .await;
    // It is tried again, and may just have begun its log.
    until("its directory is gone", || async { fs::remove_dir_all(data("n1")).ok() }).await;
    let removed = dev.quorate(&["node", "remove", &address, "--yes"]);
    assert_eq!(removed.code, 0, "a new node has taken over all that it held: {removed:?}");

    dev.signal(Signal::INT);
    assert_eq!(dev.wait(), Some(0), "{}", dev.printed());
    damage("n2");
    damage("n3");
    let mut dev = Dev::start(directory.path(), port);
    assert_eq!(dev.wait(), Some(1), "{}", dev.printed());
    assert!(dev.printed().contains("too few nodes are left: node n2 ended"), "{}", dev.printed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_example_in_the_readme_runs() {
    let root = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."));
    let readme = fs::read_to_string(root.join("README.md")).expect("there is a README");
    let example = fs::read_to_string(root.join("crates/client/examples/quickstart.rs")).expect("there is an example");
    let block = readme
        .split("```rust\n")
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
async fn the_tool_tells_outcomes_by_its_exit_code() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let dev = Dev::start(directory.path(), three_ports());
    dev.answers().await;

    let file = directory.path().join("two.toml");
    fs::write(&file, yearly("two", 2) + "max_cost = 5\n").expect("a file can be written");
    let file = file.to_str().expect("a path of letters");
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
        (&["cluster", "status"], 0),
    ];
    for (arguments, code) in cases {
        let ended = dev.quorate(arguments);
        assert_eq!(ended.code, *code, "quorate {}: {ended:?}", arguments.join(" "));
    }

    // Without a policy no shard can be asked; how the cluster is, is told all the same.
    let listed = dev.quorate(&["policy", "ls", "-o", "json"]).json();
    let policies = listed["policies"].as_array().expect("a list of policies");
    let names = policies.iter().map(|policy| policy["name"].as_str().expect("a policy has a name"));
    let removed = dev.quorate(&["policy", "rm", "--yes"].into_iter().chain(names).collect::<Vec<_>>());
    assert_eq!(removed.code, 0, "{removed:?}");
    until("a healthy cluster without a policy is told as such", || async {
        let health = dev.quorate(&["cluster", "health", "--probe"]);
        (health.code == 1 && health.stdout.starts_with("healthy\n")).then_some(())
    })
    .await;

    let nobody = run("quorate", ["--endpoints", "127.0.0.1:1", "--timeout", "1s", "check", "per-user", "k"]);
    assert_eq!(nobody.code, 3, "{nobody:?}");
}
