//! The Rust code of `docs/recipes/protect-an-api.md`. A test keeps the two equal.

use std::{error::Error, net::SocketAddr};

use axum::{Router, routing::get};
use quorate_client::identity::{ClientIp, Everyone, Identify as _, Parts};
use quorate_client::layer::{MissingKey, RateLimitLayer};
use quorate_client::{Client, OnUnavailable};

/// The user's ID, which your authentication adds to the request's extensions.
#[derive(Clone)]
pub struct User(pub u64);

fn user(request: &Parts) -> Option<String> {
    Some(request.extensions.get::<User>()?.0.to_string())
}

pub fn app(client: &Client) -> Result<Router, Box<dyn Error>> {
    let address = ClientIp::trusted(["10.0.0.0/8"])?;
    let limits = RateLimitLayer::new(client.clone(), "per-user")
        .key(user)
        .also("per-address", address.clone())
        .also("global", Everyone)
        .missing_key(MissingKey::Skip) // without a user, the other two limits apply
        .skip(|request| request.uri.path() == "/health");
    let search = RateLimitLayer::new(client.clone(), "search")
        .key(move |request: &Parts| user(request).or_else(|| address.identify(request)));
    Ok(Router::new()
        .route("/items", get("items"))
        .route("/search", get("results").layer(search))
        .route("/health", get("ok"))
        .layer(limits)) // add your authentication after this: the layer added last runs first
}

pub async fn serve(
    endpoints: &str, // "127.0.0.1:7600" for `quorated dev`
    listener: tokio::net::TcpListener,
    stop: impl Future<Output = ()> + Send + 'static,
) -> Result<(), Box<dyn Error>> {
    let mut builder = Client::builder().endpoints([endpoints]);
    for policy in ["per-user", "per-address", "global", "search"] {
        builder = builder.on_unavailable(policy, OnUnavailable::FailOpen);
    }
    let client = builder.connect_lazily()?; // starts even if the cluster is down
    let service = app(&client)?.into_make_service_with_connect_info::<SocketAddr>();
    axum::serve(listener, service).with_graceful_shutdown(stop).await?;
    client.close().await;
    Ok(())
}
