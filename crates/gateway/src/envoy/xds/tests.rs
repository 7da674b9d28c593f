//! The conversion of resources to rules. `tests/proxies/discovery.py` tests the stream, with an independent server.

use clap::{Args as _, FromArgMatches as _};
use prost::Message as _;
use serde_json::{Value, json};

use super::*;
use crate::envoy::stats::Stats;
use crate::envoy::{self, config};

/// Returns the dump of the rules in these resources, or their mistakes.
fn loaded(resources: &[Value]) -> Result<String, String> {
    let encode = |json| DynamicMessage::deserialize(RULES.clone(), json).unwrap().encode_to_vec();
    let resources = resources.iter().map(|json| prost_types::Any { type_url: TYPE_URL.into(), value: encode(json) });
    let sources = sources(DiscoveryResponse { resources: resources.collect(), ..Default::default() });
    let config = sources.and_then(|sources| config::load(&sources, &envoy::Settings::default(), &Stats::default()));
    config.map(|(config, _)| config.dump()).map_err(|error| error.to_string())
}

fn rule(value: &str, limit: Value) -> Value {
    json!({"key": "user", "value": value, "rate_limit": limit})
}

#[test]
fn resources_load_like_files_and_their_text_stays_text() {
    let descriptors = [
        rule("a: \"b\" # é", json!({"unit": "WEEK", "requests_per_unit": 5})),
        rule("007", json!({"unlimited": true})),
        rule("null", json!({"unit": "SECOND"})),
    ];
    let dump = loaded(&[json!({"name": "one", "domain": "edge", "descriptors": descriptors})]).unwrap();
    for part in
        ["user_a: \"b\" # é: unit=WEEK requests_per_unit=5", "user_007:", "user_null: unit=SECOND requests_per_unit=0"]
    {
        assert!(dump.contains(part), "{part} is not in {dump}");
    }
}

#[test]
fn mistake_names_its_resource() {
    let resource = |name, unit| json!({"name": name, "domain": name, "descriptors": [rule("", json!({"unit": unit}))]});
    let error = loaded(&[resource("good", 1), resource("bad", 99)]).unwrap_err();
    assert!(error.starts_with("xDS resource 1 (bad): in bad.user: unknown unit"), "{error}");
}

#[test]
fn mistakes_name_their_descriptors() {
    let below = [rule("a\n", json!({})), json!({"value": "keyless"})];
    let descriptors = json!([{"key": "route"}, {"key": "route", "descriptors": below}]);
    let expected = r#"xDS resource 0 (one): in edge.route.user_a\n: rate_limit needs a unit (second, minute, hour, day, week, month or year) or unlimited: true
xDS resource 0 (one): in edge.route: key is missing or empty
xDS resource 0 (one): in edge.route: the descriptor with key "route" and no value is also at xDS resource 0 (one)
xDS resource 1 (two): domain is missing or empty"#;
    let resources = [json!({"name": "one", "domain": "edge", "descriptors": descriptors}), json!({"name": "two"})];
    assert_eq!(loaded(&resources).unwrap_err(), expected);
}

