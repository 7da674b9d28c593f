//! Merges the defaults, the settings file, the environment and the flags, in increasing order of precedence, and
//! collects every problem.

use std::collections::{BTreeMap, HashSet};
use std::net::SocketAddr;

use quorate_core::text::diagnostics::{Diagnostics, Lines, syntax_advice};
use toml::Spanned;
use toml::de::{DeString, DeTable, DeValue};

use crate::settings::problem::{Problem, Problems, Source, nearest};
use crate::settings::table::{SETTINGS, Setting, Value, is_loopback};
use crate::settings::value::Rejection;
use crate::settings::{Auth, Settings, is_advertisable};

/// The raw inputs that settings are loaded from.
#[derive(Clone, Debug, Default)]
pub struct Sources {
    /// The settings file's name and contents.
    pub file: Option<(String, String)>,
    /// Environment variables. Names that do not start with `QUORATE_` are ignored.
    pub env: Vec<(String, String)>,
    /// Command-line flags, as pairs of setting name and value.
    pub flags: Vec<(&'static str, String)>,
}

/// A setting that one of the sources gave.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Given {
    /// The setting's name.
    pub name: &'static str,
    /// The value in canonical form: a boolean, a number in the setting's unit, or a quoted string.
    pub value: String,
    /// The source with the highest precedence.
    pub source: Source,
}

/// Maximum number of characters of an invalid name or value that a message quotes.
const QUOTED_CHARS: usize = 80;

/// `QUORATE_*` variables that are not settings: the argument parser, the `quorate` CLI or a client reads them.
const OTHER_VARIABLES: [&str; 4] = ["QUORATE_CONFIG", "QUORATE_ENDPOINTS", "QUORATE_TIMEOUT", "QUORATE_URL"];
/// Prefixes of the clients' variables for credentials and contexts, which a node ignores.
const CLIENT_PREFIXES: [&str; 4] = ["QUORATE_TLS_", "QUORATE_TOKEN", "QUORATE_CONTEXT", "QUORATE_CLI_"];
/// The settings that name the node's PEM files.
const TLS_FILES: [&str; 3] = ["tls.ca", "tls.cert", "tls.key"];

/// Loads and validates the settings from all sources.
///
/// # Errors
/// Returns every unknown name and invalid value, each with its source.
pub fn load(sources: &Sources) -> Result<Settings, Problems> {
    let mut layers = Layers {
        file_text: sources.file.as_ref().map_or("", |(_, text)| text),
        syntax_errors: HashSet::new(),
        settings: Settings::in_dir(""),
        from: BTreeMap::new(),
        values: BTreeMap::new(),
        problems: Diagnostics::default(),
    };
    layers.settings.advertise.clear();
    if let Some((name, text)) = &sources.file {
        layers.file(name, text);
    }
    layers.env(&sources.env);
    for (name, value) in &sources.flags {
        if let Some(setting) = find(name) {
            layers.text(setting, value, Source::Flag(format!("--{}", setting.flag())));
        }
    }
    // After a syntax error, a setting that seems to be missing may be on a line that could not be parsed.
    if layers.syntax_errors.is_empty() {
        layers.check_constraints();
    }
    if layers.problems.is_empty() {
        let given = |&Setting { name, .. }: &Setting| {
            Some(Given { name, value: layers.values.remove(name)?, source: layers.from.remove(name)? })
        };
        return Ok(Settings { given: SETTINGS.iter().filter_map(given).collect(), ..layers.settings });
    }
    let rest = |first: Problem, more| Problem { message: format!("and {more} more errors"), ..first };
    Err(Problems(layers.problems.finish(rest)))
}

fn find(name: &str) -> Option<&'static Setting> {
    SETTINGS.iter().find(|setting| setting.name == name)
}

struct Layers<'a> {
    file_text: &'a str,
    /// The lines with TOML syntax errors. No other error is reported for them, because their parsed content is a guess.
    syntax_errors: HashSet<Source>,
    settings: Settings,
    /// The source of each setting that was given, even if its value was invalid.
    from: BTreeMap<&'static str, Source>,
    /// The canonical form of each valid value that was given.
    values: BTreeMap<&'static str, String>,
    problems: Diagnostics<Problem>,
}

