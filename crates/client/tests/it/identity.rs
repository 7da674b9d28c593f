//! Tests the identity extractors with valid and malicious headers, using tables of cases and property tests.

use std::net::{IpAddr, Ipv6Addr};

use http::HeaderValue;
use proptest::prelude::*;
use quorate_client::identity::{
    ApiKey, ClientIp, FromExtension, Header, Identify, Parts, Peer, SignedHeader, SigningKeys,
};

const PROXIES: [&str; 3] = ["10.0.0.0/8", "fd00::/8", "192.0.2.1"];

fn request(peer: Option<&str>, headers: &[(&str, &str)]) -> Parts {
    let mut request = http::Request::get("/").body(()).unwrap();
    for (name, value) in headers {
        let name = http::HeaderName::from_bytes(name.as_bytes()).unwrap();
        request.headers_mut().append(name, HeaderValue::from_bytes(value.as_bytes()).unwrap());
    }
    if let Some(peer) = peer {
        let address = peer.parse().map(|ip: IpAddr| (ip, 4711).into()).or_else(|_| peer.parse());
        request.extensions_mut().insert(Peer(address.unwrap()));
    }
    request.into_parts().0
}

fn by_list(peer: &str, lines: &[&str]) -> String {
    let headers: Vec<_> = lines.iter().map(|line| ("x-forwarded-for", *line)).collect();
    ClientIp::trusted(PROXIES).unwrap().identify(&request(Some(peer), &headers)).unwrap()
}

fn by_parameters(peer: &str, lines: &[&str]) -> String {
    let headers: Vec<_> = lines.iter().map(|line| ("forwarded", *line)).collect();
    ClientIp::trusted(PROXIES).unwrap().forwarded().identify(&request(Some(peer), &headers)).unwrap()
}

