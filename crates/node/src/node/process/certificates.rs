//! Keeps a running node's certificates current: it reloads them when their files change, and on SIGHUP.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use quorate_client::task;
use quorate_tls::{Tls, format_time};
use tokio::signal::unix::Signal;

use crate::tls::NodeTls;

/// Logs the state of the certificates, and starts the tasks that reload them.
pub(super) fn start_reloading(tls: &NodeTls, hangups: Signal) {
    if let Some(certificates) = tls.certificates() {
        log_state(tls);
        task::spawn(certificates.clone().watch());
    }
    task::spawn(reload_on_hangup(tls.certificates().cloned(), hangups));
}

/// Logs a warning if every user may read the private key at `key`.
pub(super) fn warn_of_exposed_key(key: &Path) {
    if key.metadata().is_ok_and(|file| file.permissions().mode() & 0o004 != 0) {
        tracing::warn!(?key, "every user may read this node's private key; restrict it with `chmod o-r`");
    }
}

fn log_state(tls: &NodeTls) {
    let Some(reading) = tls.reading() else { return };
    let expires = format_time(reading.certificate_expiry);
    tracing::info!(expires, "TLS is enabled");
    if let Some(warning) = tls.validity_warning() {
        tracing::warn!("{warning}");
    }
    if !tls.is_auth_required() {
        tracing::warn!(
            "`auth` is optional, so callers without credentials have all rights; remove that setting once `quorate \
             cluster health` reports no such callers"
        );
    }
}

async fn reload_on_hangup(certificates: Option<Tls>, mut hangups: Signal) {
    while hangups.recv().await.is_some() {
        match &certificates {
            Some(certificates) => {
                certificates.refresh().await;
                match certificates.reload_error() {
                    Some(error) => tracing::warn!(%error, "received SIGHUP, but a TLS file is unusable"),
                    None => tracing::info!("received SIGHUP; the TLS files in use are current"),
                }
            }
            None => tracing::info!("received SIGHUP, but there are no TLS files to reload; settings need a restart"),
        }
    }
}