#[test]
fn resource_of_another_type_names_both_types() {
    let resources = vec![prost_types::Any { type_url: "example/Other".into(), value: Vec::new() }];
    let error = sources(DiscoveryResponse { resources, ..Default::default() }).unwrap_err().to_string();
    assert!(error.ends_with(&format!(r#"its type is "example/Other", not "{TYPE_URL}""#)), "{error}");
}

fn settings(flags: &str) -> Settings {
    let command = Settings::augment_args(clap::Command::new("test").no_binary_name(true)).mut_args(|arg| arg.env(None));
    Settings::from_arg_matches(&command.try_get_matches_from(flags.split_whitespace()).unwrap()).unwrap()
}

#[test]
fn settings_without_effect_are_reported() {
    for (flags, expected) in [
        ("", None),
        ("--config-type file", None),
        ("--xds-server a:1", Some("ignoring CONFIG_GRPC_XDS_* and XDS_CLIENT_*")),
        ("--config-type GRPC_XDS_SOTW --xds-server a:1 --xds-use-tls --xds-tls-ca ca.pem", None),
        ("--config-type GRPC_XDS_SOTW --xds-tls-ca ca.pem", Some("the xDS server is reached in plaintext")),
        ("--config-type GRPC_XDS_SOTW --xds-max-message-bytes 16777216", None),
        (
            "--config-type GRPC_XDS_SOTW --xds-max-message-bytes 16777217",
            Some("ignoring XDS_CLIENT_MAX_MSG_SIZE_IN_BYTES"),
        ),
    ] {
        let settings = settings(flags);
        let starts = Vec::from_iter(settings.warnings().filter_map(|warning| warning.split(':').next()));
        assert_eq!(starts, Vec::from_iter(expected), "{flags}");
    }
}

#[test]
fn settings_have_defaults_and_accept_values() {
    let summary = |flags| {
        let Options { server, node_id, node_metadata, headers, backoff, max_backoff, max_message_bytes } =
            settings(flags).options().unwrap();
        let server = server.authority();
        format!("{server} {node_id} {node_metadata:?} {headers:?} {backoff:?} {max_backoff:?} {max_message_bytes}")
    };
    assert_eq!(summary("--xds-max-message-bytes 0"), "localhost:18000 default [] [] 1s 60s 16777216");
    let flags = "--xds-server dns:///a:1 --xds-node-id n --xds-node-metadata a=b,c:d --xds-headers E:f \
                 --xds-backoff 2s --xds-max-backoff 3s --xds-max-message-bytes 4";
    assert_eq!(summary(flags), r#"a:1 n [("a", "b"), ("c", "d")] [("e", "f")] 2s 3s 4"#);
}

#[test]
fn invalid_setting_fails_only_if_xds_is_on() {
    for (flags, expected) in [
        ("--xds-server $(HOST):1", "CONFIG_GRPC_XDS_SERVER_URL: it must have the form HOST:PORT"),
        ("--xds-server a", "CONFIG_GRPC_XDS_SERVER_URL: it must have the form HOST:PORT"),
        (
            r#"--xds-node-metadata {"a":"b"}"#,
            "CONFIG_GRPC_XDS_NODE_METADATA: it must be KEY=VALUE pairs, separated by commas",
        ),
        (
            "--xds-headers secret",
            "CONFIG_GRPC_XDS_CLIENT_ADDITIONAL_HEADERS: it must be NAME:VALUE pairs, separated by commas",
        ),
        ("--xds-use-tls=maybe", "CONFIG_GRPC_XDS_SERVER_USE_TLS: it must be true or false"),
        ("--xds-use-tls --xds-tls-cert a", "CONFIG_GRPC_XDS_CLIENT_TLS_CERT: it needs CONFIG_GRPC_XDS_CLIENT_TLS_KEY"),
        ("--xds-use-tls --xds-tls-key a", "CONFIG_GRPC_XDS_CLIENT_TLS_KEY: it needs CONFIG_GRPC_XDS_CLIENT_TLS_CERT"),
        ("--xds-tls-name a/b", "CONFIG_GRPC_XDS_SERVER_TLS_SAN: it must be a DNS name or an IP address"),
        ("--xds-backoff 0s", "XDS_CLIENT_BACKOFF_INITIAL_INTERVAL: it must be greater than zero"),
        ("--xds-max-backoff 0s", "XDS_CLIENT_BACKOFF_MAX_INTERVAL: it must be greater than zero"),
        ("--xds-max-message-bytes 4M", "XDS_CLIENT_MAX_MSG_SIZE_IN_BYTES: it must be a number of bytes"),
    ] {
        let subscribe = |flags: &str| {
            let mut envoy = envoy::Settings::default();
            envoy.xds = settings(flags);
            envoy.subscription()
        };
        assert!(subscribe(flags).unwrap().is_none(), "{flags}");
        assert_eq!(settings(flags).warnings().count(), 1, "{flags}");
        assert_eq!(subscribe(&format!("--config-type grpc_xds_sotw {flags}")).unwrap_err().to_string(), expected);
    }
}

#[test]
fn every_invalid_setting_is_reported() {
    let error = settings("--xds-use-tls --xds-tls-ca /missing --xds-backoff 0s --xds-headers a").options().unwrap_err();
    let error = error.to_string();
    let expected = [
        "CONFIG_GRPC_XDS_CLIENT_ADDITIONAL_HEADERS",
        "CONFIG_GRPC_XDS_SERVER_TLS_CACERT",
        "XDS_CLIENT_BACKOFF_INITIAL_INTERVAL",
    ];
    assert_eq!(Vec::from_iter(error.lines().filter_map(|line| line.split(':').next())), expected);
}

#[test]
fn unknown_source_of_rules_is_refused() {
    let settings = settings("--config-type GRPC_XDS_DELTA");
    assert!(settings.is_on());
    assert_eq!(settings.options().unwrap_err().to_string(), "CONFIG_TYPE: it must be FILE or GRPC_XDS_SOTW");
}

#[test]
fn large_set_fits_the_memory_for_files() {
    let rules: Vec<_> =
        (0..20_000).map(|n| rule(&n.to_string(), json!({"unit": "DAY", "requests_per_unit": 9}))).collect();
    assert_eq!(loaded(&[json!({"domain": "edge", "descriptors": rules})]).map(|dump| dump.lines().count()), Ok(20_000));
}
