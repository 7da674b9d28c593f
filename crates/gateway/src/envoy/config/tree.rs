//! The loaded rules, and the matching of a descriptor against them.
//!
//! Each entry of a descriptor goes one level down: to the node with its exact value, else to the first wildcard that
//! matches, else to the node without a value. There is no backtracking, and only the last node's rule counts.

use std::borrow::Cow;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use prost_types::Struct;
use quorate_client::identity::envoy::hashed;
use quorate_core::Floor;
use quorate_core::text::escape;

use super::PolicyPlaces;
use super::problem::Place;
use crate::envoy::proto::Entry;
use crate::envoy::stats::RuleStats;
use crate::envoy::window::{Multiple, Window};

/// All loaded domains.
#[derive(Debug, Default)]
pub(in crate::envoy) struct Config {
    pub(super) domains: HashMap<String, Level>,
    /// By domain, the keys of the entries that any of its rules hashes.
    pub(super) hashed_keys: HashMap<String, HashSet<String>>,
    /// Every rule, in the order of the files.
    pub(super) rules: Vec<Arc<Rule>>,
    pub(in crate::envoy) policy_places: PolicyPlaces,
}

/// The descriptors directly below a domain or another descriptor.
#[derive(Debug, Default)]
pub(in crate::envoy) struct Level {
    nodes: Vec<Node>,
    /// The position in `nodes` by key and value. A node without a value has the empty one.
    positions: HashMap<String, HashMap<String, usize>>,
    /// The positions of the nodes with a `*`, in the order of the files.
    wildcards: Vec<usize>,
}

#[derive(Debug)]
pub(in crate::envoy) struct Node {
    pub(super) place: Place,
    pub(super) key: String,
    pub(super) value: String,
    pub(super) shares_threshold: bool,
    pub(super) has_value_in_metric: bool,
    /// Whether keys and metrics get the hash of an entry's value. `None` leaves that to the entry's name, under a
    /// wildcard in the key.
    pub(super) is_hashed: Option<bool>,
    pub(super) rule: Option<Arc<Rule>>,
    pub(super) below: Level,
}

/// A `rate_limit`, with the flags of its descriptor.
#[derive(Debug)]
pub(in crate::envoy) struct Rule {
    /// `None` if the rule is unlimited.
    pub(in crate::envoy) limit: Option<Limit>,
    /// Under `key_from`, the position of the entry whose value is the key.
    pub(super) key_entry: Option<usize>,
    pub(in crate::envoy) floor: Floor,
    pub(in crate::envoy) reserve: Option<Reserve>,
    /// Whether the costs are reports or prices, if the rule says.
    pub(in crate::envoy) is_past_use: Option<bool>,
    pub(in crate::envoy) name: String,
    pub(in crate::envoy) replaces: Vec<String>,
    pub(in crate::envoy) is_shadow: bool,
    pub(in crate::envoy) is_quota: bool,
    pub(in crate::envoy) metadata: Option<Struct>,
    pub(in crate::envoy) stats: Arc<RuleStats>,
    pub(super) metric: Metric,
    /// The domain, keys and values that lead to the rule, as its metrics name them.
    pub(in crate::envoy) path: String,
}

/// The estimate that a rule reserves, and the time for which it can be settled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::envoy) struct Reserve {
    pub(in crate::envoy) cost: u64,
    pub(in crate::envoy) ttl: Duration,
}

/// The part of a request's values that goes into a rule's metric name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Metric {
    /// None.
    Plain,
    /// Those of the levels with `value_to_metric`.
    Marked,
    /// All, as `detailed_metric` asks.
    Detailed,
}

#[derive(Clone, Debug)]
pub(in crate::envoy) enum Limit {
    /// A number of units per fixed window.
    Window(Window, u32),
    /// A number of units per several such windows, as Envoy can send it.
    Multiple(Multiple, u32),
    /// A Quorate policy by name, and the caller-supplied limit if the rule has one.
    Policy(Arc<str>, Option<u32>),
}

impl Limit {
    pub(in crate::envoy) fn policy(&self) -> &str {
        match self {
            Limit::Window(window, _) => window.policy(),
            Limit::Multiple(..) => Multiple::POLICY,
            Limit::Policy(name, _) => name,
        }
    }

