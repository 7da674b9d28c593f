//! Builds the tree of rules from the files. One mistake anywhere refuses the whole set.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_client::identity::envoy::{hashed, is_secret_name};
use quorate_core::caps::{RESERVATION, UNITS as UNITS_MAX};
use quorate_core::text::diagnostics;
use quorate_core::text::number::whole_in;
use quorate_core::{AlgorithmDef, Floor, Micros, PolicyDef};

use super::budget::{self, Budget};
use super::fields::{self, Fields, Reader};
use super::files::Source;
use super::problem::{ConfigError, Place, quoted};
use super::tree::{Config, Level, Limit, Metric, Node, Reserve, Rule, is_exact};
use super::{Summary, address, yaml};
use crate::envoy::proto::Unit;
use crate::envoy::stats::{self, Stats};
use crate::envoy::window::Window;
use crate::envoy::{Settings, caps};
use crate::policy_use::PolicyUse;

const UNITS: &str = "second, minute, hour, day, week, month or year";
const UNDECLARED: &str = "a rule that names a policy must say what its costs mean: add past_use: false to its rate_limit if a \
                          request pays them to be admitted, past_use: true if Envoy reports them afterward, or reserve. If you \
                          cannot change the rules, and their costs all mean the same, set QUORATE_GATEWAY_PAST_USE";

/// Loads `sources`. Rules that `stats` already knows by name keep their metrics.
pub(in crate::envoy) fn load(
    sources: &[Source],
    settings: &Settings,
    stats: &Stats,
) -> Result<(Config, Summary), ConfigError> {
    let (reader, config, domain_places, hashed_keys, levels) = Default::default();
    let budget = Budget::for_files(sources.iter().map(|source| source.bytes.len()).sum());
    let mut loader =
        Loader { settings, stats, reader, config, domain_places, hashed_keys, levels, expanded_bytes: 0, budget };
    sources.iter().for_each(|source| loader.file(source));
    let Loader { reader, config, .. } = loader;
    if !reader.errors.listed.is_empty() {
        return Err(ConfigError(reader.errors));
    }
    let warnings = reader.warnings.listed.into_iter().collect();
    let (domains, rules) = (config.domains.len(), config.rules.len());
    let source_kind = if sources.iter().any(|source| source.is_resource) { "resource" } else { "file" };
    let policy_places = config.policy_places.clone();
    Ok((config, Summary { source_kind, sources: sources.len(), domains, rules, policy_places, warnings }))
}

struct Loader<'a> {
    settings: &'a Settings,
    stats: &'a Stats,
    reader: Reader,
    config: Config,
    domain_places: HashMap<String, Place>,
    /// The keys of the entries that the present domain hashes.
    hashed_keys: HashSet<String>,
    /// The descriptors down to the one that is being read.
    levels: Vec<Ancestor>,
    expanded_bytes: usize,
    budget: Budget,
}

/// A descriptor, as far as it concerns the rules at and below it.
struct Ancestor {
    key: String,
    line: usize,
    shares_threshold: bool,
    /// Whether its values may be hashed although neither it nor the settings say so.
    is_hashed_by_default: bool,
}

