//! A gRPC service with a limit per API key, and a client that backs off for the time in `RetryInfo`.
//!
//! `tonic-service` runs the server. `tonic-service call COUNT` makes COUNT sequential calls to it.

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "examples print their output")]

use std::error::Error;
use std::time::Duration;

use quorate_client::Client;
use quorate_client::identity::{ApiKey, ClientIp, Identify as _};
use quorate_client::layer::RateLimitLayer;
use quorate_examples::Shutdown;
use tonic::transport::Server;
use tonic::{Code, Request, Response, Status};
use tonic_types::StatusExt as _;

#[allow(missing_docs, unreachable_pub, clippy::all)]
mod v1 {
    tonic::include_proto!("quotes.v1");
}

use v1::quotes_client::QuotesClient;
use v1::quotes_server::{Quotes, QuotesServer};
use v1::{GetRequest, GetResponse};

struct Exchange;

#[tonic::async_trait]
impl Quotes for Exchange {
    async fn get(&self, request: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        let symbol = request.into_inner().symbol;
        let price = symbol.bytes().map(u64::from).sum();
        Ok(Response::new(GetResponse { price }))
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().init();
    let mut arguments = std::env::args().skip(1);
    match arguments.next().as_deref() {
        Some("call") => call(arguments.next().unwrap_or_else(|| "10".into()).parse()?).await,
        Some(other) => Err(format!("unknown argument {other}; usage: tonic-service [call COUNT]").into()),
        None => serve().await,
    }
}

fn address() -> String {
    std::env::var("LISTEN").unwrap_or_else(|_| "127.0.0.1:50051".into())
}

async fn serve() -> Result<(), Box<dyn Error>> {
    let endpoints = std::env::var("QUORATE_ENDPOINTS").unwrap_or_else(|_| "127.0.0.1:7600".into());
    let client = Client::builder().endpoints([endpoints]).deadline(Duration::from_millis(250)).connect().await?;
    // A real service would validate the key first. Here, anyone can make up a key and get a fresh limit.
    let by_key = ApiKey::header("x-api-key")?.or_else(ClientIp::peer());
    let limit = RateLimitLayer::new(client.clone(), "quotes-per-key").key(by_key);
    let shutdown = Shutdown::listen()?;
    println!("serving on {}", address());
    let server = Server::builder().layer(limit).add_service(QuotesServer::new(Exchange));
    shutdown.finish(server.serve_with_shutdown(address().parse()?, shutdown.requested())).await?;
    client.close().await;
    Ok(())
}

async fn call(count: usize) -> Result<(), Box<dyn Error>> {
    let mut quotes = QuotesClient::connect(format!("http://{}", address())).await?;
    for number in 1..=count {
        let price = get(&mut quotes).await?;
        println!("{number}: {price}");
    }
    Ok(())
}

/// Calls the service, and retries after the wait that each rejection specifies.
async fn get(quotes: &mut QuotesClient<tonic::transport::Channel>) -> Result<u64, Status> {
    loop {
        let mut request = Request::new(GetRequest { symbol: "ACME".into() });
        request.metadata_mut().insert("x-api-key", tonic::metadata::MetadataValue::from_static("demo"));
        let status = match quotes.get(request).await {
            Ok(answer) => return Ok(answer.into_inner().price),
            Err(status) => status,
        };
        match wait(&status) {
            Some(wait) => {
                println!("{}: {} (again in {wait:?})", status.code(), status.message());
                tokio::time::sleep(wait).await;
            }
            None => return Err(status),
        }
    }
}

/// Returns the wait that the service asks for, or `None` if retrying cannot help.
fn wait(status: &Status) -> Option<Duration> {
    let is_temporary = matches!(status.code(), Code::ResourceExhausted | Code::Unavailable);
    status.get_details_retry_info().filter(|_| is_temporary)?.retry_delay
}
