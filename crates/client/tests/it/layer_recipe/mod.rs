//! Tests the Rust code of the recipe "Protect an API", with the page's policies.

#[allow(unreachable_pub, reason = "readers copy this code")]
mod page;

use std::time::Duration;

use axum::Router;
use axum::body::Body;
use http::{Request, StatusCode};
use quorate_client::admin::NewOverride;
use quorate_client::identity::Peer;
use quorate_client::testing::FakeCluster;
use tokio::net::TcpListener;
use tower::ServiceExt as _;

use crate::layer_axum::fetch;

/// Returns the page's first code block in `language`.
fn block(language: &str) -> String {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/recipes/protect-an-api.md");
    let page = std::fs::read_to_string(path).unwrap();
    let (_, rest) = page.split_once(&format!("```{language}\n")).unwrap();
    rest.split_once("```").unwrap().0.to_owned()
}

/// Sends `count` requests through a proxy, and returns how many were served. `N` in `address` is the request's number.
async fn served(app: &Router, count: usize, path: &str, user: Option<u64>, address: &str) -> usize {
    let mut served = 0;
    for number in 0..count {
        let mut request = Request::get(path)
            .header("x-forwarded-for", address.replace('N', &number.to_string()))
            .extension(Peer("10.0.0.1:4711".parse().unwrap()));
        if let Some(id) = user {
            request = request.extension(page::User(id));
        }
        match app.clone().oneshot(request.body(Body::empty()).unwrap()).await.unwrap().status() {
            StatusCode::OK => served += 1,
            other => assert_eq!(other, StatusCode::TOO_MANY_REQUESTS),
        }
    }
    served
}

#[test]
fn page_shows_the_tested_code() {
    assert_eq!(block("rust"), include_str!("page.rs").split_once("\n\n").unwrap().1);
}

#[tokio::test(start_paused = true)]
async fn users_addresses_and_searches_are_limited() {
    let cluster = FakeCluster::from_toml(&block("toml")).unwrap();
    let app = page::app(&cluster.connect().await.unwrap()).unwrap();
    assert_eq!(served(&app, 22, "/items", Some(1), "192.0.2.N").await, 20);
    assert_eq!(served(&app, 102, "/items", None, "[2001:db8::N]:4711").await, 100);
    assert_eq!(served(&app, 3, "/health", Some(1), "2001:db8::1").await, 3);
    // Let the refunds of the denied requests finish.
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(cluster.remaining("global", "everyone"), Some(2000 - 120));
    for user in [Some(2), None] {
        assert_eq!(served(&app, 6, "/search", user, "192.0.2.1").await, 5);
    }
    cluster.set_override(NewOverride::new("per-user", "42").unlimited()).unwrap();
    assert_eq!(served(&app, 22, "/items", Some(42), "192.0.2.2").await, 22);
    cluster.set_unavailable(true);
    assert_eq!(served(&app, 22, "/search", Some(3), "192.0.2.3").await, 22);
}

#[tokio::test]
async fn service_starts_serves_and_stops_in_an_outage() {
    let silent_node = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = silent_node.local_addr().unwrap().to_string();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (stop, stopped) = tokio::sync::oneshot::channel();
    let visit = async {
        for path in ["/health", "/items", "/search"] {
            assert_eq!(fetch(address, path, &[]).await.0, StatusCode::OK, "{path}");
        }
        stop.send(()).unwrap();
    };
    let (ended, ()) = tokio::join!(page::serve(&endpoint, listener, async { stopped.await.unwrap() }), visit);
    ended.unwrap();
}
