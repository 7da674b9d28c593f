//! The plain gRPC calls about single keys, on real nodes. The calls go to all nodes in turn, so most are forwarded.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use quorate_client::{Client, limit};
use quorate_proto::v1;
use quorate_proto::v1::keys_client::KeysClient;
use quorate_proto::v1::limits_client::LimitsClient;
use quorate_proto::v1::requests_client::RequestsClient;
use quorate_tests::harness::Cluster;
use quorate_tests::harness::health::agree;
use quorate_tests::harness::operator::{FEW_SHARDS, apply, init_cluster};
use quorate_tests::wait::{until, until_ok};
use tonic::transport::Channel;
use tonic::{Code, Status};

pub(crate) const POLICIES: &str = r#"policy = [
    { name = "api", algorithm = "sliding_log", limit = 3, window = "366d" },
    { name = "plan", algorithm = "sliding_log", limit = 3, window = "366d", caller_limit = true },
    { name = "bucket", algorithm = "token_bucket", capacity = 10, refill = "1/366d" },
    { name = "login", algorithm = "sliding_log", limit = 1, window = "1h", block_for = "1d" },
    { name = "jobs", algorithm = "concurrency", limit = 1, ttl = "1h" },
    { name = "monthly", algorithm = "fixed_window", limit = 5, calendar = "month", timezone = "Europe/Paris" },
    { name = "private", algorithm = "sliding_log", limit = 0, window = "1h", track_keys = false },
]"#;

/// Connections to the nodes of a cluster.
pub(crate) struct Nodes {
    channels: Vec<Channel>,
    calls: Cell<usize>,
}

pub(crate) fn override_of(policy: &str, key: &str, numbers: v1::OverrideNumbers) -> v1::KeyOverride {
    v1::KeyOverride { policy: policy.into(), key: key.into(), numbers: Some(numbers), ..Default::default() }
}

pub(crate) fn limit_of(limit: u64) -> v1::OverrideNumbers {
    v1::OverrideNumbers { limit: Some(limit), ..Default::default() }
}

impl Nodes {
    pub(crate) fn new(endpoints: &[String]) -> Nodes {
        let connect = |address| Channel::from_shared(format!("http://{address}")).expect("a URI").connect_lazy();
        Nodes { channels: endpoints.iter().map(connect).collect(), calls: Cell::new(0) }
    }

    pub(crate) fn next_channel(&self) -> Channel {
        self.channels[self.calls.replace(self.calls.get() + 1) % self.channels.len()].clone()
    }

    pub(crate) fn keys(&self) -> KeysClient<Channel> {
        KeysClient::new(self.next_channel())
    }

    pub(crate) fn limits(&self) -> LimitsClient<Channel> {
        LimitsClient::new(self.next_channel())
    }

    /// Returns the request that renews or releases a new permit, if one is granted.
    pub(crate) async fn take_permit(&self, policy: &str, key: &str) -> Option<v1::HandleRequest> {
        let limits = vec![v1::CallerLimit { policy: policy.into(), key: key.into(), ..Default::default() }];
        let answer = self.limits().check(v1::LimitsCheckRequest { limits, ..Default::default() }).await;
        let handle = answer.expect("a decision").into_inner().permit_handle?;
        Some(v1::HandleRequest { handle: handle.text, ..Default::default() })
    }

    async fn check_with(
        &self,
        policy: &str,
        key: &str,
        cost: u64,
        limit: Option<u64>,
    ) -> Result<v1::LimitAnswer, Status> {
        let limits = vec![v1::CallerLimit {
            policy: policy.into(),
            key: key.into(),
            cost: Some(cost),
            limit,
            ..Default::default()
        }];
        let answer = self.limits().check(v1::LimitsCheckRequest { limits, ..Default::default() }).await?;
        Ok(answer.into_inner().decision.expect("a decision").limits.remove(0))
    }

    pub(crate) async fn check(&self, policy: &str, key: &str, cost: u64) -> v1::LimitAnswer {
        self.check_with(policy, key, cost, None).await.expect("a decision")
    }