#[test]
fn x_forwarded_for_is_walked_from_the_right() {
    let long = format!("{}, 203.0.113.7", "1.1.1.1, ".repeat(10_000));
    let own = format!("203.0.113.7{}", ", 10.0.0.9".repeat(31));
    let too_many = format!("203.0.113.7{}", ", 10.0.0.9".repeat(40));
    let wide = format!("203.0.113.7, {}10.0.0.9", " ".repeat(70_000));
    let commas = format!("203.0.113.7{}", ",".repeat(5_000));
    let cases: &[(&str, &[&str], &str)] = &[
        // Headers from an untrusted peer are ignored.
        ("203.0.113.7", &["1.1.1.1"], "203.0.113.7"),
        ("203.0.113.7", &["1.1.1.1, 10.0.0.1"], "203.0.113.7"),
        // The client is the rightmost untrusted address. Anything to its left may be forged.
        ("10.0.0.5", &["203.0.113.7"], "203.0.113.7"),
        ("10.0.0.5", &["1.1.1.1, 203.0.113.7"], "203.0.113.7"),
        ("10.0.0.5", &["1.1.1.1, 203.0.113.7, 10.0.0.9"], "203.0.113.7"),
        ("10.0.0.5", &["10.9.9.9, 203.0.113.7, 192.0.2.1 ,10.0.0.9"], "203.0.113.7"),
        ("10.0.0.5", &["1.1.1.1, 192.0.2.2"], "192.0.2.2"),
        // Repeated headers form one list.
        ("10.0.0.5", &["1.1.1.1", "203.0.113.7"], "203.0.113.7"),
        ("10.0.0.5", &["1.1.1.1, 203.0.113.7", "10.0.0.9, 10.0.0.8"], "203.0.113.7"),
        // Empty lists, and lists that contain only proxies.
        ("10.0.0.5", &[], "10.0.0.5"),
        ("10.0.0.5", &[""], "10.0.0.5"),
        ("10.0.0.5", &[" , ,, "], "10.0.0.5"),
        ("10.0.0.5", &["10.0.0.9, 10.0.0.8"], "10.0.0.9"),
        ("10.0.0.5", &["203.0.113.7,, ,10.0.0.9,"], "203.0.113.7"),
        // If a proxy forwards something other than an address, the proxy's own address is used.
        ("10.0.0.5", &["203.0.113.7, unknown"], "10.0.0.5"),
        ("10.0.0.5", &["203.0.113.7, _hidden, 10.0.0.9"], "10.0.0.9"),
        ("10.0.0.5", &["203.0.113.7, 10.0.0.9.1"], "10.0.0.5"),
        ("10.0.0.5", &["203.0.113.7, 010.0.0.9"], "10.0.0.5"),
        ("10.0.0.5", &["203.0.113.7, 10.0.0.256"], "10.0.0.5"),
        ("10.0.0.5", &["203.0.113.7, localhost"], "10.0.0.5"),
        ("10.0.0.5", &["203.0.113.7, 10.0.0.9 10.0.0.8"], "10.0.0.5"),
        ("10.0.0.5", &["203.0.113.7, \u{ff11}0.0.0.9"], "10.0.0.5"),
        // Garbage to the left of the client is ignored.
        ("10.0.0.5", &["\", unknown, \\\", 203.0.113.7"], "203.0.113.7"),
        ("10.0.0.5", &["\u{1f980}, 203.0.113.7"], "203.0.113.7"),
        ("10.0.0.5", &[&long], "203.0.113.7"),
        // Ports, quotes, brackets.
        ("10.0.0.5", &["203.0.113.7:80"], "203.0.113.7"),
        ("10.0.0.5", &["203.0.113.7:"], "10.0.0.5"),
        ("10.0.0.5", &["203.0.113.7:99999"], "10.0.0.5"),
        ("10.0.0.5", &["203.0.113.7:8a"], "10.0.0.5"),
        ("10.0.0.5", &["\"203.0.113.7\""], "203.0.113.7"),
        ("10.0.0.5", &["\"203.0.113.7"], "10.0.0.5"),
        ("10.0.0.5", &["\""], "10.0.0.5"),
        ("10.0.0.5", &["[203.0.113.7]"], "10.0.0.5"),
        // An IPv6 key is the first 64 bits, in any notation.
        ("10.0.0.5", &["2001:db8:1:2:3:4:5:6"], "2001:db8:1:2::/64"),
        ("10.0.0.5", &["[2001:db8:1:2::9]"], "2001:db8:1:2::/64"),
        ("10.0.0.5", &["[2001:DB8:1:2::9]:4711"], "2001:db8:1:2::/64"),
        ("10.0.0.5", &["\"[2001:db8:1:2::9]:4711\""], "2001:db8:1:2::/64"),
        ("10.0.0.5", &["[2001:db8:1:2::9]x"], "10.0.0.5"),
        ("10.0.0.5", &["[2001:db8:1:2::9"], "10.0.0.5"),
        ("10.0.0.5", &["[]"], "10.0.0.5"),
        ("10.0.0.5", &["2001:db8::1::2"], "10.0.0.5"),
        ("fd00::5", &["203.0.113.7, fd00::9"], "203.0.113.7"),
        // Some proxies append the port to an IPv6 address without brackets.
        ("10.0.0.5", &["2001:db8:1:2::9:50123"], "2001:db8:1:2::/64"),
        ("10.0.0.5", &["2001:db8:1:2:aaaa:bbbb:cccc:dddd:50123"], "2001:db8:1:2::/64"),
        ("10.0.0.5", &["2001:db8:1:2:aaaa:bbbb:cccc:dddd:443"], "2001:db8:1:2::/64"),
        ("10.0.0.5", &["2001:db8:1:2:::443"], "2001:db8:1:2::/64"),
        ("10.0.0.5", &["::ffff:203.0.113.11:12345"], "203.0.113.11"),
        ("10.0.0.5", &["::ffff:203.0.113.11:80, fd00::9:50123"], "203.0.113.11"),
        ("10.0.0.5", &["fe80::1%eth0:50123"], "fe80::/64"),
        ("10.0.0.5", &["1.1.1.1, 2001:db8:1:2::9:50123"], "2001:db8:1:2::/64"),
        ("10.0.0.5", &["1.1.1.1, 2001:db8:1:2::9:65536"], "10.0.0.5"),
        ("10.0.0.5", &["1.1.1.1, 2001:db8:1:2::9:50123:50123"], "10.0.0.5"),
        // IPv6 zones are dropped.
        ("10.0.0.5", &["fe80::1%eth0"], "fe80::/64"),
        ("10.0.0.5", &["[fe80::1%25eth0]:80"], "fe80::/64"),
        ("10.0.0.5", &["fe80::1%"], "10.0.0.5"),
        ("10.0.0.5", &["203.0.113.7%eth0"], "10.0.0.5"),
        // IPv4-mapped addresses count as IPv4, both as the peer and in the header.
        ("::ffff:10.0.0.5", &["203.0.113.7"], "203.0.113.7"),
        ("::ffff:203.0.113.7", &["1.1.1.1"], "203.0.113.7"),
        ("10.0.0.5", &["::ffff:203.0.113.7, ::ffff:10.0.0.9"], "203.0.113.7"),
        ("10.0.0.5", &["[::ffff:cb00:7107]"], "203.0.113.7"),
        // NAT64 addresses get an IPv4 key, or all clients behind the translator would share one. Trust is decided on
        // the IPv6 address.
        ("64:ff9b::203.0.113.7", &["1.1.1.1"], "203.0.113.7"),
        ("10.0.0.5", &["64:ff9b::cb00:7107"], "203.0.113.7"),
        ("64:ff9b::10.0.0.5", &["1.1.1.1"], "10.0.0.5"),
        ("64:ff9b:1::203.0.113.7", &["1.1.1.1"], "64:ff9b:1::/64"),
        // At the hop and byte limits, the last address read is used.
        ("10.0.0.5", &[&own], "203.0.113.7"),
        ("10.0.0.5", &[&too_many], "10.0.0.9"),
        ("10.0.0.5", &[&wide], "10.0.0.9"),
        ("10.0.0.5", &[&commas], "10.0.0.5"),
    ];
    for (peer, lines, client) in cases {
        let shown: Vec<_> = lines.iter().map(|line| line.chars().take(80).collect::<String>()).collect();
        assert_eq!(by_list(peer, lines), *client, "from {peer}: {shown:?}");
    }
}