impl Loader<'_> {
    fn file(&mut self, source: &Source) {
        if self.budget.is_spent() {
            return;
        }
        self.reader.file = source.path.to_string_lossy().into();
        self.reader.descriptor = source.is_resource.then(String::new);
        let text = match diagnostics::text(&source.bytes) {
            Ok(text) => text,
            Err(error) => return self.reader.error(error.line, error.to_string()),
        };
        let document = match yaml::parse(text, &mut self.expanded_bytes, &self.budget) {
            Ok(document) => document,
            Err((line, error)) => return self.reader.error(line, error.to_string()),
        };
        if let Some(line) = document.next_line {
            self.reader.warn(line, "only the first YAML document of a file is read; move this one to its own file");
        }
        match document.root.filter(|root| !root.is_null()) {
            Some(root) => self.domain(&root),
            None => self.reader.error(1, "the file is empty; it needs a domain"),
        }
    }

    fn domain(&mut self, root: &yaml::Node) {
        let Some(fields) = self.reader.fields(root, &fields::FILE) else { return };
        let line = fields.get("domain").unwrap_or(root).line;
        let name = self.required_text(&fields, "domain", line).unwrap_or_default();
        let mut level = match self.domain_places.entry(name.to_owned()) {
            _ if name.is_empty() => Level::default(),
            Entry::Vacant(place) => {
                place.insert(self.reader.place(line));
                Level::default()
            }
            Entry::Occupied(_) if self.settings.merge_domain_config => {
                self.config.domains.remove(name).unwrap_or_default()
            }
            Entry::Occupied(first) => {
                let (name, first) = (quoted(name), first.get());
                let text = format!("the domain {name} is also at {first}; to merge them, set MERGE_DOMAIN_CONFIG=true");
                self.reader.error(line, text);
                Level::default()
            }
        };
        self.hashed_keys = self.config.hashed_keys.remove(name).unwrap_or_default();
        self.descriptors(&fields, &mut level, &stats::metric_name(name, []), Metric::Plain);
        self.config.hashed_keys.insert(name.to_owned(), std::mem::take(&mut self.hashed_keys));
        self.config.domains.insert(name.to_owned(), level);
    }

    /// Takes `bytes` from the budget. Returns false if it is spent, and reports that once.
    fn allocate(&mut self, bytes: usize, line: usize) -> bool {
        if !self.budget.is_spent()
            && let Err(spent) = self.budget.take(bytes)
        {
            self.reader.error(line, spent.to_string());
        }
        !self.budget.is_spent()
    }

    /// Adds the `descriptors` of `parent` to `level`.
    fn descriptors(&mut self, parent: &Fields<'_>, level: &mut Level, path: &str, metric: Metric) {
        let nodes = self.reader.list(parent, "descriptors");
        let Some(first) = nodes.first() else { return };
        if self.allocate((nodes.len() + 1) * budget::DESCRIPTOR_BYTES, first.line) {
            level.reserve(nodes.len());
            for node in nodes {
                self.descriptor(node, level, path, metric);
            }
        }
    }

    /// Adds a descriptor to `level`. `path` and `metric` describe the levels above it.
    fn descriptor(&mut self, node: &yaml::Node, level: &mut Level, path: &str, metric: Metric) {
        self.reader.enter(path);
        let Some(fields) = self.reader.fields(node, &fields::DESCRIPTOR) else { return };
        let (key, value) = (self.required_text(&fields, "key", node.line), self.reader.text(&fields, "value"));
        let is_named = key.is_some() && value.is_some();
        let (key, value) = (key.unwrap_or_default(), value.unwrap_or_default());
        let choice = self.reader.choice(&fields, "hash_value").or(self.settings.hashes(key).then_some(true));
        let is_hashed = self.is_hashed(key, choice);
        let hash = (is_hashed == Some(true) && is_exact(value)).then(|| hashed(value));
        let path = stats::metric_name(path, [(key, hash.as_deref().unwrap_or(value))]);
        self.reader.enter(&path);
        let key_bytes = if level.has_key(key) { 0 } else { budget::DESCRIPTOR_BYTES };
        if !self.allocate(key_bytes + 2 * (key.len() + value.len()) + rule_bytes(&fields, &path), node.line) {
            return;
        }
        if let Some(advice) = address::mismatch(key, value) {
            let line = fields.get("value").unwrap_or(node).line;
            self.reader.error(line, format!("the descriptor never matches Envoy's {key}: {} {advice}", quoted(value)));
        }

        let shares_threshold = self.reader.flag(&fields, "share_threshold");
        if shares_threshold && is_named && !key.contains('*') && !value.contains('*') {
            let line = fields.get("share_threshold").unwrap_or(node).line;
            self.reader.error(line, "share_threshold needs a value with a wildcard (*)");
        }
        let has_value_in_metric = self.reader.flag(&fields, "value_to_metric");
        let metric = if has_value_in_metric { Metric::Marked } else { metric };
        let is_hashed_by_default = choice.is_none() && is_hashed != Some(false);
        self.levels.push(Ancestor { key: key.to_owned(), line: node.line, shares_threshold, is_hashed_by_default });
        let rule = self.rule(&fields, &path, metric).map(Arc::new);
        self.config.rules.extend(rule.clone());

        let mut below = Level::default();
        self.descriptors(&fields, &mut below, &path, metric);
        self.levels.pop();
        self.reader.enter(&path);
        if let Some(first) = level.get(key, value) {
            let value = if value.is_empty() {
                "no value".to_owned()
            } else {
                format!("value {}", quoted(hash.as_deref().unwrap_or(value)))
            };
            let text = format!("the descriptor with key {} and {value} is also at {}", quoted(key), first.place);
            self.reader.error(node.line, text);
        } else if is_named {
            let (place, key, value) = (self.reader.place(node.line), key.to_owned(), value.to_owned());
            level.insert(Node { place, key, value, shares_threshold, has_value_in_metric, is_hashed, rule, below });
        }
    }

    /// Returns whether the values of a descriptor are hashed, or `None` if that depends on the entry that it matches.
    fn is_hashed(&mut self, key: &str, choice: Option<bool>) -> Option<bool> {
        if choice == Some(true) {
            self.hashed_keys.insert(key.to_owned());
        }
        let is_secret = is_secret_name(key) || self.hashed_keys.contains(key);
        choice.or((is_secret || !key.contains('*')).then_some(is_secret))
    }

    /// Reports each possible secret in the key of a rule that names a policy, unless its descriptor has chosen. Others set
    /// plans and credits under that key, and hashing would detach them.
    fn require_hash_choices(&mut self, key_entry: Option<usize>) {
        for (at, level) in self.levels.iter().enumerate() {
            let is_in_key = !level.shares_threshold && key_entry.is_none_or(|entry| entry == at);
            if is_in_key && level.is_hashed_by_default {
                let text = format!(
                    "the values of {} may be secrets, and a rule that names a policy must choose: set hash_value: true, which \
                     gives them new keys without their counts, plans and credits, or hash_value: false, which shows them",
                    quoted(&level.key)
                );
                self.reader.error(level.line, text);
            }
        }
    }

    /// Returns the rule of a descriptor, if it has a `rate_limit`.
    fn rule(&mut self, descriptor: &Fields<'_>, path: &str, metric: Metric) -> Option<Rule> {
        let is_shadow = self.reader.flag(descriptor, "shadow_mode");
        let is_quota = self.reader.flag(descriptor, "quota_mode");
        let metric = if self.reader.flag(descriptor, "detailed_metric") { Metric::Detailed } else { metric };
        let metadata = self.reader.object(descriptor, "metadata");

        let node = descriptor.get("rate_limit")?;
        let fields = self.reader.fields(node, &fields::RATE_LIMIT)?;
        let name = self.reader.text(&fields, "name").unwrap_or_default().to_owned();
        let mut replaces = Vec::new();
        for entry in self.reader.list(&fields, "replaces") {
            let replaced = self.reader.fields(entry, &fields::REPLACED);
            match replaced.and_then(|replaced| self.required_text(&replaced, "name", entry.line)) {
                Some(replaced) if replaced == name => self.reader.error(entry.line, "a rule cannot replace itself"),
                replaced => replaces.extend(replaced.map(str::to_owned)),
            }
        }
        let (limit, stats) = (self.limit(&fields, node.line), self.stats.of_rule(path));
        let key_entry = self.key_entry(&fields);
        let (floor, reserve) = (self.reader.parsed(&fields, "leave", str::parse), self.reserve(&fields));
        if (floor.is_some() || reserve.is_some()) && limit.is_none() && self.reader.flag(&fields, "unlimited") {
            self.reader.error(node.line, "an unlimited rule takes neither leave nor reserve");
        }
        let is_past_use = self.reader.choice(&fields, "past_use");
        if is_past_use == Some(true) && reserve.is_some() {
            self.reader.error(node.line, "past_use: true takes no reserve, whose settlement is always charged");
        }
        let floor: Floor = floor.unwrap_or_default();
        if let Some(Limit::Policy(policy, size)) = &limit {
            let past_use = is_past_use.or(self.settings.past_use);
            if past_use.is_none() && fields.get("reserve").is_none() {
                self.reader.error(node.line, UNDECLARED);
            }
            self.require_hash_choices(key_entry);
            for (word, usage, is_used) in [
                ("policy", PolicyUse::Name, true),
                ("leave", PolicyUse::Leave, floor != Floor::NONE),
                ("reserve", PolicyUse::Reserve, reserve.is_some()),
                ("requests_per_unit", PolicyUse::CallerLimit, size.is_some()),
                ("policy", PolicyUse::Shadow, is_shadow || self.settings.shadow_mode),
                ("policy", PolicyUse::PastUse, past_use == Some(true) && reserve.is_none()),
            ] {
                if is_used && let Some(field) = fields.get(word) {
                    let place = (self.reader.file.to_string(), field.line);
                    self.config.policy_places.entry((policy.to_string(), usage)).or_insert(place);
                }
            }
        }
        Some(Rule {
            limit,
            key_entry,
            floor,
            reserve,
            is_past_use,
            name,
            replaces,
            is_shadow,
            is_quota,
            metadata,
            stats,
            metric,
            path: path.to_owned(),
        })
    }

    fn reserve(&mut self, rule: &Fields<'_>) -> Option<Reserve> {
        let node = rule.get("reserve")?;
        let fields = self.reader.fields(node, &fields::RESERVE)?;
        if fields.get("cost").is_none() {
            self.reader.error(node.line, "reserve needs a cost: the units to hold until the true count is known");
        }
        let ttl = self.reader.parsed(&fields, "ttl", |text| match Micros::parse(text) {
            Ok(ttl) if (Micros(1)..=RESERVATION).contains(&ttl) => Ok(Duration::from_micros(ttl.0.unsigned_abs())),
            Ok(_) => Err(format!("it must be above 0, and at most {RESERVATION}")),
            Err(why) => Err(why.to_string()),
        });
        let cost = self.reader.parsed(&fields, "cost", whole_in(0..=UNITS_MAX))?;
        Some(Reserve { cost, ttl: ttl.unwrap_or(caps::RESERVATION_TTL) })
    }

    /// Returns the deepest level with the key that `key_from` names.
    fn key_entry(&mut self, fields: &Fields<'_>) -> Option<usize> {
        let line = fields.get("key_from")?.line;
        let name = self.required_text(fields, "key_from", line)?;
        let has_policy = fields.get("policy").and_then(yaml::Node::text).is_some_and(|policy| !policy.is_empty());
        let mistake = match self.levels.iter().rposition(|level| level.key == name) {
            // Other rules and callers share the counter, so its limit must not depend on the rule.
            _ if !has_policy || fields.get("requests_per_unit").is_some() => {
                "key_from needs a policy, and takes no requests_per_unit".to_owned()
            }
            None => format!("key_from must be the key of this descriptor or of one above it, not {}", quoted(name)),
            Some(at) if self.levels[at].shares_threshold => {
                "key_from cannot name a descriptor with share_threshold".to_owned()
            }
            found => match self.settings.open_listener {
                Some(open) => format!("key_from lets any caller use up a customer's own quota, and {open}"),
                None => return found,
            },
        };
        self.reader.error(line, mistake);
        None
    }

    /// Returns `None` for an unlimited rule, or after a mistake.
    fn limit(&mut self, fields: &Fields<'_>, line: usize) -> Option<Limit> {
        let (size, is_unlimited) =
            (self.reader.count(fields, "requests_per_unit"), self.reader.flag(fields, "unlimited"));
        let (unit, policy) = (self.reader.text(fields, "unit"), self.reader.text(fields, "policy"));
        let (unit, policy) = (unit?, policy?);
        let line_of = |word| fields.get(word).map_or(line, |node| node.line);
        let window = Unit::from_str_name(&unit.to_uppercase());
        let window = window.and_then(|unit| Window::of(unit, self.settings.use_calendar_month_rate_limit));
        let (line, mistake) = match window {
            _ if !policy.is_empty() && (is_unlimited || !unit.is_empty()) => {
                (line_of("policy"), "a rule with a policy takes neither unit nor unlimited".to_owned())
            }
            _ if is_policy_name(policy) => return Some(Limit::Policy(policy.into(), size)),
            _ if !policy.is_empty() => {
                (line_of("policy"), format!("{} is no policy name; use letters, digits and - _ . /", quoted(policy)))
            }
            Some(_) if is_unlimited => (line_of("unit"), "an unlimited rule takes no unit".to_owned()),
            None if is_unlimited => return None,
            Some(window) => {
                if fields.get("requests_per_unit").is_none() {
                    self.reader.warn(line, "requests_per_unit is missing, so the rule denies every request");
                }
                return Some(Limit::Window(window, size.unwrap_or(0)));
            }
            None if unit.is_empty() => {
                let or_policy = if self.reader.descriptor.is_some() { "" } else { ", a policy," };
                (line, format!("rate_limit needs a unit ({UNITS}){or_policy} or unlimited: true"))
            }
            None => (line_of("unit"), format!("unknown unit {}; use {UNITS}", quoted(unit))),
        };
        self.reader.error(line, mistake);
        None
    }

    fn required_text<'a>(&mut self, fields: &Fields<'a>, word: &str, line: usize) -> Option<&'a str> {
        let text = self.reader.text(fields, word)?;
        if text.is_empty() {
            self.reader.error(line, format!("{word} is missing or empty"));
        }
        Some(text).filter(|text| !text.is_empty())
    }
}

