//! Parses a rules file.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use http::{HeaderName, Method};
use ipnet::IpNet;
use quorate_client::identity::{ClientIp, Identify as _};
use quorate_client::layer::MissingKey;
use quorate_core::Floor;
use quorate_core::Micros;
use quorate_core::caps::{POLICY_NAME_BYTES, POLICY_NAME_PUNCTUATION, UNITS};
use quorate_core::policy::file::Problem;
use quorate_core::text::diagnostics;
use toml::de::DeTable;
use wildmatch::WildMatch;

use super::document::{Document, Value};
use super::key::Key;
use super::lint;
use super::rules::{PathPattern, Rule, RuleLimit, Rules};
use super::target::{Needs, normalize_host};
use crate::caps;
use crate::error::Error;
use crate::policy_use::PolicyUse;

const FILE_FIELDS: [&str; 5] = ["trusted_proxies", "trusted_headers", "ipv6_prefix", "max_delay", "rule"];
const CONDITION_FIELDS: [&str; 5] = ["host", "path", "method", "header", "address"];
const LIMIT_FIELDS: [&str; 6] = ["policy", "key", "fallback_key", "missing_key", "cost", "leave"];
const LOOPBACK: [&str; 2] = ["127.0.0.0/8", "::1"];
/// Traefik waits 30 s for an answer, and nginx 60 s. A longer delay would fail a request that has been charged.
const DEFAULT_MAX_DELAY: Duration = Duration::from_secs(25);

/// A string that does not have the form that its field needs.
#[derive(Debug, thiserror::Error)]
#[error("{0:?} is not {1}")]
struct Expected(String, &'static str);

/// Parses the contents of the file at `path`, or returns every mistake in it.
pub(crate) fn parse(bytes: &[u8], path: &Path) -> Result<Rules, Error> {
    let file = path.display().to_string();
    let text = diagnostics::text(bytes)
        .map_err(|why| Error::Rules(vec![Problem { file: file.clone(), line: why.line, message: why.to_string() }]))?;
    let (mut document, table) = Document::parse(text, &file);
    let rules = table.map(|table| read(&mut document, &table));
    let problems = document.finish();
    rules.filter(|_| problems.is_empty()).ok_or(Error::Rules(problems))
}

fn read(document: &mut Document, table: &DeTable<'_>) -> Rules {
    document.allow_only(table, &FILE_FIELDS);
    let trusted_proxies = match table.get("trusted_proxies") {
        None => LOOPBACK.into_iter().flat_map(network).collect(),
        given => document.strings("trusted_proxies", given, caps::LIST_ENTRIES, network),
    };
    let client_ip = ClientIp::trusted(trusted_proxies.iter().map(IpNet::to_string)).unwrap_or_else(|why| {
        document.add(0, why);
        ClientIp::peer()
    });
    let client_ip = match document.number(table, "ipv6_prefix", 128) {
        Some(bits) => client_ip.ipv6_prefix(bits as u8),
        None => client_ip,
    };
    let trusted_headers = document.strings("trusted_headers", table.get("trusted_headers"), caps::LIST_ENTRIES, header);
    let max_delay = table.get("max_delay").and_then(|value| document.string("max_delay", value, Micros::parse));
    let max_delay = max_delay.map_or(DEFAULT_MAX_DELAY, |delay| Duration::from_micros(delay.0.unsigned_abs()));

    let listed = table.get("rule");
    let tables = listed.and_then(|value| value.get_ref().as_array()).map_or(&[][..], |tables| &tables[..]);
    // An empty file is more likely a failed write than the wish to limit nothing.
    if !(1..=caps::RULES).contains(&tables.len()) {
        let problem = format_args!("the file must have 1 to {} rules, each of which starts with [[rule]]", caps::RULES);
        document.add(listed.map_or(0, |value| value.span().start), problem);
    }
    let (needs, policy_lines) = Default::default();
    let mut reader = Reader { document, client_ip, trusted_headers, needs, policy_lines, is_closed: false };
    let (starts, rules): (Vec<usize>, Vec<Rule>) =
        tables.iter().take(caps::RULES).filter_map(|value| Some((value.span().start, reader.rule(value)?))).unzip();
    let Reader { document, client_ip, needs, policy_lines, .. } = reader;
    // A rule that has lost an invalid condition would seem to hide others.
    if !document.has_mistakes() {
        for (at, earlier) in lint::hidden(&rules) {
            let line = document.line(starts[earlier]);
            let problem = format_args!(
                "the rule can never apply: that on line {line} has `last = true` and all its requests; move this one \
                 above it, or remove it"
            );
            document.add(starts[at], problem);
        }
    }
    Rules { trusted_proxies, client_ip, needs, max_delay, rules, policy_lines }
}

/// Reads the rules of a file in order.
struct Reader<'a> {
    document: &'a mut Document,
    client_ip: ClientIp,
    trusted_headers: Vec<HeaderName>,
    needs: Needs,
    policy_lines: BTreeMap<(String, PolicyUse), usize>,
    /// Whether an earlier rule is the last for every request.
    is_closed: bool,
}

