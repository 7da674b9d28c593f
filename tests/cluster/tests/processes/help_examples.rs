//! Runs the examples in the CLI's help through a shell, apart from those that change the nodes.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use quorate_tests::harness::binaries::binary;
use quorate_tests::harness::dev::Dev;
use quorate_tests::harness::operator::yearly;
use quorate_tests::harness::ports::three_ports;
use quorate_tests::harness::tool::{ProgramOutput, end, run};
use quorate_tests::wait::until;

/// The commands, in an order in which each finds what it needs.
const COMMANDS: &str = "check,peek,reserve,settle,refund,permit,adjust,explain,block,unblock,false-positive,reset,\
    override set,override ls,override rm,erase,keys top,top,policy validate,policy diff,policy apply,policy ls,\
    policy get,policy log,policy rollback,plan sync,plan assign,plan import,plan members,usage ls,usage get,credits add,\
    credits void,credits get,credits export,credits reconcile,cluster status,cluster health,node info,snapshot save,\
    snapshot inspect,cert init,cert node,cert client,token create,token revoke,audit,bench,debug bundle,context set,\
    context use";

/// The policies of the manual's recipes that `quorated dev` lacks.
const RECIPES: &str = r#"
[[policy]]
name = "exports"
algorithm = "concurrency"
limit = 1
ttl = "1m"

[[policy]]
name = "monthly"
algorithm = "fixed_window"
limit = 1000
calendar = "month"
record_usage = true
credits = true

[[plan]]
name = "free"
limits.monthly = { limit = 1000 }

[[plan]]
name = "pro"
limits.monthly = { limit = 100000 }
"#;

fn shell(dev: &Dev, directory: &Path, script: &str) -> ProgramOutput {
    let programs = binary("quorate").with_file_name("");
    let path = format!("{}:{}", programs.display(), std::env::var("PATH").unwrap_or_default());
    let mut shell = Command::new("sh");
    shell.args(["-c", script]).current_dir(directory).env_clear().env("PATH", path).env("HOME", directory);
    end(shell.env("QUORATE_ENDPOINTS", dev.endpoints()).env("QUORATE_TIMEOUT", "60s"))
}

/// Returns `example` with a real handle, and with a real server in place of the reader's service.
fn completed(dev: &Dev, example: &str) -> String {
    if example.contains("HANDLE") {
        let reserved = dev.quorate(&["reserve", "per-user", "bob", "--cost", "20", "-o", "json"]);
        return example.replace("HANDLE", &reserved.json()["handle"].to_string());
    }
    let banner = dev.printed();
    let http_api = banner.split_once("/v1/check").and_then(|(before, _)| before.rsplit_once("http://"));
    let (_, address) = http_api.expect("the banner shows the HTTP API");
    example.replace("127.0.0.1:3000/items", &format!("{address}/openapi.json --checks 20"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn examples_in_the_help_succeed() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let directory = temporary.path();
    let dev = Dev::start(directory, three_ports());
    until("dev prints its banner", || async { dev.printed().contains("Ctrl-C").then_some(()) }).await;
    for (name, text) in [
        ("recipes.toml", RECIPES),
        ("policies.toml", &yearly("example", 1)),
        ("customers.csv", "key,plan\ninitech,pro\n"),
        ("export.sh", "#!/bin/sh\n"),
    ] {
        fs::write(directory.join(name), text).expect("a file can be written");
    }
    fs::set_permissions(directory.join("export.sh"), Permissions::from_mode(0o755)).expect("the mode can be set");
    let applied = shell(&dev, directory, "quorate policy apply recipes.toml");
    assert_eq!(applied.code, 0, "{applied:?}");

    for name in COMMANDS.split(',') {
        let help = run("quorate", name.split(' ').chain(["--help"])).stdout;
        let examples: Vec<&str> = help.lines().filter(|line| line.starts_with("  quorate ")).collect();
        assert!(!examples.is_empty(), "{help}");
        for example in examples {
            let output = shell(&dev, directory, &completed(&dev, example));
            // A busy machine can make a node unfit, which `cluster status` and `cluster health` report.
            let found_problem = name.starts_with("cluster ") && output.code == 9;
            assert!(output.code == 0 || found_problem, "{example}: {output:?}");
        }
    }
}
