//! The HTTP client of `quorate bench --url`: one HTTP/1.1 connection per caller.

use std::time::SystemTime;

use bytes::Bytes;
use http::header::{DATE, HOST, HeaderMap, HeaderName, HeaderValue, RETRY_AFTER};
use http::{Method, Request, Uri};
use http_body_util::{BodyExt as _, Full};
use httpdate::parse_http_date;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use quorate_client::task;
use quorate_client::wire::lookup;
use tokio::net::TcpStream;

use super::service::{Response, RetryAfter, Service};

/// The placeholder for the caller's number in the URL and in headers.
pub(crate) const CALLER: &str = "{caller}";

/// The request as given on the command line, before `{caller}` is substituted.
#[derive(Clone, Debug)]
pub(crate) struct Template {
    /// The URL. `{caller}` is replaced by the caller's number.
    pub(crate) url: String,
    /// Headers in the form `Name: value`. `{caller}` is replaced by the caller's number.
    pub(crate) headers: Vec<String>,
    /// The HTTP method.
    pub(crate) method: Method,
    /// The request body.
    pub(crate) body: String,
}

impl Template {
    /// Returns true if the URL or a header contains `{caller}`, so that each caller sends a different request.
    pub(crate) fn distinguishes_callers(&self) -> bool {
        std::iter::once(&self.url).chain(&self.headers).any(|text| text.contains(CALLER))
    }

    /// Builds the request for caller number `caller`.
    ///
    /// # Errors
    /// Returns a message if the URL or a header is invalid.
    pub(crate) fn for_caller(&self, caller: usize) -> Result<Target, String> {
        let fill = |text: &str| text.replace(CALLER, &caller.to_string());
        let url = fill(&self.url);
        let uri: Uri = url
            .parse()
            .map_err(|error| format!("--url {url}: {error}; expected a URL such as http://127.0.0.1:8080/path"))?;
        if uri.scheme_str() != Some("http") {
            return Err(format!("--url {url}: only http:// is supported, as in http://127.0.0.1:8080/"));
        }
        let authority = uri.authority().ok_or_else(|| format!("--url {url}: the URL has no host"))?;
        let host = HeaderValue::from_str(authority.as_str()).map_err(|error| format!("--url {url}: {error}"))?;
        let mut headers = HeaderMap::new();
        headers.insert(HOST, host);
        for line in self.headers.iter().map(|line| fill(line)) {
            let (name, value) = header(&line)?;
            if name == HOST {
                headers.insert(name, value);
            } else {
                headers.append(name, value);
            }
        }
        let path = uri.path_and_query().map_or("/", |path| path.as_str());
        let port = authority.port_u16().unwrap_or(80);
        let address = format!("{}:{port}", authority.host());
        let path = path.parse().map_err(|error| format!("--url {url}: {error}"))?;
        let body = Bytes::from(self.body.clone());
        Ok(Target { address, path, method: self.method.clone(), headers, body, connection: None })
    }
}

fn header(line: &str) -> Result<(HeaderName, HeaderValue), String> {
    let invalid = |why: &str| format!("--header {line:?}: {why}; expected 'Name: value'");
    let (name, value) = line.split_once(':').ok_or_else(|| invalid("missing colon"))?;
    let name = HeaderName::from_bytes(name.trim().as_bytes()).map_err(|_| invalid("invalid header name"))?;
    let value = HeaderValue::from_str(value.trim()).map_err(|_| invalid("invalid header value"))?;
    Ok((name, value))
}

/// One caller's request and its connection to the service.
#[derive(Debug)]
pub(crate) struct Target {
    address: String,
    path: Uri,
    method: Method,
    headers: HeaderMap,
    body: Bytes,
    connection: Option<SendRequest<Full<Bytes>>>,
}

impl Target {
    /// Takes the open connection, if it is still usable. It is put back only after a complete response, so a canceled
    /// request never leaves a half-used connection behind.
    async fn take_connection(&mut self) -> Option<SendRequest<Full<Bytes>>> {
        let mut connection = self.connection.take()?;
        connection.ready().await.ok()?;
        Some(connection)
    }

    async fn connect(&self) -> Option<SendRequest<Full<Bytes>>> {
        let stream = TcpStream::connect(&*lookup(&self.address).await.ok()?).await.ok()?;
        stream.set_nodelay(true).ok()?;
        let (sender, connection) = handshake(TokioIo::new(stream)).await.ok()?;
        // Connection errors surface through `sender`.
        task::spawn(async move { drop(connection.await) });
        Some(sender)
    }
}

impl Service for Target {
    async fn send(&mut self) -> Result<Response, &'static str> {
        let mut connection = match self.take_connection().await {
            Some(connection) => connection,
            None => self.connect().await.ok_or("connect")?,
        };
        let mut request = Request::new(Full::new(self.body.clone()));
        *request.method_mut() = self.method.clone();
        *request.uri_mut() = self.path.clone();
        *request.headers_mut() = self.headers.clone();
        let mut response = connection.send_request(request).await.map_err(|_| "broken")?;
        while let Some(frame) = response.body_mut().frame().await {
            frame.map_err(|_| "broken")?;
        }
        self.connection = Some(connection);
        Ok(Response { status: response.status().as_u16(), retry_after: retry_after(response.headers()) })
    }
}