    pub(crate) async fn set(&self, overrides: Vec<v1::KeyOverride>) -> Result<Vec<v1::OverrideChange>, Status> {
        let request = v1::OverrideSetRequest::of(overrides, true, false);
        Ok(self.keys().override_set(request).await?.into_inner().changes)
    }

    pub(crate) async fn adjust(&self, policy: &str, key: &str, units: i64) -> Result<u64, Status> {
        let request = v1::LimitsAdjustRequest { policy: policy.into(), key: key.into(), units, ..Default::default() };
        Ok(self.limits().adjust(request).await?.into_inner().remaining)
    }

    pub(crate) async fn reset(&self, policy: &str, key: &str) -> Option<bool> {
        let request = v1::ResetRequest { policy: policy.into(), key: key.into(), force: false };
        self.keys().reset(request).await.expect("the key is reset").into_inner().had_state
    }

    /// Returns the keys of a policy's overrides, in pages of `page_size`.
    async fn list(&self, policy: &str, page_size: u32) -> Vec<String> {
        let (mut keys, mut request) =
            (Vec::new(), v1::OverrideListRequest { policy: policy.into(), page_size, ..Default::default() });
        loop {
            let page = self.keys().override_list(request.clone()).await.expect("a page").into_inner();
            assert!(page.overrides.len() <= page_size as usize);
            keys.extend(page.overrides.into_iter().map(|one| one.key));
            if page.next_page_token.is_empty() {
                keys.sort();
                return keys;
            }
            request.page_token = page.next_page_token;
        }
    }

    async fn explain(&self, key: &str, policy: &str) -> Vec<v1::KeyReport> {
        let request = v1::ExplainRequest { key: key.into(), policy: policy.into() };
        until("all nodes report their denials", || async {
            let answer = self.keys().explain(request.clone()).await.expect("an explanation").into_inner();
            answer.unreachable.is_empty().then_some(answer.policies)
        })
        .await
    }

    async fn top(&self, request: v1::TopRequest) -> Result<v1::TopResponse, Status> {
        Ok(self.keys().top(v1::TopRequest { window_us: 900_000_000, ..request }).await?.into_inner())
    }
}

