use std::error::Error;

use axum::extract::{Extension, Request};
use axum::http::{HeaderValue, StatusCode, header::AUTHORIZATION};
use axum::middleware::{Next, from_fn};
use axum::{Router, response::Response, routing::get};
use quorate_client::Client;
use quorate_client::identity::{ClientIp, Everyone, Identify as _, Parts};
use quorate_client::layer::{MissingKey, RateLimitLayer};
use tower_http::cors::CorsLayer;

#[derive(Clone)]
struct User(u32);

/// Yours. Here, `Bearer token-7` is user 7, and a request without a token is anonymous.
async fn authenticate(mut request: Request, next: Next) -> Result<Response, StatusCode> {
    if let Some(header) = request.headers().get(AUTHORIZATION) {
        let id = header.to_str().ok().and_then(|it| it.strip_prefix("Bearer token-")?.parse().ok());
        request.extensions_mut().insert(User(id.ok_or(StatusCode::UNAUTHORIZED)?));
    }
    Ok(next.run(request).await)
}

async fn me(user: Option<Extension<User>>) -> Result<String, StatusCode> {
    Ok(user.ok_or(StatusCode::UNAUTHORIZED)?.0.0.to_string())
}

fn user(request: &Parts) -> Option<String> {
    Some(request.extensions.get::<User>()?.0.to_string())
}

pub(crate) fn app(client: &Client, proxies: &str) -> Result<Router, Box<dyn Error>> {
    let address = ClientIp::trusted(proxies.split_terminator(','))?;
    let guard = RateLimitLayer::new(client.clone(), "per-address").key(address.clone()).if_unchecked();
    let limits = RateLimitLayer::new(client.clone(), "per-user")
        .key(user)
        .also("global", Everyone)
        .also("search", move |it: &Parts| user(it).or_else(|| address.identify(it)))
        .only_if(|request| request.uri.path() == "/search")
        .missing_key(MissingKey::Skip); // without a user, the other limits apply
    let exposed = ["retry-after", "x-ratelimit-limit", "x-ratelimit-remaining", "x-ratelimit-reset"];
    let cors = CorsLayer::new()
        .allow_origin(HeaderValue::from_static("https://app.example.com"))
        .allow_headers([AUTHORIZATION])
        .expose_headers(exposed.map(axum::http::HeaderName::from_static));
    // The layer added last runs first, and a route passes only the layers below it.
    Ok(Router::new()
        .route("/items", get("[]"))
        .route("/search", get("[]"))
        .route("/me", get(me))
        .route_layer(limits)
        .route_layer(from_fn(authenticate))
        .layer(guard)
        .layer(cors)
        .route("/health", get("ok")))
}
