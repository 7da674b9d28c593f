//! Tests what the layer bills for each way in which a request can end.

use std::future::pending;
use std::panic::AssertUnwindSafe;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, StreamExt as _};
use http::{HeaderMap, Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use quorate_client::Client;
use quorate_client::identity::Parts;
use quorate_client::layer::admission::order_id;
use quorate_client::layer::{Decided, RateLimitLayer};
use quorate_client::testing::FakeCluster;
use tokio::time::{sleep, timeout};
use tower::{Layer as _, ServiceExt as _, service_fn};

use crate::corrections::{SECOND, start, used};

#[derive(Clone, Copy, Debug)]
enum Ending {
    Status(u16),
    GrpcStatus(&'static str),
    Error,
    Panic,
    Hang,
    /// The handler refunds the request itself, and answers 500.
    OwnRefund,
    /// The handler takes the charge but does not refund it, and answers 409.
    DroppedCharge,
    Body(&'static [Chunk]),
}

#[derive(Clone, Copy, Debug)]
enum Chunk {
    Text(&'static str),
    GrpcStatus(&'static str),
    Error,
    Panic,
    Hang,
}

type Body = StreamBody<BoxStream<'static, Result<Frame<Bytes>, &'static str>>>;

fn grpc_status(code: &'static str) -> HeaderMap {
    HeaderMap::from_iter([("grpc-status".parse().unwrap(), code.parse().unwrap())])
}

fn respond(status: u16, chunks: &'static [Chunk]) -> Response<Body> {
    let frames = stream::iter(chunks).then(|chunk| async move {
        match *chunk {
            Chunk::Text(text) => Ok(Frame::data(Bytes::from(text))),
            Chunk::GrpcStatus(code) => Ok(Frame::trailers(grpc_status(code))),
            Chunk::Error => Err("the model is down"),
            Chunk::Panic => panic!("the body has a bug"),
            Chunk::Hang => pending().await,
        }
    });
    Response::builder().status(status).body(StreamBody::new(frames.boxed())).unwrap()
}

async fn handle(client: Client, decided: Decided, ending: Ending) -> Result<Response<Body>, &'static str> {
    Ok(match ending {
        Ending::Status(status) => respond(status, &[]),
        Ending::GrpcStatus(code) => {
            let mut response = respond(200, &[]);
            *response.headers_mut() = grpc_status(code);
            response
        }
        Ending::Error => return Err("the database is down"),
        Ending::Panic => panic!("the handler has a bug"),
        Ending::Hang => pending().await,
        Ending::OwnRefund => {
            client.refund(decided.take_charge().unwrap()).await.unwrap();
            respond(500, &[])
        }
        Ending::DroppedCharge => {
            drop(decided.take_charge());
            respond(409, &[])
        }
        Ending::Body(chunks) => respond(200, chunks),
    })
}

/// Sends a request under a timeout, reads its body, and waits for the refunds. An empty `order` is no ID.
async fn send(client: &Client, layer: &RateLimitLayer, order: &str, ending: Ending) {
    let client = client.clone();
    let handler = service_fn(move |request: Request<()>| {
        handle(client.clone(), request.extensions().get::<Decided>().unwrap().clone(), ending)
    });
    let request = Request::get("/").header("order", order).body(()).unwrap();
    let exchange = async { layer.layer(handler).oneshot(request).await?.into_body().collect().await.map(drop) };
    drop(timeout(SECOND, AssertUnwindSafe(exchange).catch_unwind()).await);
    sleep(SECOND).await;
}

fn billing(client: &Client) -> RateLimitLayer {
    let order = |request: &Parts| Some(request.headers.get("order")?.to_str().ok()?.to_owned());
    RateLimitLayer::new(client.clone(), "quota").key(|_: &Parts| Some("k".to_owned())).request_id(order)
}

/// Each ending, and whether a limit that is not billed counts it by default, with refunds of 5xx, and with those of canceled requests.
const ENDINGS: &[(Ending, [bool; 3])] = &[
    (Ending::Status(200), [true, true, true]),
    (Ending::Status(404), [true, true, true]),
    (Ending::Status(503), [true, false, true]),
    (Ending::GrpcStatus("0"), [true, true, true]),
    (Ending::GrpcStatus("5"), [true, true, true]),
    (Ending::GrpcStatus("13"), [true, false, true]),
    (Ending::Error, [true, false, true]),
    (Ending::Panic, [true, false, true]),
    (Ending::Hang, [true, true, false]),
    (Ending::OwnRefund, [false, false, false]),
    (Ending::Body(&[Chunk::Error]), [true, false, true]),
    (Ending::Body(&[Chunk::Panic]), [true, false, true]),
    (Ending::Body(&[Chunk::Hang]), [true, true, false]),
    (Ending::Body(&[Chunk::GrpcStatus("14")]), [true, false, true]),
    (Ending::Body(&[Chunk::Text(""), Chunk::Error]), [true, false, true]),
    (Ending::Body(&[Chunk::Text("a"), Chunk::Error]), [true, true, true]),
    (Ending::Body(&[Chunk::Text("a"), Chunk::Hang]), [true, true, true]),
    (Ending::Body(&[Chunk::Text("a"), Chunk::GrpcStatus("14")]), [true, true, true]),
];

#[tokio::test(start_paused = true)]
async fn each_ending_is_billed_as_the_options_say() {
    for &(ending, is_billed) in ENDINGS {
        for order in ["", "order-1"] {
            for (option, is_billed) in is_billed.into_iter().enumerate() {
                let (cluster, client) = start().await;
                let layer = match option {
                    0 => billing(&client),
                    1 => billing(&client).refund_on(|status| status.is_server_error()),
                    _ => billing(&client).refund_if_canceled(),
                };
                // A second refund would take this unit.
                send(&client, &layer, "", Ending::Status(200)).await;
                send(&client, &layer, order, ending).await;
                assert_eq!(used(&cluster, "k"), 1 + u64::from(is_billed), "{ending:?} {order} {option}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn billed_limit_refunds_failures_by_default() {
    let policy =
        "policy = [{ name = 'quota', algorithm = 'fixed_window', limit = 5000, window = '9d', record_usage = true }]";
    for &(ending, [_, is_billed, _]) in ENDINGS {
        for order in ["", "order-1"] {
            let cluster = FakeCluster::builder().toml(policy).follow_tokio_time().build().unwrap();
            let client = cluster.connect().await.unwrap();
            send(&client, &billing(&client), "", Ending::Status(200)).await;
            send(&client, &billing(&client), order, ending).await;
            assert_eq!(used(&cluster, "k"), 1 + u64::from(is_billed), "{ending:?} {order}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn body_that_nobody_reads_is_no_cancellation() {
    let (cluster, client) = start().await;
    let handler = service_fn(|_| async { Ok::<_, &str>(respond(200, &[Chunk::Hang])) });
    let layer = billing(&client).refund_if_canceled();
    drop(layer.layer(handler).oneshot(Request::head("/").body(()).unwrap()).await.unwrap());
    sleep(SECOND).await;
    assert_eq!(used(&cluster, "k"), 1);
}

#[tokio::test(start_paused = true)]
async fn replay_that_fails_gives_up_only_its_own_hold() {
    for replay in [Ending::Status(400), Ending::Error, Ending::DroppedCharge, Ending::Body(&[Chunk::Error])] {
        for is_first_refunded in [false, true] {
            let (cluster, client) = start().await;
            let layer = billing(&client);
            let first = service_fn(|request: Request<()>| async move { Ok::<_, &str>(Response::new(request)) });
            let request = Request::get("/").header("order", "order-1").body(()).unwrap();
            let (sender, receiver) = std::sync::mpsc::channel();
            let first = first.map_request(move |request: Request<()>| {
                sender.send(request.extensions().get::<Decided>().unwrap().clone()).unwrap();
                request
            });
            layer.layer(first).oneshot(request).await.unwrap();
            send(&client, &layer, "order-1", replay).await;
            if is_first_refunded {
                client.refund(receiver.recv().unwrap().take_charge().unwrap()).await.unwrap();
            }
            assert_eq!(used(&cluster, "k"), u64::from(!is_first_refunded), "{replay:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn replay_that_finds_nothing_is_billed_if_refunds_by_status_say_so() {
    for (status, billed) in [(404, 1), (410, 1), (409, 0)] {
        let (cluster, client) = start().await;
        let id = order_id("order-1".into(), "GET", b"/", "", b"").for_middleware();
        let first = client.check("quota", "k").request_id(id).refund_if_late().await.unwrap();
        let layer = billing(&client).refund_on(|status| status.is_server_error());
        send(&client, &layer, "order-1", Ending::Status(status)).await;
        client.refund(first).await.unwrap();
        assert_eq!(used(&cluster, "k"), billed, "{status}");
    }
}

#[tokio::test(start_paused = true)]
async fn order_that_is_served_after_failures_is_billed_once() {
    let (cluster, client) = start().await;
    let layer = billing(&client).refund_on(|status| status.is_server_error());
    for ending in [Ending::Error, Ending::Status(503), Ending::Status(200), Ending::Status(500), Ending::Status(200)] {
        send(&client, &layer, "order-1", ending).await;
    }
    assert_eq!(used(&cluster, "k"), 1);
}

#[tokio::test(start_paused = true)]
async fn replay_counts_against_the_rate_although_no_limit_is_billed() {
    let policies = "policy = [
        { name = 'rate', algorithm = 'sliding_log', limit = 3, window = '1h' },
        { name = 'quota', algorithm = 'fixed_window', limit = 100, calendar = 'day' },
    ]";
    for has_quota in [false, true] {
        let cluster = FakeCluster::from_toml(policies).unwrap();
        let client = cluster.connect().await.unwrap();
        let key = |_: &Parts| Some("k".to_owned());
        let layer = billing(&client).only_if(move |_| has_quota).also("rate", key);
        for _ in 0..4 {
            send(&client, &layer, "one", Ending::Status(200)).await;
        }
        assert_eq!((cluster.granted("rate", "k"), cluster.denied("rate", "k")), (3, 1), "{has_quota}");
        assert_eq!(cluster.remaining("quota", "k"), Some(100 - u64::from(has_quota)));
    }
}

#[tokio::test(start_paused = true)]
async fn failure_counts_against_the_rate_of_a_caller_that_skips_the_billed_limit() {
    let policies = "policy = [
        { name = 'rate', algorithm = 'sliding_log', limit = 3, window = '1h' },
        { name = 'quota', algorithm = 'fixed_window', limit = 100, calendar = 'day', record_usage = true },
    ]";
    let cluster = FakeCluster::from_toml(policies).unwrap();
    let client = cluster.connect().await.unwrap();
    let layer = billing(&client).only_if(|_| false).also("rate", |_: &Parts| Some("k".to_owned()));
    send(&client, &layer.refund_on(|status| status.is_server_error()), "one", Ending::Status(500)).await;
    assert_eq!(cluster.remaining("rate", "k"), Some(2));
}

#[tokio::test(start_paused = true)]
async fn failure_counts_against_a_chosen_rate_once_the_layer_has_billed() {
    let policies = "policy = [
        { name = 'rate', algorithm = 'sliding_log', limit = 3, window = '1h' },
        { name = 'quota', algorithm = 'fixed_window', limit = 100, calendar = 'day', record_usage = true },
    ]";
    let cluster = FakeCluster::from_toml(policies).unwrap();
    let client = cluster.connect().await.unwrap();
    let free = RateLimitLayer::new(client.clone(), "rate").key(|_: &Parts| Some("k".to_owned()));
    let free = free.refund_on(|status| status.is_server_error());
    let paid = free.clone().choose_policy(|_| Some("quota".to_owned()));
    for layer in [paid, free] {
        send(&client, &layer, "one", Ending::Status(500)).await;
    }
    assert_eq!(cluster.remaining("rate", "k"), Some(2));
}
