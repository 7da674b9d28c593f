//! The HTTP server for metrics and health probes, which need no credentials.
//!
//! | `GET` | Response |
//! |---|---|
//! | `/metrics` | the metrics, in the format that the `Accept` header asks for |
//! | `/livez`, `/healthz` | 200 while the process runs |
//! | `/readyz` | 200 while the node's gRPC health status is `SERVING`, otherwise 503 with the reason |
//!
//! A misbehaving client cannot slow down the node or other scrapers. Connections are few and [limited per
//! address](PerAddressBudget), and each is closed after [`caps::SCRAPE_TIMEOUT`]. The text is rendered at most once
//! per [`caps::SCRAPE_CACHE_TTL`], off the serving thread, and all responses share one copy in each format.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use http::header::{ACCEPT, CONTENT_TYPE, VARY};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use quorate_client::task;
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep, timeout};

use super::per_address::PerAddressBudget;
use crate::caps;
use crate::metrics::{Format, to_prometheus};
use crate::mutex::locked;

/// The paths that are served. The answer to any other lists them, and `tests/exposure` must classify each.
const PATHS: [&str; 4] = ["/metrics", "/livez", "/healthz", "/readyz"];

/// The answer to `GET /readyz`.
pub(crate) enum Readiness {
    Ready,
    /// Holds the reason.
    NotReady(String),
}

/// The metrics page: a function that renders it as OpenMetrics, and the result of its last call.
struct Page<F> {
    render: F,
    last: Mutex<Option<Rendered>>,
}

struct Rendered {
    at: Instant,
    open_metrics: Bytes,
    prometheus: Bytes,
}

impl<F: Fn() -> String> Page<F> {
    fn new(render: F) -> Page<F> {
        Page { render, last: Mutex::new(None) }
    }

    fn text(&self, format: Format) -> Bytes {
        let mut last = locked(&self.last);
        last.take_if(|rendered| rendered.at.elapsed() >= caps::SCRAPE_CACHE_TTL);
        let rendered = last.get_or_insert_with(|| {
            let text = (self.render)();
            Rendered { prometheus: to_prometheus(&text).into(), open_metrics: text.into(), at: Instant::now() }
        });
        match format {
            Format::OpenMetrics => rendered.open_metrics.clone(),
            Format::Prometheus => rendered.prometheus.clone(),
        }
    }

    fn answer<B>(&self, request: &Request<B>, readiness: Option<Readiness>) -> Response<Full<Bytes>> {
        let plain = |status, text: &'static str| (status, "text/plain", Bytes::from(text));
        let path = request.uri().path();
        let path = if request.method() == Method::GET && PATHS.contains(&path) { path } else { "" };
        let (status, kind, text) = match (path, readiness) {
            ("/metrics", _) => {
                let accept = request.headers().get_all(ACCEPT).iter().filter_map(|header| header.to_str().ok());
                let format = Format::negotiate(accept);
                (StatusCode::OK, format.content_type(), self.text(format))
            }
            ("/livez" | "/healthz", _) | ("/readyz", Some(Readiness::Ready)) => plain(StatusCode::OK, "ok\n"),
            ("/readyz", Some(Readiness::NotReady(reason))) => {
                (StatusCode::SERVICE_UNAVAILABLE, "text/plain; charset=utf-8", format!("not ready: {reason}\n").into())
            }
            _ => (
                StatusCode::NOT_FOUND,
                "text/plain",
                format!("not found: only GET of {} is served\n", PATHS.join(", ")).into(),
            ),
        };
        let mut response = Response::new(Full::new(text));
        *response.status_mut() = status;
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
        response.headers_mut().insert(VARY, HeaderValue::from_static("accept"));
        response
    }
}

