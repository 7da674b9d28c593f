//! Fuzzes the key extractors with caller-controlled headers. A forged header must never override what trusted proxies
//! added.
//!
//! The first byte is the number of proxy hops, the next bytes choose each hop's address, and the rest is the forged
//! header value.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use http::HeaderValue;
use http::header::{AUTHORIZATION, FORWARDED, HeaderName};
use quorate_client::identity::{ApiKey, ClientIp, Header, Identify, Parts, Peer, SignedHeader, SigningKeys};
use quorate_core::caps;

use super::Target;

pub(super) const TARGET: Target = Target { name: "identity", run, seeds, load: None };

const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const X_USER: HeaderName = HeaderName::from_static("x-user");

fn run(bytes: &[u8]) {
    let Some((count, rest)) = bytes.split_first() else { return };
    let Some((hops, forged)) = rest.split_at_checked(usize::from(count % 8)) else { return };
    // An HTTP server would reject an invalid header value before the extractor sees it.
    let Ok(forged) = HeaderValue::from_bytes(forged) else { return };
    for name in [X_FORWARDED_FOR, FORWARDED] {
        through_proxies(&name, hops, &forged);
    }
    one_key(&forged);
    signed(&forged);
}

fn request(peer: IpAddr, headers: &[(&HeaderName, &HeaderValue)]) -> Parts {
    let mut request = http::Request::new(());
    for (name, value) in headers {
        request.headers_mut().append(*name, (*value).clone());
    }
    request.extensions_mut().insert(Peer((peer, 4711).into()));
    request.into_parts().0
}

/// Returns the address of a hop, and its text in the header `name`.
fn hop(name: &HeaderName, byte: u8) -> (IpAddr, String) {
    // Odd bytes choose a public address, even bytes a trusted proxy.
    let last = byte / 8;
    let address: IpAddr = match byte % 4 {
        0 => Ipv4Addr::new(10, 0, 0, last).into(),
        1 => Ipv4Addr::new(203, 0, 113, last).into(),
        2 => Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, last.into()).into(),
        _ => Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, last.into()).into(),
    };
    let with_port = byte & 4 != 0;
    let text = match address {
        IpAddr::V4(address) if with_port => format!("{address}:80"),
        IpAddr::V6(address) if with_port || *name == FORWARDED => format!("[{address}]:80"),
        _ => address.to_string(),
    };
    (address, if *name == FORWARDED { format!("proto=https;for=\"{text}\"") } else { text })
}

fn is_proxy(address: &IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.octets()[0] == 10,
        IpAddr::V6(address) => address.segments()[0] == 0xfd00,
    }
}

fn through_proxies(name: &HeaderName, hops: &[u8], forged: &HeaderValue) {
    let client = ClientIp::trusted(["10.0.0.0/8", "fd00::/8"]).expect("the CIDR ranges are valid");
    let client = if *name == FORWARDED { client.forwarded() } else { client };
    let peer: IpAddr = Ipv4Addr::new(10, 0, 0, 1).into();
    let hops: Vec<(IpAddr, String)> = hops.iter().map(|byte| hop(name, *byte)).collect();
    let texts: Vec<&str> = hops.iter().map(|(_, text)| text.as_str()).collect();
    let list = HeaderValue::from_str(&texts.join(", ")).expect("addresses are valid header text");
    // The forged value precedes the proxies' list, either as a separate header or on the same line.
    let line = [forged.as_bytes(), b",", list.as_bytes()].concat();
    let line = HeaderValue::from_bytes(&line).expect("two valid header values joined by a comma are valid");
    let apart = request(peer, &[(name, forged), (name, &list)]);
    let as_one = request(peer, &[(name, &line)]);
    let untrusted = hops.iter().rev().map(|(address, _)| *address).find(|address| !is_proxy(address));
    for request in [&apart, &as_one] {
        let address = client.address(request).expect("the connection has an address");
        assert!(untrusted.is_none_or(|untrusted| untrusted == address), "{address} for {line:?}");
        let key = client.identify(request).expect("a request with an address has a key");
        assert!(key.len() < 64 && !key.contains(['%', '{', '}']), "{key}");
    }
    // The forwarding header of an untrusted peer is ignored.
    let direct: IpAddr = Ipv4Addr::new(198, 51, 100, 7).into();
    assert_eq!(client.address(&request(direct, &[(name, &line)])), Some(direct));
}

/// Asserts that a caller-chosen key is bounded, has no `{…}` shard tag, and does not start with a reserved prefix.
fn one_key(forged: &HeaderValue) {
    let peer: IpAddr = Ipv4Addr::LOCALHOST.into();
    let of_caller = request(peer, &[(&X_USER, forged), (&AUTHORIZATION, forged)]);
    let user = Header::new("x-user").expect("the header name is valid");
    let keys = [user.identify(&of_caller), ApiKey::bearer().raw().identify(&of_caller)];
    for key in keys.into_iter().flatten() {
        assert!(!key.is_empty() && !key.contains(['{', '}']), "{key}");
        assert!(!["%or:", "%anonymous", "%sha256:"].iter().any(|ours| key.starts_with(ours)), "{key}");
    }
    let both = (user.clone().tagged(), user).identify(&of_caller);
    assert!(both.is_none_or(|key| key.len() <= caps::KEY_BYTES && key.matches('{').count() == 1));
}

/// Asserts that an unsigned value is rejected, a signed value verifies, and a signed value with a suffix is rejected.
fn signed(forged: &HeaderValue) {
    let keys = SigningKeys::new("orders", [("k", [7; 32])]).expect("the secret is long enough");
    let header = SignedHeader::new("x-user", keys.clone()).expect("the header name is valid");
    let peer: IpAddr = Ipv4Addr::LOCALHOST.into();
    assert_eq!(header.identify(&request(peer, &[(&X_USER, forged)])), None, "{forged:?}");
    let Ok(text) = forged.to_str() else { return };
    if let Ok(signed) = keys.sign(text, Duration::from_secs(60)) {
        assert_eq!(keys.verify(&signed).as_deref(), Some(text));
        assert_eq!(keys.verify(&format!("{signed}{text}")), None);
    }
}

fn seeds() -> Vec<(&'static str, Vec<u8>)> {
    let of = |hops: &[u8], forged: &str| [&[hops.len() as u8], hops, forged.as_bytes()].concat();
    vec![
        ("direct", of(&[], "203.0.113.7")),
        ("proxies", of(&[9, 0, 8], "1.1.1.1, 10.0.0.9")),
        ("six", of(&[3, 6, 2], "unknown, _hidden, [2001:db8::1]:99, 64:ff9b::203.0.113.7")),
        ("forwarded", of(&[1, 4], "for=\"[::1%eth0]\";by=\"a\\\"b\", for=_x;for=1.1.1.1;host=\"")),
        ("user", of(&[0], "Bearer {a}|%or:b")),
        ("signed", of(&[0], "v1.k.1800000060.dXNlci03.AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA")),
    ]
}
