//! Argument types for lists of node addresses (`host:port,host:port`). The client crate does the parsing.

use std::str::FromStr;

use quorate_client::{Error, address};

const HTTPS: &str = "https://";

/// The nodes to contact. Dials start a short delay apart and overlap, so any of the nodes may answer. Never empty;
/// duplicates are dropped. If one has the scheme `https://`, all keep it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Endpoints(pub(crate) Vec<String>);

/// The nodes of a new cluster. Never empty; duplicates are an error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Nodes(pub(crate) Vec<String>);

/// Returns whether `node` is one of `addresses`, however either is spelled.
pub(crate) fn is_listed(addresses: &[String], node: &str) -> bool {
    addresses.iter().any(|listed| address::is_same(listed, node))
}

impl FromStr for Endpoints {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        address::endpoints([text]).map(|addresses| Endpoints(with_scheme(addresses, text)))
    }
}

impl Endpoints {
    /// Returns the `host:port` of each node.
    pub(crate) fn addresses(&self) -> Vec<String> {
        self.0.iter().map(|endpoint| endpoint.trim_start_matches(HTTPS).to_owned()).collect()
    }

    pub(crate) fn is_https(&self) -> bool {
        self.0.iter().any(|endpoint| address::is_https(endpoint))
    }
}

/// Puts `https://` before each of the `addresses` if the `list` that they were parsed from has it.
fn with_scheme(addresses: Vec<String>, list: &str) -> Vec<String> {
    let scheme = if address::is_https(list) { HTTPS } else { "" };
    addresses.into_iter().map(|address| format!("{scheme}{address}")).collect()
}

impl FromStr for Nodes {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        address::nodes([text]).map(|addresses| Nodes(with_scheme(addresses, text)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_alone_takes_the_host_before_it() {
        let read = |text: &str| text.parse::<Endpoints>().unwrap();
        assert_eq!(read("a:7600,7601"), read("a:7600,a:7601"));
    }

    #[test]
    fn node_named_twice_is_refused() {
        let twice = "a:7600,b:7600,a:7600".parse::<Nodes>();
        assert_eq!(twice.unwrap_err().to_string(), "node a:7600 is named twice; name each node once");
    }
}
