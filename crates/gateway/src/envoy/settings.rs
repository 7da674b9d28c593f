//! The settings of the rate limit service. Their variables are those of envoyproxy/ratelimit.

use std::path::PathBuf;

use clap::{Args, FromArgMatches as _};
use http::header::{HeaderName, InvalidHeaderName};
use quorate_core::text::word;

/// The settings of Envoy's rate limit service.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Envoy rate limit service", about = None, long_about = None)]
#[group(id = "envoy")]
#[non_exhaustive]
pub struct Settings {
    /// Read the YAML files under ROOT/SUBDIRECTORY/APPDIRECTORY
    #[arg(long, env = "RUNTIME_ROOT", value_name = "ROOT", default_value = "/srv/runtime_data/current")]
    pub runtime_root: PathBuf,
    /// See --runtime-root
    #[arg(long, env = "RUNTIME_SUBDIRECTORY", value_name = "SUBDIRECTORY")]
    pub runtime_subdirectory: Option<String>,
    /// See --runtime-root
    #[arg(long, env = "RUNTIME_APPDIRECTORY", value_name = "APPDIRECTORY", default_value = "config")]
    pub runtime_appdirectory: String,
    /// Skip files and directories whose names start with a dot
    #[arg(long, env = "RUNTIME_IGNOREDOTFILES", value_parser = boolean)]
    pub runtime_ignoredotfiles: bool,
    /// Let several files add rules to one domain
    #[arg(long, env = "MERGE_DOMAIN_CONFIG", value_parser = boolean)]
    pub merge_domain_config: bool,
    /// Start even if the files have mistakes, and answer errors until they are corrected
    #[arg(long, env = "FORCE_START_WITHOUT_INITIAL_CONFIG", value_parser = boolean)]
    pub force_start_without_initial_config: bool,
    /// Fail the health check while no domain is loaded
    #[arg(long, env = "HEALTHY_WITH_AT_LEAST_ONE_CONFIG_LOADED", value_parser = boolean)]
    pub healthy_with_at_least_one_config_loaded: bool,

    /// Count, but admit every request
    #[arg(long, env = "SHADOW_MODE", value_parser = boolean)]
    pub shadow_mode: bool,
    /// Deny a request only if all its descriptors are over their limits
    #[arg(long, env = "QUOTA_MODE", value_parser = boolean)]
    pub quota_mode: bool,
    /// Count the unit "month" in UTC calendar months instead of 30 days
    #[arg(long, env = "USE_CALENDAR_MONTH_RATE_LIMIT", value_parser = boolean)]
    pub use_calendar_month_rate_limit: bool,
    /// Start every key with this text, to separate installations that share a cluster
    #[arg(long, env = "CACHE_KEY_PREFIX", value_name = "TEXT")]
    pub cache_key_prefix: Option<String>,

    /// Keep keys of up to 1,024 bytes whole, instead of 256; the counters of keys between these lengths start anew
    #[arg(long, env = "QUORATE_GATEWAY_LONG_KEYS", value_parser = boolean)]
    pub(super) long_keys: bool,
    /// For rules without past_use: true if Envoy's costs report past use, false if those of named policies are prices
    #[arg(long, env = "QUORATE_GATEWAY_PAST_USE", value_name = "BOOL", value_parser = boolean)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(super) past_use: Option<bool>,
    /// Also hash the values of the entries with these keys, as hash_value does in a rule; their counters start anew
    #[arg(long, env = "QUORATE_GATEWAY_HASH_VALUES", value_name = "KEYS", value_delimiter = ',')]
    pub(super) hash_values: Vec<String>,
    /// Add Retry-After to every denial, or to none [default: if a rule that names a policy denies]
    #[arg(long, env = "QUORATE_GATEWAY_RETRY_AFTER", value_name = "BOOL", value_parser = boolean)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub retry_after: Option<bool>,
    /// Return the request and the metadata of its rules as dynamic metadata
    #[arg(long, env = "RESPONSE_DYNAMIC_METADATA", value_parser = boolean)]
    pub response_dynamic_metadata: bool,
    /// Add three headers about the tightest limit to the proxy's response
    #[arg(long, env = "LIMIT_RESPONSE_HEADERS_ENABLED", value_parser = boolean)]
    pub limit_response_headers_enabled: bool,
    /// The response header with the limit
    #[arg(long, env = "LIMIT_LIMIT_HEADER", value_name = "NAME", value_parser = header, default_value = LIMIT)]
    pub limit_limit_header: String,
    /// The response header with the remaining units
    #[arg(long, env = "LIMIT_REMAINING_HEADER", value_name = "NAME", value_parser = header, default_value = REMAINING)]
    pub limit_remaining_header: String,
    /// The response header with the seconds until the reset
    #[arg(long, env = "LIMIT_RESET_HEADER", value_name = "NAME", value_parser = header, default_value = RESET)]
    pub limit_reset_header: String,
    /// Add three headers about the tightest limit to the request for the backend
    #[arg(long, env = "LIMIT_REQUEST_HEADERS_ENABLED", value_parser = boolean)]
    pub limit_request_headers_enabled: bool,
    /// The request header with the limit
    #[arg(long, env = "LIMIT_REQUEST_LIMIT_HEADER", value_name = "NAME", value_parser = header, default_value = LIMIT)]
    pub limit_request_limit_header: String,
    /// The request header with the remaining units
    #[arg(long, env = "LIMIT_REQUEST_REMAINING_HEADER", value_name = "NAME", value_parser = header)]
    #[arg(default_value = REMAINING)]
    pub limit_request_remaining_header: String,
    /// The request header with the seconds until the reset
    #[arg(long, env = "LIMIT_REQUEST_RESET_HEADER", value_name = "NAME", value_parser = header, default_value = RESET)]
    pub limit_request_reset_header: String,

