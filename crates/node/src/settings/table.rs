//! The table of all settings. A new setting needs a field in [`Settings`], a row here and a paragraph in
//! `deploy/node.toml`. A test checks that they agree.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use quorate_core::text::escape;
use quorate_http::embedded::Listen;

use crate::settings::{Auth, LogFormat, Settings, Sync};

/// The definition of one setting.
#[derive(Debug)]
pub struct Setting {
    /// The setting's name in the TOML file. A dot separates the section from the key.
    pub name: &'static str,
    /// The type and range of the setting's values.
    pub kind: Kind,
    /// The default value, written as in an environment variable. Empty if there is no fixed default.
    pub default: &'static str,
    /// The help text, shown by `--help` and in `docs/settings.md`.
    pub meaning: &'static str,
    set: fn(&mut Settings, Value),
}

/// The type and range of a setting's values.
#[derive(Clone, Copy, Debug)]
pub enum Kind {
    /// `true` or `false`.
    Bool,
    /// An integer between the two bounds, inclusive.
    Whole(u64, u64),
    /// One of the listed words.
    Word(&'static [&'static str]),
    /// A string that passes the predicate. The first field describes the allowed values.
    Text(&'static str, fn(&str) -> bool),
}

/// A parsed value of a setting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Value {
    Bool(bool),
    Whole(u64),
    Text(String),
}

const MIB: u64 = 1 << 20;

