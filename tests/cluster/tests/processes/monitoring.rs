//! `quorate top` and `quorate debug bundle` on real nodes, with only the viewer role and one endpoint.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use quorate_client::admin::NewToken;
use quorate_client::{Client, Role};
use quorate_tests::harness::operator::{apply, yearly};
use quorate_tests::harness::tool::{ProgramOutput, end};
use quorate_tests::harness::{Cluster, command};
use quorate_tests::wait::until;
use serde_json::Value;

/// Returns the files in a bundle, by their path below its directory.
fn unpack(bundle: &Path) -> BTreeMap<String, String> {
    let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(File::open(bundle).expect("it was written")));
    let entries = archive.entries().expect("it is an archive").map(|entry| {
        let (mut entry, mut text) = (entry.expect("an entry is whole"), String::new());
        entry.read_to_string(&mut text).expect("every file is text");
        let path = entry.path().expect("it has a path").display().to_string();
        (path.split_once('/').expect("it is in a directory").1.to_owned(), text)
    });
    entries.collect()
}

fn json(text: &str) -> Value {
    serde_json::from_str(text).expect("it is JSON")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn viewer_gets_rates_and_a_bundle_without_secrets_also_after_a_node_is_lost() {
    let mut cluster = Cluster::planned(3).with_tls().started();
    let admin = cluster.init(Some(3)).await;
    apply(&admin, &yearly("api", 1)).await;
    let token = admin.token_create(NewToken::new("watcher", Role::Viewer)).await.expect("a token is created").token;
    let (directory, endpoints) = (tempfile::tempdir().expect("it can be made"), cluster.endpoints());
    let (as_admin, ca) = (cluster.pki().env("admin", "admin"), cluster.pki().ca());
    let run = |quorate: &mut Command, line: &str, code| -> ProgramOutput {
        let output = end(quorate.args(line.split(' ')).args(["--endpoints", &endpoints[0]]).current_dir(&directory));
        assert_eq!(output.code, code, "{line}: {output:?}");
        output
    };
    let viewer = |line, code| run(command("quorate").env("QUORATE_TLS_CA", &ca).args(["--token", &token]), line, code);
    for line in [
        "override set api planted-override --limit 7 --reason planted-reason",
        "block api planted-block 1m",
        "reset api planted-reset",
    ] {
        run(command("quorate").envs(as_admin.clone()), line, 0);
    }
    let client = Client::builder().endpoints(endpoints.clone()).tls(cluster.pki().tls("shop", "client"));
    let client = client.remember_denials(Duration::ZERO).connect().await.expect("the client connects");
    let mut denial = None;
    for key in (0..60).map(|nth| format!("planted-key-{}", nth % 30)) {
        denial = Some(client.check("api", key).deadline(Duration::from_secs(30)).await.expect("a decision"));
    }
    client.report_false_positive(&denial.expect("a decision"), "planted-note").await.expect("it is counted");

    let blocks = until("the operator's short block is audited", async || {
        let audit = run(command("quorate").envs(as_admin.clone()), "audit --key planted-block --limit 1 -o json", 0);
        json(&audit.stdout)["entries"].as_array().filter(|entries| !entries.is_empty()).cloned()
    })
    .await;
    assert_eq!((blocks.len(), &blocks[0]["action"], &blocks[0]["detail"]), (1, &"key.block".into(), &"for 1m".into()));

    // Every node has counted its own decisions, and any node reports them all.
    let (allowed, denied, timed) = until("the counters are complete", async || {
        let nodes = admin.activity().await.ok()?.nodes;
        let policies = nodes.into_iter().map(|node| Some(node.report?.policies)).collect::<Option<Vec<_>>>()?.concat();
        let sum = |count: fn(&quorate_client::admin::PolicyActivity) -> u64| policies.iter().map(count).sum::<u64>();
        Some((sum(|it| it.allowed), sum(|it| it.denied), sum(|it| it.latency.iter().sum())))
    })
    .await;
    assert!(allowed == 30 && denied >= 30 && timed >= 60, "{allowed} {denied} {timed}");
    let top = json(&viewer("top --interval 100ms --window 1h -o json", 0).stdout);
    assert_eq!((&top["policies"][0]["name"], &top["policies"][0]["granted_per_second"]), (&"api".into(), &0.0.into()));
    assert!(top["denied_keys"][0]["key"].as_str().is_some_and(|key| key.starts_with("planted-key-")), "{top}");

    viewer("token ls", 4);
    viewer("debug bundle whole.tar.gz", 0);
    let files = unpack(&directory.path().join("whole.tar.gz"));
    let of_nodes =
        |name: &'static str| files.iter().filter(move |(path, _)| path.ends_with(name)).map(|(_, text)| text);
    assert_eq!(of_nodes("/metrics.txt").filter(|text| text.contains("\nquorate_decision_seconds_count ")).count(), 3);
    assert!(of_nodes("/metrics.txt").any(|text| text.contains("false_positive_reports_total{policy=\"api\"} 1")));
    let settings: Vec<toml::Table> = of_nodes("/settings.toml").map(|text| text.parse().expect("it is TOML")).collect();
    let listen: Vec<_> = settings.iter().filter_map(|settings| settings["listen"].as_str()).collect();
    assert_eq!(listen, endpoints);
    let build = concat!("build: ", env!("CARGO_PKG_VERSION"), ", ");
    assert_eq!(of_nodes("/build.txt").filter(|text| text.starts_with(build) && text.contains(" CPUs")).count(), 3);
    assert_eq!(of_nodes("/warnings.txt").filter(|text| text.contains("refused a call")).count(), 1);
    assert!(files["policies.toml"].contains("name = \"api\"") && files["status.txt"].starts_with("cluster "));
    assert_eq!(json(&files["manifest.json"])["missing"], Value::Array(Vec::new()));
    let status = json(&files["status.json"]).to_string();
    for (path, text) in &files {
        for secret in ["planted", "PRIVATE KEY", &token[token.len() - 16..], "secret"] {
            assert!(!text.contains(secret), "{path} contains {secret}");
        }
        // The hash secrets have 16 bytes. Only these public values may be as long.
        let public = ["cluster_id", "digest", "certificate_fingerprint"];
        for hex in text.split(|c: char| !c.is_ascii_hexdigit()).filter(|hex| hex.len() >= 32) {
            assert!(public.iter().any(|field| status.contains(&format!("\"{field}\":\"{hex}\""))), "{path}: {hex}");
        }
    }

    cluster.kill(2);
    assert!(viewer("top --interval 100ms", 0).stdout.contains("Policies by checks (without 1 node)\n"));
    let before = fs::read(directory.path().join("whole.tar.gz")).expect("it is there");
    assert!(viewer("debug bundle whole.tar.gz", 1).stderr.contains("already exists"));
    assert_eq!(fs::read(directory.path().join("whole.tar.gz")).expect("it is there"), before);
    assert!(viewer("debug bundle whole.tar.gz --force", 0).stderr.contains(&format!("n3 ({})", endpoints[2])));
    let files = unpack(&directory.path().join("whole.tar.gz"));
    assert_eq!(files.keys().filter(|path| path.starts_with("nodes/")).count(), 8);
    assert_eq!(json(&files["manifest.json"])["missing"].as_array().map(Vec::len), Some(1));
    assert_eq!(json(&files["health.json"])["problems"][0]["code"], "unreachable");

    cluster.kill(0);
    viewer("debug bundle none.tar.gz", 3);
    assert_eq!(unpack(&directory.path().join("none.tar.gz")).into_keys().collect::<Vec<_>>(), ["manifest.json"]);
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs `script` from util-linux")]
async fn top_restores_the_terminal_after_a_key_and_after_a_signal() {
    let cluster = Cluster::start(1);
    apply(&cluster.init(Some(1)).await, &yearly("watched-policy", 1)).await;
    let quorate = command("quorate");
    for by_signal in [false, true] {
        // `script` runs the commands on a pseudo-terminal.
        let line = r#"stty rows 24 cols 80; stty -g; sh -c 'echo $$; exec "$PROGRAM" top'; echo "exit $?"; stty -g"#;
        let mut script = Command::new("script");
        script.args(["-qc", line, "/dev/null"]).envs([("SHELL", "/bin/sh"), ("TERM", "xterm")]);
        for (name, value) in quorate.get_envs().chain([("PROGRAM".as_ref(), Some(quorate.get_program()))]) {
            match value {
                Some(value) => script.env(name, value),
                None => script.env_remove(name),
            };
        }
        script.env("QUORATE_ENDPOINTS", &cluster.endpoints()[0]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut script = script.spawn().expect("`script` is installed");
        let (mut keys, mut screen) = script.stdin.take().zip(script.stdout.take()).expect("both are piped");
        let (mut shown, mut chunk) = (String::new(), [0; 4096]);
        while !shown.contains("watched-policy") {
            let length = screen.read(&mut chunk).expect("the pipe is open");
            assert!(length > 0, "top ended early: {shown}");
            shown += &String::from_utf8_lossy(&chunk[..length]);
        }
        let (modes, pid) = (shown.lines().next().expect("the modes"), shown.lines().nth(1).expect("the PID"));
        if by_signal {
            let pid = pid.parse().ok().and_then(rustix::process::Pid::from_raw).expect("a PID");
            rustix::process::kill_process(pid, rustix::process::Signal::TERM).expect("top runs");
        } else {
            keys.write_all(b"q").expect("the pipe is open");
        }
        let mut rest = Vec::new();
        screen.read_to_end(&mut rest).expect("the pipe is open");
        script.wait().expect("`script` ends");
        let (rest, expected) = (String::from_utf8_lossy(&rest), format!("\x1b[?1049l\x1b[?25hexit 0\r\n{modes}\r\n"));
        assert!(rest.ends_with(&expected), "{rest:?}");
    }
}
