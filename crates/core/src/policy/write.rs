//! Writing of TOML policy files.

use std::fmt::{self, Write as _};

use crate::policy::{Algorithm, Mode, OnFull, OnUnavailable, Policy, PolicyOptions, PolicySpec, values};
use crate::text::escape;

/// Formats policies as a file that [`parse`](super::file::parse) reads back to the same policies, except for their IDs.
/// Settings at their default are omitted.
///
/// ```
/// use quorate_core::{policy, Algorithm, Policy, Micros};
/// let policy = Policy::new("p", Algorithm::FixedWindow { limit: 5, window: Micros(60_000_000) });
/// let text = policy::file::to_toml(&[policy.clone()]);
/// assert_eq!(text, "[[policy]]\nname = \"p\"\nalgorithm = \"fixed_window\"\nlimit = 5\nwindow = \"1m\"\n");
/// assert_eq!(policy::file::parse(&text, "p.toml"), Ok(vec![policy]));
/// ```
pub fn to_toml(policies: &[Policy]) -> String {
    let blocks: Vec<String> = policies.iter().map(|policy| block(policy, PolicyOptions::NONE)).collect();
    blocks.join("\n")
}

/// Like [`to_toml`], with each policy's options. [`parse_specs`](super::file::parse_specs) reads the result.
pub fn specs_to_toml(specs: &[PolicySpec]) -> String {
    let blocks: Vec<String> = specs.iter().map(|spec| block(&spec.policy, &spec.options)).collect();
    blocks.join("\n")
}

fn block(policy: &Policy, options: &PolicyOptions) -> String {
    let mut out = String::from("[[policy]]\n");
    let mut line = |name: &str, value: &dyn fmt::Display| {
        writeln!(out, "{name} = {value}").expect("writing to a string cannot fail");
    };
    let quoted = |text: &str| format!("\"{}\"", escape::line(&text.replace('\\', "\\\\").replace('"', "\\\"")));
    line("name", &quoted(&policy.name));
    line("algorithm", &quoted(options.algorithm_name(&policy.algorithm)));
    match policy.algorithm {
        Algorithm::FixedWindow { limit, window }
        | Algorithm::SlidingLog { limit, window }
        | Algorithm::SlidingCounter { limit, window } => {
            line("limit", &limit);
            if options.calendar.is_none() {
                line(if options.concurrency { "ttl" } else { "window" }, &quoted(&window.to_string()));
            }
        }
        Algorithm::TokenBucket { capacity, refill } => {
            line("capacity", &capacity);
            line("refill", &quoted(&refill.to_string()));
        }
        Algorithm::LeakyBucket { queue, rate } => {
            line("queue", &queue);
            line("rate", &quoted(&rate.to_string()));
        }
    }
    for (name, value) in options.settings() {
        let is_bare = value.parse::<u64>().is_ok() || value.parse::<bool>().is_ok();
        line(name, &if is_bare { value } else { quoted(&value) });
    }
    match policy.mode {
        Mode::Enforce => {}
        Mode::Shadow => line("mode", &quoted("shadow")),
        Mode::Disabled => line("mode", &quoted("disabled")),
    }
    if let Some(max_cost) = policy.max_cost {
        line("max_cost", &max_cost);
    }
    match policy.on_unavailable {
        OnUnavailable::FailClosed => {}
        OnUnavailable::FailOpen => line("on_unavailable", &quoted("fail_open")),
        OnUnavailable::Local { share_ppm } => {
            line("on_unavailable", &quoted("local"));
            if let Some(ppm) = share_ppm {
                line("share", &values::show_share(ppm));
            }
        }
    }
    if policy.on_full == OnFull::Evict {
        line("on_full", &quoted("evict"));
    }
    if !policy.description.is_empty() {
        line("description", &quoted(&policy.description));
    }
    out
}