/// Serves the OpenMetrics text that `render` returns at `GET /metrics` on `listener`, converted to the Prometheus text
/// format unless the scraper asks for OpenMetrics. Also answers `GET /readyz` if `readiness` returns a value. Runs until
/// the future is dropped.
pub(crate) async fn serve_metrics(
    listener: TcpListener,
    render: impl Fn() -> String + Send + Sync + 'static,
    readiness: impl Fn() -> Option<Readiness> + Clone + Send + 'static,
) {
    let (page, slots) = (Arc::new(Page::new(render)), PerAddressBudget::new(caps::SCRAPE_CONNECTIONS));
    loop {
        let (stream, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::debug!(%error, "failed to accept a metrics connection");
                sleep(caps::ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        // If no slot is available, close the connection at once.
        let Some(slot) = slots.take(from.ip()) else { continue };
        let (page, readiness) = (Arc::clone(&page), readiness.clone());
        task::spawn(async move {
            let answer = service_fn(move |request: Request<Incoming>| {
                let (page, readiness, request) = (Arc::clone(&page), readiness(), request.map(drop));
                async move {
                    if request.uri().path() != "/metrics" {
                        return Ok(page.answer(&request, readiness));
                    }
                    #[expect(clippy::disallowed_methods, reason = "no simulation has this server")]
                    tokio::task::spawn_blocking(move || page.answer(&request, readiness)).await
                }
            });
            let connection = http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(stream), answer);
            // Errors and timeouts are ignored: the scraper can simply retry.
            let _ = timeout(caps::SCRAPE_TIMEOUT, connection).await;
            drop(slot);
        });
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::sync::atomic::{AtomicU64, Ordering};

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;

    use super::*;

    async fn start_server() -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(serve_metrics(listener, || "quorate_member 1\n# EOF\n".to_owned(), || None));
        address
    }

    #[tokio::test]
    async fn only_get_metrics_is_served_in_the_accepted_format() {
        let address = start_server().await;
        let ask = async |line: &str, accept: &str| {
            let mut stream = TcpStream::connect(address).await.unwrap();
            stream
                .write_all(format!("{line} HTTP/1.1\r\nhost: a\r\naccept: {accept}\r\n\r\n").as_bytes())
                .await
                .unwrap();
            let mut answer = String::new();
            stream.read_to_string(&mut answer).await.unwrap();
            answer
        };
        let answer = ask("GET /metrics", "*/*").await;
        assert!(answer.contains("\r\ncontent-type: text/plain; version=0.0.4; charset=utf-8\r\n"), "{answer}");
        assert!(answer.contains("\r\nvary: accept\r\n") && answer.ends_with("\r\n\r\nquorate_member 1\n"), "{answer}");
        let answer = ask("GET /metrics", "application/openmetrics-text").await;
        assert!(answer.starts_with("HTTP/1.1 200 OK\r\n"), "{answer}");
        assert!(answer.contains(": application/openmetrics-text; version=1.0.0; charset=utf-8\r\n"), "{answer}");
        assert!(answer.ends_with("\r\n\r\nquorate_member 1\n# EOF\n"), "{answer}");
        for other in ["GET /", "POST /metrics", "GET /metrics/../secrets"] {
            let answer = ask(other, "*/*").await;
            assert!(answer.starts_with("HTTP/1.1 404 ") && !answer.contains("quorate_"), "{other}: {answer}");
        }
    }

    #[tokio::test]
    async fn one_address_gets_at_most_half_of_the_connections() {
        let address = start_server().await;
        let mut silent = Vec::new();
        for _ in 0..caps::SCRAPE_CONNECTIONS / 2 {
            silent.push(TcpStream::connect(address).await.unwrap());
        }
        let mut another = TcpStream::connect(address).await.unwrap();
        assert_eq!(another.read(&mut [0]).await.unwrap(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn incomplete_request_times_out() {
        let mut silent = TcpStream::connect(start_server().await).await.unwrap();
        silent.write_all(b"GET /metrics HTTP/1.1\r\n").await.unwrap();
        assert_eq!(silent.read(&mut [0]).await.unwrap(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn rendered_text_is_cached_between_frequent_scrapes() {
        let render = AtomicU64::new(0);
        let page = Page::new(|| render.fetch_add(1, Ordering::Relaxed).to_string());
        assert_eq!([page.text(Format::OpenMetrics), page.text(Format::Prometheus)], ["0", "0\n"]);
        tokio::time::advance(caps::SCRAPE_CACHE_TTL).await;
        assert_eq!([page.text(Format::Prometheus), page.text(Format::OpenMetrics)], ["1\n", "1"]);
    }
}
