//! Serves the axum application of the recipe "Bill each order once".

mod app;
mod orders;
mod reports;

use std::error::Error;

use quorate_client::Client;
use quorate_examples::Shutdown;
use tokio::net::TcpListener;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let endpoints = std::env::var("QUORATE_ENDPOINTS").unwrap_or_else(|_| "127.0.0.1:7600,7601,7602".into());
    let client = Client::builder().endpoints([endpoints]).connect_lazily()?;
    let port = std::env::var("PORT").unwrap_or_else(|_| "3000".into());
    let listener = TcpListener::bind(format!("127.0.0.1:{port}")).await?;
    let shutdown = Shutdown::listen()?;
    shutdown.finish(axum::serve(listener, app::app(&client)).with_graceful_shutdown(shutdown.requested())).await?;
    client.close().await;
    Ok(())
}
