//! The setting for requests in which the identity finds no key.

/// The handling of a request for which the identity finds no key. If the policy is in shadow mode or disabled, the
/// request always passes.
///
/// A request with an [ambiguous](crate::identity::Identify::is_ambiguous) identity is rejected under every
/// setting. So is one whose key is the address, if the server does not provide that.
///
/// ```
/// use quorate_client::layer::MissingKey;
/// assert_eq!(MissingKey::default(), MissingKey::Reject);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum MissingKey {
    /// Skips the limit, so a caller can avoid it by omitting the key. Use this only if another limit covers such
    /// callers. For health probes, use [`RateLimitLayer::skip`](super::RateLimitLayer::skip).
    Skip,
    /// Rejects the request with 400 Bad Request; see
    /// [`RateLimitLayer::on_missing_key`](super::RateLimitLayer::on_missing_key).
    #[default]
    Reject,
    /// Charges all such requests to the shared key `%anonymous`, which no caller can forge.
    Anonymous,
}

impl MissingKey {
    /// The key that [`Anonymous`](Self::Anonymous) charges.
    pub const ANONYMOUS_KEY: &str = "%anonymous";
}
