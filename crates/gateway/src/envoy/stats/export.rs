//! Writes the statistics for Prometheus and for `/stats`.
//!
//! The text is written here because the counters of envoyproxy/ratelimit lack the suffix `_total`, which the
//! Prometheus library would add.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::sync::PoisonError;

use quorate_core::text::escape;

use super::{BUCKETS_US, Counter, RuleStats, Stats};

/// The name and help text of each counter of a rule, in the order of [`RuleStats::values`].
const RULE_COUNTERS: [(&str, &str); 6] = [
    ("total_hits", "Units that requests asked for."),
    ("within_limit", "Units that fit the limit."),
    ("near_limit", "Units between NEAR_LIMIT_RATIO of the limit and the limit."),
    ("over_limit", "Units beyond the limit."),
    ("shadow_mode", "Units beyond the limit that shadow mode admitted."),
    ("total_negative_hits", "Units that requests gave back."),
];

type Values = [u64; RULE_COUNTERS.len()];

impl RuleStats {
    fn values(&self) -> Values {
        let RuleStats { total_hits, within_limit, near_limit, over_limit, shadow_mode, total_negative_hits } = self;
        [total_hits, within_limit, near_limit, over_limit, shadow_mode, total_negative_hits].map(Counter::get)
    }
}

impl Stats {
    /// Returns the values of the rules that have been hit. Rules with the same `group` are summed.
    fn grouped(&self, group: impl Fn(&str) -> String) -> BTreeMap<String, Values> {
        let names = self.rules.read().unwrap_or_else(PoisonError::into_inner);
        let mut groups = BTreeMap::<String, Values>::new();
        for (name, stats) in names.configured.iter().chain(&names.requested) {
            let values = stats.values();
            if values != Values::default() {
                let sums = groups.entry(group(&sanitized(name))).or_default();
                sums.iter_mut().zip(values).for_each(|(sum, value)| *sum = sum.saturating_add(value));
            }
        }
        groups
    }

    /// Returns the name below `ratelimit.service`, the help text and the value of each counter without labels.
    fn service_counters(&self) -> [(&'static str, &'static str, u64); 4] {
        [
            ("config_load_success", "Loads of the configuration.", self.config_load_success.get()),
            ("config_load_error", "Refused loads of the configuration.", self.config_load_error.get()),
            ("global_shadow_mode", "Requests that only SHADOW_MODE admitted.", self.global_shadow_mode.get()),
            ("rate_limit.domain_not_found", "Descriptors in unknown domains.", self.domain_not_found.get()),
        ]
    }

