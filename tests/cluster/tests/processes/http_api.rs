//! The gateway's HTTP API on real processes: idempotency keys, handles and tokens.

use std::net::TcpListener;
use std::process::{Child, Command, Stdio};

use futures::{StreamExt as _, stream};
use quorate_client::Role;
use quorate_client::admin::{Admin, AuditQuery, NewToken};
use quorate_tests::harness::dev::Dev;
use quorate_tests::harness::operator::{FEW_SHARDS, apply, yearly};
use quorate_tests::harness::ports::three_ports;
use quorate_tests::harness::{Cluster, command};
use quorate_tests::wait::{until, until_ok};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::metrics;

const EXPORTS: &str = "[[policy]]\nname = \"exports\"\nalgorithm = \"concurrency\"\nlimit = 1\nttl = \"1h\"\n";

/// Gives the gateway's three listeners free local ports, and returns the one for HTTP.
pub(crate) fn listen_on_free_ports(gateway: &mut Command) -> u16 {
    let port = three_ports();
    for (prefix, port) in [("", port), ("GRPC_", port + 1), ("DEBUG_", port + 2)] {
        gateway.env(format!("{prefix}HOST"), "127.0.0.1").env(format!("{prefix}PORT"), port.to_string());
    }
    port
}

/// A `quorate-gateway` process with the admin's certificate, killed on drop.
struct Gateway {
    process: Child,
    port: u16,
}

impl Gateway {
    fn start(cluster: &Cluster) -> Gateway {
        Gateway::start_as(cluster, None)
    }

    /// Starts a gateway whose own `token` takes the place of the certificate.
    fn start_as(cluster: &Cluster, token: Option<&str>) -> Gateway {
        let mut gateway = command("quorate-gateway");
        gateway.envs(cluster.pki().env("admin", "admin")).env("QUORATE_ENDPOINTS", cluster.endpoints().join(","));
        let port = listen_on_free_ports(&mut gateway);
        gateway.envs(token.map(|token| ("QUORATE_TOKEN", token)));
        gateway.env("QUORATE_GATEWAY_DEADLINE", "30s").stdin(Stdio::null()).stderr(Stdio::null());
        Gateway { process: gateway.spawn().expect("the gateway can be started"), port }
    }

    fn caller(&self, token: &str) -> Caller {
        Caller { port: self.port, headers: format!("Authorization: Bearer {token}\r\n") }
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
    }
}

pub(crate) struct Caller {
    pub(crate) port: u16,
    pub(crate) headers: String,
}

impl Caller {
    pub(crate) fn keyed(&self, key: &str) -> Caller {
        Caller { port: self.port, headers: format!("{}Idempotency-Key: {key}\r\n", self.headers) }
    }

    /// Posts `body`, again after a 503 or while the port is closed. Returns the status and the response's body.
    async fn post_text(&self, path: &str, body: &str) -> (u16, String) {
        let (head, body) = self.exchange(path, body).await;
        (head[9..12].parse().expect("the head has a status"), body)
    }

    /// Like [`post_text`](Self::post_text), but returns the whole head.
    pub(crate) async fn exchange(&self, path: &str, body: &str) -> (String, String) {
        self.exchange_until(path, body, |response| !response.starts_with("HTTP/1.1 503")).await
    }

    async fn exchange_until(&self, path: &str, body: &str, is_final: fn(&str) -> bool) -> (String, String) {
        let (length, headers) = (body.len(), &self.headers);
        let request = format!(
            "POST {path} HTTP/1.1\r\nHost: gateway\r\nConnection: close\r\nContent-Length: {length}\r\n{headers}\r\n{body}"
        );
        let exchange = async || {
            let (mut stream, mut response) = (TcpStream::connect(("127.0.0.1", self.port)).await?, String::new());
            stream.write_all(request.as_bytes()).await?;
            stream.read_to_string(&mut response).await.map(|_| response)
        };
        let response = until_ok(path, || async {
            let response = exchange().await.map_err(|why| why.to_string())?;
            if is_final(&response) { Ok(response) } else { Err(response) }
        })
        .await;
        let (head, body) = response.split_once("\r\n\r\n").expect("the response has a head");
        (head.to_owned(), body.to_owned())
    }

