//! The tower layer's responses and client addresses, for Python's middleware.

use std::net::{IpAddr, SocketAddr};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, Request, Response};
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use quorate_client::identity::{self, Identify as _, Peer};
use quorate_client::layer::{self, Dialect};

use crate::arguments::With as _;
use crate::connection::Connection;
use crate::decision::Decision;
use crate::error::{Failure, invalid};
use crate::warnings;

const DIALECTS: [(&str, Dialect); 6] = [
    ("x-ratelimit", Dialect::XRateLimit),
    ("x-ratelimit-epoch", Dialect::XRateLimitEpoch),
    ("draft6", Dialect::Draft6),
    ("draft8", Dialect::Draft8),
    ("draft9", Dialect::Draft9),
    ("draft10", Dialect::Draft10),
];

type Headers = Vec<(String, String)>;
type RawHeader<'py> = (Bound<'py, PyBytes>, Bound<'py, PyBytes>);
/// The status, headers and body.
type Parts = (u16, Headers, Vec<u8>);

fn headers(map: &HeaderMap) -> Headers {
    map.iter().map(|(name, value)| (name.to_string(), String::from_utf8_lossy(value.as_bytes()).into_owned())).collect()
}

fn parts(response: &Response<Bytes>) -> Parts {
    (response.status().as_u16(), headers(response.headers()), response.body().to_vec())
}

#[pyclass(frozen, module = "quorate._native")]
pub(crate) struct Responder {
    inner: layer::Responder,
    connection: Py<Connection>,
}

impl Responder {
    fn with_policies(&self) -> layer::Responder {
        self.inner.clone().with(self.connection.get().client(), layer::Responder::with_policies)
    }

    fn respond(&self, decision: &Decision, status: u16, present: HeaderMap) -> Response<()> {
        let mut response = Response::new(());
        (*response.status_mut(), *response.headers_mut()) = (status.try_into().unwrap_or_default(), present);
        self.with_policies().add_headers(&decision.inner, &mut response);
        response
    }
}

#[pymethods]
impl Responder {
    #[new]
    fn new(connection: Py<Connection>, dialects: Vec<String>) -> PyResult<Responder> {
        let find = |name: &String| {
            let found = DIALECTS.iter().find(|(known, _)| known == name).map(|(_, dialect)| *dialect);
            let known = || DIALECTS.map(|(name, _)| name).join(", ");
            found.ok_or_else(|| invalid(format!("unknown kind of headers {name:?}; the kinds are {}", known())))
        };
        let dialects = dialects.iter().map(find).collect::<PyResult<Vec<_>>>()?;
        Ok(Responder { inner: layer::Responder::new(dialects), connection })
    }

    /// Returns the rate limit headers of a response with `status`, to which inner limits have added `present`.
    fn headers(&self, decision: &Decision, status: u16, present: Headers) -> Headers {
        let valid = |(name, value): (String, String)| Some((HeaderName::try_from(name).ok()?, value.parse().ok()?));
        headers(self.respond(decision, status, present.into_iter().filter_map(valid).collect()).headers())
    }

    /// Like `headers` without any present, as ASGI has them.
    fn raw_headers<'py>(&self, py: Python<'py>, decision: &Decision, status: u16) -> Vec<RawHeader<'py>> {
        let response = self.respond(decision, status, HeaderMap::new());
        let bytes = |bytes| PyBytes::new(py, bytes);
        response.headers().iter().map(|(name, value)| (bytes(name.as_ref()), bytes(value.as_bytes()))).collect()
    }

    fn denied(&self, decision: &Decision) -> Parts {
        parts(&self.with_policies().denied(&decision.inner))
    }

    fn failed(&self, policies: Vec<String>, failure: &Failure) -> Parts {
        let policies: Vec<_> = policies.iter().map(String::as_str).collect();
        parts(&self.inner.failed(&policies, &failure.0))
    }

    fn missing_key(&self, policy: &str) -> Parts {
        parts(&self.inner.missing_key(policy))
    }
}

/// Parses an address as a proxy writes it, for example with a port. A server that resolves proxies by itself reports that
/// text as the peer.
fn forwarded_address(text: &str) -> Option<IpAddr> {
    let request = Request::builder().header("x-forwarded-for", text).body(()).ok()?;
    identity::ClientIp::peer().local_proxy().address(&request.into_parts().0)
}

fn peer_address(peer: &str) -> Option<IpAddr> {
    peer.split('%').next()?.parse().ok().or_else(|| forwarded_address(peer))
}

fn request(peer: Option<IpAddr>, forwarded_for: &[String]) -> Option<identity::Parts> {
    let mut request = Request::builder();
    if let Some(peer) = peer {
        request = request.extension(Peer(SocketAddr::new(peer, 0)));
    }
    for value in forwarded_for {
        // A caller must not lose its key by sending a header that cannot be represented.
        request = request.header("x-forwarded-for", value.replace(|it: char| it.is_control() && it != '\t', "?"));
    }
    Some(request.body(()).ok()?.into_parts().0)
}

#[pyclass(frozen, module = "quorate._native")]
pub(crate) struct ClientIp {
    behind_proxies: identity::ClientIp,
    /// Trusts nobody, and so only turns an address into its key.
    direct: identity::ClientIp,
}

#[pymethods]
impl ClientIp {
    #[new]
    fn new(trusted_proxies: Vec<String>) -> PyResult<ClientIp> {
        let behind_proxies = identity::ClientIp::trusted(trusted_proxies).map_err(invalid)?;
        Ok(ClientIp { behind_proxies, direct: identity::ClientIp::peer() })
    }

    /// Returns the key of the client behind `peer`, or `None` if that is no IP address.
    fn key(&self, py: Python<'_>, peer: &str, forwarded_for: Vec<String>) -> Option<String> {
        let key = self.behind_proxies.identify(&request(Some(peer_address(peer)?), &forwarded_for)?);
        warnings::flush(py);
        key
    }

    /// Like `key`, without warnings. If `peer` is `None`, it is taken for a trusted proxy.
    fn quiet_key(&self, peer: Option<&str>, forwarded_for: Vec<String>) -> Option<String> {
        let client = match peer {
            Some(peer) => self.behind_proxies.address(&request(Some(peer_address(peer)?), &forwarded_for)?),
            None => self.behind_proxies.clone().local_proxy().address(&request(None, &forwarded_for)?),
        };
        self.direct.identify(&request(Some(client?), &[])?)
    }
}