#[test]
fn forwarded_is_walked_from_the_right() {
    let padded = format!("for=203.0.113.7;x=\"{}\"", "y".repeat(2_000));
    let cases: &[(&str, &[&str], &str)] = &[
        ("203.0.113.7", &["for=1.1.1.1"], "203.0.113.7"),
        ("10.0.0.5", &["for=203.0.113.7"], "203.0.113.7"),
        ("10.0.0.5", &["FOR=203.0.113.7;proto=https;by=10.0.0.5"], "203.0.113.7"),
        ("10.0.0.5", &["proto=https ; for = \"203.0.113.7:80\""], "203.0.113.7"),
        ("10.0.0.5", &["for=1.1.1.1, for=203.0.113.7, for=10.0.0.9"], "203.0.113.7"),
        ("10.0.0.5", &["for=1.1.1.1", "for=203.0.113.7"], "203.0.113.7"),
        ("10.0.0.5", &["for=\"[2001:db8:cafe::17]:4711\""], "2001:db8:cafe::/64"),
        ("10.0.0.5", &["for=\"[2001:db8:cafe::17]:_gazonk\""], "2001:db8:cafe::/64"),
        ("10.0.0.5", &["for=2001:db8:cafe::17"], "2001:db8:cafe::/64"),
        ("10.0.0.5", &["for=[2001:db8:cafe::17]:50123"], "2001:db8:cafe::/64"),
        ("10.0.0.5", &["for=2001:db8:cafe::17:50123;proto=https"], "2001:db8:cafe::/64"),
        ("10.0.0.5", &["for=\"2001:db8:cafe::17:50123\""], "2001:db8:cafe::/64"),
        // Separators inside quotes do not split.
        ("10.0.0.5", &["for=203.0.113.7;host=\"a, for=1.1.1.1\""], "203.0.113.7"),
        ("10.0.0.5", &["for=203.0.113.7;host=\"a\\\", for=1.1.1.1\""], "203.0.113.7"),
        ("10.0.0.5", &["for=203.0.113.7;host=\"a\\\\\", for=10.0.0.9"], "203.0.113.7"),
        ("10.0.0.5", &["host=\"x;for=1.1.1.1\";for=203.0.113.7"], "203.0.113.7"),
        // An unclosed quote from the client does not swallow the entries that proxies append.
        ("10.0.0.5", &["for=\"1.1.1.1, for=203.0.113.7"], "203.0.113.7"),
        ("10.0.0.5", &["for=1.1.1.1;host=\"\\, for=203.0.113.7, for=\"10.0.0.9\""], "203.0.113.7"),
        ("10.0.0.5", &["\"", "for=203.0.113.7"], "203.0.113.7"),
        // If a proxy hides the previous hop, the proxy's own address is used.
        ("10.0.0.5", &["for=203.0.113.7, for=unknown"], "10.0.0.5"),
        ("10.0.0.5", &["for=203.0.113.7, for=_SEVKISEK, for=10.0.0.9"], "10.0.0.9"),
        ("10.0.0.5", &["for=203.0.113.7, for=\"_hidden:_port\""], "10.0.0.5"),
        ("10.0.0.5", &["for=203.0.113.7, proto=http"], "10.0.0.5"),
        ("10.0.0.5", &["for=1.1.1.1;for=203.0.113.7"], "10.0.0.5"),
        ("10.0.0.5", &["for"], "10.0.0.5"),
        ("10.0.0.5", &["for="], "10.0.0.5"),
        ("10.0.0.5", &["for=\""], "10.0.0.5"),
        ("10.0.0.5", &["203.0.113.7"], "10.0.0.5"),
        ("10.0.0.5", &["forty=203.0.113.7"], "10.0.0.5"),
        // A proxy copies `host` from the caller, so its content must not move the caller to the proxy's key.
        ("10.0.0.5", &[&padded], "203.0.113.7"),
        ("10.0.0.5", &["for=203.0.113.7;host=\"\u{80}\""], "203.0.113.7"),
        ("10.0.0.5", &["for=203.0.113.7;host"], "203.0.113.7"),
        ("10.0.0.5", &["for=\"203\\.0.113.7\""], "203.0.113.7"),
        ("10.0.0.5", &["for=\"203.0.113.7\\\\\""], "10.0.0.5"),
        ("10.0.0.5", &["for=203.0.113.7;;", "; ,"], "10.0.0.5"),
    ];
    for (peer, lines, client) in cases {
        assert_eq!(by_parameters(peer, lines), *client, "from {peer}: {lines:?}");
    }
    let mut odd = request(Some("10.0.0.5"), &[]);
    odd.headers.insert("forwarded", HeaderValue::from_bytes(b"for=203.0.113.7;host=\"\xff\"").unwrap());
    let client = ClientIp::trusted(PROXIES).unwrap().forwarded();
    assert_eq!(client.identify(&odd).as_deref(), Some("203.0.113.7"), "quoted strings may contain non-UTF-8 bytes");
}