/// All settings, in the order of `deploy/node.toml`.
pub const SETTINGS: &[Setting] = &[
    Setting {
        name: "data_dir",
        kind: Kind::Text("a path", |text| !text.is_empty()),
        default: "",
        meaning: "The directory for this node's state. It permanently belongs to one node of one cluster.",
        set: |settings, value| settings.data_dir = PathBuf::from(value.text()),
    },
    Setting {
        name: "listen",
        kind: Kind::Text("an IP address and a port, such as 127.0.0.1:7600", |text| text.parse::<SocketAddr>().is_ok()),
        default: "127.0.0.1:7600",
        meaning: "The address to listen on for clients and other nodes. A non-loopback address needs certificates \
            or `insecure`.",
        set: |settings, value| {
            settings.listen = value.text().parse().expect("the value was validated as a socket address")
        },
    },
    Setting {
        name: "advertise",
        kind: Kind::Text("a host and a port, such as node-1.example.com:7600", is_advertisable),
        default: "",
        meaning: "The address others use to reach this node; defaults to `listen`.",
        set: |settings, value| settings.advertise = value.text(),
    },
    Setting {
        name: "http",
        kind: Kind::Text("a port, an IP address and a port such as 127.0.0.1:8080, or off", |text| {
            text.parse::<Listen>().is_ok()
        }),
        default: "off",
        meaning: "The address that serves the HTTP API; a bare port is on 127.0.0.1. A node with certificates serves \
            HTTPS, and callers send their own tokens. A non-loopback address needs certificates or `insecure`.",
        set: |settings, value| {
            settings.http = if let Ok(Listen::At(address)) = value.text().parse() { Some(address) } else { None }
        },
    },
    Setting {
        name: "zone",
        kind: Kind::Text("at most 64 letters, digits, - _ and .", is_zone),
        default: "",
        meaning: "The node's zone; a shard's replicas are spread over zones. Fixed once the node becomes a member.",
        set: |settings, value| settings.zone = value.text(),
    },
    Setting {
        name: "initial_members",
        kind: Kind::Text("hosts and ports, such as node-1.example.com:7600,node-2.example.com:7600", are_advertisable),
        default: "",
        meaning: "The advertised addresses of the nodes that form a new cluster once all of them run. A node that is \
            not listed, or that finds the cluster running, joins it. Give every node the same list.",
        set: |settings, value| {
            settings.forming.initial_members = value.text().split_terminator(',').map(str::to_owned).collect()
        },
    },
    Setting {
        name: "initial_shards",
        kind: Kind::Whole(1, crate::caps::SHARDS as u64),
        default: "",
        meaning: "The number of shards of the cluster that `initial_members` form. Defaults to 1, or to one per \
            member if they are more than the replicas. Ignored once the cluster exists.",
        set: |settings, value| settings.forming.initial_shards = value.whole() as u32,
    },
    Setting {
        name: "initial_replicas",
        kind: Kind::Whole(1, 5),
        default: "",
        meaning: "The number of replicas per shard of that cluster. Defaults to 3, or fewer until there are enough \
            nodes. Ignored once the cluster exists.",
        set: |settings, value| settings.forming.initial_replicas = value.whole() as u32,
    },
    Setting {
        name: "auto_split",
        kind: Kind::Bool,
        default: "true",
        meaning: "Split shards when nodes join, and when a shard grows large. Give every node the same value.",
        set: |settings, value| settings.auto_split = value.bool(),
    },
    Setting {
        name: "spread_leaders",
        kind: Kind::Bool,
        default: "false",
        meaning: "Keep the shards' leaders spread over the nodes. If false, and every node holds every shard, one node leads \
            them all until it is saturated and spreading proves better. Give every node the same value.",
        set: |settings, value| settings.spread_leaders = value.bool(),
    },
    Setting {
        name: "leader_zone",
        kind: Kind::Text("at most 64 letters, digits, - _ and .", is_zone),
        default: "",
        meaning: "The zone whose nodes lead the shards while they are fit to. Choose the zone of most callers, and give \
            every node the same value.",
        set: |settings, value| settings.leader_zone = Some(value.text()).filter(|zone| !zone.is_empty()),
    },
    Setting {
        name: "repair_after_ms",
        kind: Kind::Whole(0, 2_592_000_000),
        default: "600000",
        meaning: "Rebuild the replicas of a node on other nodes once it has been down for this many milliseconds; 0 turns \
            that off. Give every node \
            the same value.",
        set: |settings, value| settings.repair_after = Duration::from_millis(value.whole()),
    },
    Setting {
        name: "rejoin",
        kind: Kind::Bool,
        default: "false",
        meaning: "Let a node with an empty data directory replace the member that had its address, under a new ID, if \
            each of that member's groups has a majority without it. Needs `initial_members` or `join`.",
        set: |settings, value| settings.forming.rejoin = value.bool(),
    },
    Setting {
        name: "expected_members",
        kind: Kind::Text("hosts and ports, such as node-1.example.com:7600,node-2.example.com:7600", are_advertisable),
        default: "",
        meaning: "For an orchestrator that reuses volumes: the nodes that should be members. With it, a removed node \
            deletes its data, and joins under a new ID once it starts with its own address in this list.",
        set: |settings, value| {
            settings.forming.expected_members = value.text().split_terminator(',').map(str::to_owned).collect()
        },
    },
    Setting {
        name: "dns_cache_ms",
        kind: Kind::Whole(0, 600_000),
        default: "0",
        meaning: "For a node whose IP address changes when it restarts: how long DNS caches keep the previous one. For \
            that many milliseconds after it starts, the node is not ready, and leaves the leaderships to others.",
        set: |settings, value| settings.forming.dns_cache = Duration::from_millis(value.whole()),
    },
    Setting {
        name: "join",
        kind: Kind::Text("hosts and ports, such as node-1.example.com:7600,node-2.example.com:7600", are_advertisable),
        default: "",
        meaning: "Members of a running cluster to join. A node with an empty data directory joins through them and \
            gets a new ID. Ignored once the node is a member. With `initial_members`, these nodes too must answer \
            before a cluster is formed.",
        set: |settings, value| settings.join = value.text(),
    },
    Setting {
        name: "insecure",
        kind: Kind::Bool,
        default: "false",
        meaning: "Allow non-loopback addresses without certificates, although traffic is then unencrypted and \
            unauthenticated.",
        set: |settings, value| settings.insecure = value.bool(),
    },
    Setting {
        name: "auth",
        kind: Kind::Word(&["required", "optional"]),
        default: "",
        meaning: "Whether callers must use TLS and authenticate. `optional` also serves plaintext and callers without \
            credentials, with all rights; use it only during a migration. Defaults to `required` if the node has \
            certificates.",
        set: |settings, value| {
            settings.security.auth = if value.text() == "optional" { Auth::Optional } else { Auth::Required }
        },
    },
    Setting {
        name: "threads",
        kind: Kind::Whole(1, 256),
        default: "1",
        meaning: "Threads that serve calls and Raft; the log and the control database have their own. One thread uses \
            the least CPU per check; more give more throughput.",
        set: |settings, value| settings.threads = value.whole() as usize,
    },
    Setting {
        name: "connections",
        kind: Kind::Whole(crate::caps::CONNECTIONS_MIN as u64, 1 << 20),
        default: "4096",
        meaning: "Maximum concurrent connections. One address may hold at most as many as remain free. At the limit, \
            clients are refused, but nodes and operators can still connect. Set it to at least 1.5 times the number \
            of client processes.",
        set: |settings, value| settings.connections = value.whole() as usize,
    },
    Setting {
        name: "tls.ca",
        kind: Kind::Text("a path", |text| !text.is_empty()),
        default: "",
        meaning: "The PEM file of the certificate authorities that the node trusts. The node reloads its three TLS \
            files when they change, and on SIGHUP.",
        set: |settings, value| settings.security.tls.get_or_insert_default().ca = value.text().into(),
    },
    Setting {
        name: "tls.cert",
        kind: Kind::Text("a path", |text| !text.is_empty()),
        default: "",
        meaning: "The PEM file of this node's certificate, followed by any intermediate certificates. It must be a \
            node certificate that covers the host in `advertise`.",
        set: |settings, value| settings.security.tls.get_or_insert_default().cert = value.text().into(),
    },
    Setting {
        name: "tls.key",
        kind: Kind::Text("a path", |text| !text.is_empty()),
        default: "",
        meaning: "The PEM file of the certificate's private key.",
        set: |settings, value| settings.security.tls.get_or_insert_default().key = value.text().into(),
    },
    Setting {
        name: "memory.state_bytes",
        kind: Kind::Whole(MIB, 4 * 1024 * 1024 * MIB),
        default: "",
        meaning: "Memory budget in bytes for this node's shard state: keys, sliding logs, reservations and cached \
            responses. It determines each shard's capacity. Use the same value on all nodes. Defaults to about half \
            of the machine's or container's memory.",
        set: |settings, value| settings.memory.state_bytes = Some(value.whole()),
    },
    Setting {
        name: "log.sync",
        kind: Kind::Word(&["always", "interval"]),
        default: "always",
        meaning: "When to sync the log to disk: `always` before acknowledging, or at an `interval`. With `interval`, \
            the last interval's decisions are lost if all nodes that have them lose power. Killing a process loses \
            nothing, and votes are always synced.",
        set: |settings, value| {
            settings.log.sync = if value.text() == "interval" { Sync::Interval } else { Sync::Always }
        },
    },
    Setting {
        name: "log.sync_interval_ms",
        kind: Kind::Whole(1, 10_000),
        default: "10",
        meaning: "Milliseconds between log syncs if `log.sync` is `interval`.",
        set: |settings, value| settings.log.sync_interval = Duration::from_millis(value.whole()),
    },
    Setting {
        name: "log.segment_bytes",
        kind: Kind::Whole(MIB, 1024 * MIB),
        default: "16777216",
        meaning: "Size of one log file in bytes. Each file is preallocated and is deleted as a whole. A restarting \
            node reads the newest file before it rejoins.",
        set: |settings, value| settings.log.segment_bytes = value.whole(),
    },
    Setting {
        name: "snapshot.log_bytes",
        kind: Kind::Whole(MIB, 64 * 1024 * MIB),
        default: "67108864",
        meaning: "A shard takes a snapshot when its log has grown by this many bytes, or by the size of its state \
            (about 48 bytes per key) if that is larger. Each entry counts 1 KiB extra for its in-memory index.",
        set: |settings, value| settings.snapshot.log_bytes = value.whole(),
    },
    Setting {
        name: "raft.heartbeat_ms",
        kind: Kind::Whole(10, 10_000),
        default: "100",
        meaning: "Milliseconds between an idle leader's heartbeats; at most a third of `raft.election_min_ms`.",
        set: |settings, value| settings.raft.heartbeat = Duration::from_millis(value.whole()),
    },
    Setting {
        name: "raft.election_min_ms",
        kind: Kind::Whole(30, 60_000),
        default: "300",
        meaning: "Minimum wait in milliseconds before a node starts an election. The wait begins once the leader has \
            been silent for `raft.election_max_ms`. It is skipped if the leader answers no call at all.",
        set: |settings, value| settings.raft.election_min = Duration::from_millis(value.whole()),
    },
    Setting {
        name: "raft.election_max_ms",
        kind: Kind::Whole(31, 120_000),
        default: "700",
        meaning: "Maximum of that wait; each node picks a random value in between. Also, no node votes within this \
            time of hearing from a leader.",
        set: |settings, value| settings.raft.election_max = Duration::from_millis(value.whole()),
    },
    Setting {
        name: "checks.queue",
        // A frame with more commands than the queue holds could never be admitted.
        kind: Kind::Whole(quorate_core::caps::COMMANDS_PER_FRAME as u64, 1 << 20),
        default: "16384",
        meaning: "Maximum commands queued per shard. Further checks fail at once with `overloaded`.",
        set: |settings, value| settings.checks.queue = value.whole() as usize,
    },
    Setting {
        name: "metrics.listen",
        kind: Kind::Text("an IP address and a port, such as 127.0.0.1:7680", |text| text.parse::<SocketAddr>().is_ok()),
        default: "",
        meaning: "The address that serves `GET /metrics` in OpenMetrics (Prometheus) format, and the probes `/livez` \
            and `/readyz`, in plaintext and without credentials; disabled unless set. A non-loopback address needs \
            certificates or `insecure`.",
        set: |settings, value| settings.metrics.listen = value.text().parse().ok(),
    },
    Setting {
        name: "logging.format",
        kind: Kind::Word(&["text", "json"]),
        default: "text",
        meaning: "Format of the log on standard error: lines of text, or one JSON object per line.",
        set: |settings, value| {
            settings.logging.format = if value.text() == "json" { LogFormat::Json } else { LogFormat::Text }
        },
    },
    Setting {
        name: "logging.level",
        kind: Kind::Text(
            "error, warn, info, debug or trace, or directives such as info,quorate_node::raft=debug",
            is_filter,
        ),
        default: "info",
        meaning: "Which events to log.",
        set: |settings, value| settings.logging.level = value.text(),
    },
    Setting {
        name: "logging.denied_keys",
        kind: Kind::Bool,
        default: "false",
        meaning: "Log the start of each key's run of denials, with the key. Keys may be personal data.",
        set: |settings, value| settings.log_denied_keys = value.bool(),
    },
];

