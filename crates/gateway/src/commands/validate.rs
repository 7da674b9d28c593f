//! `quorate-gateway validate`: checks files as the gateway would at its start.

use std::path::{Path, PathBuf};

use quorate_core::text::escape;

use super::{note, print, review_environment};
use crate::error::Error;
use crate::settings::Settings;
use crate::{envoy, forward_auth, listen, reload};

/// Checks `paths` or, if there are none, the settings and every file that they name.
pub(super) async fn run(settings: &Settings, paths: &[PathBuf]) -> Result<(), Error> {
    let is_rules = |path: &PathBuf| path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("toml"));
    let (mut rules, yaml): (Vec<_>, Vec<_>) = paths.iter().cloned().partition(is_rules);
    let mut results = Vec::new();
    if paths.is_empty() {
        rules.extend(settings.rules.clone());
        results.push(review_environment());
        results.push(settings.cluster.trust().and_then(|trust| settings.cluster.clients(trust)).map(drop));
        results.push(listen::acceptors(&settings.listeners).await.map(drop));
    }
    // A gateway that only does forward auth has no directory for Envoy.
    if !yaml.is_empty() || (paths.is_empty() && (rules.is_empty() || settings.envoy.directory().exists())) {
        results.push(check_envoy(&settings.envoy, &yaml));
    }
    for path in &rules {
        results.push(check_rules(path).await);
    }
    let errors: Vec<_> = results.into_iter().filter_map(Result::err).collect();
    if errors.is_empty() { Ok(()) } else { Err(Error::Several(errors)) }
}

fn check_envoy(settings: &envoy::Settings, paths: &[PathBuf]) -> Result<(), Error> {
    let summary = envoy::validate(settings, paths)?;
    summary.warnings.iter().for_each(|warning| note(&format!("warning: {warning}")));
    print(format!("valid: {summary}\n").as_bytes())
}

async fn check_rules(path: &Path) -> Result<(), Error> {
    let count = forward_auth::parse(&reload::read_all(&[path.to_owned()]).await?[0], path)?.len();
    let rules = if count == 1 { "rule" } else { "rules" };
    print(format!("valid: {count} forward auth {rules} in {}\n", escape::line(&path.to_string_lossy())).as_bytes())
}
