//! Finds values that Envoy's address actions never send. Rules compare values as text.

use std::net::IpAddr;

use ipnet::IpNet;

/// Returns the advice for a descriptor that never matches. It continues a sentence about the value.
pub(super) fn mismatch(key: &str, value: &str) -> Option<String> {
    if !["remote_address", "masked_remote_address"].contains(&key) {
        return None;
    }
    let (address, network) = (value.trim().parse::<IpAddr>().ok(), value.trim().parse::<IpNet>().ok());
    let sent = match (key == "remote_address", address, network) {
        (true, _, Some(_)) => {
            return Some("is a network; write a wildcard such as 10.*, or use masked_remote_address".to_owned());
        }
        (true, Some(address), _) => address.to_string(),
        (false, Some(_), _) => return Some("lacks the length of the mask, such as /32".to_owned()),
        (false, _, Some(network)) => network.trunc().to_string(),
        (_, None, None) => return None,
    };
    (sent != value).then(|| format!("is sent as {sent}"))
}
