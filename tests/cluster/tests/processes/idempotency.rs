//! Idempotency keys and handles on real nodes, through the client's wrapper of the `Limits` service.

use std::time::Duration;

use quorate_client::admin::{AuditQuery, NewToken};
use quorate_client::limits::{Action, Limits};
use quorate_client::{Amounts, CheckSpec, Client, Error, ErrorKind, RequestId, Role, limit};
use quorate_tests::harness::Cluster;
use quorate_tests::harness::health::agree;
use quorate_tests::harness::operator::{FEW_SHARDS, apply};
use quorate_tests::wait::until;

use crate::keys::POLICIES;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns a client of `endpoints` that has the admin's certificate if the cluster uses TLS.
fn limits_at(endpoints: &[String], tls: Option<quorate_client::Tls>) -> Limits {
    let builder = tls.into_iter().fold(Client::builder().endpoints(endpoints), |builder, tls| builder.tls(tls));
    builder.limits().expect("the endpoints are valid").deadline(TIMEOUT)
}

async fn remaining(limits: &Limits, key: &str) -> u64 {
    limits.check(CheckSpec::from(limit("bucket", key)).peek()).await.expect("a decision").decision.remaining
}

fn kind<T: std::fmt::Debug>(result: Result<T, Error>) -> ErrorKind {
    result.expect_err("the call is refused").kind()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeat_through_another_node_after_a_failover_charges_once() {
    let mut cluster = Cluster::start(3);
    let admin = cluster.init(Some(FEW_SHARDS)).await;
    apply(&admin, POLICIES).await;
    let (status, endpoints) = (agree(&admin).await, cluster.endpoints());
    let any = limits_at(&endpoints, None);
    let keys: Vec<String> = (0..16).map(|number| format!("user-{number}")).collect();
    let spread = || keys.iter().map(|key| limit("bucket", key.as_str()).cost(3)).collect::<CheckSpec<'_>>();
    let shard = any.check(CheckSpec::from(limit("bucket", "alice")).peek()).await.unwrap().decision.receipt.shard;
    let leader = async || admin.status().await.ok()?.shards.iter().find(|one| one.id == shard)?.leader;
    let leader = until("the shard has a leader", leader).await;
    let leader = &status.nodes.iter().find(|node| node.id == leader).unwrap().address;
    let leader = endpoints.iter().position(|address| address == leader).unwrap();

    let first = limits_at(&endpoints[leader..=leader], None);
    let one = first.clone().idempotency_key("one").check_refundable(limit("bucket", "alice").cost(4)).await.unwrap();
    let many = first.clone().idempotency_key("many").check_refundable(spread()).await.unwrap();
    let reserved = first.reserve(limit("bucket", "alice").cost(5), Some(10 * TIMEOUT)).await.unwrap().handle.unwrap();
    let permit = first.permit(limit("jobs", "alice")).await.unwrap().permit.unwrap();
    assert!(one.decision.allowed && many.decision.allowed && many.decision.receipts().count() > 1);
    assert_eq!(first.settle(&reserved.text, Amounts::list(&[2])).await.unwrap().changed, 1);
    let client = Client::builder().endpoints([&endpoints[leader]]).deadline(TIMEOUT).connect().await.unwrap();
    assert!(client.check("bucket", "carol").request_id("r").await.unwrap().allowed);
    cluster.kill(leader);

    let again = any.clone().idempotency_key("one").check_refundable(limit("bucket", "alice").cost(4)).await.unwrap();
    assert_eq!(
        (again.decision.receipt, again.decision.remaining, &again.refund),
        (one.decision.receipt, 6, &one.refund)
    );
    assert_eq!(any.clone().idempotency_key("many").check_refundable(spread()).await.unwrap().refund, many.refund);
    assert_eq!(kind(any.clone().idempotency_key("one").check(limit("bucket", "bob")).await), ErrorKind::KeyReused);
    assert_eq!(any.settle(&reserved.text, Amounts::list(&[2])).await.unwrap().changed, 1);
    assert_eq!(kind(any.refund(&reserved.text).await), ErrorKind::HandleSpent);
    assert_eq!((remaining(&any, "alice").await, remaining(&any, &keys[0]).await), (4, 7));

    assert!(any.check(spread()).await.unwrap().decision.allowed);
    for _ in 0..2 {
        assert_eq!(any.refund(&one.refund.as_ref().unwrap().text).await.unwrap(), 1);
        assert_eq!(any.refund(&many.refund.as_ref().unwrap().text).await.unwrap(), 16);
    }
    assert_eq!((remaining(&any, "alice").await, remaining(&any, &keys[15]).await), (8, 7));
    assert!(any.renew(&permit.text).await.unwrap().held && any.release(&permit.text).await.unwrap());
    assert!(any.permit(limit("jobs", "alice")).await.unwrap().decision.allowed);

    assert_eq!(
        first.settle(&reserved.text, Amounts::list(&[2])).await.unwrap().changed,
        1,
        "it has learned of the other nodes"
    );
    assert!(client.check("bucket", "carol").request_id(RequestId::new("r").retry(true)).await.unwrap().replayed);
    let unreachable = limits_at(&endpoints[leader..=leader], None).check(limit("bucket", "alice")).await.unwrap_err();
    assert_eq!(unreachable.kind(), ErrorKind::Unavailable, "{unreachable}");
    assert_eq!(kind(any.with_token("secret").authenticate().await), ErrorKind::Unauthenticated, "it is plaintext");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_handles_and_rights_belong_to_the_caller_and_not_to_the_connection() {
    let cluster = Cluster::planned(1).with_tls().started();
    let admin = cluster.init(Some(1)).await;
    apply(&admin, POLICIES).await;
    let shared = limits_at(&cluster.endpoints(), Some(cluster.pki().tls("admin", "admin")));
    let caller = async |name: &str, pattern: &str, may_give_back: bool| {
        let mut new = NewToken::new(name, Role::Client);
        (new.policies, new.may_give_back, new.rotate) = (vec![pattern.into()], may_give_back, true);
        shared.clone().with_token(admin.token_create(new).await.expect("a token is created").token)
    };
    let (shop, other) = (caller("shop", "b*", true).await, caller("other", "b*", false).await);

    let principal = shop.authenticate().await.unwrap();
    assert_eq!(principal.name.as_deref(), Some("token:shop"));
    assert!(principal.may(Action::Check, "bucket") && !principal.may(Action::Peek, "api"));
    assert_eq!(shared.authenticate().await.unwrap().name.as_deref(), Some("cert:admin"));
    for refused in [shared.clone().anonymous(), shared.clone().with_token("guess"), shared.clone().with_token("a b")] {
        assert_eq!(kind(refused.check(limit("bucket", "k")).await), ErrorKind::Unauthenticated);
    }
    assert_eq!(kind(shop.check([limit("bucket", "k"), limit("api", "k")]).await), ErrorKind::Forbidden);
    assert_eq!(kind(shop.reserve(limit("api", "k"), None).await), ErrorKind::Forbidden);
    assert_eq!(kind(shop.adjust("api", "k", 1).await), ErrorKind::Forbidden);
    assert_eq!(kind(shop.check(limit("bogus", "k")).await), ErrorKind::UnknownPolicy);

    let checked = shop.clone().idempotency_key("same").check_refundable(limit("bucket", "k").cost(2)).await.unwrap();
    let theirs = other.clone().idempotency_key("same").check(limit("bucket", "k").cost(3)).await.unwrap();
    let handle = checked.refund.unwrap().text;
    assert_eq!(theirs.decision.remaining, 5);
    assert_eq!([kind(other.refund(&handle).await), kind(shared.refund(&handle).await)], [ErrorKind::InvalidHandle; 2]);
    assert_eq!(kind(caller("shop", "api", false).await.refund(&handle).await), ErrorKind::Forbidden);
    assert_eq!(caller("shop", "bucket", false).await.refund(&handle).await.unwrap(), 1);

    assert_eq!(kind(other.adjust("bucket", "k", -1).await), ErrorKind::Forbidden);
    let give_back = shop.idempotency_key("back");
    let adjusted = give_back.adjust("bucket", "k", -1).await.unwrap();
    assert_eq!((adjusted.remaining, give_back.adjust("bucket", "k", -1).await.unwrap()), (8, adjusted));
    let entry = until("the adjustment is audited", || async {
        admin.audit(AuditQuery::default()).await.ok()?.into_iter().find(|entry| entry.action == "key.give_back")
    });
    let entry = entry.await;
    assert!(
        entry.principal == "token:shop" && entry.target == "bucket" && entry.detail.starts_with("1 unit;"),
        "{entry:?}"
    );
}

/// On one thread, calls that start together always share a batch.
#[tokio::test]
async fn batched_calls_keep_their_own_rights_errors_and_replays() {
    let cluster = Cluster::planned(1).with_tls().started();
    let admin = cluster.init(Some(FEW_SHARDS)).await;
    apply(&admin, POLICIES).await;
    let token = async |new: NewToken| admin.token_create(new).await.expect("the token is valid").token;
    let all = limits_at(&cluster.endpoints(), Some(cluster.pki().tls("admin", "admin")));
    let mut limited = NewToken::new("shop", Role::Client);
    limited.policies = vec!["bucket".into()];
    let client = all.clone().with_token(token(limited).await);
    let viewer = all.clone().with_token(token(NewToken::new("watch", Role::Viewer)).await);
    let keyed = |key| client.clone().idempotency_key(key);
    let (repeat, fresh, reused) = (keyed("first"), keyed("second"), keyed("first"));
    let handle = keyed("first").reserve(limit("bucket", "alice").cost(5), None).await.unwrap().handle.unwrap().text;

    let (repeated, charged, reused, settled, damaged, outside, give_back, peeked, read_only) = tokio::join!(
        repeat.reserve(limit("bucket", "alice").cost(5), None),
        fresh.adjust("bucket", "bob", 3),
        reused.check(limit("bucket", "alice")),
        client.settle(&handle, Amounts::list(&[2])),
        client.refund(&handle[1..]),
        client.permit(limit("jobs", "alice")),
        client.adjust("bucket", "bob", -1),
        viewer.check(CheckSpec::from(limit("bucket", "carol")).peek()),
        viewer.reserve(limit("bucket", "carol"), None),
    );
    assert_eq!((repeated.unwrap().handle.unwrap().text, repeat.was_replayed()), (handle, true));
    assert_eq!((charged.unwrap().remaining, fresh.was_replayed()), (7, false));
    assert_eq!((settled.unwrap().changed, peeked.unwrap().decision.remaining), (1, 10));
    assert_eq!([kind(reused), kind(damaged)], [ErrorKind::KeyReused, ErrorKind::InvalidHandle]);
    assert_eq!([kind(outside), kind(give_back), kind(read_only)], [ErrorKind::Forbidden; 3]);
    assert_eq!([remaining(&all, "alice").await, remaining(&all, "bob").await], [8, 7]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_with_an_id_use_the_clients_runtime_and_stay_with_its_cluster() {
    let (mut own, other) = (Cluster::start(1), Cluster::start(1));
    apply(&own.init(Some(1)).await, POLICIES).await;
    let endpoints = [own.endpoints(), other.endpoints()].concat();
    let client = Client::builder().endpoints(endpoints).deadline(TIMEOUT).connect().await.unwrap();

    let clone = client.clone();
    let first_call = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        assert!(runtime.block_on(clone.reserve("bucket", "alice").request_id("a").into_future()).unwrap().allowed());
        runtime
    };
    #[allow(clippy::disallowed_methods, reason = "a second runtime needs a thread of its own")]
    let idle = tokio::task::spawn_blocking(first_call).await.unwrap();
    let second = client.reserve("bucket", "alice").request_id("b").deadline(TIMEOUT / 6).await;
    idle.shutdown_background();
    assert_eq!(second.unwrap().decision().remaining, 8);

    apply(&other.init(Some(1)).await, POLICIES).await;
    own.kill(0);
    let repeat = |timeout| client.reserve("bucket", "alice").request_id("b").deadline(timeout);
    assert!(kind(repeat(Duration::from_secs(1)).await).is_unavailable());
    own.restart(0);
    assert!(repeat(TIMEOUT).await.unwrap().decision().replayed);
}
