//! Parses and compares node addresses (`host:port`), so that the client and the command-line tools accept the same
//! syntax.

use crate::caps;
use crate::error::Error;

const HTTPS: &str = "https://";

/// Parses an endpoint such as `127.0.0.1:7600`, `[::1]:7600` or `https://node-1.example:7600/`, and returns its
/// `host:port`.
///
/// # Errors
/// Returns [`ErrorKind::Invalid`](crate::ErrorKind::Invalid), with the reason, if `endpoint` is not a valid address.
///
/// ```
/// use quorate_client::address;
/// assert_eq!(address::parse("http://node-1.example:7600/").unwrap(), "node-1.example:7600");
/// assert!(address::parse("node-1.example").unwrap_err().to_string().contains("the port is missing"));
/// ```
pub fn parse(endpoint: &str) -> Result<String, Error> {
    let invalid = |why: &str| {
        let shown: String = endpoint.chars().take(caps::ADDRESS_QUOTED_CHARS).collect();
        Error::invalid(format!("{shown:?} is not a valid endpoint: {why}; write host:port, such as 127.0.0.1:7600"))
    };
    let address = ["http://", HTTPS].into_iter().find_map(|scheme| endpoint.strip_prefix(scheme)).unwrap_or(endpoint);
    let address = address.trim_end_matches('/');
    let (host, port) = address.rsplit_once(':').ok_or_else(|| invalid("the port is missing"))?;
    let digits = port.bytes().all(|byte| byte.is_ascii_digit());
    if !digits || !port.parse::<u16>().is_ok_and(|port| port > 0) {
        return Err(invalid("the port is not a number from 1 to 65535"));
    }
    let is_v6 = host.starts_with('[') && host.ends_with(']');
    let allowed = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c) || (is_v6 && "[]:%".contains(c));
    if host.is_empty() || host.len() > caps::HOST_BYTES || !host.chars().all(allowed) {
        return Err(invalid("the host is not a host name or an IP address"));
    }
    Ok(address.to_owned())
}

/// Returns whether any address in a comma-separated `list` starts with `https://`. All nodes are then reached over TLS.
///
/// ```
/// assert!(quorate_client::address::is_https("https://a:7600,7601"));
/// ```
pub fn is_https(list: &str) -> bool {
    list.split(',').any(|endpoint| endpoint.trim().starts_with(HTTPS))
}

/// Returns whether two addresses differ only in spelling, like `Node-1:7600` and `node-1:07600`, or two forms of one IP
/// address. Host names are not resolved.
///
/// ```
/// use quorate_client::address;
/// assert!(address::is_same("[::1]:7600", "[0:0:0:0:0:0:0:1]:7600"));
/// assert!(!address::is_same("node-1:7600", "node-1:7601"));
/// ```
pub fn is_same(a: &str, b: &str) -> bool {
    canonical(a) == canonical(b)
}

fn canonical(address: &str) -> String {
    if let Ok(ip) = address.parse::<std::net::SocketAddr>() {
        return ip.to_string();
    }
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    format!("{}:{}", host.to_ascii_lowercase(), port.trim_start_matches('0'))
}

/// Parses lists of endpoints of the form `host:port,host:port`, and removes duplicates. A port on its own uses the
/// previous host.
///
/// [`ClientBuilder::endpoints`](crate::ClientBuilder::endpoints), [`Admin::new`](crate::admin::Admin::new) and the
/// `quorate` tool (`--endpoints`, `QUORATE_ENDPOINTS`) all use this syntax.
///
/// # Errors
/// Returns [`ErrorKind::Invalid`](crate::ErrorKind::Invalid) if an endpoint is malformed, or if there are none or more
/// than 64.
///
/// ```
/// use quorate_client::address;
/// assert_eq!(address::endpoints(["a:7600,7601", "b:7600"]).unwrap(), ["a:7600", "a:7601", "b:7600"]);
/// ```
pub fn endpoints<S: AsRef<str>>(lists: impl IntoIterator<Item = S>) -> Result<Vec<String>, Error> {
    let mut all: Vec<String> = Vec::new();
    for address in parse_all(lists)? {
        if !all.iter().any(|other| is_same(other, &address)) {
            all.push(address);
        }
    }
    match all.len() {
        0 => Err(Error::invalid("no endpoints were given; specify at least one node as host:port")),
        n if n > caps::ENDPOINTS => Err(Error::invalid(format!(
            "more than {} endpoints were given; list only a few: the client discovers the other nodes",
            caps::ENDPOINTS
        ))),
        _ => Ok(all),
    }
}

