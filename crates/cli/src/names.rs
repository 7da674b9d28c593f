//! Parsers for the names of clusters, nodes and shards on the command line.

use std::str::FromStr;

use quorate_client::address;
use quorate_core::ShardId;
use quorate_core::caps::CLUSTER_NAME_BYTES;

use crate::argument_error::ArgumentError;
use crate::exit::{Code, Failure};
use crate::views::cluster::{NodeView, StatusView};

/// A reference to a node: `n3`, `3` or `host:port`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum NodeName {
    /// The node's ID.
    Number(u64),
    /// The node's address.
    Address(String),
}

impl FromStr for NodeName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match numbered(text, 'n').and_then(|digits| digits.parse().ok()) {
            Some(number) => Ok(NodeName::Number(number)),
            None => address::parse(text)
                .map(NodeName::Address)
                .map_err(|_| "must be a node ID such as n3, or a host:port address".into()),
        }
    }
}

/// Returns the digits of `text` if it is a positive integer, optionally prefixed with `letter` in either case.
fn numbered(text: &str, letter: char) -> Option<&str> {
    let digits = text.strip_prefix([letter, letter.to_ascii_uppercase()]).unwrap_or(text);
    let is_number = digits.bytes().all(|byte| byte.is_ascii_digit()) && digits.bytes().any(|byte| byte != b'0');
    is_number.then_some(digits)
}

impl NodeName {
    /// Looks up the node in `status`.
    ///
    /// # Errors
    /// Fails if no node matches or several do. A leaving node and its replacement can share an address.
    pub(crate) fn find<'a>(&self, status: &'a StatusView) -> Result<&'a NodeView, Failure> {
        let matches = |node: &&NodeView| match self {
            NodeName::Number(number) => node.id == *number,
            NodeName::Address(address) => address::is_same(&node.address, address),
        };
        let found: Vec<&NodeView> = status.nodes.iter().filter(matches).collect();
        let not_found = |which: String| {
            Failure::new(Code::NotFound, format!("there is no node {which}; list nodes with `quorate node ls`"))
        };
        match (found.as_slice(), self) {
            ([node], _) => Ok(node),
            ([], NodeName::Number(number)) => Err(not_found(format!("n{number}"))),
            ([], NodeName::Address(address)) => Err(not_found(format!("at {address}"))),
            (several, _) => {
                let names: Vec<String> =
                    several.iter().map(|node| format!("n{} ({})", node.id, node.state())).collect();
                Err(Failure::usage(format!(
                    "the address is shared by {}; use the node ID instead",
                    names.join(" and ")
                )))
            }
        }
    }
}

/// Validates a cluster name.
pub(crate) fn cluster(text: &str) -> Result<String, ArgumentError> {
    let letters = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    match letters && (1..=CLUSTER_NAME_BYTES).contains(&text.len()) {
        true => Ok(text.into()),
        false => {
            Err(ArgumentError::Rule(format!("must be 1 to {CLUSTER_NAME_BYTES} letters, digits or hyphens").into()))
        }
    }
}

/// Parses a shard number: `7` or `s7`.
pub(crate) fn shard(text: &str) -> Result<ShardId, ArgumentError> {
    let number = numbered(text, 's').and_then(|digits| digits.parse().ok());
    number.map(ShardId).ok_or_else(|| ArgumentError::Rule("must be a shard number".into()))
}

/// Parses a shard number, or `control` for the control group (shard 0).
pub(crate) fn group(text: &str) -> Result<ShardId, ArgumentError> {
    if text.eq_ignore_ascii_case("control") {
        return Ok(ShardId(0));
    }
    shard(text).map_err(|_| ArgumentError::Rule("must be a shard number or `control`".into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_name_parses_as_id_or_address() {
        let parsed = |text: &str| text.parse::<NodeName>();
        assert_eq!([parsed("n3"), parsed("3")], [Ok(NodeName::Number(3)), Ok(NodeName::Number(3))]);
        assert_eq!(parsed("n3:7600"), Ok(NodeName::Address("n3:7600".into())));
        assert_eq!(parsed("http://n3:7600/"), Ok(NodeName::Address("n3:7600".into())));
        for bad in ["", "n", "n0", "0", "-1", "+1", "s3", "n3x", "a", "99999999999999999999"] {
            assert_eq!(parsed(bad), Err("must be a node ID such as n3, or a host:port address".into()), "{bad:?}");
        }
    }

    #[test]
    fn cluster_name_follows_the_rules_that_nodes_enforce() {
        assert_eq!(cluster("eu-2"), Ok("eu-2".into()));
        for bad in ["", "a b", "a_b", "ä", &"a".repeat(65)] {
            assert_eq!(cluster(bad).unwrap_err().to_string(), "must be 1 to 64 letters, digits or hyphens", "{bad:?}");
        }
    }

    #[test]
    fn shard_parses_by_number_and_control_group_by_name() {
        assert_eq!([shard("7"), shard("s7"), group("control")], [Ok(ShardId(7)), Ok(ShardId(7)), Ok(ShardId(0))]);
        assert_eq!([shard("S7"), group("Control")], [Ok(ShardId(7)), Ok(ShardId(0))]);
        for bad in ["", "0", "s0", "n7", "control", "4294967296"] {
            assert!(shard(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn node_lookup_requires_exactly_one_match() {
        let node = |id, address: &str| NodeView { id, address: address.into(), reachable: true, ..NodeView::default() };
        let nodes = vec![node(1, "a:7600"), node(2, "b:7600"), node(4, "b:7600")];
        let status = StatusView { nodes, ..StatusView::default() };
        let find = |name: &str| name.parse::<NodeName>().unwrap().find(&status).map(|node| node.id);
        assert_eq!([find("n2"), find("A:7600")], [Ok(2), Ok(1)]);
        assert_eq!(find("n3").unwrap_err().code, Code::NotFound);
        assert_eq!(
            find("c:7600").unwrap_err().message,
            "there is no node at c:7600; list nodes with `quorate node ls`"
        );
        let twice = find("b:7600").unwrap_err();
        assert_eq!(twice.message, "the address is shared by n2 (up) and n4 (up); use the node ID instead");
    }
}
