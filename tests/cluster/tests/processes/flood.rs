//! One team floods every memory budget of a cluster. Another team is not affected, and the operator sees the cause.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use quorate_client::admin::NewToken;
use quorate_client::limits::Limits;
use quorate_client::{Amounts, Client, Error, ErrorKind, limit};
use quorate_core::caps::LIMITS_PER_CHECK;
use quorate_tests::harness::operator::{apply, yearly};
use quorate_tests::harness::tool::{ProgramOutput, end};
use quorate_tests::harness::{Cluster, command};
use quorate_tests::wait::{until, until_ok};
use quorate_tls::Role;
use serde_json::Value;
use tokio::task::JoinSet;

const POLICIES: &str = r#"
[[policy]]
name = "a-logs"
algorithm = "sliding_log"
limit = 10
window = "1d"
[[policy]]
name = "b-login"
algorithm = "sliding_log"
limit = 100
window = "1d"
[[policy]]
name = "b-tokens"
algorithm = "token_bucket"
capacity = 1000
refill = "1/366d"
[[policy]]
name = "b-jobs"
algorithm = "concurrency"
limit = 1
ttl = "1h"
"#;
const TIMEOUT: Duration = Duration::from_secs(60);
const CALLERS_PER_FLOOD: usize = 32;

/// The budget that a flood fills.
#[derive(Clone, Copy, Debug)]
enum Flood {
    Keys,
    Bytes,
    IdempotencyKeys,
    Handles,
}

impl Flood {
    async fn call(self, limits: &Limits, number: u64) -> Result<(), Error> {
        let many =
            |name: String| Vec::from_iter((0..LIMITS_PER_CHECK).map(|at| limit("a-keys", format!("{name}-{at}"))));
        match self {
            Flood::Keys => limits.check(many(number.to_string())).await,
            Flood::Bytes => limits.check(limit("a-logs", number.to_string())).await,
            // These use the first keys of the flood of keys, so that they need no new ones.
            Flood::IdempotencyKeys => limits.clone().idempotency_key(number.to_string()).check(many("0".into())).await,
            Flood::Handles => limits.check_refundable(limit("a-keys", "0-0")).await,
        }
        .map(drop)
    }

