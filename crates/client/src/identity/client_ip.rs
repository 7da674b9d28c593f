//! Identifies a client by its IP address, looking through trusted proxies.

use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::Arc;

use http::header::{FORWARDED, HeaderName};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};

use super::forwarded::{self, Syntax, forwarded_address, from_the_right};
use super::headers::{header_name, single_value};
use super::peer::{NO_PEER_ADVICE, peer};
use super::{Identify, IdentityError, Parts};
use crate::caps;
use crate::telemetry::setup::{self, SetupLog};

const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

/// The client's IP address: the peer address of the connection or, if the peer is a trusted proxy, the address that the
/// proxy forwarded.
///
/// The forwarding header is read from right to left, skipping trusted proxies. The first untrusted address is the
/// client. Everything to its left is under the client's control and is ignored. If a trusted proxy forwarded nothing, or
/// something other than an address (`unknown`, `_hidden`), the proxy's own address is used for its clients. Each of the
/// two cases logs a warning, at most once a minute. So does a peer in a private network that sends the header, but is not trusted.
///
/// An address may have quotes, a port, and for IPv6 brackets and a zone. Without brackets, a port of up to four digits
/// after a shortened IPv6 address (`2001:db8::9:4711`) reads as the address's last group.
///
/// Only one header is read: `X-Forwarded-For`, unless [`forwarded`](Self::forwarded) selects `Forwarded`. A proxy that
/// maintains one of the two passes the other through from the client, so reading both would allow spoofing.
///
/// The key is an IPv4 address or the first 64 bits of an IPv6 address, since one customer typically has a whole /64. An
/// IPv4 address embedded in IPv6 by a dual-stack socket (`::ffff:203.0.113.7`) or by NAT64 (`64:ff9b::203.0.113.7`)
/// counts as IPv4. The server must provide the peer address: see [`Peer`](super::Peer).
///
/// ```
/// use quorate_client::identity::{ClientIp, Identify, Peer};
/// # fn main() -> Result<(), quorate_client::identity::IdentityError> {
/// let client = ClientIp::trusted(["10.0.0.0/8", "fd00::/8"])?;
/// let mut request = http::Request::get("/").body(()).unwrap();
/// request.headers_mut().insert("x-forwarded-for", "1.1.1.1, 203.0.113.7, 10.0.0.9".parse().unwrap());
/// request.extensions_mut().insert(Peer("10.0.0.5:4711".parse().unwrap()));
/// let (parts, ()) = request.into_parts();
/// assert_eq!(client.identify(&parts).as_deref(), Some("203.0.113.7"), "the client could have forged 1.1.1.1");
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct ClientIp {
    trusted: Vec<IpNet>,
    source: Source,
    v4_prefix: u8,
    v6_prefix: u8,
    local_proxy: bool,
    /// The sampler of each kind of [`Unknown`].
    logs: Arc<[SetupLog; 3]>,
}

/// The reason why the client behind a proxy is unknown.
#[derive(Clone, Copy)]
enum Unknown {
    Missing,
    Unreadable,
    Untrusted,
}

#[derive(Clone, Debug)]
enum Source {
    List(HeaderName, Syntax),
    /// A header whose whole value is a single address.
    One(HeaderName),
}

impl ClientIp {
    /// Uses the peer address of the connection and ignores all headers. Suitable if clients connect directly.
    pub fn peer() -> ClientIp {
        ClientIp {
            trusted: Vec::new(),
            source: Source::List(X_FORWARDED_FOR, Syntax::Plain),
            v4_prefix: 32,
            v6_prefix: 64,
            local_proxy: false,
            logs: Arc::default(),
        }
    }

