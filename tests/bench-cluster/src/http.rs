//! Calls the gateway's HTTP API, with one connection per caller.

use std::fmt::Write as _;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::cases::{Case, HTTP_BATCH, HTTP_KEYED, HTTP_LIVEZ, HTTP_REQUEST_ID, HTTP_RESERVE};
use crate::keys::unique_id;
use crate::measure::Caller;

/// A minimal HTTP/1.1 client, so that the load takes little of the machine.
pub(crate) struct Connection {
    stream: TcpStream,
    buffer: Vec<u8>,
}

impl Connection {
    pub(crate) async fn to(address: &str) -> Result<Connection, String> {
        let stream = TcpStream::connect(address).await.map_err(|error| error.to_string())?;
        stream.set_nodelay(true).map_err(|error| error.to_string())?;
        Ok(Connection { stream, buffer: Vec::with_capacity(4096) })
    }

    /// Sends a request, and returns the status and body of its response. Each line of `headers` must end in CRLF.
    pub(crate) async fn send(&mut self, route: &str, headers: &str, body: &str) -> Result<(u16, &str), String> {
        let request =
            format!("{route} HTTP/1.1\r\nhost: gateway\r\n{headers}content-length: {}\r\n\r\n{body}", body.len());
        self.stream.write_all(request.as_bytes()).await.map_err(|error| error.to_string())?;
        self.buffer.clear();
        while parse(&self.buffer).is_none() {
            if self.stream.read_buf(&mut self.buffer).await.map_err(|error| error.to_string())? == 0 {
                return Err("the gateway closed the connection".to_owned());
            }
        }
        parse(&self.buffer).ok_or_else(|| String::from_utf8_lossy(&self.buffer).into_owned())
    }
}

/// Returns the status and body of a response, once it is complete.
fn parse(response: &[u8]) -> Option<(u16, &str)> {
    let (head, body) = std::str::from_utf8(response).ok()?.split_once("\r\n\r\n")?;
    let length: usize = head.split_once("content-length: ")?.1.lines().next()?.parse().ok()?;
    let status = head.split(' ').nth(1)?.parse().ok()?;
    (body.len() == length).then_some((status, body))
}

/// A caller with its own connection, which makes the calls of one case.
pub(crate) struct HttpCaller {
    connection: Connection,
    case: Case,
    policy: String,
}

impl HttpCaller {
    pub(crate) async fn connect(address: &str, case: Case) -> Result<Vec<HttpCaller>, String> {
        let mut callers = Vec::new();
        for _ in 0..case.callers {
            callers.push(HttpCaller {
                connection: Connection::to(address).await?,
                case,
                policy: case.load.policy().name,
            });
        }
        Ok(callers)
    }

    /// Sends a request, and returns the body of its response. Any status but 200 is an error.
    async fn call(&mut self, route: &str, headers: &str, body: &str) -> Result<&str, String> {
        match self.connection.send(route, headers, body).await? {
            (200, body) => Ok(body),
            (status, body) => Err(format!("status {status}: {body}")),
        }
    }

    /// Checks `keys` in one request, each with a request ID. A result with any status but 200 is an error.
    async fn check_batch(&mut self, keys: &[String]) -> Result<usize, String> {
        let policy = &self.policy;
        let mut body = r#"{"calls":["#.to_owned();
        for key in keys {
            let id = unique_id();
            let _ = write!(body, r#"{{"check":{{"request_id":"{id}","policy":"{policy}","key":"{key}"}}}},"#);
        }
        body.pop();
        body.push_str("]}");
        let results = self.call("POST /v1/batch", "", &body).await?;
        let granted = results.lines().filter(|result| result.contains(r#""status":200,"#)).count();
        if granted != keys.len() {
            return Err(format!("only {granted} of {} checks were granted: {results}", keys.len()));
        }
        Ok(granted)
    }
}

impl Caller for HttpCaller {
    async fn ask(&mut self, keys: &[String]) -> Result<usize, String> {
        if self.case == HTTP_BATCH {
            return self.check_batch(keys).await;
        }
        for key in keys {
            let limit = format!(r#"{{"policy":"{}","key":"{key}"}}"#, self.policy);
            match self.case {
                HTTP_LIVEZ => self.call("GET /livez", "", "").await?,
                HTTP_RESERVE => {
                    let reserved = self.call("POST /v1/reserve", "", &limit).await?;
                    let handle = reserved.split_once(r#""handle":""#).and_then(|(_, rest)| rest.split('"').next());
                    let settlement = format!(r#"{{"handle":"{}","actual":1}}"#, handle.ok_or("there is no handle")?);
                    self.call("POST /v1/settle", "", &settlement).await?
                }
                HTTP_REQUEST_ID => {
                    let body = format!(r#"{{"request_id":"{}",{}"#, unique_id(), &limit[1..]);
                    self.call("POST /v1/check", "", &body).await?
                }
                HTTP_KEYED => {
                    self.call("POST /v1/check", &format!("idempotency-key: {}\r\n", unique_id()), &limit).await?
                }
                _ => self.call("POST /v1/check", "", &limit).await?,
            };
        }
        Ok(keys.len())
    }
}
