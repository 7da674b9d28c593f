//! Fuzzes the gateway's two kinds of rules: forward auth's TOML, and Envoy's YAML. Every input goes to both.
//!
//! Diagnostics must be bounded in number and length.

use std::sync::LazyLock;

use quorate_core::caps;
use quorate_gateway::envoy::{self, Settings};
use quorate_gateway::fuzzing::count_rules;

use super::{MAX_DIAGNOSTIC_BYTES, Target, file_with};

pub(super) const TARGET: Target = Target { name: "rules", run, seeds, load: None };

const FORWARD_AUTH: &str = r#"trusted_proxies = ["10.0.0.0/8", "::1"]
trusted_headers = ["x-plan"]
ipv6_prefix = 56
max_delay = "25s"
[[rule]]
path = ["/health", "/a/*"]
host = "*.example.org"
address = "192.0.2.0/24"
last = true
[[rule]]
method = "POST"
header = { x-plan = "free" }
policy = "login"
key = ["method", "api-key:x-api-key"]
fallback_key = "address"
cost = 2
"#;

const ENVOY: &str = r#"domain: site
descriptors:
  - key: remote_address
    value: 192.0.2.1
    rate_limit: &usual {unit: minute, requests_per_unit: 60, name: usual}
  - key: path
    value: "/a/*"
    shadow_mode: true
    metadata: {tier: [1, 2.5, ~]}
    descriptors:
      - key: user
        detailed_metric: yes
        rate_limit:
          <<: *usual
          name: other
          replaces: [{name: usual}]
      - {key: plan, rate_limit: {policy: login, past_use: false}}
      - {key: staff, rate_limit: {unlimited: true}}
"#;

fn validate_envoy(bytes: &[u8]) -> Result<envoy::Summary, envoy::ConfigError> {
    static SETTINGS: LazyLock<Settings> = LazyLock::new(Settings::default);
    envoy::validate(&SETTINGS, &[file_with(bytes).path().into()])
}

fn run(bytes: &[u8]) {
    let forward_auth = count_rules(bytes).map(|count| assert!(count > 0, "a valid file has a rule"));
    let errors = [forward_auth.err().map(|it| it.to_string()), validate_envoy(bytes).err().map(|it| it.to_string())];
    for error in errors.into_iter().flatten() {
        assert!((1..=caps::REPORTED_ERRORS + 1).contains(&error.lines().count()), "{error}");
        assert!(error.lines().all(|line| line.len() < MAX_DIAGNOSTIC_BYTES), "{error}");
        assert!(!error.contains(|c: char| c.is_control() && c != '\n'), "{error:?}");
    }
}

fn seeds() -> Vec<(&'static str, Vec<u8>)> {
    assert_eq!(count_rules(FORWARD_AUTH.as_bytes()).expect("the seed is valid"), 2);
    validate_envoy(ENVOY.as_bytes()).expect("the seed is valid");
    vec![("forward-auth", FORWARD_AUTH.into()), ("envoy", ENVOY.into())]
}