#[test]
fn only_the_header_that_was_chosen_is_read() {
    let both = request(Some("10.0.0.5"), &[("forwarded", "for=1.1.1.1"), ("x-forwarded-for", "2.2.2.2")]);
    let client = ClientIp::trusted(PROXIES).unwrap();
    assert_eq!(client.identify(&both).as_deref(), Some("2.2.2.2"));
    assert_eq!(client.clone().forwarded().identify(&both).as_deref(), Some("1.1.1.1"));
    assert_eq!(ClientIp::peer().identify(&both).as_deref(), Some("10.0.0.5"));

    let single = client.single("CF-Connecting-IP").unwrap();
    let seen = |headers: &[(&str, &str)]| single.identify(&request(Some("10.0.0.5"), headers)).unwrap();
    assert_eq!(seen(&[("cf-connecting-ip", " 203.0.113.7 ")]), "203.0.113.7");
    assert_eq!(seen(&[("cf-connecting-ip", "2001:db8:1:2::9:50123")]), "2001:db8:1:2::/64");
    assert_eq!(seen(&[("x-forwarded-for", "203.0.113.7")]), "10.0.0.5");
    assert_eq!(seen(&[("cf-connecting-ip", "203.0.113.7, 1.1.1.1")]), "10.0.0.5");
    assert_eq!(seen(&[("cf-connecting-ip", "203.0.113.7"), ("cf-connecting-ip", "1.1.1.1")]), "10.0.0.5");
    let direct = request(Some("198.51.100.1"), &[("cf-connecting-ip", "203.0.113.7")]);
    assert_eq!(single.identify(&direct).as_deref(), Some("198.51.100.1"));
}

#[test]
fn connection_without_an_address_is_trusted_only_with_local_proxy() {
    let unknown = request(None, &[("x-forwarded-for", "1.1.1.1, 203.0.113.7")]);
    let client = ClientIp::trusted(PROXIES).unwrap();
    assert_eq!(client.identify(&unknown), None);
    let client = client.local_proxy();
    assert_eq!(client.identify(&unknown).as_deref(), Some("203.0.113.7"));
    assert_eq!(client.identify(&request(None, &[])), None);
    assert_eq!(client.identify(&request(Some("198.51.100.1"), &[])).as_deref(), Some("198.51.100.1"));
}