fn assert_fails<T: std::fmt::Debug>(result: Result<T, Status>, code: Code, text: &str) {
    let status = result.expect_err(text);
    assert!(status.code() == code && status.message().contains(text), "{status:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_node_changes_and_explains_any_key() {
    let mut cluster = Cluster::start(3);
    let admin = init_cluster(cluster.endpoints(), Some(FEW_SHARDS)).await;
    apply(&admin, POLICIES).await;
    agree(&admin).await;
    let nodes = Nodes::new(&cluster.endpoints());

    top_keys_come_from_all_nodes(&cluster, &nodes).await;
    callers_limits_and_adjustments(&nodes).await;
    permits_are_renewed_and_released_once(&nodes).await;
    blocks_are_explained_and_lifted(&nodes).await;
    let overridden = overrides_are_set_listed_and_removed(&nodes).await;

    let logs: String = (0..3).map(|node| cluster.log(node)).collect();
    assert!(logs.lines().any(|line| line.contains("a check was denied") && line.contains("login")), "{logs}");
    assert!(!logs.contains("tenant-") && !logs.contains("mallory-2"), "keys are logged only on request: {logs}");

    cluster.kill(0);
    let nodes = Nodes::new(&cluster.endpoints()[1..]);
    assert_eq!(nodes.list("api", 1_000).await, overridden, "overrides survive their leader");
    let top = nodes.top(v1::TopRequest::default()).await.expect("the others answer");
    assert!(top.unreachable.contains(&cluster.endpoints()[0]), "{top:?}");
}

async fn top_keys_come_from_all_nodes(cluster: &Cluster, nodes: &Nodes) {
    let builder = Client::builder().endpoints(cluster.endpoints()).deadline(Duration::from_secs(60));
    let client = builder.remember_denials(Duration::ZERO).connect().await.expect("the cluster can be reached");
    let keys: Vec<String> = (1..=12).flat_map(|number| vec![format!("tenant-{number}"); number]).collect();
    let checks = keys.iter().map(|key| limit("api", key.as_str())).chain([limit("private", "tenant-0")]);
    assert!(client.check_many(checks).await.iter().all(Result::is_ok));
    assert!(!client.peek("api", "tenant-12").await.expect("a decision").allowed);

    let top = until("all nodes answer", || async {
        nodes
            .top(v1::TopRequest { denied: true, ..Default::default() })
            .await
            .ok()
            .filter(|top| top.unreachable.is_empty())
    })
    .await;
    let found: Vec<_> =
        top.keys.iter().map(|one| (one.key.clone(), one.checks, one.denials, one.checks_error)).collect();
    let expected: Vec<_> = (4..=12).rev().map(|number| (format!("tenant-{number}"), number, number - 3, 0)).collect();
    assert_eq!((found, top.checks, top.denials, top.untracked), (expected, 78, 45, vec!["private".to_owned()]));
    assert!(nodes.explain("tenant-0", "").await.is_empty(), "an untracked policy remembers no denials");
    assert_fails(
        nodes.top(v1::TopRequest { count: 101, ..Default::default() }).await,
        Code::InvalidArgument,
        "at most 100",
    );
    assert_fails(
        nodes.top(v1::TopRequest { policy: "nope".into(), ..Default::default() }).await,
        Code::NotFound,
        "nope",
    );
}

async fn callers_limits_and_adjustments(nodes: &Nodes) {
    let own = nodes.check_with("plan", "acme", 7, Some(8)).await.expect("a decision");
    assert_eq!((own.allowed, own.limit, own.remaining), (true, 8, 1));
    assert!(!nodes.check("plan", "acme", 1).await.allowed, "the policy's limit applies to the same state");
    assert_fails(nodes.check_with("api", "acme", 1, Some(8)).await, Code::InvalidArgument, "caller_limit");

    assert_eq!(nodes.adjust("bucket", "acme", 9).await.expect("units are charged"), 1);
    assert_eq!(nodes.adjust("bucket", "acme", -2).await.expect("units are given back"), 3);
    assert_fails(nodes.adjust("jobs", "acme", 1).await, Code::InvalidArgument, "adjusted");
    assert_fails(nodes.adjust("bucket", "acme", i64::MIN).await, Code::InvalidArgument, "either way");
    assert_fails(nodes.adjust("bucket", &"k".repeat(1_025), 1).await, Code::InvalidArgument, "1025 bytes");
}

async fn permits_are_renewed_and_released_once(nodes: &Nodes) {
    let take = || nodes.take_permit("jobs", "acme");
    let first = take().await.expect("the first check gets a permit");
    let renew = || async { nodes.limits().renew(first.clone()).await.expect("an answer").into_inner().held };
    let release = || async { nodes.limits().release(first.clone()).await.expect("an answer").into_inner().released };
    assert_eq!((take().await, renew().await, release().await), (None, true, true));
    assert!(take().await.is_some());
    release().await;
    assert_eq!((renew().await, take().await), (false, None), "a second release must not free the next permit");
}

async fn blocks_are_explained_and_lifted(nodes: &Nodes) {
    for allowed in [true, false, false] {
        assert_eq!(nodes.check("login", "mallory-2", 1).await.allowed, allowed);
    }
    assert!(!nodes.check("api", "mallory-2", 4).await.allowed);
    let [api, login] = nodes.explain("mallory-2", "").await.try_into().expect("two policies have something to report");
    assert_eq!((api.has_state, api.remaining, api.denials, api.recent_denials[0].cost), (false, 3, 1, 4));
    assert_eq!((login.has_state, login.remaining, login.denials, login.recent_denials.len()), (true, 0, 2, 2));
    assert_eq!(login.blocked_until_us, Some(login.recent_denials[1].stamp_us + 86_400_000_000));
    assert!(login.retry_after_us > Some(3_600_000_000), "{login:?}");

    assert!(!nodes.check("login", "mallory-1", 2).await.allowed);
    assert_eq!(nodes.reset("login", "mallory-1").await, Some(false));
    assert!(nodes.check("login", "mallory-1", 1).await.allowed && !nodes.check("login", "mallory-1", 1).await.allowed);
    assert_eq!(nodes.reset("login", "mallory-1").await, Some(true));
    assert!(nodes.check("login", "mallory-1", 1).await.allowed);
}

/// Returns the keys that are left with an override under `api`.
async fn overrides_are_set_listed_and_removed(nodes: &Nodes) -> Vec<String> {
    let numbers = v1::OverrideNumbers { capacity: Some(100), ..Default::default() };
    let larger = v1::KeyOverride { reason: "launch".into(), ..override_of("bucket", "acme", numbers) };
    let set = nodes.set(vec![v1::KeyOverride { lifetime_us: Some(3_600_000_000), ..larger }]).await.expect("it is set");
    let current = set[0].current.clone().expect("the override in force");
    assert!(set[0].given_back == 90 && set[0].previous.is_none() && current.until_us.is_some(), "{set:?}");
    let again = nodes.set(vec![current.clone()]).await.expect("a repeat succeeds").remove(0);
    assert_eq!((again.given_back, again.previous), (0, Some(current.clone())));
    let report = nodes.explain("acme", "bucket").await.remove(0);
    assert_eq!((report.limit, report.remaining, report.key_override), (100, 93, Some(current)));

    let keys: BTreeSet<String> = (0..40).map(|number| format!("customer-{number}")).collect();
    let mut many: Vec<_> = keys.iter().map(|key| override_of("api", key, limit_of(50))).collect();
    many.push(override_of("api", "wrong", numbers));
    assert_fails(nodes.set(many.clone()).await, Code::InvalidArgument, "\"wrong\"");
    assert!(nodes.list("api", 10).await.is_empty(), "one invalid override keeps all from being set");
    many.pop();
    assert_fails(nodes.set(vec![many[0].clone(); 2]).await, Code::InvalidArgument, "twice");
    nodes.set(many).await.expect("all are set");
    assert_eq!(nodes.list("api", 7).await, Vec::from_iter(keys.clone()));
    assert_eq!(nodes.check("api", "customer-0", 50).await.limit, 50);

    let named = ["customer-0", "nobody"].map(|key| v1::NamedKey { policy: "api".into(), key: key.into() });
    let removed = nodes.keys().override_remove(v1::OverrideRemoveRequest { keys: named.into() }).await;
    assert_eq!(removed.expect("an answer").into_inner().removed, [true, false]);
    assert_eq!(nodes.check("api", "customer-0", 0).await.limit, 3);
    keys.into_iter().skip(1).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn denials_of_tracked_keys_and_blocks_of_operators_leave_a_record() {
    let cluster = Cluster::planned(1).with_flags(&["--logging-denied-keys"]).started();
    let admin = init_cluster(cluster.endpoints(), Some(1)).await;
    apply(&admin, POLICIES).await;
    let nodes = Nodes::new(&cluster.endpoints());
    assert!(!nodes.check("private", "patient-7", 1).await.allowed);
    assert!(!nodes.check("api", "eve\n\u{1b}[2J", 4).await.allowed);
    let log = until_ok("both denials are logged", || {
        let log = cluster.log(0);
        std::future::ready(if log.matches("a check was denied").count() == 2 { Ok(log) } else { Err(log) })
    })
    .await;
    assert!(log.contains("eve\\") && !log.contains("\u{1b}[2J") && !log.contains("patient-7"), "{log}");

    // Without credentials, only the operator's API shows that a short block is not a service's.
    let routine = v1::BlockRequest { policy: "api".into(), key: "upstream".into(), duration_us: 60_000_000 };
    RequestsClient::new(nodes.next_channel()).block(routine).await.expect("the service blocks a key");
    admin.block("api", "mallory", Duration::from_secs(60)).await.expect("the operator blocks a key");
    let blocked = until_ok("the operator's block is audited", || async {
        let entries = admin.audit(Default::default()).await.map_err(|error| error.to_string())?;
        let keys = Vec::from_iter(entries.into_iter().filter(|it| it.action == "key.block").map(|it| it.key));
        if keys.is_empty() { Err("no entry".to_owned()) } else { Ok(keys) }
    })
    .await;
    assert_eq!(blocked, ["mallory"]);
}
