//! The rules of forward auth, and the choice of those that apply to a request.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use http::HeaderName;
use ipnet::IpNet;
use quorate_client::identity::{ClientIp, Identify as _, Parts, bound_key};
use quorate_client::layer::MissingKey;
use quorate_core::Floor;
use wildmatch::WildMatch;

use super::key::{Key, Matched};
use super::path::{normalize, stems};
use super::target::{BadHeader, Needs, Target, header_text};
use crate::policy_use::PolicyUse;

/// The contents of a rules file.
pub(crate) struct Rules {
    pub(super) trusted_proxies: Vec<IpNet>,
    pub(super) client_ip: ClientIp,
    pub(super) needs: Needs,
    /// The longest time for which a leaky bucket may hold a request.
    pub(super) max_delay: Duration,
    pub(super) rules: Vec<Rule>,
    /// The line of the first use of each kind of each policy.
    pub(crate) policy_lines: BTreeMap<(String, PolicyUse), usize>,
}

/// Conditions, and the limit for requests that meet all of them. An empty list is no condition.
#[derive(Default)]
pub(super) struct Rule {
    pub(super) hosts: Vec<WildMatch>,
    pub(super) paths: Vec<PathPattern>,
    pub(super) methods: Vec<String>,
    pub(super) headers: Vec<(HeaderName, Vec<WildMatch>)>,
    pub(super) addresses: Vec<IpNet>,
    pub(super) limit: Option<RuleLimit>,
    /// Whether the later rules are skipped if this one matches.
    pub(super) is_last: bool,
}

pub(super) struct RuleLimit {
    pub(super) policy: String,
    pub(super) key: Key,
    pub(super) cost: u64,
    pub(super) floor: Floor,
    pub(super) missing_key: MissingKey,
}

/// A pattern for each kind of [reading](super::path).
pub(super) struct PathPattern {
    literal: WildMatch,
    normalized: WildMatch,
    has_wildcard: bool,
}

impl PathPattern {
    pub(super) fn new(pattern: &str) -> PathPattern {
        let normalized = WildMatch::new(&normalize(pattern));
        PathPattern { literal: WildMatch::new(pattern), normalized, has_wildcard: pattern.contains('*') }
    }

    fn matches(&self, path: &Spelling<'_>) -> bool {
        let pattern = if path.is_literal { &self.literal } else { &self.normalized };
        pattern.matches(path.text) || pattern.matches(&path.with_slash)
    }

    /// Returns true only if this pattern matches every reading that `other` matches.
    pub(super) fn includes(&self, other: &PathPattern) -> bool {
        self.literal.matches(&other.literal.pattern()) && self.normalized.matches(&other.normalized.pattern())
    }
}

/// A path to compare with patterns.
struct Spelling<'a> {
    text: &'a str,
    /// The text with a final slash, so that `/api/*` covers `/api`.
    with_slash: String,
    is_literal: bool,
}

impl<'a> Spelling<'a> {
    fn new(text: &'a str, is_literal: bool) -> Self {
        Spelling { text, with_slash: format!("{text}/"), is_literal }
    }
}

/// One reading of the path. It goes through the rules until one with `last = true` ends it.
enum Reading<'a> {
    Whole(Spelling<'a>),
    /// A path without its format suffix. Only a pattern that misses the `whole` path applies to it. Otherwise the stem
    /// of an exempt `/favicon.ico` would be charged by a rule for all other requests.
    Stem {
        stem: Spelling<'a>,
        whole: Spelling<'a>,
    },
}

impl<'a> Reading<'a> {
    /// Returns the readings of `target`, with the stems last.
    fn all(target: &'a Target) -> Vec<Self> {
        let mut readings = vec![Reading::Whole(Spelling::new(&target.path.literal, true))];
        readings.extend(target.path.normalized.iter().map(|path| Reading::Whole(Spelling::new(path, false))));
        for path in &target.path.normalized {
            for stem in stems(path) {
                readings.push(Reading::Stem { stem: Spelling::new(stem, false), whole: Spelling::new(path, false) });
            }
        }
        readings
    }

    /// Returns whether a rule with these `patterns` charges the reading.
    fn is_charged_by(&self, patterns: &[PathPattern]) -> bool {
        match self {
            Reading::Whole(path) => any_or_empty(patterns, |pattern| pattern.matches(path)),
            Reading::Stem { stem, whole } => {
                patterns.iter().any(|pattern| pattern.matches(stem) && !pattern.matches(whole))
            }
        }
    }