    /// Trusts proxies in the given networks, at most 256, written as `10.0.0.0/8`, `fd00::/8` or single addresses. List
    /// only networks that contain nothing but your proxies: a client in a trusted network can claim any address.
    ///
    /// # Errors
    /// Fails if a network is malformed or larger than any private one, or there are too many.
    pub fn trusted<N: AsRef<str>>(networks: impl IntoIterator<Item = N>) -> Result<ClientIp, IdentityError> {
        let networks = networks.into_iter().take(caps::TRUSTED_NETWORKS + 1);
        let trusted = networks.map(|one| network(one.as_ref())).collect::<Result<Vec<_>, _>>()?;
        if trusted.len() > caps::TRUSTED_NETWORKS {
            let text =
                format!("more than {} trusted networks were given; combine some of them", caps::TRUSTED_NETWORKS);
            return Err(IdentityError::new(text));
        }
        Ok(ClientIp { trusted, ..ClientIp::peer() })
    }

    /// Reads `Forwarded` (RFC 7239) instead of `X-Forwarded-For`.
    #[must_use]
    pub fn forwarded(mut self) -> ClientIp {
        self.source = Source::List(FORWARDED, Syntax::Parameters);
        self
    }

    /// Reads a single address from a header that the trusted proxy overwrites on every request, such as
    /// `cf-connecting-ip` or `x-real-ip`. If the header is not an address or occurs twice, the proxy's own address is
    /// used.
    ///
    /// # Errors
    /// Fails if `name` is not a valid header name.
    pub fn single(mut self, name: &str) -> Result<ClientIp, IdentityError> {
        self.source = Source::One(header_name(name)?);
        Ok(self)
    }

    /// Sets how many leading bits of an IPv6 address form the key, from 1 to 128. The default is 64. A household often
    /// has a /56 and a hosting customer a /48. A shorter prefix makes more unrelated clients share a key.
    #[must_use]
    pub fn ipv6_prefix(mut self, bits: u8) -> ClientIp {
        self.v6_prefix = bits.clamp(1, 128);
        self
    }

    /// Sets how many leading bits of an IPv4 address form the key, from 1 to 32. The default is 32.
    #[must_use]
    pub fn ipv4_prefix(mut self, bits: u8) -> ClientIp {
        self.v4_prefix = bits.clamp(1, 32);
        self
    }

    /// Trusts connections that have no peer address, such as from a proxy over a Unix socket.
    #[must_use]
    pub fn local_proxy(mut self) -> ClientIp {
        self.local_proxy = true;
        self
    }

    /// Returns the client's full address, for logging, or `None` if the server did not provide the peer address.
    pub fn address(&self, request: &Parts) -> Option<IpAddr> {
        self.find(request).0
    }

    /// Returns the client's address or, along with the reason, the address of the proxy that stands in for it.
    fn find(&self, request: &Parts) -> (Option<IpAddr>, Option<Unknown>) {
        let peer = peer(&request.extensions);
        match peer {
            Some(peer) if !self.trusts(peer) => {
                // Anyone on the internet can send the header, so only a private peer suggests a proxy.
                let is_proxy = is_private(peer) && request.headers.contains_key(self.header());
                return (Some(peer), is_proxy.then_some(Unknown::Untrusted));
            }
            None if !self.local_proxy => return (None, None),
            _ => {}
        }
        match &self.source {
            Source::One(name) if !request.headers.contains_key(name) => (peer, Some(Unknown::Missing)),
            Source::One(name) => {
                let client = single_value(&request.headers, name).and_then(|value| forwarded_address(value.trim()));
                (client.or(peer), client.is_none().then_some(Unknown::Unreadable))
            }
            Source::List(name, syntax) => {
                let mut found = (peer, Some(Unknown::Missing));
                let mut hops = from_the_right(&request.headers, name, *syntax);
                while let Some(hop) = hops.next() {
                    let Some(hop) = hop else { return (found.0, Some(Unknown::Unreadable)) };
                    found = (Some(hop), None);
                    if !self.trusts(hop) {
                        let is_proxy = is_private(hop) && hops.next().is_some();
                        found.1 = is_proxy.then_some(Unknown::Untrusted);
                        break;
                    }
                }
                found
            }
        }
    }