/// Parses the `Retry-After` header, if present. A date is measured from the response's `Date` header, because the
/// service's clock may differ from the local one.
fn retry_after(headers: &HeaderMap) -> Option<RetryAfter> {
    let value = headers.get(RETRY_AFTER)?.to_str().unwrap_or_default();
    if let Ok(seconds) = value.parse::<u64>() {
        return Some(if seconds == 0 { RetryAfter::Unreadable } else { RetryAfter::Seconds(seconds) });
    }
    let Ok(until) = parse_http_date(value) else { return Some(RetryAfter::Unreadable) };
    let response_date = headers.get(DATE).and_then(|date| parse_http_date(date.to_str().ok()?).ok());
    match until.duration_since(response_date.unwrap_or_else(now)) {
        Ok(wait) if !wait.is_zero() => Some(RetryAfter::Date(wait)),
        _ => Some(RetryAfter::Unreadable),
    }
}

#[expect(clippy::disallowed_methods, reason = "a response without a Date header is dated by the local clock")]
fn now() -> SystemTime {
    SystemTime::now()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    fn template(url: &str, headers: &[&str]) -> Template {
        let headers = headers.iter().map(|line| (*line).to_owned()).collect();
        Template { url: url.into(), headers, method: Method::GET, body: String::new() }
    }

    #[test]
    fn invalid_url_or_header_is_rejected() {
        for (url, headers, why) in [
            ("https://127.0.0.1/", &[][..], "only http://"),
            ("127.0.0.1:8080", &[], "only http://"),
            ("127.0.0.1:8080/path", &[], "expected a URL such as http://"),
            ("http://", &[], "--url"),
            ("http://a b/", &[], "--url"),
            ("http://127.0.0.1/", &["X-User"], "missing colon"),
            ("http://127.0.0.1/", &["a b: c"], "name"),
            ("http://127.0.0.1/", &["a: \u{1}"], "value"),
        ] {
            let error = template(url, headers).for_caller(1).unwrap_err();
            assert!(error.contains(why), "{url} {headers:?}: {error}");
        }
        assert!(template("http://h/{caller}", &[]).distinguishes_callers());
        assert!(template("http://h/", &["x: {caller}"]).distinguishes_callers());
        assert!(!template("http://h/", &["x: y"]).distinguishes_callers());
    }

    #[test]
    fn retry_after_parses_as_seconds_or_date() {
        let parse = |retry_after| {
            let date = (DATE, HeaderValue::from_static("Sun, 06 Nov 1994 08:49:37 GMT"));
            super::retry_after(&HeaderMap::from_iter([date, (RETRY_AFTER, HeaderValue::from_static(retry_after))]))
        };
        assert_eq!(parse("120"), Some(RetryAfter::Seconds(120)));
        for date in ["Sun, 06 Nov 1994 08:51:37 GMT", "Sunday, 06-Nov-94 08:51:37 GMT", "Sun Nov  6 08:51:37 1994"] {
            assert_eq!(parse(date), Some(RetryAfter::Date(Duration::from_secs(120))), "{date}");
        }
        let no_wait = ["0", "Sun, 06 Nov 1994 08:49:37 GMT", "Sun, 06 Nov 1994 08:49:00 GMT"];
        for text in ["", "soon", "1.5", "-1", "Sun, 06 Nov 1994"].into_iter().chain(no_wait) {
            assert_eq!(parse(text), Some(RetryAfter::Unreadable), "{text}");
        }

        let last = HeaderValue::from_static("Fri, 31 Dec 9999 23:59:59 GMT");
        let Some(RetryAfter::Date(wait)) = super::retry_after(&HeaderMap::from_iter([(RETRY_AFTER, last)])) else {
            panic!("a Retry-After date must parse without a Date header");
        };
        assert!(wait > Duration::from_secs(1_000_000_000));
        assert_eq!(super::retry_after(&HeaderMap::new()), None);
    }

    #[tokio::test]
    async fn requests_follow_the_template_and_reuse_one_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let template = template(&format!("http://{address}/a/{{caller}}?b"), &["X-User: bench-{caller}"]);
        let mut target = template.for_caller(7).unwrap();
        let served = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut seen = String::new();
            let responses = [
                "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nhi",
                "HTTP/1.1 429 No\r\nretry-after: 13\r\ncontent-length: 0\r\n\r\n",
            ];
            for response in responses {
                let mut bytes = vec![0; 1000];
                let read = stream.read(&mut bytes).await.unwrap();
                seen = String::from_utf8(bytes[..read].to_vec()).unwrap();
                stream.write_all(response.as_bytes()).await.unwrap();
            }
            seen
        });
        assert_eq!(target.send().await, Ok(Response { status: 200, retry_after: None }));
        assert_eq!(target.send().await, Ok(Response { status: 429, retry_after: Some(RetryAfter::Seconds(13)) }));
        let seen = served.await.unwrap();
        assert!(seen.starts_with("GET /a/7?b HTTP/1.1\r\n"), "{seen}");
        assert!(seen.contains("x-user: bench-7\r\n") && seen.contains(&format!("host: {address}\r\n")), "{seen}");
        // The server is gone: the first request fails and drops the connection, and the next cannot connect.
        assert!(target.send().await.is_err());
        assert_eq!(target.send().await, Err("connect"));
    }
}
