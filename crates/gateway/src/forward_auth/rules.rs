//! The rules of forward auth, and the choice of those that apply to a request.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use http::HeaderName;
use ipnet::IpNet;
use quorate_client::identity::{ClientIp, Identify as _, Parts, bound_key};
use quorate_client::layer::MissingKey;
use quorate_core::Floor;
use quorate_core::policy::file::Problem;
use wildmatch::WildMatch;

use super::key::Key;
use super::path::normalize;
use super::target::{BadHeader, Needs, Target, header_text};
use crate::policy_use::PolicyUse;

/// The contents of a rules file.
pub(crate) struct Rules {
    pub(super) trusted_proxies: Vec<IpNet>,
    pub(super) client_ip: ClientIp,
    pub(super) needs: Needs,
    /// The longest time for which a leaky bucket may hold a request, if there is one.
    pub(super) max_delay: Option<Duration>,
    pub(super) rules: Vec<Rule>,
    /// The line of the first use of each kind of each policy.
    pub(crate) policy_lines: BTreeMap<(String, PolicyUse), usize>,
    /// The places that are accepted but probably not meant.
    pub(crate) warnings: Vec<Problem>,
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
}

impl PathPattern {
    pub(super) fn new(pattern: &str) -> PathPattern {
        PathPattern { literal: WildMatch::new(pattern), normalized: WildMatch::new(&normalize(pattern)) }
    }

    /// Returns true only if this pattern matches every reading that `other` matches.
    pub(super) fn includes(&self, other: &PathPattern) -> bool {
        self.literal.matches(&other.literal.pattern()) && self.normalized.matches(&other.normalized.pattern())
    }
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

    /// Returns the limits that apply under any reading of the path, in the order of the file.
    pub(super) fn select(&self, request: &Parts, target: &Target) -> Result<Vec<&RuleLimit>, BadHeader> {
        // Each reading comes with a final slash too, so that `/api/*` covers `/api`.
        let readings = std::iter::once(&target.path.literal).chain(&target.path.normalized).enumerate();
        let mut open: Vec<_> = readings.map(|(at, path)| (at == 0, path, format!("{path}/"))).collect();
        let (address, mut limits) = (self.client_ip.address(request), Vec::new());
        for rule in &self.rules {
            let covers = |(is_literal, path, with_slash): &(bool, &String, String)| {
                any_or_empty(&rule.paths, |pattern| {
                    let pattern = if *is_literal { &pattern.literal } else { &pattern.normalized };
                    pattern.matches(path) || pattern.matches(with_slash)
                })
            };
            if open.iter().any(covers) && rule.matches_apart_from_path(request, target, address)? {
                limits.extend(&rule.limit);
                if rule.is_last {
                    open.retain(|reading| !covers(reading));
                }
            }
        }
        Ok(limits)
    }
}

impl Rule {
    fn matches_apart_from_path(
        &self,
        request: &Parts,
        target: &Target,
        address: Option<IpAddr>,
    ) -> Result<bool, BadHeader> {
        // Servers answer HEAD with their handler for GET.
        let is_method = |method: &String| *method == target.method || (method == "GET" && target.method == "HEAD");
        let mut is_match = any_or_empty(&self.hosts, |host| host.matches(&target.host))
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

impl RuleLimit {
    pub(super) fn key(&self, request: &Parts) -> Found {
        match (self.key.identify(request), self.missing_key) {
            (Some(key), _) => Found::Key(bound_key(key)),
            _ if self.key.is_ambiguous(request) => Found::Missing,
            (None, MissingKey::Skip) => Found::Skip,
            (None, MissingKey::Anonymous) => Found::Key(MissingKey::ANONYMOUS_KEY.to_owned()),
            (None, _) => Found::Missing,
        }
    }
}
