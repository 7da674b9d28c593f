//! Tests the client's log output: denials are sampled and never include keys, and other rejections state their cause.

use std::future::IntoFuture as _;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use futures::future::join_all;
use http::{Request, Response, StatusCode};
use quorate_client::identity::{ClientIp, Everyone, FromExtension, Identify as _, Peer};
use quorate_client::layer::{MissingKey, RateLimitLayer};
use quorate_client::testing::FakeCluster;
use quorate_client::{Client, limit};
use tokio::time::{sleep, timeout};
use tower::{Layer as _, ServiceExt as _};
use tracing::level_filters::LevelFilter;
use tracing::subscriber::DefaultGuard;
use tracing::{Dispatch, Level};
use tracing_subscriber::fmt::format::FmtSpan;

const POLICIES: &str = "\
[[policy]]\nname = \"one\"\nalgorithm = \"fixed_window\"\nlimit = 1\nwindow = \"1h\"\n
[[policy]]\nname = \"seen\"\nalgorithm = \"fixed_window\"\nlimit = 0\nwindow = \"1h\"\nmode = \"shadow\"\n";

/// A subscriber that is never installed. It keeps these tests independent of the others in this binary.
///
/// `tracing` caches for the whole process whether each callsite is enabled. While only one dispatcher exists, it asks
/// the thread that reaches the callsite first, so a test without a subscriber could disable the callsite for a test
/// that captures it. With this second dispatcher alive, `tracing` asks all dispatchers instead.
static IDLE_DISPATCHER: LazyLock<Dispatch> =
    LazyLock::new(|| Dispatch::new(tracing_subscriber::fmt().with_max_level(LevelFilter::OFF).finish()));