    /// Returns whether a rule with these `patterns` and `last = true` ends the reading. A pattern that names the very
    /// file ends its stem too. One such as `/*.css` does not, or `/login.css` would avoid the rule for `/login`.
    fn is_ended_by(&self, patterns: &[PathPattern]) -> bool {
        any_or_empty(patterns, |pattern| match self {
            Reading::Whole(path) => pattern.matches(path),
            Reading::Stem { stem, whole } => pattern.matches(stem) || (!pattern.has_wildcard && pattern.matches(whole)),
        })
    }
}

/// A limit that applies to a request, and the method and path under which it does.
pub(super) struct Selected<'a> {
    pub(super) limit: &'a RuleLimit,
    host: &'a str,
    method: &'a str,
    path: &'a str,
}

impl Rules {
    pub(crate) fn len(&self) -> usize {
        self.rules.len()
    }

    pub(super) fn policies(&self) -> impl Iterator<Item = &str> {
        self.policy_lines.keys().filter(|(_, usage)| *usage == PolicyUse::Name).map(|(policy, _)| policy.as_str())
    }

    pub(super) fn trusts(&self, peer: IpAddr) -> bool {
        self.trusted_proxies.iter().any(|network| network.contains(&peer.to_canonical()))
    }

    /// Returns the limits that apply under any reading of the method and the path.
    pub(super) fn select<'a>(&'a self, request: &Parts, target: &'a Target) -> Result<Vec<Selected<'a>>, BadHeader> {
        let address = self.client_ip.address(request);
        let mut selected = Vec::new();
        for method in &target.methods {
            let mut open = Reading::all(target);
            for rule in &self.rules {
                let charged = open.iter().find(|reading| reading.is_charged_by(&rule.paths));
                let is_ended = |reading: &Reading<'_>| rule.is_last && reading.is_ended_by(&rule.paths);
                let has_effect = charged.is_some() || open.iter().any(is_ended);
                if !has_effect || !rule.matches_apart_from_path(request, &target.host, method, address)? {
                    continue;
                }
                if let (Some(limit), Some(reading)) = (&rule.limit, charged) {
                    // A caller must not get a fresh key with each suffix.
                    let path = match reading {
                        Reading::Whole(_) => target.path.normalized[0].as_str(),
                        Reading::Stem { stem, .. } => stem.text,
                    };
                    selected.push(Selected { limit, host: &target.host, method, path });
                }
                open.retain(|reading| !is_ended(reading));
            }
        }
        Ok(selected)
    }
}

impl Rule {
    fn matches_apart_from_path(
        &self,
        request: &Parts,
        host: &str,
        method: &str,
        address: Option<IpAddr>,
    ) -> Result<bool, BadHeader> {
        // Servers answer HEAD with their handler for GET.
        let is_method = |named: &String| named == method || (named == "GET" && method == "HEAD");
        let mut is_match = any_or_empty(&self.hosts, |pattern| pattern.matches(host))
            && any_or_empty(&self.methods, is_method)
            && any_or_empty(&self.addresses, |network| address.is_some_and(|address| network.contains(&address)));
        for (name, patterns) in &self.headers {
            is_match = is_match
                && header_text(&request.headers, name.as_str())?
                    .is_some_and(|value| patterns.iter().any(|pattern| pattern.matches(&value)));
        }
        Ok(is_match)
    }
}

fn any_or_empty<T>(choices: &[T], is_match: impl Fn(&T) -> bool) -> bool {
    choices.is_empty() || choices.iter().any(is_match)
}

/// The result of looking for a request's key.
pub(super) enum Found {
    Key(String),
    Skip,
    Missing,
}

impl Selected<'_> {
    pub(super) fn key(&self, request: &mut Parts) -> Found {
        let matched =
            Matched { host: self.host.to_owned(), method: self.method.to_owned(), path: self.path.to_owned() };
        request.extensions.insert(matched);
        match (self.limit.key.identify(request), self.limit.missing_key) {
            (Some(key), _) => Found::Key(bound_key(key)),
            _ if self.limit.key.is_ambiguous(request) => Found::Missing,
            (None, MissingKey::Skip) => Found::Skip,
            (None, MissingKey::Anonymous) => Found::Key(MissingKey::ANONYMOUS_KEY.to_owned()),
            (None, _) => Found::Missing,
        }
    }
}