#[test]
fn prefix_length_groups_neighboring_addresses() {
    let key = |client: ClientIp, peer: &str| client.identify(&request(Some(peer), &[])).unwrap();
    assert_eq!(key(ClientIp::peer().ipv6_prefix(56), "[2001:db8:0:12ff::1]:9"), "2001:db8:0:1200::/56");
    assert_eq!(key(ClientIp::peer().ipv6_prefix(128), "2001:db8::1"), "2001:db8::1");
    assert_eq!(key(ClientIp::peer().ipv6_prefix(0), "ffff::1"), "8000::/1", "the prefix has at least one bit");
    assert_eq!(key(ClientIp::peer().ipv4_prefix(24), "203.0.113.7"), "203.0.113.0/24");
    assert_eq!(key(ClientIp::peer().ipv4_prefix(255), "203.0.113.7"), "203.0.113.7");
    let whole = ClientIp::peer().address(&request(Some("2001:db8::1"), &[]));
    assert_eq!(whole, Some("2001:db8::1".parse().unwrap()));
}

#[test]
fn trusted_networks_are_validated() {
    for good in ["10.0.0.0/8", "10.1.2.3/8", "::1", "::1/128", "192.0.2.1", " fd00::/8 "] {
        assert!(ClientIp::trusted([good]).is_ok(), "{good}");
    }
    for bad in ["", "10.0.0.0/33", "10.0.0/8", "localhost", "10.0.0.0-10.0.0.9", "fd00::/129", "fd00::1:50123", "*"] {
        let error = ClientIp::trusted([bad]).unwrap_err().to_string();
        assert!(error.contains(&format!("{bad:?}")) && error.contains("10.0.0.0/8"), "{error}");
    }
    for everyone in ["0.0.0.0/0", "128.0.0.0/1", "::/0", "::ffff:0.0.0.0/96"] {
        assert!(
            ClientIp::trusted([everyone]).unwrap_err().to_string().contains("choose its own address"),
            "{everyone}"
        );
    }
    let many = (0..257).map(|i| format!("10.0.{}.{}", i / 256, i % 256));
    assert!(ClientIp::trusted(many).unwrap_err().to_string().contains("256"));
    let mapped = ClientIp::trusted(["::ffff:10.0.0.0/104"]).unwrap();
    let through = request(Some("10.0.0.5"), &[("x-forwarded-for", "203.0.113.7")]);
    assert_eq!(mapped.identify(&through).as_deref(), Some("203.0.113.7"));
}

#[test]
fn headers_and_api_keys() {
    let header = |headers: &[(&str, &str)]| Header::new("X-User").unwrap().identify(&request(None, headers));
    assert_eq!(header(&[("x-user", " alice ")]).as_deref(), Some("alice"));
    assert_eq!(header(&[("x-user", "Zoë")]).as_deref(), Some("Zoë"));
    assert_eq!(header(&[("x-user", "a{b}")]).as_deref(), Some("a%7Bb%7D"));
    assert_eq!(header(&[]), None);
    assert_eq!(header(&[("x-user", "  ")]), None);
    assert_eq!(header(&[("x-user", "alice"), ("x-user", "bob")]), None, "a repeated header gives no key");
    let is_ambiguous = |headers: &[(&str, &str)]| Header::new("x-user").unwrap().is_ambiguous(&request(None, headers));
    assert!(is_ambiguous(&[("x-user", "alice"), ("x-user", "")]));
    assert!(!is_ambiguous(&[("x-user", "  ")]) && !is_ambiguous(&[]), "a blank or missing header is not ambiguous");
    assert!(Header::new("a b").unwrap_err().to_string().contains("a b"));
    let mut binary = request(None, &[]);
    binary.headers.insert("x-user", HeaderValue::from_bytes(b"\xff\xfe").unwrap());
    let user = Header::new("x-user").unwrap();
    assert_eq!((user.identify(&binary), user.is_ambiguous(&binary)), (None, true));

    let bearer = |value: &str| ApiKey::bearer().raw().identify(&request(None, &[("authorization", value)]));
    assert_eq!(bearer("Bearer abc").as_deref(), Some("abc"));
    assert_eq!(bearer("bearer  abc").as_deref(), Some("abc"));
    assert_eq!([bearer("Basic abc"), bearer("Bearer"), bearer("Bearer "), bearer("abc")], [None, None, None, None]);
    let key = |value: &str| ApiKey::header("x-api-key").unwrap().identify(&request(None, &[("x-api-key", value)]));
    let (one, other) = (key("one").unwrap(), key("other").unwrap());
    assert!(one != other && one.len() == 32 && one.bytes().all(|byte| byte.is_ascii_hexdigit()));
    assert_eq!(key(&"x".repeat(60_000)).unwrap().len(), 32);
    assert_eq!(key(""), None);
}

