//! The program's settings. Each is a flag and an environment variable, named as in envoyproxy/ratelimit if that has it.

mod cluster;
mod listeners;
mod logging;
pub(crate) mod unsupported;

use std::num::NonZero;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use quorate_client::layer::Dialect;

pub(crate) use self::cluster::Cluster;
pub(crate) use self::listeners::Listeners;
use self::logging::Logging;
use crate::{envoy, traces, values};

// Clap would show a doc comment here as the description of the program.
#[derive(Debug, Args)]
#[group(skip)]
pub(crate) struct Settings {
    #[command(flatten, next_help_heading = "Cluster")]
    pub(crate) cluster: Cluster,

    #[command(flatten, next_help_heading = "Listeners")]
    pub(crate) listeners: Listeners,

    #[command(flatten)]
    pub(crate) envoy: envoy::Settings,

    /// Rules for forward auth, in TOML; reloaded when the file changes
    #[arg(long, env = "QUORATE_GATEWAY_RULES", value_name = "FILE", help_heading = "Forward auth and HTTP API")]
    pub(crate) rules: Option<PathBuf>,

    /// Formats of the rate limit headers, separated by commas
    #[arg(
        long,
        env = "QUORATE_GATEWAY_HEADERS",
        value_name = "FORMATS",
        value_delimiter = ',',
        ignore_case = true,
        default_value = "x-ratelimit",
        help_heading = "Forward auth and HTTP API"
    )]
    headers: Vec<Headers>,

    #[command(flatten, next_help_heading = "Traces")]
    pub(crate) traces: traces::Settings,

    #[command(flatten, next_help_heading = "Process")]
    pub(crate) logging: Logging,

    /// Threads that serve calls [default: half of the CPUs]
    #[arg(long, env = "QUORATE_GATEWAY_THREADS", value_name = "COUNT", help_heading = "Process")]
    threads: Option<NonZero<u8>>,

    /// Time to keep accepting calls after SIGTERM, while the health check fails
    #[arg(long, env = "QUORATE_GATEWAY_SHUTDOWN_DELAY", value_name = "DURATION", default_value = "0s")]
    #[arg(value_parser = values::duration, help_heading = "Process")]
    pub(crate) shutdown_delay: Duration,

    /// Time that calls in flight then get to finish
    #[arg(long, env = "QUORATE_GATEWAY_SHUTDOWN_TIMEOUT", value_name = "DURATION", default_value = "10s")]
    #[arg(value_parser = values::duration, help_heading = "Process")]
    pub(crate) shutdown_timeout: Duration,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Headers {
    XRatelimit,
    XRatelimitEpoch,
    Draft6,
    Draft8,
    Draft9,
    Draft10,
    None,
}

impl Settings {
    /// Returns the number of threads that serve calls. Fewer threads make larger batches, and wake each other less.
    pub(crate) fn threads(&self) -> usize {
        let half = || std::thread::available_parallelism().map_or(1, |cpus| cpus.get().div_ceil(2));
        self.threads.map_or_else(half, |threads| threads.get().into())
    }

    /// Returns the formats of the rate limit headers.
    pub(crate) fn dialects(&self) -> Vec<Dialect> {
        let dialect = |headers: &Headers| match headers {
            Headers::XRatelimit => Some(Dialect::XRateLimit),
            Headers::XRatelimitEpoch => Some(Dialect::XRateLimitEpoch),
            Headers::Draft6 => Some(Dialect::Draft6),
            Headers::Draft8 => Some(Dialect::Draft8),
            Headers::Draft9 => Some(Dialect::Draft9),
            Headers::Draft10 => Some(Dialect::Draft10),
            Headers::None => None,
        };
        self.headers.iter().filter_map(dialect).collect()
    }
}