impl Setting {
    /// Returns the name of the setting's environment variable.
    pub fn env(&self) -> String {
        // `QUORATE_TLS_*` belong to the clients, and are often exported in the shell that starts a node.
        let prefix = if self.name.starts_with("tls.") { "QUORATE_NODE" } else { "QUORATE" };
        format!("{prefix}_{}", self.name.replace('.', "_").to_uppercase())
    }

    /// Returns the name of the setting's flag, without leading dashes.
    pub fn flag(&self) -> String {
        self.name.replace(['.', '_'], "-")
    }

    /// Describes the allowed values, as a phrase that completes "it must be".
    pub fn allowed(&self) -> String {
        match self.kind {
            Kind::Bool => "true or false".into(),
            // The check of the forming settings rejects the even counts in this range.
            Kind::Whole(..) if self.name == "initial_replicas" => "1, 3 or 5".into(),
            Kind::Whole(least, most) => format!("a whole number from {least} to {most}"),
            Kind::Word([only]) => format!("\"{only}\""),
            Kind::Word(words) => words.iter().map(|word| format!("\"{word}\"")).collect::<Vec<_>>().join(" or "),
            Kind::Text(allowed, _) => allowed.into(),
        }
    }

    /// Stores a validated value in `config`.
    pub(super) fn set(&self, settings: &mut Settings, value: Value) {
        (self.set)(settings, value);
    }
}

