//! Serves the axum application of the recipe "Protect an API", and the client's metrics.

mod app;

use std::error::Error;
use std::net::SocketAddr;
use std::time::Duration;

use axum::routing::get;
use metrics_exporter_prometheus::PrometheusBuilder;
use quorate_client::Client;
use quorate_examples::Shutdown;
use tokio::net::TcpListener;

fn setting(name: &str, default: &str) -> String {
    std::env::var(name).unwrap_or_else(|_| default.to_owned())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let metrics = PrometheusBuilder::new().install_recorder()?;
    let upkeep = metrics.clone();
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(Duration::from_secs(5)).await;
            upkeep.run_upkeep();
        }
    });

    let mut builder = Client::builder().endpoints([setting("QUORATE_ENDPOINTS", "127.0.0.1:7600,7601,7602")]);
    if let Ok(milliseconds) = std::env::var("QUORATE_DEADLINE_MS") {
        builder = builder.deadline(Duration::from_millis(milliseconds.parse()?));
    }
    let client = builder.connect_lazily()?;
    let app = app::app(&client, &setting("TRUSTED_PROXIES", "10.0.0.0/8"))?;
    let app = app.route("/metrics", get(async move || metrics.render()));

    let listener = TcpListener::bind(format!("127.0.0.1:{}", setting("PORT", "3000"))).await?;
    let shutdown = Shutdown::listen()?;
    let service = app.into_make_service_with_connect_info::<SocketAddr>();
    shutdown.finish(axum::serve(listener, service).with_graceful_shutdown(shutdown.requested())).await?;
    client.close().await;
    Ok(())
}