#[test]
fn ambiguous_identity_disables_the_fallback() {
    let key = || ApiKey::header("x-api-key").unwrap().raw();
    let user = || Header::new("x-user").unwrap();
    let one = request(Some("203.0.113.7"), &[("x-api-key", "a"), ("x-user", "u"), ("x-user", "v")]);
    let two = request(Some("203.0.113.7"), &[("x-api-key", "a"), ("x-api-key", "b")]);
    let seen = |identity: &dyn Identify| [&one, &two].map(|one| (identity.identify(one), identity.is_ambiguous(one)));
    let known = |name: &str| (Some(name.to_owned()), false);
    assert_eq!(seen(&key().or_else(ClientIp::peer())), [known("a"), (None, true)]);
    assert_eq!(seen(&key().or_else(user()).tagged()), [known("{a}"), (None, true)]);
    assert_eq!(seen(&user().or_else(key())), [(None, true), (None, true)]);
    assert_eq!(seen(&(key(), ClientIp::peer())), [known("a|203.0.113.7"), (None, true)]);
    assert_eq!(seen(&(ClientIp::peer(), key(), user()).or_else(ClientIp::peer())), [(None, true), (None, true)]);
}

#[test]
fn key_is_derived_from_an_extension() {
    struct User(Option<&'static str>);
    let by_user = FromExtension::new(|user: &User| user.0.map(str::to_owned));
    let seen = |user: Option<User>| {
        let mut request = request(None, &[]);
        user.map(|user| request.extensions.insert(std::sync::Arc::new(user)));
        FromExtension::new(|user: &std::sync::Arc<User>| user.0.map(str::to_owned)).identify(&request)
    };
    assert_eq!(seen(Some(User(Some("7")))).as_deref(), Some("7"));
    assert_eq!(seen(Some(User(Some("7 ")))).as_deref(), Some("7 "), "the value is not trimmed");
    assert_eq!([seen(Some(User(Some("")))), seen(Some(User(None))), seen(None)], [None, None, None]);
    assert_eq!(by_user.identify(&request(None, &[])), None);
}

#[test]
fn signed_header_is_accepted_until_it_expires() {
    use std::time::{Duration, SystemTime};
    let keys = SigningKeys::new("orders", [("k", [7; 32])]).unwrap();
    let signed = keys.sign("user-{7}", Duration::from_secs(3600)).unwrap();
    let header = SignedHeader::new("x-identity", keys.clone()).unwrap();
    let sent = |lines: &[&str]| {
        let headers: Vec<_> = lines.iter().map(|line| ("x-identity", *line)).collect();
        request(None, &headers)
    };
    assert_eq!(header.identify(&sent(&[&signed])).as_deref(), Some("user-%7B7%7D"));
    assert_eq!(header.identify(&sent(&[&signed])).as_deref(), Some("user-%7B7%7D"), "the value can be reused");
    let twice = sent(&[&signed, &signed]);
    assert_eq!((header.identify(&twice), header.is_ambiguous(&twice)), (None, true));
    assert_eq!(header.identify(&sent(&[&signed[..signed.len() - 1]])), None);
    assert_eq!(header.identify(&sent(&[])), None);
    let late = keys.clock(|| SystemTime::UNIX_EPOCH + Duration::from_secs(1 << 40));
    let signed_late = late.sign(" alice", Duration::from_secs(1)).unwrap();
    let header = SignedHeader::new("x-identity", late).unwrap();
    assert_eq!(header.identify(&sent(&[&signed])), None, "the value has expired");
    assert_eq!(header.identify(&sent(&[&signed_late])).as_deref(), Some(" alice"), "the signed value is not trimmed");
}

/// Returns whether the address is in `PROXIES`.
fn is_proxy(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.octets()[0] == 10 || address.octets() == [192, 0, 2, 1],
        IpAddr::V6(address) => address.octets()[0] == 0xfd,
    }
}