impl Value {
    /// Formats the value as in a settings file.
    pub(super) fn canonical(&self) -> String {
        match self {
            Value::Bool(flag) => flag.to_string(),
            Value::Whole(number) => number.to_string(),
            Value::Text(text) => format!("\"{}\"", escape::line(&text.replace('\\', "\\\\").replace('"', "\\\""))),
        }
    }

    fn bool(&self) -> bool {
        matches!(self, Value::Bool(true))
    }

    fn whole(&self) -> u64 {
        if let Value::Whole(number) = self { *number } else { 0 }
    }

    fn text(self) -> String {
        if let Value::Text(text) = self { text } else { String::new() }
    }
}

/// Returns whether `text` is empty, or a comma-separated list of addresses that pass [`is_advertisable`].
fn are_advertisable(text: &str) -> bool {
    text.is_empty() || text.split(',').all(is_advertisable)
}

/// Returns whether `text` is a `host:port` that other machines could connect to. The host is an IP address (IPv6 in
/// brackets) or a DNS name.
pub(crate) fn is_advertisable(text: &str) -> bool {
    // Limit the total length, because a port can have any number of leading zeros.
    if text.len() > 253 + ":65535".len() {
        return false;
    }
    if let Ok(address) = text.parse::<SocketAddr>() {
        return address.port() != 0 && !address.ip().is_unspecified();
    }
    let Some((host, port)) = text.rsplit_once(':') else { return false };
    let label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
            && !label.starts_with('-')
    };
    let numbers_only = host.bytes().all(|b| b.is_ascii_digit() || b == b'.');
    host.len() <= 253 && !numbers_only && host.split('.').all(label) && is_port(port)
}

