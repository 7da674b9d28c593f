//! Runs the example services against real clusters: they work with their bundled policies, grant concurrent HTTP
//! callers exactly their limits, and finish in-flight work when stopped.

#![allow(clippy::unwrap_used, reason = "a test")]

use std::collections::BTreeMap;
use std::fs;
use std::future::ready;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Stdio};

use futures::stream::{self, StreamExt as _};
use quorate_tests::harness::dev::Dev;
use quorate_tests::harness::ports::three_ports;
use quorate_tests::harness::tool::{end, run};
use quorate_tests::harness::{Cluster, command};
use quorate_tests::wait::until;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// Policies for the axum example, with year-long windows so that the number of grants is exact.
const POLICIES: &str = r#"
[[policy]]
name = "api-address"
algorithm = "fixed_window"
limit = 100000
window = "366d"
[[policy]]
name = "api-global"
algorithm = "fixed_window"
limit = 100000
window = "366d"
[[policy]]
name = "api-tenant"
algorithm = "fixed_window"
limit = 50
window = "366d"
[[policy]]
name = "api-user"
algorithm = "sliding_log"
limit = 20
window = "366d"
[[policy]]
name = "api-export"
algorithm = "sliding_log"
limit = 3
window = "366d"
"#;

/// Request line and headers of a completion request to the LLM gateway example.
const COMPLETE: &str = "POST /v1/complete HTTP/1.1\r\nx-tenant: acme\r\ncontent-type: application/json";
/// The interim response of a service that is waiting for the request body.
const CONTINUE: &str = "HTTP/1.1 100 Continue\r\n\r\n";
/// Check deadline of the examples, generous enough for a heavily loaded test machine.
const TIMEOUT_MS: &str = "60000";
/// Shutdown grace period. Longer than a test waits, so a service that only exits when it expires fails the test.
const GRACE_MS: &str = "600000";

/// An HTTP response: status, headers with lowercase names, and body.
type Answer = (u16, BTreeMap<String, String>, String);

/// A running example and its listen address.
struct Service {
    process: Child,
    address: String,
}

impl Service {
    fn start(example: &str, endpoints: &str, listen: &str) -> Service {
        Service::start_with(example, endpoints, listen, GRACE_MS)
    }

    /// Like `start`, with a shutdown grace period of `grace` milliseconds.
    fn start_with(example: &str, endpoints: &str, listen: &str, grace: &str) -> Service {
        let mut process = command(example)
            .env("QUORATE_ENDPOINTS", endpoints)
            .env("LISTEN", listen)
            .env("DEADLINE_MS", TIMEOUT_MS)
            .env("GRACE_MS", grace)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(process.stdout.take().unwrap()).lines().map_while(Result::ok);
        let address = lines.find_map(|line| Some(line.split_once("ing on ")?.1.replace("http://", "")));
        Service { process, address: address.expect("the example prints its listen address") }
    }

    /// Sends a request with the API key `key` to the axum example.
    async fn ask(&self, method: &str, path: &str, key: &str) -> Answer {
        self.send(&format!("{method} {path} HTTP/1.1\r\nx-api-key: {key}"), "").await
    }

    /// Sends a completion request to the LLM gateway, retrying on 503, which a busy cluster may cause.
    async fn complete(&self, prompt: &str) -> (u16, String) {
        let body = json!({ "prompt": prompt, "max_tokens": 40 }).to_string();
        until("the gateway has a decision", || async {
            let (status, _, text) = self.send(COMPLETE, &body).await;
            (status != 503).then_some((status, text))
        })
        .await
    }

    async fn send(&self, head: &str, body: &str) -> Answer {
        answer(self.begin(head, body.len(), body).await).await
    }

    /// Sends the head of a request and `body`, which may be shorter than the declared `length`.
    async fn begin(&self, head: &str, length: usize, body: &str) -> TcpStream {
        let mut stream = TcpStream::connect(&self.address).await.unwrap();
        let request = format!("{head}\r\nhost: example\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}");
        stream.write_all(request.as_bytes()).await.unwrap();
        stream
    }

    /// Sends the LLM gateway a request without its body, and returns once the gateway is waiting for the body.
    async fn begin_to_complete(&self, length: usize) -> TcpStream {
        let mut stream = self.begin(&format!("{COMPLETE}\r\nexpect: 100-continue"), length, "").await;
        let mut result = [0; CONTINUE.len()];
        stream.read_exact(&mut result).await.unwrap();
        assert_eq!(String::from_utf8_lossy(&result), CONTINUE);
        stream
    }

    fn send_sigterm(&self) {
        kill_process(Pid::from_child(&self.process), Signal::TERM).unwrap();
    }

