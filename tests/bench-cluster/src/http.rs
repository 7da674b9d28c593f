//! Calls the gateway's HTTP API, with one connection per caller.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::cases::{Case, HTTP_LIVEZ, HTTP_RESERVE};
use crate::measure::Caller;

/// A minimal HTTP/1.1 client, so that the load takes little of the machine.
pub(crate) struct HttpCaller {
    stream: TcpStream,
    buffer: Vec<u8>,
    case: Case,
    policy: String,
}

impl HttpCaller {
    pub(crate) async fn connect(address: &str, case: Case) -> Result<Vec<HttpCaller>, String> {
        let mut callers = Vec::new();
        for _ in 0..case.callers {
            let stream = TcpStream::connect(address).await.map_err(|error| error.to_string())?;
            stream.set_nodelay(true).map_err(|error| error.to_string())?;
            callers.push(HttpCaller {
                stream,
                buffer: Vec::with_capacity(4096),
                case,
                policy: case.load.policy().name,
            });
        }
        Ok(callers)
    }

    /// Sends a request, and returns the body of its response. Any status but 200 is an error.
    async fn call(&mut self, route: &str, body: &str) -> Result<&str, String> {
        let request = format!("{route} HTTP/1.1\r\nhost: gateway\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        self.stream.write_all(request.as_bytes()).await.map_err(|error| error.to_string())?;
        self.buffer.clear();
        while body_of(&self.buffer).is_none() {
            if self.stream.read_buf(&mut self.buffer).await.map_err(|error| error.to_string())? == 0 {
                return Err("the gateway closed the connection".to_owned());
            }
        }
        let body = body_of(&self.buffer).filter(|_| self.buffer.starts_with(b"HTTP/1.1 200"));
        body.ok_or_else(|| String::from_utf8_lossy(&self.buffer).into_owned())
    }
}

/// Returns the body of a response, once it is complete.
fn body_of(response: &[u8]) -> Option<&str> {
    let (head, body) = std::str::from_utf8(response).ok()?.split_once("\r\n\r\n")?;
    let length: usize = head.split_once("content-length: ")?.1.lines().next()?.parse().ok()?;
    (body.len() == length).then_some(body)
}

impl Caller for HttpCaller {
    async fn ask(&mut self, keys: &[String]) -> Result<usize, String> {
        for key in keys {
            let limit = format!(r#"{{"policy":"{}","key":"{key}"}}"#, self.policy);
            match self.case {
                HTTP_LIVEZ => self.call("GET /livez", "").await?,
                HTTP_RESERVE => {
                    let reserved = self.call("POST /v1/reserve", &limit).await?;
                    let handle = reserved.split_once(r#""handle":""#).and_then(|(_, rest)| rest.split('"').next());
                    let settlement = format!(r#"{{"handle":"{}","actual":1}}"#, handle.ok_or("there is no handle")?);
                    self.call("POST /v1/settle", &settlement).await?
                }
                _ => self.call("POST /v1/check", &limit).await?,
            };
        }
        Ok(keys.len())
    }
}