/// Estimates the memory of a descriptor's rule and metadata. Both copy what aliases share.
fn rule_bytes(descriptor: &Fields<'_>, path: &str) -> usize {
    let metadata = descriptor.get("metadata").map_or(0, copy_bytes);
    let Some(limit) = descriptor.get("rate_limit") else { return metadata };
    let mut bytes = metadata + budget::RULE_BYTES + 2 * path.len();
    if let yaml::Value::Map(members) = &limit.value {
        // Of the other words, a rule keeps only numbers.
        let is_kept = |member: &&yaml::Member| matches!(member.key.text(), Some("name" | "policy" | "replaces"));
        bytes += members.iter().filter(is_kept).map(|member| copy_bytes(&member.value)).sum::<usize>();
    }
    bytes
}

/// Estimates the memory of a copy of `node`, with its aliases expanded.
fn copy_bytes(node: &yaml::Node) -> usize {
    let member_bytes = |member: &yaml::Member| copy_bytes(&member.key) + copy_bytes(&member.value);
    let contents: usize = match &node.value {
        yaml::Value::Scalar(text, _) => text.len(),
        yaml::Value::List(items) => items.iter().map(|item| copy_bytes(item)).sum(),
        yaml::Value::Map(members) => budget::MAPPING_BYTES + members.iter().map(member_bytes).sum::<usize>(),
    };
    budget::REFERENCE_BYTES + contents
}

fn is_policy_name(name: &str) -> bool {
    PolicyDef::new(name, AlgorithmDef::FixedWindow { limit: 1, window: Micros(1_000_000) }).validate().is_ok()
}
