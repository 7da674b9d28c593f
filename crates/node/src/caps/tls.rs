//! Limits of TLS handshakes, and the intervals at which open connections are verified again.

use std::time::Duration;

/// Maximum number of concurrent TLS handshakes. One more evicts the oldest handshake of the address that has the most.
pub const TLS_HANDSHAKES: usize = 1024;
/// Maximum number of bytes that a caller may send in a TLS handshake, including its certificate chain.
pub const TLS_HANDSHAKE_BYTES: u64 = 32 << 10;
/// Time for which a connection is drained after a failed handshake. Closing it at once could discard the alert.
pub(crate) const TLS_ALERT_GRACE: Duration = Duration::from_millis(250);
/// Minimum interval between log lines about failed handshakes.
pub(crate) const TLS_FAILURE_LOG_INTERVAL: Duration = Duration::from_secs(5);
/// Interval at which an open connection checks whether its peer's certificate has expired or the CA bundle has changed.
pub(crate) const CERTIFICATE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which an open connection's chain is verified in any case, because an intermediate may have expired.
pub(crate) const CERTIFICATE_VERIFY_INTERVAL: Duration = Duration::from_secs(300);
/// Time that the calls in flight have to finish once the node has decided to end their connection.
pub(crate) const CONNECTION_END_GRACE: Duration = Duration::from_secs(1);
/// Lifetime of a plaintext connection to a node that requires TLS. It serves only to deliver the refusal.
pub(crate) const REFUSED_CONNECTION_LIFETIME: Duration = Duration::from_secs(2);
/// Maximum number of trusted CAs that a node lists in its status.
pub(crate) const LISTED_CAS: usize = 16;
