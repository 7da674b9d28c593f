//! The node's reports on itself: its metrics page, its counters for `quorate top`, its memory use and its diagnostics.

use std::env::consts::{ARCH, OS};
use std::ffi::CStr;

use quorate_proto::v1;

use super::Node;
use super::process::warnings::WARNINGS;
use crate::clock::Wall;
use crate::metrics::{self, ProcessReading};
use crate::platform;
use crate::services::monitoring::Monitored;
use crate::settings::{Given, Kind, SETTINGS, Setting};
use crate::shares::Totals;

impl Node {
    /// Renders all metrics as OpenMetrics text. `started_at` is the process's start time.
    pub(super) fn metrics_page(&self, started_at: Wall) -> String {
        let (latency, process) = (self.ingress.latency().total(), ProcessReading::now(self.env.memory));
        let (reading, security) = (self.reading(), self.security_reading());
        metrics::page(started_at, Some(&reading), &security, &self.memory_totals(), latency, process, &self.ports())
    }

    fn memory_totals(&self) -> Totals {
        self.member().map(|member| member.memory_totals()).unwrap_or_default()
    }

    fn uptime_us(&self) -> i64 {
        self.env.clock.monotonic().since(self.started).0
    }
}

/// Returns a setting's value and its source. No setting holds a secret: the private key is named by its path.
fn describe(setting: &Setting, given: &[Given]) -> v1::NodeSetting {
    let (value, source) = match (given.iter().find(|given| given.name == setting.name), setting.kind) {
        (Some(given), _) => (given.value.clone(), given.source.to_string()),
        (None, Kind::Word(_) | Kind::Text(..)) if !setting.default.is_empty() => {
            (format!("{:?}", setting.default), String::new())
        }
        (None, _) => (setting.default.to_owned(), String::new()),
    };
    v1::NodeSetting { name: setting.name.to_owned(), value, source }
}

fn describe_build(cluster_version: u32) -> String {
    let release = env!("CARGO_PKG_VERSION");
    let profile = if cfg!(debug_assertions) { "unoptimized" } else { "optimized" };
    let libc = if cfg!(target_env = "musl") { "-musl" } else { "" };
    format!("{release}, {profile}, for {ARCH}-{OS}{libc}, supports cluster version {cluster_version}")
}

/// Describes the system and its limits for a process that may use `memory` bytes. The host's name is left out.
fn describe_platform(memory: u64) -> String {
    let system = rustix::system::uname();
    let [name, release, machine] = [system.sysname(), system.release(), system.machine()].map(CStr::to_string_lossy);
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    let quota = platform::cpu_quota().map(|cpus| format!(" (quota {cpus:.2})")).unwrap_or_default();
    format!("{name} {release} {machine}, {cpus} CPUs{quota}, {} MiB of memory", memory >> 20)
}

impl Monitored for Node {
    fn activity(&self) -> v1::NodeActivity {
        let shards = self.member().map(|member| member.shard_metrics()).unwrap_or_default();
        let counters = metrics::activity(&shards, self.ingress.latency(), ProcessReading::now(self.env.memory));
        v1::NodeActivity { process: self.process, uptime_us: self.uptime_us().unsigned_abs(), ..counters }
    }

    fn memory(&self) -> v1::MemoryReport {
        self.memory_totals().report()
    }

    fn diagnostics(&self) -> v1::NodeDiagnostics {
        let started_at = Wall(self.env.clock.wall().0.saturating_sub(self.uptime_us()));
        v1::NodeDiagnostics {
            settings: SETTINGS.iter().map(|setting| describe(setting, &self.settings.given)).collect(),
            metrics: metrics::to_prometheus(&self.metrics_page(started_at)),
            build: describe_build(self.env.commands_version),
            platform: describe_platform(self.env.memory),
            warnings: WARNINGS.lines(self.env.clock.wall()),
        }
    }
}
