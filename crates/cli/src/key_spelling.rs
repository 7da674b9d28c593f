//! The ways in which services spell keys, and in which an operator's text can miss them.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use http::HeaderValue;
use quorate_client::identity::{ClientIp, Identify as _, Peer};
use quorate_core::text::escape;

/// The start of rack-attack's keys.
const RACK_ATTACK: &str = "rack::attack:";
/// The last parts of the keys of Python's `limits`.
const LIMITS_UNITS: [&str; 6] = ["second", "minute", "hour", "day", "month", "year"];

/// Returns `key` in quotes for the shell.
pub(crate) fn quoted(key: &str) -> String {
    format!("'{}'", escape::line(key).replace('\'', r"'\''"))
}

/// Parses an address in any form that a proxy may forward.
fn address(text: &str) -> Option<IpAddr> {
    let (mut request, ()) = http::Request::new(()).into_parts();
    request.headers.insert("address", HeaderValue::from_str(text).ok()?);
    ClientIp::peer().local_proxy().single("address").ok()?.address(&request)
}

fn network(text: &str) -> Option<(IpAddr, u8)> {
    let (first, bits) = text.split_once('/')?;
    Some((address(first)?, bits.parse().ok()?))
}

fn client_key(extractor: &ClientIp, address: IpAddr) -> Option<String> {
    let (mut request, ()) = http::Request::new(()).into_parts();
    request.extensions.insert(Peer(SocketAddr::new(address, 0)));
    extractor.identify(&request)
}

/// Returns the key that gateways and middleware use by default, if `text` is an address or a network of one such key.
fn address_key(text: &str) -> Option<String> {
    let address = match network(text) {
        Some((first @ IpAddr::V4(_), 32 | 128) | (first @ IpAddr::V6(_), 64..=128)) => first,
        Some(_) => return None,
        None => address(text)?,
    };
    client_key(&ClientIp::peer(), address)
}

/// Returns the reason why `key` probably matches no request, as the predicate of a sentence.
pub(crate) fn problem(key: &str) -> Option<String> {
    if key.contains('*') {
        return Some("has a *, which is not a wildcard".into());
    }
    if key.trim() != key {
        return Some("starts or ends with whitespace".into());
    }
    match address_key(key) {
        Some(counted) if counted == key => None,
        Some(counted) => {
            let kind = if key.contains('/') { "a network" } else { "an address" };
            Some(format!("is {kind} that gateways and middleware count as {} by default", quoted(&counted)))
        }
        None => network(key).map(|_| "is a network, which does not stand for its addresses".into()),
    }
}

/// Returns whether `key` ends like the keys of Python's `limits`, which hold their limit.
pub(crate) fn is_limits_key(key: &str) -> bool {
    key.rsplit_once('/').is_some_and(|(_, unit)| LIMITS_UNITS.contains(&unit))
}

/// Returns whether `key` lacks the prefix that every adapter adds by default.
pub(crate) fn is_bare(key: &str) -> bool {
    !key.contains([':', '/']) || address(key).is_some() || network(key).is_some()
}

/// If an adapter counts a single period under `key`, returns the key whose blocks and overrides apply in all periods.
pub(crate) fn lasting_key(key: &str) -> Option<String> {
    if let Some(rest) = key.strip_prefix(RACK_ATTACK) {
        let (period, name) = rest.split_once(':')?;
        period.parse::<u64>().ok()?;
        return Some(format!("{RACK_ATTACK}{}", name.replacen("2ban:count:", "2ban:ban:", 1)));
    }
    let (name, period) = key.strip_prefix('{')?.rsplit_once("}/")?;
    period.parse::<u64>().ok()?;
    (is_limits_key(name) || name.starts_with("sha256:")).then(|| name.to_owned())
}

/// Returns whether `key` has `part`, and not merely as a piece of a longer address.
fn has_address(key: &str, part: &str) -> bool {
    key.match_indices(part).any(|(at, _)| {
        let continues = |c: char| c.is_ascii_alphanumeric() || c == '.';
        !key[..at].ends_with(continues) && !key[at + part.len()..].starts_with(continues)
    })
}

/// Returns whether `active` is another key that has each word of `typed`, or that address, or a network around it.
pub(crate) fn is_similar(active: &str, typed: &str) -> bool {
    if active == typed {
        return false;
    }
    // The address may follow a prefix, such as `rl:`.
    if let Some(address) = address(typed).or_else(|| address(typed.split_once(':')?.1)) {
        let digits = active.split('/').skip(1).filter_map(|part| part.split(|c: char| !c.is_ascii_digit()).next());
        let prefixes = digits.filter_map(|digits| digits.parse::<u8>().ok()).chain([128]);
        let key = |bits| client_key(&ClientIp::peer().ipv4_prefix(bits).ipv6_prefix(bits), address);
        return prefixes.filter_map(key).any(|key| has_address(active, &key));
    }
    let words = |text: &str| -> BTreeSet<String> {
        let words = text.split(|c: char| !c.is_alphanumeric() && c != '.');
        words.filter(|word| !word.is_empty()).map(str::to_lowercase).collect()
    };
    let typed = words(typed);
    !typed.is_empty() && typed.is_subset(&words(active))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_spellings_of_an_address_name_its_key() {
        let v6 = ["2001:db8:1:2::5", "[2001:DB8:1:2::5]:443", "2001:db8:1:2::5%eth0", "2001:0db8:1:2::5/64"];
        let v4 = ["::ffff:192.0.2.7", "64:ff9b::c000:207", "192.0.2.7:4711", "192.0.2.7/32"];
        for (spellings, key) in [(v6, "2001:db8:1:2::/64"), (v4, "192.0.2.7")] {
            assert_eq!(problem(key), None);
            for typed in spellings {
                assert!(problem(typed).is_some_and(|text| text.contains(&quoted(key))), "{typed}");
            }
        }
        assert!(problem("2001:db8::/48").unwrap().contains("does not stand for its addresses"));
    }

    #[test]
    fn only_the_adapters_periods_have_a_lasting_key() {
        for (key, lasting) in [
            ("{LIMITER/ann/5/1/hour}/499", Some("LIMITER/ann/5/1/hour")),
            ("rack::attack:499:logins:ann", Some("rack::attack:logins:ann")),
            ("rack::attack:499:fail2ban:count:ann", Some("rack::attack:fail2ban:ban:ann")),
            ("rack::attack:logins:ann", None),
            ("{acme}/7", None),
        ] {
            assert_eq!(lasting_key(key).as_deref(), lasting);
        }
    }

    #[test]
    fn keys_that_extractors_make_are_similar_to_what_operators_type() {
        for (active, typed) in [
            ("{acme}|alice", "alice"),
            ("{acme}|alice", "{acme}/Alice"),
            ("%or:203.0.113.7", "203.0.113.7"),
            ("2001:db8:1:2::/64", "2001:db8:1:2::5"),
            ("rl:2001:db8:1::/56", "rl:2001:db8:1:2::5"),
            ("LIMITER/2001:db8::5/index/5/1/hour", "2001:DB8::5"),
            ("203.0.113.0/24", "::ffff:203.0.113.7"),
        ] {
            assert!(is_similar(active, typed), "{active} {typed}");
        }
        for (active, typed) in [("alice", "alice"), ("malice", "alice"), ("203.0.113.70", "203.0.113.7"), ("a", "{}")] {
            assert!(!is_similar(active, typed), "{active} {typed}");
        }
    }
}