    pub(in crate::envoy) fn size(&self) -> Option<u32> {
        match self {
            Limit::Window(_, size) | Limit::Multiple(_, size) => Some(*size),
            Limit::Policy(_, size) => *size,
        }
    }

    /// Returns the caller-supplied window.
    pub(in crate::envoy) fn length(&self) -> Option<Duration> {
        match self {
            Limit::Multiple(multiple, _) => Some(multiple.length()),
            Limit::Window(..) | Limit::Policy(..) => None,
        }
    }
}

impl Config {
    pub(in crate::envoy) fn domain(&self, name: &str) -> Option<&Level> {
        self.domains.get(name)
    }

    pub(in crate::envoy) fn domain_names(&self) -> impl Iterator<Item = &str> {
        self.domains.keys().map(String::as_str)
    }

    pub(in crate::envoy) fn hashes(&self, domain: &str, key: &str) -> bool {
        self.hashed_keys.get(domain).is_some_and(|keys| keys.contains(key))
    }

    pub(in crate::envoy) fn is_empty(&self) -> bool {
        self.domains.is_empty()
    }

    /// Returns the policies that the rules count in.
    pub(in crate::envoy) fn policies(&self) -> BTreeSet<&str> {
        self.rules.iter().filter_map(|rule| rule.limit.as_ref()).map(Limit::policy).collect()
    }

    /// Lists the rules in the format of envoyproxy/ratelimit's `/rlconfig`.
    pub(in crate::envoy) fn dump(&self) -> String {
        let mut text = String::new();
        for rule in &self.rules {
            let limit = match &rule.limit {
                None => "unit=UNKNOWN requests_per_unit=0".to_owned(),
                Some(Limit::Window(window, size)) => {
                    format!("unit={} requests_per_unit={size}", window.unit().as_str_name())
                }
                Some(Limit::Multiple(..)) => unreachable!("only a descriptor's own limit has a multiplier"),
                Some(Limit::Policy(name, None)) => format!("policy={name}"),
                Some(Limit::Policy(name, Some(size))) => format!("policy={name} requests_per_unit={size}"),
            };
            let path = escape::line(&rule.path);
            let _ = writeln!(text, "{path}: {limit}, shadow_mode: {}, quota_mode: {}", rule.is_shadow, rule.is_quota);
        }
        text
    }
}

/// The nodes that the entries of a descriptor matched, one for each.
type Path<'a> = smallvec::SmallVec<[&'a Node; 8]>;

impl Level {
    pub(super) fn get(&self, key: &str, value: &str) -> Option<&Node> {
        Some(&self.nodes[*self.positions.get(key)?.get(value)?])
    }

    pub(super) fn has_key(&self, key: &str) -> bool {
        self.positions.contains_key(key)
    }

    /// Makes room for `more` nodes. A new level gets no spare room, because most have one node.
    pub(super) fn reserve(&mut self, more: usize) {
        if self.nodes.is_empty() { self.nodes.reserve_exact(more) } else { self.nodes.reserve(more) }
    }

    pub(super) fn insert(&mut self, node: Node) {
        let at = self.nodes.len();
        self.positions.entry(node.key.clone()).or_default().insert(node.value.clone(), at);
        if node.key.contains('*') || node.value.contains('*') {
            self.wildcards.push(at);
        }
        self.nodes.push(node);
    }

    /// Follows `entries` as far as they match. Of the others, it hashes those whose key `is_secret`.
    pub(in crate::envoy) fn find<'a>(&'a self, entries: &'a [Entry], is_secret: impl Fn(&str) -> bool) -> Match<'a> {
        let (mut level, mut nodes) = (self, Path::new());
        for entry in entries {
            let Some(node) = level.step(entry) else { break };
            nodes.push(node);
            level = &node.below;
        }
        let rule = nodes.last().filter(|_| nodes.len() == entries.len()).and_then(|node| node.rule.as_ref());
        let mut shown = Cow::Borrowed(entries);
        for (at, Entry { key, value }) in entries.iter().enumerate() {
            if nodes.get(at).and_then(|node| node.is_hashed).unwrap_or_else(|| is_secret(key)) && !value.is_empty() {
                shown.to_mut()[at].value = hashed(value);
            }
        }
        Match { rule, entries: shown, nodes }
    }