    async fn post(&self, route: &str, body: &Value) -> (u16, Value) {
        let (status, answer) = self.post_text(&format!("/v1/{route}"), &body.to_string()).await;
        (status, serde_json::from_str(&answer).expect("the body is JSON"))
    }

    pub(crate) async fn ok(&self, route: &str, body: &Value) -> Value {
        let (status, answer) = self.post(route, body).await;
        assert_eq!(status, 200, "{route}: {answer}");
        answer
    }

    /// Returns the status and the code of a call that fails without charging.
    pub(crate) async fn refused(&self, route: &str, body: &Value) -> String {
        let (status, answer) = self.post(route, body).await;
        assert_eq!(answer["may_have_charged"], false, "{route}: {answer}");
        format!("{status} {}", answer["code"].as_str().unwrap_or_default())
    }

    pub(crate) async fn remaining(&self, key: &str) -> Value {
        self.ok("peek", &json!({ "policy": "api", "key": key, "cost": 0 })).await["remaining"].take()
    }
}

pub(crate) async fn create_token(admin: &Admin, name: &str, patterns: &[&str]) -> String {
    let mut new = NewToken::new(name, Role::Client);
    new.policies = patterns.iter().map(|pattern| (*pattern).to_owned()).collect();
    admin.token_create(new).await.expect("a token can be created").token
}

async fn token_lifts_blocks_under_its_own_policies(admin: &Admin, gateway: &Gateway, plain: &Caller) {
    let mut new = NewToken::new("unlock", Role::Client);
    (new.policies, new.may_reset) = (vec!["signin".to_owned()], true);
    let unlock = gateway.caller(&admin.token_create(new).await.expect("a token can be created").token);
    let kim = json!({ "policy": "signin", "key": "kim" });
    for status in [200, 429] {
        assert_eq!(unlock.post("check", &kim).await.0, status);
    }
    assert_eq!(plain.refused("reset", &kim).await, "403 forbidden");
    assert_eq!(unlock.refused("reset", &json!({ "policy": "api", "key": "kim" })).await, "403 forbidden");
    assert_eq!(unlock.ok("reset", &kim).await, json!({ "had_state": true }));
    unlock.ok("check", &kim).await;
    let entry = until("the reset is audited", || async {
        admin.audit(AuditQuery::default()).await.ok()?.into_iter().find(|entry| entry.action == "key.reset")
    })
    .await;
    assert_eq!([entry.principal, entry.target, entry.key], ["token:unlock", "signin", "kim"]);
}

async fn token_reports_false_positives_of_its_own_policies(admin: &Admin, gateway: &Gateway) {
    let support = gateway.caller(&create_token(admin, "support", &["sign*"]).await);
    let viewer = admin.token_create(NewToken::new("reader", Role::Viewer)).await.expect("a token can be created");
    let report = |policy: &str| json!({ "policy": policy, "key": "kim", "note": "case 4711" });
    assert_eq!(support.ok("false-positive", &report("signin")).await, json!({ "counted": true }));
    assert_eq!(support.refused("false-positive", &report("api")).await, "403 forbidden");
    assert_eq!(support.refused("false-positive", &report("signup")).await, "404 unknown_policy");
    assert_eq!(gateway.caller(&viewer.token).refused("false-positive", &report("signin")).await, "403 forbidden");
    let from_all = async || admin.policies().reports().await.ok().filter(|reports| reports.unheard.is_empty());
    let counts = until("every node reports", from_all).await.false_positives;
    assert_eq!(Vec::from_iter(counts), [("signin".to_owned(), 1)]);
}