#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl std::io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl Log {
    /// Captures this thread's log at `INFO` and above until the guard is dropped.
    fn capture() -> (Log, DefaultGuard) {
        Log::capture_at(Level::INFO)
    }

    /// Captures this thread's log at `level` and above, including a line for each span that closes.
    fn capture_at(level: Level) -> (Log, DefaultGuard) {
        LazyLock::force(&IDLE_DISPATCHER);
        let log = Log::default();
        let writer = log.clone();
        let subscriber = tracing_subscriber::fmt().without_time().with_ansi(false).with_writer(move || writer.clone());
        let subscriber = subscriber.with_max_level(level).with_span_events(FmtSpan::CLOSE);
        (log, tracing::subscriber::set_default(subscriber.finish()))
    }

    /// Drains the captured log, and returns the lines that contain `words`.
    fn take(&self, words: &str) -> Vec<String> {
        let text = String::from_utf8(std::mem::take(&mut *self.0.lock().unwrap())).unwrap();
        text.lines().filter(|line| line.contains(words)).map(ToOwned::to_owned).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn denials_are_logged_once_a_second_for_each_policy_and_without_keys() {
    let (log, _guard) = Log::capture();
    let client = FakeCluster::from_toml(POLICIES).unwrap().connect().await.unwrap();
    let lines = || log.take("denied");
    for _ in 0..=200 {
        let _ = client.check("one", "secret-user").await.unwrap();
        let _ = client.peek("one", "secret-user").await.unwrap();
    }
    assert!(client.check("seen", "secret-user").await.unwrap().allowed);
    let first = lines();
    assert_eq!(first.len(), 2, "{first:?}");
    for part in ["denied", "policy=\"one\"", "denials=1", "retry_after=", "by=\"cluster\"", "shadow=false"] {
        assert!(first[0].contains(part), "{part} in {}", first[0]);
    }
    assert!(first[1].contains("policy=\"seen\"") && first[1].contains("shadow=true"), "{}", first[1]);
    tokio::time::advance(Duration::from_secs(1)).await;
    assert!(!client.check("one", "secret-user").await.unwrap().allowed);
    let second = lines();
    assert!(second.len() == 1 && second[0].contains("denials=200"), "{second:?}");
    assert!(first.iter().chain(&second).all(|line| !line.contains("secret-user")));
}

#[tokio::test(start_paused = true)]
async fn degraded_decisions_are_logged_per_policy_with_their_fallback() {
    let policy = |name, fallback| {
        let window = "algorithm = \"fixed_window\"\nlimit = 10\nwindow = \"1h\"";
        format!("[[policy]]\nname = \"{name}\"\n{window}\non_unavailable = \"{fallback}\"\n")
    };
    let (log, _guard) = Log::capture();
    let cluster = FakeCluster::from_toml(&(policy("here", "local") + &policy("nowhere", "fail_open"))).unwrap();
    let client = cluster.connect().await.unwrap();
    cluster.set_unavailable(true);
    let both = client.check_all([limit("nowhere", "{a}"), limit("here", "{a}")]).await.unwrap();
    assert!(both.allowed && both.degraded);
    let logged = log.take("degraded");
    for (policy, by) in [("here", "local"), ("nowhere", "fail_open")] {
        let is_it = |line: &&String| line.contains(&format!("policy=\"{policy}\" by=\"{by}\" answers=1"));
        assert_eq!(logged.iter().filter(is_it).count(), 1, "{policy}: {logged:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn layer_logs_the_cause_of_rejections_once_per_second() {
    let (log, _guard) = Log::capture();
    let cluster = FakeCluster::from_toml(POLICIES).unwrap();
    let client = cluster.connect_with(Client::builder()).await.unwrap();
    let ask = async |layer: &RateLimitLayer| {
        let service = tower::service_fn(|_: Request<()>| async { Ok::<_, std::io::Error>(Response::new(())) });
        let request = Request::get("/").header("x-user", "secret-user").body(()).unwrap();
        layer.layer(service).oneshot(request).await.unwrap().status()
    };
    // The requests have no peer address, as with a misconfigured server.
    let by_address = RateLimitLayer::new(client.clone(), "one").key(ClientIp::peer());
    let by_all = RateLimitLayer::new(client.clone(), "one").key(Everyone);
    for _ in 0..5 {
        assert_eq!(ask(&by_address).await, StatusCode::BAD_REQUEST);
    }
    let logged = log.take("cannot derive a rate limit key");
    let is_of_the_address = |logged: &[String]| {
        let parts = ["into_make_service_with_connect_info", "the feature axum"];
        logged.len() == 1 && parts.iter().all(|part| logged[0].contains(part))
    };
    assert!(is_of_the_address(&logged), "{logged:?}");

    // An optional key does not switch the limit off for such a server.
    for missing in [MissingKey::Skip, MissingKey::Anonymous] {
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(ask(&by_address.clone().missing_key(missing)).await, StatusCode::BAD_REQUEST);
        assert_eq!(log.take("cannot derive a rate limit key").len(), 1, "{missing:?}");
    }

    // A layer that runs before authentication has inserted its extension.
    #[derive(Clone)]
    struct User;
    let user = FromExtension::new(|_: &User| Some("all".into()));
    let by_user = RateLimitLayer::new(client.clone(), "one").key(user.clone());
    assert_eq!(ask(&by_user).await, StatusCode::BAD_REQUEST);
    let logged = log.take("cannot derive a rate limit key");
    assert!(logged.len() == 1 && logged[0].contains("::User: put the layer"), "{logged:?}");

    // With a fallback, a missing user is normal. The log reports the fallback's missing peer address instead.
    let by_either = RateLimitLayer::new(client.clone(), "one").key(user.or_else(ClientIp::peer()));
    assert_eq!(ask(&by_either).await, StatusCode::BAD_REQUEST);
    let logged = log.take("cannot derive a rate limit key");
    assert!(is_of_the_address(&logged), "{logged:?}");

    cluster.set_unavailable(true);
    for _ in 0..5 {
        assert_eq!(ask(&by_all).await, StatusCode::SERVICE_UNAVAILABLE);
    }
    let logged = log.take("no rate limit decision");
    assert!(logged.len() == 1 && logged[0].contains("policy=\"one\""), "{logged:?}");
    client.close().await;
    tokio::time::advance(Duration::from_secs(1)).await;
    assert_eq!(ask(&by_all).await, StatusCode::SERVICE_UNAVAILABLE);
    let logged = log.take("no rate limit decision");
    assert!(logged.len() == 1 && logged[0].contains("closed") && logged[0].contains("before=4"), "{logged:?}");

    // Each of the two messages is sampled separately.
    tokio::time::advance(Duration::from_secs(1)).await;
    assert_eq!(
        [ask(&by_address).await, ask(&by_all).await],
        [StatusCode::BAD_REQUEST, StatusCode::SERVICE_UNAVAILABLE]
    );
    let logged = log.take(" request");
    let is_logged = |words: &str| logged.iter().any(|line| line.contains(words));
    assert!(is_logged("cannot derive a rate limit key") && is_logged("no rate limit decision"), "{logged:?}");
}

#[tokio::test(start_paused = true)]
async fn only_a_settle_after_the_ttl_is_logged_as_late() {
    let (log, _guard) = Log::capture();
    let cluster = FakeCluster::from_toml(POLICIES).unwrap();
    let client = cluster.connect().await.unwrap();
    let ttl = Duration::from_secs(60);
    let reserve = async |key: &'static str| client.reserve("one", key).ttl(ttl).await.unwrap();
    assert_eq!(reserve("a").await.settle(1).await.unwrap(), 0, "there is nothing to correct");
    assert!(log.take("after its TTL expired").is_empty());
    let late = reserve("b").await;
    cluster.advance(ttl);
    assert!(!client.check("one", "b").await.unwrap().allowed, "this denial is also logged");
    assert_eq!(late.settle(0).await.unwrap(), 0);
    let logged = log.take("after its TTL expired");
    assert!(logged.len() == 1 && logged[0].contains("times=1"), "{logged:?}");
}

#[tokio::test(start_paused = true)]
async fn acquires_canceled_during_an_outage_log_no_failed_refunds() {
    let (log, _guard) = Log::capture();
    let cluster = FakeCluster::from_toml(POLICIES).unwrap();
    let client = cluster.connect().await.unwrap();
    cluster.set_unavailable(true);
    for _ in 0..2 {
        let turns = (0..1_000).map(|_| timeout(Duration::from_millis(10), client.acquire("one", "a").into_future()));
        assert!(join_all(turns).await.iter().all(Result::is_err));
        sleep(Duration::from_secs(2)).await;
    }
    assert!(log.take("too many background refunds").is_empty());
}

#[tokio::test(start_paused = true)]
async fn each_call_has_a_span_without_keys() {
    let (log, _guard) = Log::capture_at(Level::TRACE);
    let client = FakeCluster::from_toml(POLICIES).unwrap().connect().await.unwrap();
    let checked = client.check("one", "secret-user").await.unwrap();
    assert_eq!(client.refund(checked).await.unwrap(), 1);
    assert!(client.acquire("one", "secret-user").await.unwrap().allowed);
    client.reset("one", "secret-user").await.unwrap();
    client.reserve("one", "secret-user").await.unwrap().settle(0).await.unwrap();
    assert!(client.check_many([limit("one", "secret-user")]).await[0].as_ref().unwrap().allowed);
    let ended = log.take(": close");
    let is_logged = |span: &str| ended.iter().any(|line| line.contains(span));
    assert!(is_logged("quorate_check{policy=\"one\" limits=1 peek=false}"), "{ended:?}");
    for call in ["acquire", "reserve", "reset"] {
        assert!(is_logged(&format!("quorate_call{{what=\"{call}\" policy=\"one\"}}")), "{call}: {ended:?}");
    }
    for call in ["check_many", "refund", "settle"] {
        assert!(is_logged(&format!("quorate_call{{what=\"{call}\"}}")), "{call}: {ended:?}");
    }
    assert!(!is_logged("secret-user"));
}

#[tokio::test(start_paused = true)]
async fn proxy_that_stands_in_for_its_client_is_logged_once_a_minute() {
    let (log, _guard) = Log::capture();
    let client = ClientIp::trusted(["10.0.0.0/8"]).unwrap();
    let warnings = |peer: &str, forwarded: Option<&str>| {
        let mut request = Request::get("/").extension(Peer(peer.parse().unwrap()));
        if let Some(value) = forwarded {
            request = request.header("x-forwarded-for", value);
        }
        client.identify(&request.body(()).unwrap().into_parts().0).unwrap();
        log.take("its callers share one limit")
    };
    for (peer, forwarded) in [("10.0.0.5:1", "203.0.113.7"), ("10.0.0.5:1", "10.0.0.9"), ("203.0.113.7:1", "secret")] {
        assert_eq!(warnings(peer, Some(forwarded)), [""; 0]);
    }
    let [line] = warnings("10.0.0.5:1", Some("secret, 10.0.0.9")).try_into().unwrap();
    assert!(line.contains("other than one IP address") && !line.contains("secret"), "{line}");
    assert!(line.ends_with("proxy=10.0.0.9 header=x-forwarded-for before=0"), "{line}");
    let [line] = warnings("10.0.0.5:1", None).try_into().unwrap();
    assert!(line.contains("forwarded no address"), "{line}");
    sleep(Duration::from_secs(59)).await;
    assert_eq!(warnings("10.0.0.5:1", Some("unknown")), [""; 0]);
    sleep(Duration::from_secs(1)).await;
    let [line] = warnings("10.0.0.5:1", Some("unknown")).try_into().unwrap();
    assert!(line.ends_with("before=1"), "{line}");
}

#[tokio::test(start_paused = true)]
async fn private_peer_that_forwards_addresses_is_logged() {
    let (log, _guard) = Log::capture();
    let private = ["172.18.0.2:1", "127.0.0.1:1", "100.64.0.9:1", "[fd00::1]:1", "[::ffff:192.168.0.1]:1"];
    let cases = private.map(|peer| (peer, true, 1));
    let others = [("172.18.0.2:1", false, 0), ("203.0.113.7:1", true, 0), ("10.0.0.5:1", true, 0)];
    for (peer, forwards, warnings) in cases.into_iter().chain(others) {
        let client = ClientIp::trusted(["10.0.0.0/8"]).unwrap();
        let mut request = Request::get("/").extension(Peer(peer.parse().unwrap()));
        if forwards {
            request = request.header("x-forwarded-for", "192.0.2.1");
        }
        let (request, ()) = request.body(()).unwrap().into_parts();
        assert_eq!(client.identify(&request), client.identify(&request));
        assert_eq!(log.take("not a trusted proxy").len(), warnings, "{peer}");
    }
    for (chain, warnings) in [("192.0.2.1, 172.18.0.2", 1), ("172.18.0.2", 0), ("172.18.0.2, 192.0.2.1", 0)] {
        let request = Request::get("/").extension(Peer("10.0.0.5:1".parse().unwrap())).header("x-forwarded-for", chain);
        ClientIp::trusted(["10.0.0.0/8"]).unwrap().identify(&request.body(()).unwrap().into_parts().0).unwrap();
        assert_eq!(log.take("not a trusted proxy").len(), warnings, "{chain}");
    }
}

#[tokio::test(start_paused = true)]
async fn optional_key_is_logged_only_if_credentials_never_yield_it() {
    #[derive(Clone)]
    struct User;
    let (log, _guard) = Log::capture();
    let client = FakeCluster::from_toml(POLICIES).unwrap().connect().await.unwrap();
    let new_layer = || {
        let user = FromExtension::new(|_: &User| Some("alice".into()));
        RateLimitLayer::new(client.clone(), "seen").key(user).missing_key(MissingKey::Skip)
    };
    let warnings = async |layer: &RateLimitLayer, header: &str, user: Option<User>, count: usize| {
        let service = layer.layer(tower::service_fn(async |_| Ok::<_, std::io::Error>(Response::new(()))));
        for _ in 0..count {
            let mut request = Request::get("/").header(header, "secret").body(()).unwrap();
            if let Some(user) = user.clone() {
                request.extensions_mut().insert(user);
            }
            service.clone().oneshot(request).await.unwrap();
        }
        log.take("WARN")
    };
    let (early, late) = (new_layer(), new_layer());
    assert_eq!(warnings(&early, "accept", None, 2_000).await, [""; 0], "anonymous visitors are no mistake");
    let [line] = warnings(&early, "authorization", None, 30).await.try_into().unwrap();
    assert!(line.contains("only after the check") && line.contains("policy=\"seen\""), "{line}");
    assert_eq!(warnings(&late, "authorization", Some(User), 1).await, [""; 0]);
    assert_eq!(warnings(&late, "authorization", None, 30).await, [""; 0]);
    assert_eq!(warnings(&new_layer().only_if(|_| false), "authorization", None, 30).await, [""; 0]);
    assert_eq!(warnings(&new_layer(), "cookie", None, 999).await, [""; 0]);
    assert_eq!(warnings(&new_layer(), "cookie", None, 1_000).await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn local_share_of_zero_is_logged_before_an_outage() {
    let (log, _guard) = Log::capture();
    let policy = "algorithm = 'sliding_log', limit = 5, window = '1m', on_unavailable = 'local'";
    let policies = format!("policy = [{{ name = 'search', {policy} }}, {{ name = 'unused', {policy} }}]");
    let fake = crate::fake::Fake::with_toml(1, &policies);
    fake.set_live_clients(0);
    let client = fake.connect().await;
    // A client that is not counted yet has no share either, but will get one.
    for (clients, seconds, warnings) in [(0, 10, 0), (5, 10, 0), (8, 10, 1), (8, 60, 1)] {
        fake.set_live_clients(clients);
        for _ in 0..seconds {
            sleep(Duration::from_secs(1)).await;
            assert!(!client.check("search", "alice").await.unwrap().degraded);
        }
        let lines = log.take("grants nothing");
        assert_eq!(lines.len(), warnings, "{clients} clients: {lines:?}");
        assert!(lines.iter().all(|line| line.contains("policy=\"search\" limit=5 clients=8")), "{lines:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn layer_warns_if_an_outage_outlasts_the_refund_of_a_failed_request() {
    let (log, _guard) = Log::capture();
    let cluster = FakeCluster::from_toml(POLICIES).unwrap();
    let layer = RateLimitLayer::new(cluster.connect().await.unwrap(), "one").key(Everyone);
    let layer = layer.request_id(|_| Some("order")).refund_on(|status| status.is_server_error());
    let fail = || {
        let service = tower::service_fn(|_: Request<()>| async { Err::<Response<()>, _>("the handler has failed") });
        layer.layer(service).oneshot(Request::new(()))
    };
    assert!(fail().await.is_err());
    sleep(Duration::from_secs(60)).await;
    assert_eq!(log.take("may stay charged").len(), 0);
    assert!(fail().await.is_err());
    cluster.set_unavailable(true);
    sleep(Duration::from_secs(60)).await;
    assert_eq!(log.take("may stay charged").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn own_pause_with_a_check_in_flight_is_no_outage() {
    let (log, _guard) = Log::capture();
    let cluster = FakeCluster::from_toml(POLICIES).unwrap();
    let client = cluster.connect_with(Client::builder().deadline(Duration::from_secs(1))).await.unwrap();
    assert!(client.check("one", "first").await.unwrap().allowed);
    cluster.set_slow(Duration::from_millis(5_100));
    let pause = async {
        sleep(Duration::from_millis(10)).await;
        tokio::time::advance(Duration::from_secs(5)).await;
    };
    assert!(tokio::join!(client.check("one", "in flight"), pause).0.is_err());
    assert_eq!(log.take("circuit breaker opened"), [""; 0]);
}
