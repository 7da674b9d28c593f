//! Turns a logged address, or a list of forwarded addresses, into a client's key.
//!
//! With trusted proxies, the gateway's own [`ClientIp`] finds the client. Without them, a list stands for its first
//! address, and a warning says so. A value that is no address stays as it is.

use std::net::{IpAddr, SocketAddr};

use http::HeaderValue;
use quorate_client::identity::{ClientIp, Identify as _, Peer};

use crate::human::count;
use crate::input::names::{self, Sampled, is_forwarded_name};

/// The usual names of the address of a request's connection, the most certain first.
const PEER_NAMES: [&str; 13] = [
    "peer",
    "remote_addr",
    "remote_ip",
    "request.remote_ip",
    "httpRequest.remoteIp",
    "c-ip",
    "downstream_remote_address",
    "ClientAddr",
    "remote_address",
    "client_ip",
    "request.client_ip",
    "ClientHost",
    "ip",
];

/// Returns the address in one entry of a list. It may have quotes, brackets, a zone and a port.
fn parse(entry: &str) -> Option<IpAddr> {
    let text = entry.split(';').find_map(|parameter| parameter.trim().strip_prefix("for=")).unwrap_or(entry);
    // W3C logs write the space after a comma as `+` or `%20`.
    let text = text.trim_start_matches("%20").trim_matches([' ', '+', '"']);
    parse_host(text).or_else(|| {
        let (host, _) = text.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok())?;
        parse_host(host)
    })
}

fn parse_host(text: &str) -> Option<IpAddr> {
    let text = text.trim_matches(['[', ']']);
    match text.split_once('%') {
        Some((address, _zone)) => address.parse().ok().map(IpAddr::V6),
        None => text.parse().ok(),
    }
}

/// Returns the first entry of `list` that is an address.
pub(super) fn first(list: &str) -> Option<IpAddr> {
    list.split(',').find_map(parse)
}

/// Returns whether the first entry of `list` is an address.
pub(super) fn starts(list: &str) -> bool {
    list.split(',').next().and_then(parse).is_some()
}

/// Returns whether a field called `name` is meant to hold a client's address.
pub(super) fn is_address_name(name: &str) -> bool {
    is_forwarded_name(name) || PEER_NAMES.iter().any(|usual| names::is(name, usual))
}

/// The two fields that together give a request's hops, if the key uses one of them.
pub(super) struct Route {
    /// The place of that field among those of the key.
    pub(super) part: usize,
    pub(super) forwarded: String,
    pub(super) peer: String,
}

impl Route {
    /// Finds the two fields by their names.
    pub(super) fn find(key: &[String], fields: &[Sampled]) -> Option<Route> {
        let all: Vec<&str> = fields.iter().map(|field| field.name.as_str()).collect();
        let called = |wanted: &str| all.iter().copied().find(|name| names::is(name, wanted));
        let (part, own) = key
            .iter()
            .enumerate()
            .find_map(|(part, name)| called(name).filter(|name| is_address_name(name)).map(|name| (part, name)))?;
        let (forwarded, peer) = match is_forwarded_name(own) {
            true => (own, PEER_NAMES.into_iter().find_map(called)?),
            false => (all.iter().copied().find(|name| is_forwarded_name(name))?, own),
        };
        Some(Route { part, forwarded: forwarded.into(), peer: peer.into() })
    }
}

/// The resolver of all logs' addresses, which counts what it changed.
#[derive(Default)]
pub(super) struct Addresses {
    proxies: Option<ClientIp>,
    /// The number of values that were resolved with `proxies`.
    resolved: u64,
    /// The number of values that lost a port.
    ports: u64,
    /// The number of lists that were cut to their first address.
    lists: u64,
    /// The number of addresses that had forwarded their request for another one.
    proxied: u64,
}

impl Addresses {
    pub(super) fn new(proxies: Option<ClientIp>) -> Addresses {
        // If a log lacks the peer, the last entry of a list is the nearest hop.
        Addresses { proxies: proxies.map(ClientIp::local_proxy), ..Addresses::default() }
    }

    /// Replaces `value` by the client's address, if it holds addresses. `is_named` is true if its field is meant for
    /// them, so that other text in it is a forged entry. `hops` are the values of the field's [`Route`].
    pub(super) fn resolve(&mut self, value: &mut String, is_named: bool, hops: Option<(&str, &str)>) {
        let is_entry = |entry: &str| parse(entry).is_some() || entry.trim() == "unknown";
        let holds_addresses = is_named || hops.is_some() || value.split(',').all(is_entry);
        if !holds_addresses {
            return;
        }
        let (forwarded, peer) = hops.unwrap_or((value.as_str(), ""));
        if let Some(proxies) = &self.proxies {
            match behind(proxies, forwarded, peer) {
                Some(client) => {
                    self.resolved += 1;
                    *value = client;
                }
                // The gateway would use the proxy's address, which the log lacks.
                None if value.contains(',') => value.clear(),
                None => {}
            }
            return;
        }
        let Some(client) = first(value) else { return };
        self.proxied += u64::from(first(forwarded).is_some_and(|other| other != client));
        if value.parse::<IpAddr>().is_err() {
            let changed = if value.contains(',') { &mut self.lists } else { &mut self.ports };
            *changed += 1;
            *value = client.to_string();
        }
    }

    /// Says how the keys differ from the logged values, if they do.
    pub(super) fn treatment(&self) -> Option<&'static str> {
        match (self.resolved, self.ports) {
            (0, 0) => None,
            (0, _) => Some("addresses without their ports"),
            _ => Some("addresses as the gateway resolves them"),
        }
    }

    /// Returns the warnings about logs with the given number of requests.
    pub(super) fn warnings(&self, requests: u64) -> Vec<String> {
        let advice = "name your proxies with --trusted-proxies to find the client as the gateway does";
        let mut warnings = Vec::new();
        if self.lists > 0 {
            warnings.push(format!(
                "the key is the first address of a forwarded list, which a client can forge (lines with a list: {}); \
                 {advice}",
                count(self.lists)
            ));
        }
        if 2 * self.proxied > requests {
            warnings.push(format!("most requests were forwarded for another address than their key; {advice}"));
        }
        if self.proxies.is_some() && self.resolved == 0 && requests > 0 {
            warnings.push("--trusted-proxies has no effect, because the key holds no addresses".into());
        }
        warnings
    }
}

/// Returns the key that the gateway gives to a request from `peer` with the forwarding header `list`.
fn behind(proxies: &ClientIp, list: &str, peer: &str) -> Option<String> {
    let list = list.replace(",+", ",").replace(",%20", ",").replace(char::is_control, "?");
    let header = HeaderValue::from_bytes(list.as_bytes()).ok()?;
    let (mut request, ()) = http::Request::new(()).into_parts();
    if let Some(peer) = parse(peer) {
        request.extensions.insert(Peer(SocketAddr::new(peer, 0)));
    }
    // Only the last entry is sure to come from a proxy, so it decides the syntax.
    if list.rsplit(',').next().is_some_and(|last| last.contains("for=")) {
        request.headers.insert("forwarded", header);
        return proxies.clone().forwarded().identify(&request);
    }
    request.headers.insert("x-forwarded-for", header);
    proxies.identify(&request)
}
