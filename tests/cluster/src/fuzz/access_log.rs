//! Fuzzes the backtest's readers of logs, with their wrappers, times and addresses.
//!
//! The first byte chooses the fields and whether proxies are trusted, and the rest is the log. Requests must be sorted
//! and valid for a shard, and an error must be bounded.

use quorate_cli::internals::{Request, requests};
use quorate_client::identity::ClientIp;
use quorate_core::caps;

use super::{MAX_DIAGNOSTIC_BYTES, Target, file_with};

pub(super) const TARGET: Target = Target { name: "access_log", run, seeds, load: None };

const KEYS: [&str; 4] = ["ip", "c-ip", "forwarded_for", "request.client_ip"];
const WITH_COST: u8 = 4;
const WITH_PROXIES: u8 = 8;

fn read(options: u8, log: &[u8]) -> Result<Vec<Request>, String> {
    let proxies = (options & WITH_PROXIES != 0).then(|| ClientIp::trusted(["10.0.0.0/8"]).expect("it is a network"));
    let (key, cost) = (KEYS[usize::from(options) % KEYS.len()], (options & WITH_COST != 0).then_some("bytes"));
    requests(file_with(log).path(), key, cost, proxies).map_err(|error| error.to_string())
}

fn run(bytes: &[u8]) {
    let Some((options, log)) = bytes.split_first() else { return };
    match read(*options, log) {
        Ok(requests) => {
            assert!(requests.is_sorted_by_key(|(at, ..)| *at), "{requests:?}");
            for (at, key, cost) in requests {
                let is_valid_key = (1..=caps::KEY_BYTES).contains(&key.len());
                assert!(at <= caps::LONGEST_US as u64 && is_valid_key && cost <= caps::UNITS, "{at} {key:?} {cost}");
            }
        }
        Err(error) => assert!(error.len() < MAX_DIAGNOSTIC_BYTES, "{error}"),
    }
}

fn seeds() -> Vec<(&'static str, Vec<u8>)> {
    let combined =
        r#"10.0.0.1 - - [02/Mar/2026:10:00:00 +0100] "GET /a HTTP/1.1" 200 5 "-" "a/1" "192.0.2.1, 10.0.0.2""#;
    let haproxy = "Mar  2 10:00:00 lb haproxy[7]: 192.0.2.1:50000 [02/Mar/2026:10:00:00.100] web app/s1 0/0/1/2/3 200 9 \
                   - - ---- 1/1/0/0/0 0/0 {a/1} \"GET / HTTP/1.1\"";
    let envoy = r#"[2026-03-02T10:00:00.100Z] "GET / HTTP/1.1" 200 - 0 5 3 2 "192.0.2.1" "a/1" "id" "a" "10.0.0.3:80""#;
    let balancer = "https 2026-03-02T10:00:00.100000Z app/lb/1 192.0.2.1:4000 10.0.0.1:80 0.001 0.002 0.000 200 200 34 366 \
                    \"GET https://a:443/ HTTP/1.1\" \"a/1\" - -";
    let json = r#"{"ts":1772445600.5,"request":{"client_ip":"[2001:db8::1]:80"},"bytes":7}"#;
    let docker = serde_json::json!({ "log": combined, "stream": "stdout", "time": "2026-03-02T10:00:00Z" });
    let seeds = [
        ("combined", WITH_COST | WITH_PROXIES, combined.to_owned()),
        ("forwarded", 2, combined.to_owned()),
        ("haproxy", 0, haproxy.to_owned()),
        ("envoy", 2, envoy.to_owned()),
        ("balancer", 0, balancer.to_owned()),
        ("w3c", 1, "#Version: 1.0\n#Fields: date time c-ip\n2026-03-02 10:00:00 192.0.2.1".to_owned()),
        ("compose", 3 | WITH_COST, format!("web-1  | {json}")),
        ("kubernetes", 3, format!("2026-03-02T10:00:00.1Z stdout F {json}")),
        ("docker", 0, docker.to_string()),
        ("csv", WITH_COST, "\u{feff}Time;IP;Bytes\r\n13.03.2026 10:00;\"192.0.2.1\";1,0\r".to_owned()),
        ("tsv", 0, "timestamp\tip\nMar 2, 2026 10:00:00 PM UTC\t192.0.2.1".to_owned()),
    ];
    let seed = |(name, options, log): (&'static str, u8, String)| {
        let log = log + "\n";
        assert_eq!(read(options, log.as_bytes()).map(|requests| requests.len()), Ok(1), "{name}");
        (name, [&[options], log.as_bytes()].concat())
    };
    seeds.into_iter().map(seed).collect()
}
