//! A node's settings. In order of precedence, they come from flags, `QUORATE_*` environment variables, a TOML file and
//! defaults.
//!
//! Invariants:
//!
//! - Each setting is one row of [`SETTINGS`], the only definition of its name, range, default and help text.
//! - Loaded settings are valid, and no other code checks them again.
//! - Unknown names are rejected. All problems are reported at once, each with its source.
//! - This module reads no files or environment variables: the caller passes in [`Sources`].

mod forming;
mod layers;
mod problem;
mod security;
mod table;
#[cfg(test)]
mod tests;
mod value;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

pub use forming::FormingSettings;
pub(crate) use layers::Given;
pub use layers::{Sources, load};
pub(crate) use security::{Auth, SecuritySettings};
pub(crate) use table::is_zone;
pub(crate) use table::{Kind, is_advertisable};
pub use table::{SETTINGS, Setting};

/// All settings of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The directory that holds this node's state. It must not be shared with another node.
    pub data_dir: PathBuf,
    /// The local address on which the node listens for clients and other nodes.
    pub listen: SocketAddr,
    /// The `host:port` that clients and other nodes use to reach this node.
    pub advertise: String,
    /// The node's zone, or empty for none. A shard's replicas are spread over zones.
    pub zone: String,
    /// Comma-separated `host:port` addresses of the members of a cluster to join, used if the node is in no cluster. If
    /// empty, and there are no [initial members](FormingSettings), the node waits for `quorate cluster init`.
    pub join: String,
    /// Whether to allow non-loopback addresses without certificates.
    pub insecure: bool,
    /// The number of async runtime threads. With 1, the runtime uses only the main thread.
    pub threads: usize,
    /// The maximum number of concurrent connections.
    pub connections: usize,
    /// Memory settings.
    pub memory: MemorySettings,
    /// Write-ahead log settings.
    pub log: LogSettings,
    /// Snapshot settings.
    pub snapshot: SnapshotSettings,
    /// Raft timing settings.
    pub raft: RaftSettings,
    /// Settings for queueing checks.
    pub checks: CheckSettings,
    /// Settings of the metrics endpoint.
    pub metrics: MetricsSettings,
    /// Settings for diagnostic logging.
    pub logging: LoggingSettings,
    /// The settings for TLS and authentication.
    pub security: SecuritySettings,
    /// The settings for forming and rejoining a cluster without an operator.
    pub forming: FormingSettings,
    /// Whether the cluster splits shards by itself while this node leads its control group.
    pub auto_split: bool,
    /// Whether the leaders stay spread whatever the load, while this node leads the control group.
    pub spread_leaders: bool,
    /// The zone whose nodes lead the shards while they are fit to.
    pub leader_zone: Option<String>,
    /// The downtime after which a node's replicas are rebuilt elsewhere while this node leads the control group. Zero
    /// means never.
    pub repair_after: Duration,
    /// The address that serves the HTTP API, or `None` if it is off.
    pub http: Option<SocketAddr>,
    /// Whether the sampled log of denials includes the key.
    pub log_denied_keys: bool,
    /// The settings that were given, with their sources, in the order of [`SETTINGS`].
    pub given: Vec<Given>,
}

/// Memory settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemorySettings {
    /// The memory budget for the state of the node's shards. If `None`, the
    /// [default](crate::memory::default_state_bytes) for the machine applies.
    pub state_bytes: Option<u64>,
}

/// Write-ahead log settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogSettings {
    /// When to sync the log to disk.
    pub sync: Sync,
    /// With [`Sync::Interval`], the longest time for which an acknowledged write may remain unsynced.
    pub sync_interval: Duration,
    /// The size of one segment file.
    pub segment_bytes: u64,
}

/// The policy for syncing the log to disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Sync {
    /// Sync every write before acknowledging it.
    #[default]
    Always,
    /// Sync periodically. A power failure can lose the writes acknowledged since the last sync, and if no other replica
    /// has them, decisions already sent to clients are forgotten. Killing the process loses nothing.
    Interval,
}

/// Snapshot settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotSettings {
    /// A shard takes a snapshot when its log has grown by this many bytes since the previous one.
    pub log_bytes: u64,
}

/// Raft timing settings. `heartbeat` is at most a third of `election_min`, which is less than `election_max`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftSettings {
    /// The interval between an idle leader's heartbeats.
    pub heartbeat: Duration,
    /// The minimum election timeout.
    pub election_min: Duration,
    /// The maximum election timeout.
    pub election_max: Duration,
}

/// Settings for queueing checks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckSettings {
    /// The maximum number of commands queued per shard. Further checks fail immediately with `overloaded`.
    pub queue: usize,
}

/// Settings of the metrics endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetricsSettings {
    /// The address that serves `GET /metrics`, or `None` to disable the endpoint.
    pub listen: Option<SocketAddr>,
}

/// Settings for diagnostic logging to standard error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoggingSettings {
    /// The format of log events.
    pub format: LogFormat,
    /// The log filter: a level, or directives such as `info,quorate_node::raft=debug`.
    pub level: String,
}

/// The format of log events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LogFormat {
    /// One human-readable line per event.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

impl Settings {
    /// Returns the default settings with the given data directory.
    pub fn in_dir(data_dir: impl Into<PathBuf>) -> Settings {
        let mut settings = Settings::blank();
        for setting in SETTINGS.iter().filter(|setting| !setting.default.is_empty()) {
            setting.set(&mut settings, setting.parse_text(setting.default).expect("every default is valid"));
        }
        settings.data_dir = data_dir.into();
        settings.advertise = settings.listen.to_string();
        settings
    }

    /// Returns placeholder values, which the caller overwrites with the table's defaults.
    fn blank() -> Settings {
        Settings {
            data_dir: PathBuf::new(),
            listen: SocketAddr::from(([127, 0, 0, 1], 0)),
            advertise: String::new(),
            zone: String::new(),
            join: String::new(),
            insecure: false,
            threads: 1,
            connections: 0,
            memory: MemorySettings { state_bytes: None },
            log: LogSettings { sync: Sync::Always, sync_interval: Duration::ZERO, segment_bytes: 0 },
            snapshot: SnapshotSettings { log_bytes: 0 },
            raft: RaftSettings {
                heartbeat: Duration::ZERO,
                election_min: Duration::ZERO,
                election_max: Duration::ZERO,
            },
            checks: CheckSettings { queue: 0 },
            metrics: MetricsSettings { listen: None },
            logging: LoggingSettings { format: LogFormat::Text, level: String::new() },
            security: SecuritySettings::default(),
            forming: FormingSettings::default(),
            auto_split: false,
            spread_leaders: false,
            leader_zone: None,
            repair_after: Duration::ZERO,
            http: None,
            log_denied_keys: false,
            given: Vec::new(),
        }
    }
}