    /// Returns the failed calls by type. Dashboards know a failure of the store as `redis_error`.
    fn errors(&self) -> [(&'static str, u64); 2] {
        [("redis_error", self.cluster_error.get()), ("service_error", self.service_error.get())]
    }

    /// Writes one `name: value` per line.
    pub(in crate::envoy) fn write_plain(&self, out: &mut String) -> fmt::Result {
        for (name, _, value) in self.service_counters() {
            writeln!(out, "ratelimit.service.{name}: {value}")?;
        }
        for (kind, value) in self.errors() {
            writeln!(out, "ratelimit.service.call.should_rate_limit.{kind}: {value}")?;
        }
        for (rule, values) in self.grouped(str::to_owned) {
            for ((name, _), value) in RULE_COUNTERS.iter().zip(values) {
                writeln!(out, "ratelimit.service.rate_limit.{rule}.{name}: {value}")?;
            }
        }
        Ok(())
    }

    /// Writes the Prometheus text format.
    pub(in crate::envoy) fn write_prometheus(&self, out: &mut String, in_milliseconds: bool) -> fmt::Result {
        let rules = self.grouped(labels);
        for (at, (name, help)) in RULE_COUNTERS.iter().enumerate() {
            let name = family(out, &format!("rate_limit_{name}"), "counter", help)?;
            for (labels, values) in &rules {
                writeln!(out, "{name}{{{labels}}} {}", values[at])?;
            }
        }
        for (name, help, value) in self.service_counters() {
            let name = family(out, &name.replace('.', "_"), "counter", help)?;
            writeln!(out, "{name} {value}")?;
        }
        let name = family(out, "should_rate_limit_error", "counter", "Calls that failed.")?;
        for (kind, value) in self.errors() {
            writeln!(out, "{name}{{err_type=\"{kind}\"}} {value}")?;
        }
        self.write_calls(out, if in_milliseconds { 1e3 } else { 1e6 })
    }

    fn write_calls(&self, out: &mut String, micros_per_unit: f64) -> fmt::Result {
        const METHOD: &str = "grpc_method=\"ShouldRateLimit\"";
        let name = family(out, "response_time_seconds", "histogram", "Time to answer a gRPC call.")?;
        let bounds = BUCKETS_US.iter().map(|bound| (*bound as f64 / micros_per_unit).to_string());
        let mut calls = 0;
        for (bound, bucket) in bounds.chain(["+Inf".to_owned()]).zip(&self.calls) {
            calls += bucket.get();
            writeln!(out, "{name}_bucket{{{METHOD},le=\"{bound}\"}} {calls}")?;
        }
        writeln!(out, "{name}_sum{{{METHOD}}} {}", self.call_us.get() as f64 / micros_per_unit)?;
        writeln!(out, "{name}_count{{{METHOD}}} {calls}")?;
        let name = family(out, "total_requests", "counter", "gRPC calls.")?;
        writeln!(out, "{name}{{{METHOD}}} {calls}")
    }
}

/// Writes the header of a metric family, and returns its full name.
fn family(out: &mut String, name: &str, kind: &str, help: &str) -> Result<String, fmt::Error> {
    let name = format!("ratelimit_service_{name}");
    writeln!(out, "# HELP {name} {help}\n# TYPE {name} {kind}")?;
    Ok(name)
}

/// Returns the labels of a rule: the first three parts of its name.
fn labels(name: &str) -> String {
    let label =
        |(label, value): (&str, &str)| format!("{label}=\"{}\"", value.replace('\\', "\\\\").replace('"', "\\\""));
    ["domain", "key1", "key2"].into_iter().zip(name.split('.')).map(label).collect::<Vec<_>>().join(",")
}

/// Replaces colons, bars and the dots of IPv4 addresses with underscores, and escapes control characters.
fn sanitized(name: &str) -> String {
    let name = escape::line(name).replace([':', '|'], "_");
    let parts: Vec<&str> = name.split('.').collect();
    let is_octet = |part: &str| (1..=3).contains(&part.len()) && part.bytes().all(|byte| byte.is_ascii_digit());
    let (mut text, mut address_dots) = (parts[0].to_owned(), 0);
    for at in 1..parts.len() {
        if address_dots == 0
            && let [first, second, third, fourth, ..] = parts[at - 1..]
            && first.ends_with(|last: char| last.is_ascii_digit())
            && is_octet(second)
            && is_octet(third)
            && fourth.starts_with(|first: char| first.is_ascii_digit())
        {
            address_dots = 3;
        }
        text.push(if address_dots > 0 { '_' } else { '.' });
        text.push_str(parts[at]);
        address_dots = usize::saturating_sub(address_dots, 1);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::envoy::caps;

    #[test]
    fn labels_keep_addresses_whole_and_stay_text() {
        for (name, expected) in [
            ("edge.user", r#"domain="edge",key1="user""#),
            ("edge.ip_10.0.0.1:80.path_/a.b", r#"domain="edge",key1="ip_10_0_0_1_80",key2="path_/a""#),
            ("edge.v_1.2.3", r#"domain="edge",key1="v_1",key2="2""#),
            ("edge.a_\"} 1\n\\", r#"domain="edge",key1="a_\"} 1\\n\\""#),
        ] {
            assert_eq!(labels(&sanitized(name)), expected);
        }
    }

    #[test]
    fn names_from_requests_are_bounded() {
        let stats = Stats::default();
        assert!((0..caps::VALUE_METRICS).all(|value| stats.of_values(value.to_string()).is_some()));
        assert!(stats.of_values("new".into()).is_none() && stats.of_values("7".into()).is_some());
        assert_eq!(super::super::metric_name("d", [("k", &*"é".repeat(9999))]).len(), caps::METRIC_NAME_BYTES);
    }
}