async fn replays_are_marked_and_need_their_permit(first: &Caller, second: &Caller) {
    let take = async |caller: &Caller| {
        let (head, body) =
            caller.keyed("replay").exchange("/v1/permits/take", r#"{"policy":"exports","key":"replay"}"#).await;
        let body: Value = serde_json::from_str(&body).expect("the body is JSON");
        (head[9..12].to_owned(), head.contains("\r\nidempotent-replayed: true"), body)
    };
    let (status, _, granted) = take(first).await;
    assert_eq!((status.as_str(), take(second).await), ("200", ("200".to_owned(), true, granted.clone())));
    let release = json!({ "handle": granted["handle"] }).to_string();
    for (caller, is_replayed) in [(first, false), (second, true)] {
        let (head, _) = caller.exchange("/v1/permits/release", &release).await;
        assert_eq!((&head[9..12], head.contains("\r\nidempotent-replayed: true")), ("200", is_replayed));
    }
    let (status, is_replayed, denied) = take(second).await;
    assert_eq!((status.as_str(), is_replayed, denied.get("handle")), ("429", true, None));
    assert_eq!(
        denied["detail"],
        "the permit of exports that this request got has expired or was released; use a new idempotency key"
    );
}

/// `other` is another principal. A first check travels in a frame, and its repeat as a call of `Requests`.
async fn request_ids_charge_once_per_principal(first: &Caller, second: &Caller, other: &Caller) {
    let several = json!([{ "policy": "api", "key": "{tagged}" }, { "policy": "api", "key": "{tagged}/1" }]);
    for (route, key, mut body) in [
        ("check", "single", json!({ "policy": "api", "key": "single", "max_delay_ms": 5 })),
        ("check", "{tagged}", json!({ "limits": several })),
        ("reserve", "reserved", json!({ "policy": "api", "key": "reserved" })),
        ("adjust", "adjusted", json!({ "policy": "api", "key": "adjusted", "units": 1 })),
    ] {
        let (path, before) = (format!("/v1/{route}"), first.remaining(key).await.as_u64().expect("a number"));
        body["request_id"] = "r".into();
        let (_, answer) = first.exchange(&path, &body.to_string()).await;
        body["retry"] = true.into();
        let (head, repeat) = second.exchange(&path, &body.to_string()).await;
        assert_eq!((head.contains("\r\nidempotent-replayed: true"), repeat), (true, answer), "{route}");
        other.ok(route, &body).await;
        assert_eq!(first.remaining(key).await, before - 2, "{route}");
        assert_eq!(first.keyed("k").refused(route, &body).await, "400 malformed");
    }
    assert_eq!(
        first.refused("check", &json!({ "policy": "api", "key": "single", "request_id": "r" })).await,
        "409 idempotency_key_reused"
    );
}

async fn gateway_whose_token_is_revoked_is_not_ready(cluster: &Cluster, admin: &Admin) {
    let token = create_token(admin, "gateway", &[]).await;
    let gateway = Gateway::start_as(cluster, Some(&token));
    let probe = Caller { port: gateway.port, headers: String::new() };
    until("the gateway is ready", || async { (probe.post_text("/healthcheck", "").await.0 == 200).then_some(()) })
        .await;
    admin.token_revoke("gateway", None).await.expect("the token can be revoked");
    until("it is not ready", || async { (probe.post_text("/healthcheck", "").await.0 == 500).then_some(()) }).await;
    assert_eq!(probe.post_text("/livez", "").await.0, 200);
}

async fn handles_work_once(first: &Caller, second: &Caller, stranger: &Caller) {
    let granted = first
        .keyed("refundable")
        .ok("check", &json!({ "policy": "api", "key": "bob", "cost": 10, "refundable": true }))
        .await;
    first.keyed("other").ok("check", &json!({ "policy": "api", "key": "bob", "cost": 30 })).await;
    let handle = json!({ "handle": granted["handle"] });
    assert_eq!(stranger.refused("refund", &handle).await, "403 invalid_handle");
    assert_eq!(first.refused("refund", &json!({ "handle": "AAAA" })).await, "403 invalid_handle");
    for caller in [first, second] {
        assert_eq!(caller.ok("refund", &handle).await, json!({ "changed": 1 }));
        assert_eq!(caller.remaining("bob").await, 70);
    }

    let handle =
        first.keyed("reserve").ok("reserve", &json!({ "policy": "api", "key": "carol", "cost": 50 })).await["handle"]
            .take();
    for caller in [second, first] {
        caller.ok("settle", &json!({ "handle": handle, "actual": 20 })).await;
        assert_eq!(caller.remaining("carol").await, 80);
    }
    assert_eq!(first.refused("settle", &json!({ "handle": handle, "actual": 1 })).await, "409 handle_spent");
    assert_eq!(first.refused("refund", &json!({ "handle": handle })).await, "409 handle_spent");

    let export = json!({ "policy": "exports", "key": "acme" });
    let handle = json!({ "handle": first.keyed("permit-1").ok("permits/take", &export).await["handle"] });
    assert_eq!(second.post("permits/take", &export).await.0, 429);
    assert_eq!(second.ok("permits/renew", &handle).await["held"], true);
    assert_eq!(second.ok("permits/release", &handle).await["released"], true);
    first.keyed("permit-2").ok("permits/take", &export).await;
    first.ok("permits/release", &handle).await;
    assert_eq!(first.ok("permits/renew", &handle).await, json!({ "held": false }));
    assert_eq!(second.post("permits/take", &export).await.0, 429, "the new permit is untouched");
}

async fn floors_fixed_parts_and_blocks_hold_across_gateways(first: &Caller, second: &Caller) {
    let limits = json!({ "limits": [
        { "policy": "api", "key": "calls", "fixed": true },
        { "policy": "api", "key": "tokens", "cost": 40, "leave": "30%" },
    ]});
    let handle = first.ok("reserve", &limits).await["handle"].take();
    assert_eq!(second.post("reserve", &limits).await.0, 429, "40 more would leave 20");
    for caller in [first, second] {
        let settled = caller.ok("settle", &json!({ "handle": handle, "actual": 25 })).await;
        assert_eq!([&settled["changed"], &settled["used"], &settled["remaining"]], [1, 25, 75]);
    }
    let handle = second.ok("reserve", &limits).await["handle"].take();
    assert_eq!(first.ok("refund", &json!({ "handle": handle })).await, json!({ "changed": 2 }));
    assert_eq!([first.remaining("calls").await, first.remaining("tokens").await], [99, 75]);
    for (leave, status) in [(75, 429), (74, 200)] {
        assert_eq!(first.post("check", &json!({ "policy": "api", "key": "tokens", "leave": leave })).await.0, status);
    }
    assert_eq!(first.refused("check", &limits).await, "400 malformed", "only a reservation has fixed parts");

    let block = |duration_ms: u64| json!({ "policy": "api", "key": "calls", "duration_ms": duration_ms });
    assert_eq!(first.refused("block", &block(3_600_001)).await, "403 forbidden");
    assert_eq!(first.ok("block", &block(3_600_000)).await, json!({ "blocked_for_ms": 3_600_000 }));
    assert!(second.ok("block", &block(1)).await["blocked_for_ms"].as_u64() > Some(3_000_000));
    let (status, denial) = second.post("reserve", &limits).await;
    assert!(
        status == 429 && (3_000_000..=3_600_000).contains(&denial["retry_after_ms"].as_u64().unwrap_or(0)),
        "{denial}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_handles_and_tokens_hold_across_gateways_and_a_failover() {
    let mut cluster = Cluster::planned(3).with_tls().started();
    let gateways = [Gateway::start(&cluster), Gateway::start(&cluster)];
    let admin = cluster.init(Some(FEW_SHARDS)).await;
    let signin = yearly("signin", 1) + "block_for = \"1h\"\n";
    apply(&admin, &(signin + &yearly("api", 100) + &yearly("shop", 1) + "on_unavailable = \"fail_open\"\n" + EXPORTS))
        .await;
    let token = create_token(&admin, "web", &[]).await;
    let [first, second] = gateways.each_ref().map(|gateway| gateway.caller(&token));
    let restricted = gateways[0].caller(&create_token(&admin, "shop", &["shop"]).await);
    let alice = json!({ "policy": "api", "key": "alice", "cost": 7 });

    let anonymous = Caller { port: gateways[0].port, headers: String::new() };
    let (status, routes) = anonymous.post_text("/check", "").await;
    assert!(status == 404 && routes.contains("/v1/*: the HTTP API"), "{status} {routes}");
    for route in ["check", "peek", "reserve"] {
        assert_eq!(anonymous.refused(route, &alice).await, "401 unauthenticated", "the certificate is not lent");
        assert_eq!(gateways[0].caller("qrt_guess").refused(route, &alice).await, "401 unauthenticated");
        assert_eq!(restricted.refused(route, &alice).await, "403 forbidden");
    }
    assert_eq!(first.refused("adjust", &json!({ "policy": "api", "key": "k", "units": -1 })).await, "403 forbidden");
    for caller in [&first, &second] {
        let adjust = json!({ "policy": "api", "key": "dave", "units": 40 });
        assert_eq!(caller.keyed("usage-1").ok("adjust", &adjust).await["remaining"], 60);
    }
    token_lifts_blocks_under_its_own_policies(&admin, &gateways[0], &first).await;
    token_reports_false_positives_of_its_own_policies(&admin, &gateways[0]).await;
    replays_are_marked_and_need_their_permit(&first, &second).await;
    let other = gateways[0].caller(&create_token(&admin, "other", &[]).await);
    handles_work_once(&first, &second, &other).await;
    request_ids_charge_once_per_principal(&first, &second, &other).await;
    floors_fixed_parts_and_blocks_hold_across_gateways(&first, &second).await;

    let shop = json!({ "policy": "shop", "key": "alice" });
    restricted.ok("peek", &shop).await;
    restricted.keyed("shop").ok("check", &shop).await;
    admin.token_revoke("shop", None).await.expect("the token can be revoked");
    until("the revoked token is refused", || async {
        let (status, answer) = restricted.post("check", &shop).await;
        assert!(status == 429 || status == 401, "a refusal never fails open: {answer}");
        (status == 401).then_some(())
    })
    .await;

    gateway_whose_token_is_revoked_is_not_ready(&cluster, &admin).await;

    let granted = first.keyed("order-17").ok("check", &alice).await;
    let builder = quorate_client::Client::builder().endpoints(cluster.endpoints());
    let client = builder.tls(cluster.pki().anonymous()).token(&token).connect().await.expect("the token is valid");
    let leader = until("the shard has a leader", || async {
        let topology = client.topology();
        topology.node(topology.shard(client.shard_of("alice")?)?.leader?).cloned()
    })
    .await;
    cluster.kill(cluster.endpoints().iter().position(|address| *address == leader.address).expect("it is a node"));
    assert_eq!(second.keyed("\"order-17\"").ok("check", &alice).await, granted);
    assert_eq!(second.remaining("alice").await, 93);
    assert_eq!(second.keyed("order-17").refused("check", &shop).await, "409 idempotency_key_reused");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_without_an_idempotency_key_leave_that_memory_empty() {
    /// The number of tokens for which a gateway keeps a batching client.
    const BATCHING_CLIENTS: usize = 128;
    let (cluster, address) = metrics::planned();
    let mut cluster = cluster.with_tls();
    // Idempotency keys get about 1 MiB, so that two hundred of them show in the gauge.
    cluster.restart_with_flags(0, &["--memory-state-bytes=1MiB".to_owned()]);
    let admin = cluster.init(Some(1)).await;
    apply(&admin, &yearly("api", 50)).await;
    let (gateway, alice) = (Gateway::start(&cluster), json!({ "policy": "api", "key": "alice" }));
    let admit = async |number| {
        gateway.caller(&create_token(&admin, &format!("team-{number}"), &[]).await).ok("peek", &alice).await;
    };
    stream::iter(0..BATCHING_CLIENTS).for_each_concurrent(16, admit).await;
    let used = async || {
        let text = until("the node serves its metrics", || metrics::scrape(address)).await;
        let ratio = text.lines().find_map(|line| line.strip_prefix("quorate_shard_idempotency_ratio{shard=\"1\"} "));
        ratio.expect("the node reports the gauge").to_owned()
    };

    let late = gateway.caller(&create_token(&admin, "late", &[]).await);
    for number in 0..150 {
        assert_eq!(late.post("check", &alice).await.0, if number < 50 { 200 } else { 429 });
        late.ok("adjust", &json!({ "policy": "api", "key": "bob", "units": 1 })).await;
    }
    assert_eq!(used().await, "0.0");
    for number in 0..200 {
        assert_eq!(late.keyed(&format!("call-{number}")).post("check", &alice).await.0, 429);
    }
    // The node caches the page for a second.
    until("fewer calls with a key move the gauge", async || (used().await != "0.0").then_some(())).await;
}

#[tokio::test]
async fn dev_serves_the_api_at_the_address_in_its_banner() {
    let directory = tempfile::tempdir().expect("a temporary directory can be made");
    // If this fails, the default port is taken already.
    let _taken = TcpListener::bind("127.0.0.1:8080");
    let dev = Dev::start_with_default_http(directory.path(), three_ports());
    let banner = until("the banner", || async { Some(dev.printed()).filter(|text| text.contains("Ctrl-C")) }).await;
    let curl = banner.lines().find_map(|line| line.strip_prefix("  curl -d '")).expect("the banner shows curl");
    let (body, url) = curl.split_once("' http://127.0.0.1:").expect("the line has a URL");
    let port = url.strip_suffix("/v1/check").and_then(|port| port.parse().ok()).expect("the URL has a port");
    assert_ne!(port, 8080);
    let body = serde_json::from_str(body).expect("the body is JSON");
    assert_eq!(Caller { port, headers: String::new() }.ok("check", &body).await["allowed"], true);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn billing_token_manages_only_its_own_plans_overrides_and_usage() {
    let cluster = Cluster::planned(1).with_tls().started();
    let (gateway, admin) = (Gateway::start(&cluster), cluster.init(Some(FEW_SHARDS)).await);
    let plans = "[[plan]]\nname = 'pro'\nlimits.api = { limit = 1000 }\n[[plan]]\nname = 'theirs'\nlimits.other = {}\n";
    apply(&admin, &format!("{}record_usage = true\n{}{plans}", yearly("api", 100), yearly("other", 1))).await;
    admin.plan_assign(quorate_client::Assignment::new("rival", "theirs")).await.expect("a key is assigned");
    let mut new = NewToken::new("billing", Role::Billing);
    new.policies = vec!["api".to_owned()];
    let billing = gateway.caller(&admin.token_create(new).await.expect("a token can be created").token);
    let (client, acme) =
        (gateway.caller(&create_token(&admin, "app", &[]).await), json!({ "policy": "api", "key": "acme" }));

    let anchored = json!({ "key": "acme", "plan": "pro", "anchor": "2026-03-15T10:22:00Z" });
    for route in ["plans/assign", "plans/sync"] {
        let (_, refusal) = billing.post(route, &anchored).await;
        assert!(refusal.to_string().contains("the plan names no policy with a calendar"), "{refusal}");
    }
    let pro = json!({ "key": "acme", "plan": "pro" });
    assert_eq!(billing.ok("plans/assign", &pro).await["previous"], json!(null));
    let adjusted = client.keyed("a").ok("adjust", &json!({ "policy": "api", "key": "acme", "units": 1300 })).await;
    let peeked = client.ok("peek", &acme).await;
    assert_eq!(
        [&adjusted["used"], &peeked["used"], &peeked["limits"][0]["used"], &peeked["limit"]],
        [1300, 1300, 1300, 1000]
    );
    let listed = billing.ok("usage/list", &json!({ "policy": "api", "over_percent": 130 })).await;
    assert_eq!(listed, billing.ok("usage/get", &acme).await);
    assert_eq!((&listed["usage"][0]["plan"], &listed["usage"][0]["used"]), (&json!("pro"), &json!(1300)));
    let more = json!({ "policy": "api", "key": "acme", "limit": 2000 });
    assert_eq!(billing.ok("overrides/set", &more).await, json!({ "replaced": false }));
    assert_eq!(billing.ok("usage/list", &json!({ "policy": "api", "over_percent": 80 })).await, json!({ "usage": [] }));
    assert_eq!(billing.ok("overrides/remove", &acme).await, json!({ "removed": true }));
    assert_eq!(billing.ok("plans/members", &json!({})).await, json!({ "members": [pro] }));
    let own = json!([{ "name": "pro", "keys": 1, "limits": { "api": { "limit": 1000 } } }]);
    assert_eq!(billing.ok("plans/list", &json!({})).await["plans"], own);

    for (caller, route, body, refusal) in [
        (&billing, "plans/assign", json!({ "key": "acme", "plan": "theirs" }), "403 forbidden"),
        (&billing, "plans/assign", json!({ "key": "rival", "plan": "pro" }), "403 forbidden"),
        (&billing, "plans/unassign", json!({ "key": "rival" }), "403 forbidden"),
        (&billing, "plans/assign", json!({ "key": "acme", "plan": "gold" }), "404 unknown_plan"),
        (&billing, "plans/assign", json!({ "key": "acme", "plan": "pro", "anchor": "3/4/26" }), "400 malformed"),
        (&billing, "usage/list", json!({ "policy": "other" }), "403 forbidden"),
        (&billing, "usage/list", json!({ "policy": "api", "page": "ab" }), "409 not_applicable"),
        (&billing, "check", acme.clone(), "403 forbidden"),
        (&client, "plans/assign", pro.clone(), "403 forbidden"),
        (&client, "plans/unschedule", json!({ "key": "acme" }), "403 forbidden"),
        (&client, "usage/get", acme.clone(), "403 forbidden"),
    ] {
        assert_eq!(caller.refused(route, &body).await, refusal, "{route} {body}");
    }
    let (_, refusal) = billing.post("check", &acme).await;
    assert!(refusal.to_string().contains("a check needs the role client, operator or admin"), "{refusal}");
    assert_eq!(billing.ok("plans/unassign", &json!({ "key": "acme" })).await, json!({ "previous": pro }));
    let entry = until("the change is audited", || async {
        admin.audit(AuditQuery::default()).await.ok()?.into_iter().find(|entry| entry.action == "plan.unassign")
    })
    .await;
    assert_eq!([entry.principal, entry.target, entry.key], ["token:billing", "pro", "acme"]);
    delayed_copies_undo_nothing(&billing).await;
}

async fn delayed_copies_undo_nothing(billing: &Caller) {
    let target = json!({ "policy": "api", "key": "late" });
    let ban = json!({ "policy": "api", "key": "late", "limit": 0, "ttl_ms": 3_600_000 });
    let (key, pro) = (json!({ "key": "late" }), json!({ "key": "late", "plan": "pro" }));
    for (id, is_new) in [("first", true), ("first", false), ("\" second \"", true)] {
        billing.keyed(id).ok("plans/assign", &pro).await;
        billing.keyed(id).ok("overrides/set", &ban).await;
        assert_eq!(billing.ok("plans/unassign", &key).await.get("previous"), is_new.then_some(&pro), "{id}");
        assert_eq!(billing.ok("overrides/remove", &target).await["removed"], is_new, "{id}");
    }
    for (id, is_new) in [("third", true), ("third", false)] {
        billing.ok("plans/assign", &pro).await;
        billing.ok("overrides/set", &ban).await;
        billing.keyed(id).ok("plans/unassign", &key).await;
        billing.keyed(id).ok("overrides/remove", &target).await;
        assert_eq!(billing.ok("plans/unassign", &key).await.get("previous"), (!is_new).then_some(&pro));
        assert_eq!(billing.ok("overrides/remove", &target).await["removed"], !is_new);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn billing_routes_are_unavailable_on_a_node_that_has_yet_to_join() {
    let caller = Caller { port: three_ports(), headers: String::new() };
    let mut cluster = Cluster::planned(2).with_flags(&[&format!("--http={}", caller.port)]);
    cluster.join(0, &cluster.endpoints()[1..]);
    for (path, body) in [
        ("/v1/plans/assign", json!({ "key": "acme", "plan": "pro" })),
        ("/v1/plans/list", json!({})),
        ("/v1/usage/list", json!({ "policy": "api" })),
        ("/v1/overrides/set", json!({ "policy": "api", "key": "acme", "limit": 1 })),
    ] {
        let (head, body) = caller.exchange_until(path, &body.to_string(), |_| true).await;
        assert!(head.starts_with("HTTP/1.1 503"), "{path}: {head} {body}");
    }
}