    /// Calls until the cluster refuses. One caller then goes on in `rest`, until `stop` is set.
    async fn start(self, limits: &Limits, rest: &mut JoinSet<()>, stop: &Arc<AtomicBool>) {
        let refusal = match self {
            Flood::Keys | Flood::Bytes => ErrorKind::TableFull,
            Flood::IdempotencyKeys | Flood::Handles => ErrorKind::IdempotencyFull,
        };
        let (limits, calls) = (limits.clone(), Arc::new(AtomicU64::new(0)));
        let is_refused = move || {
            let (limits, number) = (limits.clone(), calls.fetch_add(1, SeqCst));
            assert!(number < 100_000, "the flood of {self:?} is never refused");
            // Other errors are no verdict: on a busy machine, an election can interrupt a call.
            async move { self.call(&limits, number).await.is_err_and(|error| error.kind() == refusal) }
        };
        let callers = (0..CALLERS_PER_FLOOD).map(|_| async { while !is_refused().await {} });
        let all = tokio::time::timeout(3 * TIMEOUT, futures::future::join_all(callers)).await;
        all.unwrap_or_else(|_| panic!("the flood of {self:?} is not refused in time"));
        let stop = Arc::clone(stop);
        rest.spawn(async move {
            while !stop.load(SeqCst) {
                is_refused().await;
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        });
    }
}

/// Makes every kind of call on `key`. Each has an idempotency key, so that it survives an election.
async fn work(limits: &Limits, round: &str, key: &str) {
    let once = |call: &str| limits.clone().idempotency_key(format!("{round} {key} {call}"));
    for policy in ["b-api", "b-login"] {
        let decision = once(policy).check(limit(policy, key)).await.expect("the check is decided").decision;
        assert!(decision.allowed && !decision.degraded, "{policy} {key}: {decision:?}");
    }
    let reserved = once("reserve").reserve(limit("b-tokens", key).cost(900), None).await.expect("it is decided");
    let handle = reserved.handle.expect("the reservation is granted");
    assert_eq!(
        once("settle").settle(&handle.text, Amounts::list(&[1])).await.expect("the reservation is settled").changed,
        1
    );
    let permit = once("permit").permit(limit("b-jobs", key)).await.expect("it is decided").permit;
    assert!(once("release").release(&permit.expect("the permit is granted").text).await.expect("it is released"));
}

fn quorate(cluster: &Cluster, arguments: &str) -> ProgramOutput {
    let mut quorate = command("quorate");
    quorate.envs(cluster.pki().env("admin", "admin")).args(["--endpoints", &cluster.endpoints().join(",")]);
    tokio::task::block_in_place(|| end(quorate.args(["--timeout", "60s"]).args(arguments.split(' '))))
}

fn list(json: &Value) -> impl Iterator<Item = &Value> {
    json.as_array().into_iter().flatten()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logs_of_one_policy_leave_space_for_other_policies() {
    let cluster = Cluster::start_with(1, &["--memory-state-bytes=1MiB"]);
    apply(&cluster.init(Some(1)).await, &[POLICIES, &yearly("b-api", 100)].concat()).await;
    let limits = Client::builder().endpoints(cluster.endpoints()).limits().expect("the endpoints are valid");
    let limits = limits.without_generated_keys().deadline(TIMEOUT);
    work(&limits, "before", "old").await;
    let mut floods = JoinSet::new();
    Flood::Bytes.start(&limits, &mut floods, &Arc::default()).await;
    for key in ["old", "new"] {
        work(&limits, "during", key).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flood_stops_only_its_own_policies_and_principal() {
    let cluster = Cluster::planned(3).with_tls().with_flags(&["--memory-state-bytes=1MiB"]).started();
    let admin = cluster.init(Some(1)).await;
    apply(&admin, &[POLICIES, &yearly("a-keys", 1_000_000), &yearly("b-api", 100)].concat()).await;
    let team = async |name: &str| {
        let mut new = NewToken::new(name, Role::Client);
        new.policies = vec![format!("{name}-*")];
        let token = admin.token_create(new).await.expect("the token is created").token;
        let builder = Client::builder().endpoints(cluster.endpoints()).tls(cluster.pki().anonymous()).token(token);
        builder.limits().expect("the endpoints are valid").without_generated_keys().deadline(TIMEOUT)
    };
    let (flooder, neighbor) = (team("a").await, team("b").await);
    work(&neighbor, "before", "old").await;

    let (mut floods, stop) = (JoinSet::new(), Arc::default());
    Flood::Keys.call(&flooder, 0).await.expect("the first keys have space");
    for flood in [Flood::Bytes, Flood::Keys, Flood::IdempotencyKeys, Flood::Handles] {
        flood.start(&flooder, &mut floods, &stop).await;
    }
    for key in ["old", "new-1", "new-2", "new-3"] {
        work(&neighbor, "during", key).await;
    }
    for policy in ["a-keys", "a-logs"] {
        let ban = quorate(&cluster, &format!("override set {policy} abuser --limit 0"));
        assert_eq!((ban.code, quorate(&cluster, &format!("check {policy} abuser")).code), (0, 8), "{ban:?}");
    }

    let health = quorate(&cluster, "cluster health -o json");
    let json = health.json();
    let refused = list(&json["problems"]).filter(|problem| problem["code"] == "memory_refused");
    let mut refused = Vec::from_iter(refused.map(|problem| {
        [problem.get("policy").unwrap_or(&problem["principal"]), &problem["budget"]].map(|text| text.as_str())
    }));
    refused.sort_unstable();
    // Each log has a key, so that flood may hold enough of them to reach this share as well.
    refused.retain(|names| *names != [Some("a-logs"), Some("keys")]);
    let expected = [["a-keys", "keys"], ["a-logs", "bytes"], ["token:a", "handles"], ["token:a", "idempotency_keys"]];
    assert_eq!((health.code, refused), (9, expected.map(|names| names.map(Some)).into()), "{health:?}");

    let warns = |policy: &str| {
        let explained = quorate(&cluster, &format!("explain unused --policy {policy}"));
        explained.stderr.contains(&format!("policy {policy} has used its share"))
    };
    until("explain warns of the full policy", || async { warns("a-keys").then_some(()) }).await;
    assert!(!warns("b-api"));

    let listed = until_ok("the shard's leader reports its memory", || async {
        let listed = quorate(&cluster, "policy ls -o json").json();
        if listed["policies"][0]["keys"].is_u64() { Ok(listed) } else { Err(listed.to_string()) }
    });
    let listed = listed.await;
    let held = |name: &str, unit: &str| list(&listed["policies"]).find(|policy| policy["name"] == name)?[unit].as_u64();
    // The floods divide the pool of 896 KiB as they come, and the first gets at least its initial bound.
    let [keys, log_keys, bytes] =
        [("a-keys", "keys"), ("a-logs", "keys"), ("a-logs", "bytes")].map(|(name, unit)| held(name, unit).unwrap_or(0));
    assert!(bytes > 200 << 10 && (448 << 10..896 << 10).contains(&(75 * (keys + log_keys) + bytes)), "{listed}");
    assert_eq!((held("b-api", "keys"), held("b-api", "bytes")), (Some(4), Some(0)), "{listed}");

    let diagnostics = admin.local_diagnostics().await.expect("a node answers").and_then(|node| node.report);
    let metrics = diagnostics.expect("the node reports its metrics").metrics;
    let series = r#"quorate_memory_refused{budget="handles",policy="",principal="token:a"} 1"#;
    assert!(metrics.lines().any(|line| line == series), "{metrics}");
    stop.store(true, SeqCst);
    floods.join_all().await;
}
