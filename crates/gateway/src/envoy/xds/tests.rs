//! The conversion of resources to rules. `tests/proxies/discovery.py` tests the stream, with an independent server.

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
    assert!(error.starts_with("xDS resource 1 (bad):1") && error.contains("unknown unit"), "{error}");
}

#[test]
fn large_set_fits_the_memory_for_files() {
    let rules: Vec<_> =
        (0..20_000).map(|n| rule(&n.to_string(), json!({"unit": "DAY", "requests_per_unit": 9}))).collect();
    assert_eq!(loaded(&[json!({"domain": "edge", "descriptors": rules})]).map(|dump| dump.lines().count()), Ok(20_000));
}
