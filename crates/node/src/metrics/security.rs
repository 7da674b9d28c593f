//! The metrics of TLS, of access control and of the denial log.

use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::{Registry, Unit};

use super::render::{Series, gauge};
use crate::tls::TlsReading;

/// The state of a node's TLS and access control at the time of a scrape.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct SecurityReading {
    /// `None` if the node has no certificates. It then exports no metrics of TLS or of access control.
    pub tls: Option<TlsReading>,
    /// The counts of insecure and refused calls.
    pub access: AccessCounts,
}

/// The numbers of insecure calls, refused calls and unlogged denials since the node started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct AccessCounts {
    /// Calls that were served without TLS while it was optional.
    pub plaintext: u64,
    /// Calls that were served without credentials while they were optional.
    pub anonymous: u64,
    /// Calls that were refused because their credentials were missing or invalid.
    pub unauthenticated: u64,
    /// Calls that were refused because of the caller's role.
    pub forbidden: u64,
    /// Runs of denials that the log has omitted.
    pub(crate) unlogged_denials: u64,
}

pub(super) fn register(registry: &mut Registry, SecurityReading { tls, access }: &SecurityReading) {
    registry.register(
        "denial_log_omissions",
        "Runs of denials whose start was not logged despite logging.denied_keys, because they were too frequent",
        ConstCounter::new(access.unlogged_denials),
    );
    let Some(tls) = tls else { return };
    registry.register_with_unit(
        "tls_certificate_expiry_timestamp",
        "Time at which the node's certificate expires, since the Unix epoch",
        Unit::Seconds,
        ConstGauge::new(tls.certificate_expiry),
    );
    registry.register_with_unit(
        "tls_ca_expiry_timestamp",
        "Time at which the CA of the node's certificate expires, since the Unix epoch",
        Unit::Seconds,
        ConstGauge::new(tls.ca_expiry),
    );
    registry.register(
        "tls_reload_failed",
        "1 while the certificate files are invalid and the previous ones stay in use, otherwise 0",
        gauge(tls.reload_error.is_some().into()),
    );
    registry.register(
        "tls_handshake_failures",
        "Inbound TLS handshakes that failed or timed out",
        ConstCounter::new(tls.handshake_failures),
    );
    registry.register(
        "plaintext_refusals",
        "Plaintext connections refused because TLS is required",
        ConstCounter::new(tls.plaintext_refusals),
    );
    let open = [("tls", tls.tls_connections), ("plaintext", tls.plaintext_connections)];
    registry.register("connections", "Open inbound connections, by transport", Series::by("transport", open, gauge));
    let insecure = [("plaintext", access.plaintext), ("anonymous", access.anonymous)];
    registry.register(
        "insecure_calls",
        "Calls that were served, but would be refused if TLS and authentication were required, by reason",
        Series::by("reason", insecure, ConstCounter::new),
    );
    let refused = [("unauthenticated", access.unauthenticated), ("forbidden", access.forbidden)];
    registry.register(
        "refused_calls",
        "Calls refused because of the caller's credentials or role, by reason",
        Series::by("reason", refused, ConstCounter::new),
    );
}