fn any_address() -> impl Strategy<Value = IpAddr> {
    prop_oneof![
        any::<[u8; 4]>().prop_map(IpAddr::from),
        any::<[u8; 3]>().prop_map(|[a, b, c]| IpAddr::from([10, a, b, c])),
        any::<[u8; 16]>().prop_map(IpAddr::from),
        any::<[u8; 15]>().prop_map(|rest| {
            let mut octets = [0xfd; 16];
            octets[1..].copy_from_slice(&rest);
            IpAddr::from(octets)
        }),
    ]
}

/// Formats the address in one of the notations that proxies use.
fn written(address: IpAddr, style: u8) -> String {
    match (address, style % 5) {
        (IpAddr::V4(address), 0) => address.to_string(),
        (IpAddr::V4(address), 1) => format!("{address}:4711"),
        (IpAddr::V4(address), 2) => format!("\"{address}\""),
        (IpAddr::V4(address), 3) => format!("::ffff:{address}:4711"),
        (IpAddr::V4(address), _) => format!("::ffff:{address}"),
        (IpAddr::V6(address), 0) => address.to_string(),
        (IpAddr::V6(address), 1) => format!("[{address}]:80"),
        (IpAddr::V6(address), 2) => format!("\"[{address}]\""),
        (IpAddr::V6(address), 3) => format!("{address}:50123"),
        (IpAddr::V6(address), _) => format!("[{address}%eth0]"),
    }
}

proptest! {
    #[test]
    fn client_is_the_rightmost_untrusted_address(
        hops in prop::collection::vec((any_address(), any::<u8>()), 1..20),
        noise in "[ -~]{0,60}",
    ) {
        let text: Vec<_> = hops.iter().map(|(address, style)| written(*address, *style)).collect();
        let expected = hops.iter().rev().map(|(address, _)| address.to_canonical()).find(|address| !is_proxy(*address));
        let expected = expected.unwrap_or(hops[0].0.to_canonical());
        let client = ClientIp::trusted(PROXIES).unwrap();
        let honest = request(Some("10.0.0.5"), &[("x-forwarded-for", &text.join(", "))]);
        prop_assert_eq!(client.address(&honest), Some(expected));
        // If the list has an untrusted address, text that the client prepends must not change the result.
        if hops.iter().any(|(address, _)| !is_proxy(address.to_canonical())) {
            let noisy = request(Some("10.0.0.5"), &[("x-forwarded-for", &format!("{noise}, {}", text.join(",")))]);
            prop_assert_eq!(client.address(&noisy), Some(expected));
            let element = |text: &String| if text.starts_with('"') { format!("for={text}") } else { format!("for=\"{text}\"") };
            let parameters: Vec<_> = text.iter().map(element).collect();
            let noisy = request(Some("10.0.0.5"), &[("forwarded", &format!("{noise}, {}", parameters.join(",")))]);
            prop_assert_eq!(client.forwarded().address(&noisy), Some(expected));
        }
    }

    #[test]
    fn no_header_panics_or_makes_a_key_too_long(lines in prop::collection::vec("[\\x20-\\x7e\u{80}-\u{ff}]{0,200}", 0..4)) {
        for name in ["x-forwarded-for", "forwarded"] {
            let headers: Vec<_> = lines.iter().map(|line| (name, line.as_str())).collect();
            let request = request(Some("10.0.0.5"), &headers);
            let client = ClientIp::trusted(PROXIES).unwrap();
            let client = if name == "forwarded" { client.forwarded() } else { client };
            let key = client.identify(&request).unwrap();
            prop_assert!(key.len() <= 43, "{}", key);
            let seen = client.address(&request).unwrap();
            prop_assert!(seen.is_ipv4() || key.ends_with("/64"));
        }
    }

    #[test]
    fn untrusted_peer_cannot_spoof_its_address(peer in any::<[u8; 16]>(), line in "[ -~]{0,100}") {
        let peer = Ipv6Addr::from(peer);
        prop_assume!(!is_proxy(IpAddr::from(peer).to_canonical()));
        let request = request(Some(&peer.to_string()), &[("x-forwarded-for", &line), ("forwarded", &line)]);
        let client = ClientIp::trusted(PROXIES).unwrap();
        prop_assert_eq!(client.address(&request), Some(IpAddr::from(peer).to_canonical()));
        prop_assert_eq!(client.forwarded().address(&request), Some(IpAddr::from(peer).to_canonical()));
    }
}
