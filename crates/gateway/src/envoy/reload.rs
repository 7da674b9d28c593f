//! Loads the configuration at the start, and again whenever the contents of its files change.
//!
//! Comparing contents notices every kind of change: a file edited in place, a replaced link, or a swapped ConfigMap. A
//! set with a mistake is refused as a whole, and the previous one stays. So is a directory without files.

use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;

use tokio::time::sleep;

use super::config::{self, ConfigError, Source};
use super::{Rls, Settings, caps};
use crate::metrics;

/// The result of reading the directory.
pub(super) type Snapshot = Result<Vec<Source>, ConfigError>;

pub(super) fn read(settings: &Settings) -> Snapshot {
    if is_absent(settings) {
        return Err(absence(settings));
    }
    config::read(&[settings.directory()], settings.runtime_ignoredotfiles)
}

pub(super) fn is_absent(settings: &Settings) -> bool {
    settings.directory().try_exists().is_ok_and(|exists| !exists)
}

/// Returns the error for a directory that does not exist.
fn absence(settings: &Settings) -> ConfigError {
    let advice = match corrected_setting(settings) {
        Some(setting) => format!("did you mean {setting}?"),
        None => {
            "correct RUNTIME_ROOT and RUNTIME_SUBDIRECTORY, or unset them if this gateway serves no Envoy".to_owned()
        }
    };
    ConfigError::of_path(&settings.directory(), format!("the directory does not exist; {advice}"))
}

/// Returns the setting that would select the YAML files in `RUNTIME_ROOT` itself, if there are any.
fn corrected_setting(settings: &Settings) -> Option<String> {
    let root = &settings.runtime_root;
    let is_yaml = |path: &Path| path.extension().is_some_and(|extension| extension == "yaml" || extension == "yml");
    fs::read_dir(root).ok()?.take(caps::CONFIG_ENTRIES).flatten().find(|entry| is_yaml(&entry.path()))?;
    let setting = match root.parent().filter(|_| root.file_name() == Some(settings.runtime_appdirectory.as_ref())) {
        Some(parent) if parent.as_os_str().is_empty() => "RUNTIME_ROOT=.".to_owned(),
        Some(parent) => format!("RUNTIME_ROOT={}", parent.display()),
        None => "RUNTIME_APPDIRECTORY=.".to_owned(),
    };
    let has_subdirectory = settings.runtime_subdirectory.as_ref().is_some_and(|name| !name.is_empty());
    Some(if has_subdirectory { format!("{setting} without RUNTIME_SUBDIRECTORY") } else { setting })
}

impl Rls {
    /// Loads `snapshot`, and puts it in force if it is valid.
    pub(super) fn install(&self, snapshot: &Snapshot) -> Result<(), ConfigError> {
        let (settings, stats) = (&self.0.settings, &self.0.stats);
        let loaded = snapshot.as_ref().map_err(Clone::clone).and_then(|sources| {
            if sources.is_empty() && !settings.uses_xds() && (settings.names_directory() || self.has_domains()) {
                return Err(ConfigError::of_path(&settings.directory(), config::NO_FILES));
            }
            // A file on which the YAML parser panics must not end all later reloads.
            catch_unwind(AssertUnwindSafe(|| config::load(sources, settings, stats))).unwrap_or_else(|_| {
                Err(ConfigError::of_path(&settings.directory(), "the YAML parser failed on a file"))
            })
        });
        let result = loaded.map(|(config, summary)| {
            if let Some(previous) = self.0.config.load().as_ref() {
                for domain in previous.domain_names().filter(|name| config.domain(name).is_none()) {
                    tracing::warn!(?domain, "the rules of a domain are gone, so its requests are no longer limited");
                }
            }
            self.0.config.store(Some(Arc::new(config)));
            summary.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
            tracing::info!("loaded the rate limit configuration: {summary}");
        });
        if result.is_ok() { &stats.config_load_success } else { &stats.config_load_error }.add(1);
        metrics::reload_failing("envoy", result.is_err());
        stats.prune();
        result
    }

    /// Reloads on every change after `seen`. Never returns.
    pub(super) async fn watch_files(&self, mut seen: Snapshot) {
        loop {
            sleep(caps::RELOAD_INTERVAL).await;
            let changed = self.blocking(|rls| read(&rls.0.settings)).await;
            if changed == seen {
                continue;
            }
            sleep(caps::SETTLE_INTERVAL).await;
            let settled = self.blocking(move |rls| {
                (read(&rls.0.settings) == changed).then(|| {
                    rls.install(&changed).unwrap_or_else(|error| log_refusal(&error));
                    changed
                })
            });
            seen = settled.await.unwrap_or(seen);
        }
    }

    /// Runs `work` on a thread that may block.
    pub(super) async fn blocking<T: Send + 'static>(&self, work: impl FnOnce(&Rls) -> T + Send + 'static) -> T {
        let rls = self.clone();
        #[expect(clippy::disallowed_methods, reason = "reading and parsing files must not delay calls")]
        match tokio::task::spawn_blocking(move || work(&rls)).await.map_err(tokio::task::JoinError::try_into_panic) {
            Ok(result) => result,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            // The runtime is shutting down.
            Err(Err(_)) => std::future::pending().await,
        }
    }
}

pub(super) fn log_refusal(error: &ConfigError) {
    error.problems().for_each(|problem| tracing::error!("{problem}"));
    tracing::error!("refused the rate limit configuration; the previous one, if any, stays in force");
}
