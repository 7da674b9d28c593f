//! Middleware serves a denied order once its reason is gone, on real processes and on the fake cluster alike.

use std::convert::Infallible;
use std::time::Duration;

use http::{Request, Response, StatusCode};
use quorate_client::admin::{Admin, CreditChange, NewOverride};
use quorate_client::identity::Parts;
use quorate_client::layer::RateLimitLayer;
use quorate_client::testing::FakeCluster;
use quorate_client::{Client, RequestId};
use quorate_core::Assignment;
use quorate_tests::harness::Cluster;
use quorate_tests::harness::operator::apply;
use tower::{Layer as _, ServiceExt as _, service_fn};

const POLICIES: &str = r#"policy = [
    { name = "calls", algorithm = "fixed_window", limit = 1000, window = "366d", record_usage = true },
    { name = "wallet", algorithm = "fixed_window", limit = 0, window = "366d", record_usage = true, credits = true },
    { name = "quota", algorithm = "sliding_log", limit = 1, window = "366d" },
    { name = "hot", algorithm = "sliding_log", limit = 1, window = "366d", escrow = 1 },
]
plan = [{ name = "pro", limits = { quota = { limit = 9 } } }]"#;
/// More repeats than an ID has successors for denials.
const REPEATS: usize = 70;

#[derive(Clone, Copy, Debug)]
enum Remedy {
    TopUp,
    Upgrade,
    Override,
    Unblock,
    Reset,
}

/// Denies an order many times, applies each remedy, and expects the same order to be served and billed once.
async fn assert_remedies_serve(client: &Client, admin: &Admin) {
    let cases = [
        ("wallet", Remedy::TopUp),
        ("quota", Remedy::Upgrade),
        ("quota", Remedy::Override),
        ("quota", Remedy::Unblock),
        ("quota", Remedy::Reset),
        ("hot", Remedy::Override),
    ];
    for ((policy, remedy), shard) in cases.into_iter().flat_map(|case| [(case, 1), (case, 2)]) {
        let key_on = |wanted: u32| {
            let mut keys = (0..).map(|nth| format!("{policy}-{remedy:?}-{shard}-{nth}"));
            keys.find(|key| client.shard_of(key).expect("the client has a topology").0 == wanted)
                .expect("some key is on the shard")
        };
        let (calls_key, key) = (key_on(1), key_on(shard));
        let constant = |key: String| move |_: &Parts| Some(key.clone());
        let layer = RateLimitLayer::new(client.clone(), "calls")
            .key(constant(calls_key.clone()))
            .also(policy, constant(key.clone()))
            .request_id(move |_: &Parts| Some(RequestId::new("order").retry(shard == 1)));
        let service = layer.layer(service_fn(async |_: Request<()>| Ok::<_, Infallible>(Response::new(()))));
        let status =
            async || service.clone().oneshot(Request::new(())).await.expect("the service never fails").status();

        match remedy {
            Remedy::TopUp => {}
            Remedy::Unblock => {
                admin.override_set(NewOverride::new(policy, &key).limit(2)).await.expect("the call succeeds");
                _ = client.block(policy, &key, Duration::from_secs(3_000)).await.expect("the call succeeds")
            }
            _ => assert!(client.check(policy, &key).await.expect("the call succeeds").allowed),
        }
        for _ in 0..REPEATS {
            assert_eq!(status().await, StatusCode::TOO_MANY_REQUESTS, "{key}");
        }
        match remedy {
            Remedy::TopUp => {
                _ = admin.credits_change(policy, CreditChange::add(&*key, "lot", 1)).await.expect("the call succeeds")
            }
            Remedy::Upgrade => _ = admin.plan_assign(Assignment::new(&*key, "pro")).await.expect("the call succeeds"),
            Remedy::Override => {
                _ = admin.override_set(NewOverride::new(policy, &key).limit(3)).await.expect("the call succeeds")
            }
            Remedy::Unblock => _ = admin.unblock(policy, &key).await.expect("the call succeeds"),
            Remedy::Reset => client.reset(policy, &key).await.expect("the call succeeds"),
        }
        // A replay counts against a limit that is not billed, and a reset has left only one unit of that.
        let replay = if matches!(remedy, Remedy::Reset) { StatusCode::TOO_MANY_REQUESTS } else { StatusCode::OK };
        assert_eq!([status().await, status().await], [StatusCode::OK, replay], "{key}");
        let totals = admin.usage_get("calls", &calls_key).await.expect("the call succeeds");
        assert_eq!(totals.iter().map(|total| total.used).sum::<u64>(), 1, "{key}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn denied_order_is_served_once_its_reason_is_gone() {
    let cluster = Cluster::start(1);
    let admin = cluster.init(Some(2)).await;
    apply(&admin, POLICIES).await;
    let builder = Client::builder().endpoints(cluster.endpoints()).deadline(Duration::from_secs(60));
    assert_remedies_serve(&builder.connect().await.unwrap(), &admin).await;
}

#[tokio::test]
async fn fake_serves_a_denied_order_once_its_reason_is_gone() {
    let fake = FakeCluster::builder().toml(POLICIES).shards(2).build().unwrap();
    assert_remedies_serve(&fake.connect().await.unwrap(), &fake.admin()).await;
}