    fn step(&self, entry: &Entry) -> Option<&Node> {
        let values = self.positions.get(&entry.key);
        let with_value = |value: &str| values?.get(value).copied();
        let exact = with_value(&entry.value).filter(|_| !entry.value.is_empty());
        let wildcard = || self.wildcards.iter().copied().find(|at| self.nodes[*at].matches(entry));
        Some(&self.nodes[exact.or_else(wildcard).or_else(|| with_value(""))?])
    }
}

impl Node {
    fn matches(&self, entry: &Entry) -> bool {
        if self.key.contains('*') {
            // envoyproxy/ratelimit matches the joined text, so a wildcard in the key can also cover the value.
            return glob(&joined(&self.key, &self.value), &format!("{}_{}", entry.key, entry.value));
        }
        self.key == entry.key && glob(&self.value, &entry.value)
    }
}

/// The way that a descriptor has taken through the tree, and the rule at its end.
pub(in crate::envoy) struct Match<'a> {
    pub(in crate::envoy) rule: Option<&'a Arc<Rule>>,
    /// The descriptor's entries, with hashes in place of secrets.
    entries: Cow<'a, [Entry]>,
    nodes: Path<'a>,
}

impl Match<'_> {
    /// Returns the descriptor's keys and values.
    pub(in crate::envoy) fn entries(&self) -> impl Iterator<Item = (&str, &str)> + Clone {
        self.entries.iter().map(|entry| (&*entry.key, &*entry.value))
    }

    /// Returns the value that the rule's `key_from` names, unless it is empty, which no key may be.
    pub(in crate::envoy) fn plain_value(&self) -> Option<&str> {
        Some(&*self.entries[self.rule?.key_entry?].value).filter(|value| !value.is_empty())
    }

    /// Returns the keys and values that name the counter. All values under `share_threshold` have its pattern.
    pub(in crate::envoy) fn counted_entries(&self) -> impl Iterator<Item = (&str, &str)> + Clone {
        let pairs = self.entries.iter().zip(&self.nodes);
        pairs.map(|(entry, node)| (&*entry.key, if node.shares_threshold { &*node.value } else { &*entry.value }))
    }

    /// Returns the keys and values of the metric name, if it depends on the request.
    pub(in crate::envoy) fn metric_entries(&self) -> Option<impl Iterator<Item = (&str, &str)>> {
        let metric = self.rule?.metric;
        let pairs = self.counted_entries().zip(&self.nodes).map(move |((key, value), node)| {
            let is_secret = node.is_hashed == Some(true) && is_exact(&node.value);
            (
                key,
                if metric == Metric::Detailed || node.has_value_in_metric || is_secret { value } else { &*node.value },
            )
        });
        (metric != Metric::Plain).then_some(pairs)
    }
}

/// Returns whether a descriptor's `value` matches only itself.
pub(super) fn is_exact(value: &str) -> bool {
    !value.is_empty() && !value.contains('*')
}

/// Returns `key_value`, or the key alone if the value is empty.
fn joined(key: &str, value: &str) -> String {
    if value.is_empty() { key.to_owned() } else { format!("{key}_{value}") }
}

/// Returns whether `text` matches `pattern`, in which `*` stands for any text. It takes linear time.
fn glob(pattern: &str, text: &str) -> bool {
    let Some((first, rest)) = pattern.split_once('*') else { return pattern == text };
    let (middle, last) = rest.rsplit_once('*').unwrap_or(("", rest));
    let inner = text.strip_prefix(first).and_then(|text| text.strip_suffix(last));
    inner.and_then(|inner| middle.split('*').try_fold(inner, |text, part| Some(text.split_once(part)?.1))).is_some()
}

#[cfg(test)]
mod tests {
    use super::glob;

    #[test]
    fn star_matches_any_text_and_parts_do_not_overlap() {
        for (pattern, text) in [("*", ""), ("a*", "a"), ("*.zip", "x.zip"), ("a*b*c", "a-b-b-c"), ("a**b", "ab")] {
            assert!(glob(pattern, text), "{pattern} {text}");
        }
        for (pattern, text) in [("ab*ba", "aba"), ("a*b*c", "ac"), ("a?*", "ab"), ("*a", "ab"), ("a*bc*cd", "abcd")] {
            assert!(!glob(pattern, text), "{pattern} {text}");
        }
    }
}