impl Layers<'_> {
    fn problem(&mut self, source: Source, message: String) {
        if !self.syntax_errors.contains(&source) {
            self.problems.add(Problem { source, message });
        }
    }

    fn file(&mut self, name: &str, text: &str) {
        let lines = Lines::of(text);
        let source = |at: usize| Source::File { name: name.into(), line: lines.at(at) };
        let (table, errors) = DeTable::parse_recoverable(text);
        for error in errors {
            let at = error.span().map_or(0, |span| span.start);
            let cause = error.message().replace('\n', "; ");
            self.problem(source(at), format!("not TOML: {cause}{}", syntax_advice(text, at)));
            self.syntax_errors.insert(source(at));
        }
        self.file_table("", table.get_ref(), &source);
    }

    fn file_table(&mut self, prefix: &str, table: &DeTable<'_>, source: &dyn Fn(usize) -> Source) {
        for (key, value) in in_file_order(table) {
            let name = format!("{prefix}{}", key.get_ref());
            let at = source(key.span().start);
            let is_section = SETTINGS.iter().any(|s| s.name.strip_prefix(&name).is_some_and(|r| r.starts_with('.')));
            match (value.get_ref(), find(&name)) {
                (DeValue::Table(inner), None) if is_section => self.file_table(&format!("{name}."), inner, source),
                (_, None) if is_section => self
                    .problem(at, format!("{name} is a section: write [{name}] and put its settings below that line")),
                (DeValue::Table(inner), None) => self.unknown_section(&name, inner, at, source),
                (_, None) => {
                    if !self.misplaced(prefix.trim_end_matches('.'), key.get_ref(), value, &at) {
                        let names = || SETTINGS.iter().map(|setting| setting.name);
                        self.problem(at.clone(), unknown(&name, names()));
                        if let Some(meant) = nearest(&shown(&name), names()).and_then(find) {
                            self.assume(meant, meant.parse_toml(value.get_ref(), self.literal(value)), at);
                        }
                    }
                }
                (_, Some(setting)) => self.file_value(setting, value, at),
            }
        }
    }

    /// Reports an unknown section. Its keys are reported as misplaced only if they do not belong to the section that
    /// was probably meant.
    fn unknown_section(&mut self, name: &str, table: &DeTable<'_>, at: Source, source: &dyn Fn(usize) -> Source) {
        let sections = || SETTINGS.iter().filter_map(|s| s.name.split_once('.')).map(|(section, _)| section);
        self.problem(at, unknown(name, sections()));
        let meant = nearest(&shown(name), sections());
        for (key, value) in in_file_order(table) {
            if meant.and_then(|section| find(&format!("{section}.{}", key.get_ref()))).is_none() {
                self.misplaced(name, key.get_ref(), value, &source(key.span().start));
            }
        }
    }

    /// Reports `key` if it is a setting of a different section, and returns whether it is. An empty `section` means the
    /// top level. A misplaced setting counts as given, so that it is not also reported as missing.
    fn misplaced(&mut self, section: &str, key: &str, value: &Spanned<DeValue<'_>>, source: &Source) -> bool {
        let place = |section: &str| match section {
            "" => "above the first section".to_owned(),
            section => format!("in [{}]", shown(section)),
        };
        let parts = |setting: &Setting| setting.name.rsplit_once('.').unwrap_or(("", setting.name));
        let meant: Vec<&'static Setting> = SETTINGS.iter().filter(|setting| parts(setting).1 == key).collect();
        if meant.is_empty() {
            return false;
        }
        let belongs: Vec<String> = meant.iter().map(|setting| place(parts(setting).0)).collect();
        let message = format!("`{key}` is {}, but belongs {}", place(section), belongs.join(" or "));
        self.problem(source.clone(), message);
        if let [setting] = meant[..] {
            self.file_value(setting, value, source.clone());
        }
        true
    }

    /// Returns the source text of a value in the file.
    fn literal(&self, value: &Spanned<DeValue<'_>>) -> &str {
        self.file_text.get(value.span()).unwrap_or_default()
    }

    fn file_value(&mut self, setting: &'static Setting, value: &Spanned<DeValue<'_>>, source: Source) {
        let literal = self.literal(value);
        let shown = match value.get_ref() {
            DeValue::String(text) => format!("{text:?}"),
            DeValue::Table(_) => "a table".into(),
            _ => literal.split_whitespace().collect::<Vec<_>>().join(" "),
        };
        self.apply(setting, setting.parse_toml(value.get_ref(), literal), &shown, source);
    }

    fn env(&mut self, env: &[(String, String)]) {
        let mut ours: Vec<_> = env.iter().filter(|(name, _)| name.starts_with("QUORATE_")).collect();
        ours.sort();
        for (name, value) in ours {
            let is_for_clients = CLIENT_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
            if is_for_clients || OTHER_VARIABLES.contains(&name.as_str()) || is_service_link(name) {
                continue;
            }
            let source = Source::Env(name.clone());
            match SETTINGS.iter().find(|setting| setting.env() == *name) {
                Some(setting) => self.text(setting, value, source),
                None => {
                    let known: Vec<String> = SETTINGS.iter().map(Setting::env).collect();
                    let unknown = unknown(name, known.iter().map(String::as_str));
                    self.problem(source.clone(), unknown);
                    let meant = nearest(&shown(name), known.iter().map(String::as_str));
                    if let Some(meant) = SETTINGS.iter().find(|setting| Some(setting.env().as_str()) == meant) {
                        self.assume(meant, meant.parse_text(value), source);
                    }
                }
            }
        }
    }

    fn text(&mut self, setting: &'static Setting, text: &str, source: Source) {
        self.apply(setting, setting.parse_text(text), &format!("{text:?}"), source);
    }

    /// Stores a valid value, or reports an invalid one as `text`.
    fn apply(&mut self, setting: &'static Setting, value: Result<Value, Rejection>, text: &str, source: Source) {
        match value {
            Ok(value) => {
                self.values.insert(setting.name, value.canonical());
                setting.set(&mut self.settings, value);
            }
            Err(rejection) => {
                let message = format!("{} cannot be {}; {}", setting.name, shown(text), rejection.explain(setting));
                self.problem(source.clone(), message);
            }
        }
        self.from.insert(setting.name, source);
    }

    /// Stores the value of a misspelled name under the setting that was probably meant, so that the constraints do not
    /// report the same mistake again.
    fn assume(&mut self, meant: &'static Setting, value: Result<Value, Rejection>, source: Source) {
        if let (Ok(value), false) = (value, self.from.contains_key(meant.name)) {
            self.apply(meant, Ok(value), "", source);
        }
    }

    fn source(&self, names: &[&str]) -> Source {
        names.iter().find_map(|name| self.from.get(name)).cloned().unwrap_or(Source::Default)
    }

    /// Checks the constraints between settings. A setting with an invalid value keeps its lower-precedence value, so it
    /// is not reported again here. The exception is `data_dir`, which has no default.
    fn check_constraints(&mut self) {
        if !self.from.contains_key("data_dir") {
            let message = "data_dir is not set; specify the node's data directory with --data-dir, QUORATE_DATA_DIR or \
                the settings file";
            self.problem(Source::Default, message.into());
        }
        self.security();
        self.addresses();
        self.forming();
        let raft = &self.settings.raft;
        let (heartbeat, least, most) =
            (raft.heartbeat.as_millis(), raft.election_min.as_millis(), raft.election_max.as_millis());
        if heartbeat * 3 > least {
            let source = self.source(&["raft.heartbeat_ms", "raft.election_min_ms"]);
            self.problem(
                source,
                format!("raft.heartbeat_ms ({heartbeat}) must be at most a third of raft.election_min_ms ({least})"),
            );
        }
        if least >= most {
            let source = self.source(&["raft.election_max_ms", "raft.election_min_ms"]);
            self.problem(
                source,
                format!("raft.election_max_ms ({most}) must be more than raft.election_min_ms ({least})"),
            );
        }
    }

    fn forming(&mut self) {
        let is_invalid = |name: &&str| self.from.contains_key(name) && !self.values.contains_key(name);
        let Settings { advertise, join, forming, .. } = &self.settings;
        if !["initial_members", "join"].iter().any(is_invalid)
            && let Err(problem) = forming.validate(advertise, join)
        {
            self.problem(self.source(&[problem.setting()]), problem.to_string());
        }
    }

    fn has_certificates(&self) -> bool {
        TLS_FILES.iter().any(|name| self.from.contains_key(name))
    }

    fn security(&mut self) {
        if !self.has_certificates() {
            if self.settings.security.auth == Auth::Required {
                let message = "auth is required, but the node has no certificates; set tls.ca, tls.cert and tls.key";
                self.problem(self.source(&["auth"]), message.into());
            }
            return;
        }
        for setting in TLS_FILES.into_iter().filter_map(find) {
            if !self.from.contains_key(setting.name) {
                let (name, flag, env) = (setting.name, setting.flag(), setting.env());
                let message = format!(
                    "{name} is not set, and TLS needs all of tls.ca, tls.cert and tls.key; specify it with --{flag}, \
                    {env} or the settings file"
                );
                self.problem(self.source(&TLS_FILES), message);
            }
        }
        if !self.from.contains_key("auth") {
            self.settings.security.auth = Auth::Required;
        }
    }

    fn addresses(&mut self) {
        let is_remote_allowed = self.settings.insecure || self.has_certificates();
        let listen = self.settings.listen.to_string();
        let advertised = self.from.contains_key("advertise");
        if self.settings.advertise.is_empty() {
            self.settings.advertise = listen.clone();
        }
        let open = |name: &str, address: &str| {
            format!(
                "{name} is {address}, which is not loopback: traffic would be unencrypted and unauthenticated; set \
                tls.ca, tls.cert and tls.key, or pass --insecure (insecure = true)"
            )
        };
        let mut bound = vec![("listen", self.settings.listen)];
        for (name, address) in [("metrics.listen", self.settings.metrics.listen), ("http", self.settings.http)] {
            let Some(address) = address else { continue };
            if let Some((other, _)) = bound.iter().find(|(_, other)| overlap(address, *other)) {
                let message = format!("{name} is {address}, but {other} uses that port; choose another port");
                self.problem(self.source(&[name]), message);
            }
            if !is_remote_allowed && !address.ip().is_loopback() {
                self.problem(self.source(&[name]), open(name, &address.to_string()));
            }
            bound.push((name, address));
        }
        if !is_remote_allowed && !is_loopback(&listen) {
            let source = self.source(&["listen"]);
            self.problem(source, open("listen", &listen));
        } else if !is_remote_allowed && advertised && !is_loopback(&self.settings.advertise) {
            let source = self.source(&["advertise"]);
            let message = open("advertise", &self.settings.advertise);
            self.problem(source, message);
        } else if !advertised && !is_advertisable(&listen) {
            let source = self.source(&["listen"]);
            let message = format!(
                "listen is {listen}, which other machines cannot connect to; set advertise to the host:port by \
                    which others reach this node"
            );
            self.problem(source, message);
        }
    }
}