    /// Warns that `proxy` is charged for a client. The header's value is left out, because it may identify the client.
    fn warn_about_proxy(&self, proxy: IpAddr, why: Unknown) {
        let Some(before) = self.logs[why as usize].sample() else { return };
        let header = self.header();
        let problem = match why {
            Unknown::Missing => "forwarded no address",
            Unknown::Unreadable => "forwarded something other than one IP address",
            Unknown::Untrusted => "forwards addresses, but is not a trusted proxy",
        };
        tracing::warn!(
            target: setup::TARGET,
            %proxy,
            %header,
            before,
            "a peer {problem}, so its callers share one limit; if it is your proxy, list it as trusted, and make it write \
             the client's address to this header"
        );
    }

    fn header(&self) -> &HeaderName {
        let (Source::One(header) | Source::List(header, _)) = &self.source;
        header
    }

    fn trusts(&self, address: IpAddr) -> bool {
        self.trusted.iter().any(|network| network.contains(&address))
    }
}

impl Identify for ClientIp {
    fn identify(&self, request: &Parts) -> Option<String> {
        let (address, unknown) = self.find(request);
        let address = address?;
        if let Some(why) = unknown {
            self.warn_about_proxy(address, why);
        }
        let address = unwrap_nat64(address);
        let prefix = if address.is_ipv4() { self.v4_prefix } else { self.v6_prefix };
        let network = IpNet::new(address, prefix).ok()?.trunc();
        let is_whole = network.prefix_len() == network.max_prefix_len();
        Some(if is_whole { address.to_string() } else { network.to_string() })
    }

    fn lacks(&self, request: &Parts) -> Option<Cow<'static, str>> {
        peer(&request.extensions).is_none().then_some(Cow::Borrowed(NO_PEER_ADVICE))
    }
}

/// Returns whether `address` cannot come from the internet. That includes 100.64.0.0/10, which many clusters use for pods.
#[doc(hidden)]
pub fn is_private(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(v4) => {
            let is_shared = matches!(v4.octets(), [100, 64..=127, ..]);
            v4.is_private() || v4.is_loopback() || v4.is_link_local() || is_shared
        }
        IpAddr::V6(v6) => v6.is_loopback() || v6.is_unique_local() || v6.is_unicast_link_local(),
    }
}

/// Extracts the IPv4 address from an IPv6 address with the NAT64 prefix (RFC 6052). Otherwise all clients behind the
/// translator would share one key.
fn unwrap_nat64(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V6(v6) if v6.segments()[..6] == [0x64, 0xff9b, 0, 0, 0, 0] => {
            let [.., a, b, c, d] = v6.octets();
            IpAddr::from([a, b, c, d])
        }
        other => other,
    }
}

fn network(text: &str) -> Result<IpNet, IdentityError> {
    let text = text.trim();
    let whole = || forwarded::address(text).map(IpNet::from);
    let network = text.parse().ok().or_else(whole).ok_or_else(|| {
        IdentityError::new(format!(
            "{text:?} is not a valid network; use CIDR notation, such as 10.0.0.0/8 or fd00::/8"
        ))
    })?;
    let network = unmapped(network);
    // The largest private network is fc00::/7.
    if network.prefix_len() < 7 {
        let problem = "would let any caller choose its own address; list only the networks of your proxies";
        return Err(IdentityError::new(format!("trusting {text:?} {problem}")));
    }
    Ok(network)
}

/// Converts an IPv4-mapped IPv6 network to IPv4, because addresses are compared in that form.
fn unmapped(network: IpNet) -> IpNet {
    let as_v4 = |network: Ipv6Net| {
        let bits = network.prefix_len().checked_sub(96)?;
        Ipv4Net::new(network.addr().to_ipv4_mapped()?, bits).ok()
    };
    match network {
        IpNet::V6(network) => as_v4(network).map_or(IpNet::V6(network), IpNet::V4),
        v4 => v4,
    }
}