    /// Waits for the process to exit. Returns true if it exited successfully.
    async fn ended(mut self) -> bool {
        until("the example exits", || ready(self.process.try_wait().unwrap())).await.success()
    }
}

async fn answer(mut stream: TcpStream) -> Answer {
    let mut text = String::new();
    stream.read_to_string(&mut text).await.unwrap();
    let (head, body) = text.split_once("\r\n\r\n").unwrap();
    let mut lines = head.lines();
    let status = lines.next().unwrap().split(' ').nth(1).unwrap().parse().unwrap();
    let header = |line: &str| line.split_once(": ").map(|(name, value)| (name.to_lowercase(), value.to_owned()));
    (status, lines.filter_map(header).collect(), body.to_owned())
}

impl Drop for Service {
    fn drop(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
    }
}

async fn cluster() -> (Cluster, String) {
    let cluster = Cluster::start(3);
    let nodes = cluster.endpoints().join(",");
    until("the cluster is initialized", || async {
        (run("quorate", ["--endpoints", &nodes, "cluster", "init", "--nodes", &nodes]).code == 0).then_some(())
    })
    .await;
    let file = cluster.data_directory(0).with_file_name("policies.toml");
    fs::write(&file, POLICIES).unwrap();
    let file = file.to_str().unwrap();
    until("the policies are in force", || async {
        (run("quorate", ["--endpoints", &nodes, "policy", "apply", "-f", file]).code == 0).then_some(())
    })
    .await;
    (cluster, nodes)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_callers_are_granted_exactly_their_limits() {
    let (cluster, endpoints) = cluster().await;
    let api = Service::start("axum-api", &endpoints, "127.0.0.1:0");
    until("the example gets decisions", || async {
        let (status, ..) = api.ask("POST", "/export", "key-dave").await;
        (status != 503).then_some(())
    })
    .await;

    // alice, bob and carol share the tenant acme: 20 each, and 50 together.
    let users = ["key-alice", "key-bob", "key-carol", "key-dave"];
    let asked = (0..160).map(|i| users[i % users.len()]);
    let answers = stream::iter(asked).map(|key| {
        let api = &api;
        async move { (key, api.ask("GET", "/hello", key).await) }
    });
    let answers: Vec<_> = answers.buffer_unordered(16).collect().await;
    let mut granted = BTreeMap::<&str, u32>::new();
    for (key, (status, headers, body)) in answers {
        match status {
            200 => *granted.entry(key).or_default() += 1,
            429 => {
                assert!(headers["retry-after"].parse::<u64>().unwrap() >= 1, "{headers:?}");
                assert_eq!(headers["content-type"], "application/problem+json");
                let problem: Value = serde_json::from_str(&body).unwrap();
                let policies: Vec<_> = problem["policies"].as_array().unwrap().iter().collect();
                assert!(policies.iter().all(|name| *name == "api-user" || *name == "api-tenant"), "{problem}");
            }
            other => panic!("{other}: {body}"),
        }
    }
    let of_acme: u32 = ["key-alice", "key-bob", "key-carol"].iter().map(|key| granted[key]).sum();
    assert_eq!((of_acme, granted["key-dave"]), (50, 20), "{granted:?}");
    assert!(granted.values().all(|count| *count <= 20), "{granted:?}");

    // Each user's usage in the cluster equals its grants: denials charged nothing.
    for (key, name) in [("key-alice", "{acme}|alice"), ("key-bob", "{acme}|bob"), ("key-carol", "{acme}|carol")] {
        let peeked = run("quorate", ["--endpoints", &endpoints, "peek", "api-user", name, "-o", "json"]);
        let remaining = peeked.json()["limits"][0]["remaining"].as_u64().unwrap();
        assert_eq!(20 - remaining, u64::from(granted[key]), "{key}");
    }

    assert_eq!(api.ask("GET", "/hello", "key-nobody").await.0, 401);
    let exports = stream::iter(0..10).map(|_| api.ask("POST", "/export", "key-bob"));
    let exports: Vec<_> = exports.buffer_unordered(10).map(|(status, ..)| status).collect().await;
    assert_eq!(exports.iter().filter(|status| **status == 200).count(), 3, "{exports:?}");
    drop(cluster);
}

/// Starts a dev cluster and applies the bundled policies of `examples`.
async fn dev(directory: &Path, examples: &[&str]) -> Dev {
    let dev = Dev::start(directory, three_ports());
    dev.answers().await;
    for example in examples {
        let file = format!("{}/../../examples/{example}/policies.toml", env!("CARGO_MANIFEST_DIR"));
        let applied = dev.quorate(&["policy", "apply", "-f", &file]);
        assert_eq!(applied.code, 0, "{example}: {applied:?}");
    }
    dev
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_example_runs_with_its_bundled_policies() {
    let directory = tempfile::tempdir().unwrap();
    let dev = dev(directory.path(), &["axum-api", "llm-gateway", "paced-worker", "tonic-service"]).await;
    let endpoints = dev.endpoints();

    let paced = end(command("paced-worker").args(["6", "3"]).env("QUORATE_ENDPOINTS", &endpoints));
    assert!(paced.code == 0 && paced.stdout.contains("6 calls in"), "{paced:?}");

    let address = format!("127.0.0.1:{}", three_ports());
    let quotes = Service::start("tonic-service", &endpoints, &address);
    // The example prints its address just before it listens, so the first call may fail.
    let called = until("the tonic example answers", || async {
        let called = end(command("tonic-service").args(["call", "7"]).env("LISTEN", &address));
        (called.code == 0).then_some(called)
    })
    .await;
    let prices = called.stdout.lines().filter(|line| line.ends_with(": 278")).count();
    assert_eq!(prices, 7, "all 7 calls must succeed, although the burst is 5: {called:?}");

    let gateway = Service::start("llm-gateway", &endpoints, "127.0.0.1:0");
    let (status, text) = gateway.complete("Tell me about quotas").await;
    assert_eq!(status, 200, "{text}");
    let tokens = serde_json::from_str::<Value>(&text).unwrap()["tokens"].take();
    // The prompt uses five tokens and the completion eight.
    assert_eq!((&tokens["reserved"], &tokens["used"]), (&json!(45), &json!(13)), "{text}");
    assert_eq!(gateway.complete("Please fail").await.0, 502);

    // `quorate bench` waits for `Retry-After`; no request sent after that wait may be denied.
    let api = Service::start("axum-api", &endpoints, "127.0.0.1:0");
    let url = format!("http://{}/hello", api.address);
    let asks =
        ["bench", "--url", &url, "-H", "X-Api-Key: key-alice", "--callers", "1", "--duration", "5s", "-o", "json"];
    let waits = until("the benchmark has retried after a denial", || async {
        let mut result = dev.quorate(&asks).json();
        (result["on_time"]["granted"] != 0 || result["on_time"]["refused"] != 0).then(|| result["on_time"].take())
    })
    .await;
    assert!(waits["refused"] == 0, "{waits}");

    for service in [quotes, gateway, api] {
        service.send_sigterm();
        assert!(service.ended().await);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn examples_finish_in_flight_work_on_shutdown() {
    let directory = tempfile::tempdir().unwrap();
    let dev = dev(directory.path(), &["llm-gateway", "paced-worker"]).await;
    let endpoints = dev.endpoints();

    let gateway = Service::start("llm-gateway", &endpoints, "127.0.0.1:0");
    assert_eq!(gateway.complete("Tell me about quotas").await.0, 200);
    let prompt = json!({ "prompt": "Tell me more", "max_tokens": 4000 }).to_string();
    let mut request = gateway.begin_to_complete(prompt.len()).await;
    gateway.send_sigterm();
    until("the gateway stops accepting connections", || async { TcpStream::connect(&gateway.address).await.err() })
        .await;
    request.write_all(prompt.as_bytes()).await.unwrap();
    let (status, _, text) = answer(request).await;
    assert_eq!(status, 200, "{text}");
    assert!(gateway.ended().await);
    let left = dev.quorate(&["peek", "llm-tokens", "acme", "-o", "json"]).json();
    assert!(
        left["limits"][0]["remaining"].as_u64() > Some(9_000),
        "the reservation of 4,003 tokens was not settled: {left}"
    );

    // A caller that never sends its body cannot delay shutdown beyond the grace period.
    let gateway = Service::start_with("llm-gateway", &endpoints, "127.0.0.1:0", "0");
    let _request = gateway.begin_to_complete(prompt.len()).await;
    gateway.send_sigterm();
    assert!(gateway.ended().await);

    let mut crew = command("paced-worker")
        .args(["300", "3"])
        .env("QUORATE_ENDPOINTS", &endpoints)
        .env("GRACE_MS", GRACE_MS)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(crew.stdout.take().unwrap()).lines().map_while(Result::ok);
    let is_call = |line: &str| line.contains("calls for job");
    assert!(lines.any(|line| is_call(&line)));
    kill_process(Pid::from_child(&crew), Signal::TERM).unwrap();
    let rest: Vec<_> = lines.collect();
    let started = 1 + rest.iter().filter(|line| is_call(line)).count();
    assert!(started < 300, "the worker ran all its jobs instead of stopping");
    assert!(
        rest.iter().any(|line| line.starts_with(&format!("{started} calls in"))),
        "{started} calls were started: {rest:?}"
    );
    assert!(crew.wait().unwrap().success());
}