fn is_port(text: &str) -> bool {
    text.bytes().all(|b| b.is_ascii_digit()) && text.parse::<u16>().is_ok_and(|port| port != 0)
}

/// Returns whether `host:port` is a loopback address.
pub(super) fn is_loopback(text: &str) -> bool {
    let host = text.rsplit_once(':').map_or(text, |(host, _)| host);
    let host = host.trim_start_matches('[').trim_end_matches(']');
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

/// Returns whether `text` is a valid zone name. The empty string means "no zone".
pub(crate) fn is_zone(text: &str) -> bool {
    text.len() <= 64 && text.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.'))
}

fn is_filter(text: &str) -> bool {
    // `EnvFilter` comes last, because it compiles each field pattern to a DFA, which can take exponential time.
    !text.trim().is_empty() && directives_have_levels(text) && tracing_subscriber::EnvFilter::try_new(text).is_ok()
}

/// Returns whether every directive is a level or ends in `=level`. Without this check, a misspelled level such as
/// "inof" would be accepted as a module name.
fn directives_have_levels(text: &str) -> bool {
    let level = |word: &str| word.parse::<tracing_subscriber::filter::LevelFilter>().is_ok();
    text.split(',').all(|directive| match directive.rsplit_once('=') {
        Some((_, last)) => level(last.trim()),
        None => level(directive.trim()),
    })
}