impl Reader<'_> {
    fn rule(&mut self, value: &Value<'_>) -> Option<Rule> {
        let at = value.span().start;
        let Some(table) = value.get_ref().as_table() else {
            self.document.add(at, "a rule must be a table that starts with [[rule]]");
            return None;
        };
        self.document.allow_only(table, &[&CONDITION_FIELDS[..], &LIMIT_FIELDS, &["last"]].concat());
        let most = caps::LIST_ENTRIES;
        let rule = Rule {
            hosts: self.document.strings("host", table.get("host"), most, host),
            paths: self.document.strings("path", table.get("path"), most, path),
            methods: self.document.strings("method", table.get("method"), most, method),
            addresses: self.document.strings("address", table.get("address"), most, network),
            headers: table.get("header").map(|value| self.headers(value)).unwrap_or_default(),
            limit: self.limit(table),
            is_last: self.document.boolean(table, "last").unwrap_or(false),
        };
        let has_any = |fields: &[&str]| fields.iter().any(|field| table.contains_key(*field));
        if !has_any(&["policy"]) && (!rule.is_last || has_any(&LIMIT_FIELDS)) {
            self.document.add(at, "the rule has no policy; name one, or exempt its requests with only `last = true`");
        }
        if self.is_closed {
            self.document.add(at, "the rule can never apply: an earlier rule has `last = true` and no condition");
        }
        self.is_closed |= rule.is_last && !has_any(&CONDITION_FIELDS);
        self.needs.host |= !rule.hosts.is_empty();
        self.needs.path |= !rule.paths.is_empty();
        self.needs.method |= !rule.methods.is_empty();
        Some(rule)
    }

    fn headers(&mut self, value: &Value<'_>) -> Vec<(HeaderName, Vec<WildMatch>)> {
        let Some(table) = value.get_ref().as_table().filter(|table| !table.is_empty()) else {
            self.document.add(value.span().start, "header must be a table such as { x-plan = \"free\" }");
            return Vec::new();
        };
        let mut headers = Vec::new();
        for (name, values) in table {
            let pattern = |text: &str| Ok::<_, Infallible>(WildMatch::new(text));
            let patterns = self.document.strings("header", Some(values), caps::LIST_ENTRIES, pattern);
            match header(name.get_ref()) {
                Ok(trusted) if self.trusted_headers.contains(&trusted) => headers.push((trusted, patterns)),
                Ok(other) => self.document.add(
                    name.span().start,
                    format_args!(
                        "callers could choose this rule by sending {other}; make the proxy overwrite that header, and \
                         list it in trusted_headers"
                    ),
                ),
                Err(why) => self.document.add(name.span().start, format_args!("header: {why}")),
            }
        }
        headers
    }

    fn limit(&mut self, table: &DeTable<'_>) -> Option<RuleLimit> {
        let key = self.key(table, "key").unwrap_or_else(|| Key::new(self.client_ip.clone()));
        let key = match self.key(table, "fallback_key") {
            Some(fallback) => Key::new(key.or_else(fallback)),
            None => key,
        };
        let cost = self.document.number(table, "cost", UNITS).unwrap_or(1);
        let floor = table.get("leave").and_then(|value| match value.get_ref().as_integer() {
            Some(_) => self.document.number(table, "leave", UNITS).map(Floor::from),
            None => self.document.string("leave", value, str::parse),
        });
        let missing =
            table.get("missing_key").and_then(|value| self.document.string("missing_key", value, missing_key));
        let named = table.get("policy")?;
        let policy = self.document.string("policy", named, policy)?;
        self.policy_lines.entry((policy.clone(), PolicyUse::Name)).or_insert(self.document.line(named.span().start));
        if let Some(leave) = table.get("leave")
            && floor.is_some_and(|floor| floor != Floor::NONE)
        {
            self.policy_lines
                .entry((policy.clone(), PolicyUse::Leave))
                .or_insert(self.document.line(leave.span().start));
        }
        Some(RuleLimit {
            policy,
            key,
            cost,
            floor: floor.unwrap_or_default(),
            missing_key: missing.unwrap_or_default(),
        })
    }

    fn key(&mut self, table: &DeTable<'_>, field: &str) -> Option<Key> {
        let parts = table.get(field).and_then(|value| value.get_ref().as_array()).map_or(1, |parts| parts.len());
        Key::join(self.document.strings(field, table.get(field), caps::KEY_PARTS, |text| {
            self.needs.host |= text == "host";
            self.needs.path |= text == "path";
            self.needs.method |= text == "method";
            if field == "key" && parts == 1 {
                Key::parse_whole(text, &self.client_ip, &self.trusted_headers)
            } else {
                Key::parse(text, &self.client_ip)
            }
        }))
    }
}