    /// Count hits above this fraction of a limit as near_limit
    #[arg(long, env = "NEAR_LIMIT_RATIO", value_name = "RATIO", value_parser = ratio, default_value = "0.8")]
    pub near_limit_ratio: f32,
    /// Report ratelimit_service_response_time_seconds in milliseconds
    #[arg(long, env = "PROMETHEUS_RESPONSE_TIME_AS_MILLISECONDS", value_parser = boolean)]
    pub prometheus_response_time_as_milliseconds: bool,

    // Accepted without effect: both kinds of change that it chooses between cause a reload.
    #[arg(long, env = "RUNTIME_WATCH_ROOT", value_parser = boolean, hide = true)]
    runtime_watch_root: bool,

    /// The listeners on which anyone can call the service, and the ways to close them.
    #[arg(skip)]
    pub(crate) open_listener: Option<&'static str>,

    #[command(flatten)]
    pub(super) xds: super::xds::Settings,
}

const LIMIT: &str = "RateLimit-Limit";
const REMAINING: &str = "RateLimit-Remaining";
const RESET: &str = "RateLimit-Reset";

impl Settings {
    /// Returns whether the values of all entries with this `key` are hashed, unless their rule says otherwise.
    pub(super) fn hashes(&self, key: &str) -> bool {
        self.hash_values.iter().any(|listed| listed.trim() == key)
    }

    /// Returns whether the settings name a directory, which must then have files.
    pub(crate) fn names_directory(&self) -> bool {
        self.directory() != Settings::default().directory()
    }

    /// Returns the directory of the YAML files.
    pub fn directory(&self) -> PathBuf {
        let below = [self.runtime_subdirectory.as_deref().unwrap_or_default(), &self.runtime_appdirectory];
        // A leading slash would make `join` drop the root.
        below.iter().fold(self.runtime_root.clone(), |path, part| path.join(part.trim_start_matches('/')))
    }
}

impl Default for Settings {
    /// Returns the defaults, whatever the environment says.
    fn default() -> Self {
        let command = Self::augment_args(clap::Command::new("defaults")).mut_args(|arg| arg.env(None));
        Self::from_arg_matches(&command.get_matches_from(["defaults"])).expect("every setting has a default")
    }
}

#[derive(Debug, thiserror::Error)]
enum Invalid {
    #[error("use true or false")]
    Boolean,
    #[error("use a number from 0 to 1")]
    Ratio,
}

fn boolean(text: &str) -> Result<bool, Invalid> {
    word::parse_bool(text).ok_or(Invalid::Boolean)
}

fn ratio(text: &str) -> Result<f32, Invalid> {
    text.trim().parse().ok().filter(|ratio| (0.0..=1.0).contains(ratio)).ok_or(Invalid::Ratio)
}

/// Validates a header's name, and keeps its case.
fn header(text: &str) -> Result<String, InvalidHeaderName> {
    HeaderName::try_from(text).map(|_| text.to_owned())
}