/// Returns whether binding both addresses would fail. Port 0 asks for any free port.
fn overlap(a: SocketAddr, b: SocketAddr) -> bool {
    let has_wildcard = a.is_ipv4() == b.is_ipv4() && (a.ip().is_unspecified() || b.ip().is_unspecified());
    a.port() != 0 && a.port() == b.port() && (a == b || has_wildcard)
}

/// Returns a table's entries in file order.
fn in_file_order<'a, 'i>(table: &'a DeTable<'i>) -> Vec<(&'a Spanned<DeString<'i>>, &'a Spanned<DeValue<'i>>)> {
    let mut rows: Vec<_> = table.iter().collect();
    rows.sort_by_key(|(key, _)| key.span().start);
    rows
}

/// Truncates a name or value for use in a message.
fn shown(text: &str) -> String {
    text.chars().take(QUOTED_CHARS).collect()
}

fn unknown<'a>(name: &str, known: impl Iterator<Item = &'a str>) -> String {
    let name = shown(name);
    match nearest(&name, known) {
        Some(near) => format!("{name} is not a setting; {near} was probably meant"),
        None => format!("{name} is not a setting; `quorated --help` lists all"),
    }
}

/// Returns whether `name` is a variable that Kubernetes sets in every pod for a service named `quorate*`.
fn is_service_link(name: &str) -> bool {
    name.contains("_SERVICE_HOST")
        || name.contains("_SERVICE_PORT")
        || name.ends_with("_PORT")
        || name.contains("_PORT_")
}