fn expect<T>(parsed: Option<T>, text: &str, form: &'static str) -> Result<T, Expected> {
    parsed.ok_or_else(|| Expected(text.to_owned(), form))
}

fn network(text: &str) -> Result<IpNet, Expected> {
    let parsed = text.parse().ok().or_else(|| Some(text.parse::<IpAddr>().ok()?.to_canonical().into()));
    expect(parsed, text, "an address or a network such as 10.0.0.0/8")
}

fn header(text: &str) -> Result<HeaderName, Expected> {
    expect(text.parse().ok(), text, "a header name")
}

fn host(text: &str) -> Result<WildMatch, Expected> {
    let is_name = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.*".contains(&byte));
    let is_valid = is_name || (text.starts_with('[') && text.ends_with(']'));
    let pattern = is_valid.then(|| WildMatch::new(&normalize_host(text)));
    expect(pattern, text, "a host such as api.example.org or *.example.org, without a scheme or port")
}

fn path(text: &str) -> Result<PathPattern, Expected> {
    let is_valid = text.starts_with('/') && !text.contains(['?', '#', '{', '}']);
    expect(is_valid.then(|| PathPattern::new(text)), text, "a path such as /login or /users/*/posts, without a query")
}

fn method(text: &str) -> Result<String, Expected> {
    let is_valid = text.parse::<Method>().is_ok() && !text.contains(['*', '|']);
    expect(is_valid.then(|| text.to_ascii_uppercase()), text, "one method, such as POST")
}

fn policy(text: &str) -> Result<String, Expected> {
    let is_allowed = |one: char| one.is_ascii_alphanumeric() || POLICY_NAME_PUNCTUATION.contains(one);
    let is_valid = (1..=POLICY_NAME_BYTES).contains(&text.len()) && text.chars().all(is_allowed);
    expect(is_valid.then(|| text.to_owned()), text, "a policy name, which has letters, digits, or any of - _ . /")
}

fn missing_key(text: &str) -> Result<MissingKey, Expected> {
    let choices = [("reject", MissingKey::Reject), ("skip", MissingKey::Skip), ("anonymous", MissingKey::Anonymous)];
    let choice = choices.into_iter().find_map(|(name, choice)| name.eq_ignore_ascii_case(text).then_some(choice));
    expect(choice, text, "reject, skip or anonymous")
}