/// Parses the member addresses of a new cluster, in the syntax of [`endpoints`]. A duplicate is an error here, because
/// dropping it would silently create a smaller cluster than intended.
///
/// # Errors
/// Returns [`ErrorKind::Invalid`](crate::ErrorKind::Invalid) if an address is malformed or repeated, or if there are
/// none or more than 64.
///
/// ```
/// use quorate_client::address;
/// assert_eq!(address::nodes(["a:7600,b:7600"]).unwrap(), ["a:7600", "b:7600"]);
/// assert!(address::nodes(["a:7600,b:7600,a:7600"]).unwrap_err().to_string().contains("named twice"));
/// ```
pub fn nodes<S: AsRef<str>>(lists: impl IntoIterator<Item = S>) -> Result<Vec<String>, Error> {
    let all = parse_all(lists)?;
    let twice = all.iter().enumerate().find(|(at, node)| all[..*at].iter().any(|other| is_same(other, node)));
    if let Some((_, node)) = twice {
        return Err(Error::invalid(format!("node {node} is named twice; name each node once")));
    }
    match all.len() {
        0 => Err(Error::invalid("no nodes were given; specify each node as host:port")),
        n if n > caps::BOOTSTRAP_NODES => Err(Error::invalid(format!(
            "{n} nodes were given; a new cluster can have at most {}",
            caps::BOOTSTRAP_NODES
        ))),
        _ => Ok(all),
    }
}

/// Parses every address in lists of the form `host:port,host:port`, keeping order and duplicates. A port on its own
/// uses the previous host.
fn parse_all<S: AsRef<str>>(lists: impl IntoIterator<Item = S>) -> Result<Vec<String>, Error> {
    let mut all: Vec<String> = Vec::new();
    for text in lists {
        for part in text.as_ref().split(',').map(str::trim) {
            let is_port = !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
            let host_before = all.last().and_then(|last| last.rsplit_once(':')).map(|(host, _)| host);
            let address = match host_before.filter(|_| is_port) {
                Some(host) => parse(&format!("{host}:{part}"))?,
                None => parse(part)?,
            };
            all.push(address);
        }
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::ErrorKind;

    #[test]
    fn accepts_valid_endpoints_and_rejects_malformed_ones() {
        for good in ["127.0.0.1:7600", "http://node-1.example:7600/", "[::1]:7600", "localhost:1", "[fe80::1%eth0]:1"] {
            assert!(parse(good).is_ok(), "{good}");
        }
        let long = format!("{}:1", "a".repeat(300));
        for bad in [
            "",
            "localhost",
            "localhost:",
            "localhost:0",
            "localhost:+7600",
            "localhost:-1",
            "localhost:70000",
            "localhost:7600\n",
            ":7600",
            "ftp://a:1",
            "a b:1",
            "::1:7600",
            "a/b:1",
            "\u{1b}[31m:1",
            &long,
        ] {
            let error = parse(bad).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Invalid, "{bad}");
            assert!(error.to_string().contains("host:port") && error.to_string().len() < 400, "{error}");
        }
    }

    #[test]
    fn bare_port_uses_the_previous_host() {
        let local = ["127.0.0.1:7600", "127.0.0.1:7601", "127.0.0.1:7602"];
        assert_eq!(endpoints(["127.0.0.1:7600,7601, 7602"]).unwrap(), local);
        // The result is the same if the caller has already split the list at the commas.
        assert_eq!(endpoints("127.0.0.1:7600,7601, 7602".split(',')).unwrap(), local);
        assert_eq!(nodes(["[::1]:7600,7601", "7602"]).unwrap(), ["[::1]:7600", "[::1]:7601", "[::1]:7602"]);
        for bad in ["", "7600", "a", "a:1,", "a:1,,b:2", "a:1,70000", "a:1,0"] {
            assert!(endpoints([bad]).is_err() && nodes([bad]).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn endpoints_are_deduplicated_and_bounded() {
        assert_eq!(endpoints(["a:1", "http://a:1", "https://a:1", "A:01", "a:2,1"]).unwrap(), ["a:1", "a:2"]);
        assert!(endpoints([""; 0]).is_err());
        assert!(endpoints((0..65).map(|i| format!("a{i}:1"))).is_err());
    }

    #[test]
    fn duplicate_cluster_node_is_rejected() {
        assert_eq!(nodes(["a:1", "http://b:1"]).unwrap(), ["a:1", "b:1"]);
        for twice in ["a:1,a:1", "a:1,1", "a:1,http://A:1/", "[::1]:7,[0::1]:7", "a:1,b:1,a:01"] {
            let error = nodes([twice]).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Invalid);
            assert!(error.to_string().contains("is named twice; name each node once"), "{error}");
        }
        assert!(nodes([""; 0]).is_err());
        assert!(nodes((0..65).map(|i| format!("a{i}:1"))).unwrap_err().to_string().contains("at most 64"));
    }
}
