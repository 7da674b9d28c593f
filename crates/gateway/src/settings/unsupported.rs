//! The variables of envoyproxy/ratelimit that the gateway does not support. None is ignored silently.
//!
//! Messages name variables and never quote their values, which may be passwords.

use quorate_core::text::escape;
use wildmatch::WildMatch;

use crate::values;

/// Variables that have no effect, as patterns, and the reason. Each group gets one notice.
const GROUPS: [(&[&str], &str); 7] = [
    (&["REDIS_*", "MEMCACHE_*", "BACKEND_TYPE"], "counters are kept in the Quorate cluster at QUORATE_ENDPOINTS"),
    (
        &[
            "USE_STATSD",
            "STATSD_*",
            "USE_DOG_STATSD*",
            "DOG_STATSD_*",
            "EXTRA_TAGS",
            "STATS_FLUSH_INTERVAL",
            "DISABLE_STATS",
            "SANITIZE_DESCRIPTOR_METRIC_DOTS",
            "PROMETHEUS_MAPPER_YAML",
        ],
        "metrics are served only to Prometheus, under fixed names, at /metrics on DEBUG_PORT or with USE_PROMETHEUS",
    ),
    (
        &["CONFIG_GRPC_XDS_SERVER_CONNECT_RETRY_INTERVAL", "XDS_CLIENT_BACKOFF_*"],
        "the wait for the xDS server doubles, with jitter, from XDS_CLIENT_BACKOFF_INITIAL_INTERVAL",
    ),
    (&["EXPIRATION_JITTER_MAX_SECONDS"], "the cluster removes expired counters gradually"),
    (&["LOCAL_CACHE_SIZE_IN_BYTES"], "denials are always cached, for up to a second"),
    (&["STOP_CACHE_KEY_INCREMENT_WHEN_OVERLIMIT"], "a denied request never charges its descriptors"),
    (&["LIMIT_PER_UNIT_HEADERS_ENABLED"], "the headers describe only the tightest limit"),
];

/// Switches for features that the gateway lacks. Turning one off asks for what the gateway does anyway.
const SWITCHES: [&str; 5] = [
    "USE_STATSD",
    "USE_DOG_STATSD",
    "DISABLE_STATS",
    "SANITIZE_DESCRIPTOR_METRIC_DOTS",
    "LIMIT_PER_UNIT_HEADERS_ENABLED",
];

/// Variables that Kubernetes sets in every pod, for a Service whose name starts with `quorate-gateway`.
const SERVICE_LINKS: [&str; 3] = ["*_PORT", "*_PORT_*", "*_SERVICE_HOST"];

/// Returns the warnings about `variables`, of which the gateway reads those in `known`.
pub(crate) fn review(variables: &[(String, String)], known: &[String]) -> Vec<String> {
    let mut names = Vec::new();
    for (name, value) in variables.iter().filter(|(name, value)| !value.is_empty() && !known.contains(name)) {
        if !(SWITCHES.contains(&name.as_str()) && values::boolean(value).is_ok_and(|is_on| !is_on)) {
            names.push(name.as_str());
        }
    }
    names.sort_unstable();
    let matches = |patterns: &[&str], name: &str| patterns.iter().any(|pattern| WildMatch::new(pattern).matches(name));
    let mut warnings = Vec::new();
    for (patterns, reason) in GROUPS {
        let found: Vec<_> =
            names.iter().filter(|name| matches(patterns, name)).map(|name| escape::line(name)).collect();
        if !found.is_empty() {
            warnings.push(format!("ignoring {}: {reason}", found.join(", ")));
        }
    }
    for name in names.iter().filter(|name| name.starts_with("QUORATE_GATEWAY_") && !matches(&SERVICE_LINKS, name)) {
        let closest = known.iter().min_by_key(|known| strsim::levenshtein(known, name)).map_or("", String::as_str);
        warnings.push(format!("ignoring {}: there is no such setting; the closest is {closest}", escape::line(name)));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reviewed(variables: &[(&str, &str)]) -> Vec<String> {
        let variables: Vec<_> = variables.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect();
        review(&variables, &["PORT".to_owned(), "QUORATE_GATEWAY_RULES".to_owned()])
    }

    #[test]
    fn redis_settings_get_one_notice_without_their_values() {
        let warnings = reviewed(&[("REDIS_URL", "redis:6379"), ("REDIS_AUTH", "secret"), ("PORT", "1")]);
        assert_eq!(warnings, [format!("ignoring REDIS_AUTH, REDIS_URL: {}", GROUPS[0].1)]);
    }

    #[test]
    fn switch_is_reported_only_if_it_is_on() {
        assert!(reviewed(&[("USE_STATSD", "false"), ("DISABLE_STATS", ""), ("HOME", "/")]).is_empty());
        assert!(reviewed(&[("USE_STATSD", "T")])[0].starts_with("ignoring USE_STATSD: "));
    }

    #[test]
    fn misspelled_setting_is_reported_but_a_service_link_is_not() {
        let variables = [("QUORATE_GATEWAY_RULE", "x"), ("QUORATE_GATEWAY_PORT_8080_TCP", "tcp://10.0.0.1:8080")];
        let expected = "ignoring QUORATE_GATEWAY_RULE: there is no such setting; the closest is QUORATE_GATEWAY_RULES";
        assert_eq!(reviewed(&variables), [expected]);
    }
}
