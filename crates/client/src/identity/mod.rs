//! Extractors that derive a rate limit key from an HTTP request.
//!
//! An identity determines whose limit a request is charged to. It is **not authentication** and grants no access. If
//! callers are authenticated, run authentication first and take the identity from its result with [`FromExtension`].
//!
//! # Which identities an attacker can choose
//!
//! A caller that can choose its key is effectively unlimited: it can use a fresh limit for each request, or exhaust the
//! limits of others.
//!
//! | identity | whether an attacker can choose it |
//! |---|---|
//! | [`ClientIp::peer`] | no: it is the peer address of the connection. Behind a proxy, that is the proxy's address |
//! | [`ClientIp::trusted`] | no, if the listed networks contain only proxies that append to the header. A caller with many addresses has many keys, so IPv6 addresses are truncated to a prefix |
//! | [`FromExtension`] | depends on the layer that inserts the extension: no, if that layer authenticates |
//! | [`SignedHeader`] | no: signing requires the secret. Anyone who sees a signed value can replay it until it expires |
//! | [`ApiKey`] | **yes**, unless keys are validated before the limit and callers cannot obtain new ones at will: a made-up key is a new identity, and so is a renewed token |
//! | [`Header`] | **yes**, unless a proxy in front overwrites the header on every request |
//! | closures | depends on what they read: the attacker controls the path, the query and the body |
//!
//! If the service authenticates callers, put the per-user limit after authentication. Authentication has a cost too, so
//! put a per-address limit before it.
//!
//! # Keys
//!
//! A key is at most 1024 bytes. A longer one is replaced by its hash and limited like any other. A part of a key in
//! braces selects the shard, so the extractors escape `{`, `}` and `%` in request data as `%7B`, `%7D` and `%25`:
//! callers cannot choose their shard. [`Identify::tagged`] wraps a part in braces, and a tuple joins parts so that
//! different parts never give the same key. A key returned by a closure is not escaped.
//!
//! This crate's reserved markers start with an unescaped `%`, so callers cannot forge them:
//!
//! - `%or:` precedes the keys of a [fallback identity](Identify::or_else).
//! - `%and:` separates parts inside one pair of braces.
//! - `%anonymous` is shared by [all requests without a key](crate::layer::MissingKey::Anonymous).
//! - `%sha256:` precedes a hash.
//!
//! ```
//! use quorate_client::identity::{ClientIp, Header, Identify, Parts};
//!
//! # fn main() -> Result<(), quorate_client::identity::IdentityError> {
//! let by_user = Header::new("x-user")?.or_else(ClientIp::trusted(["10.0.0.0/8"])?);
//! let by_tenant_and_method = (
//!     Header::new("x-tenant")?.tagged(),
//!     |request: &Parts| Some(request.method.to_string()),
//! );
//! let request = http::Request::get("/").header("x-tenant", "acme").header("x-user", "7").body(()).unwrap();
//! let (parts, ()) = request.into_parts();
//! assert_eq!(by_user.identify(&parts).as_deref(), Some("7"));
//! assert_eq!(by_tenant_and_method.identify(&parts).as_deref(), Some("{acme}|GET"));
//! # Ok(()) }
//! ```

mod client_ip;
mod combine;
#[doc(hidden)]
pub mod envoy;
mod forwarded;
mod headers;
mod peer;
mod signed;
mod text;

use std::borrow::Cow;

pub use client_ip::ClientIp;
#[doc(hidden)]
pub use client_ip::is_private;
pub use combine::{Normalized, OrElse, Tagged};
pub use headers::{ApiKey, FromExtension, Header};
/// A request without its body. Keys and costs are derived from it.
pub use http::request::Parts;
pub(crate) use peer::NO_PEER_ADVICE;
pub use peer::Peer;
pub use signed::{SignedHeader, SigningKeys};
pub use text::bound_key;

/// Derives a key from a request. Implemented by closures, the extractors in this module, and their combinations.
///
/// ```
/// use quorate_client::identity::{Identify, Parts};
///
/// /// One key per requested host.
/// struct Host;
///
/// impl Identify for Host {
///     fn identify(&self, request: &Parts) -> Option<String> {
///         Some(request.uri.host()?.to_ascii_lowercase())
///     }
/// }
/// # let (parts, ()) = http::Request::get("http://A.example/").body(()).unwrap().into_parts();
/// assert_eq!(Host.identify(&parts).as_deref(), Some("a.example"));
/// ```
pub trait Identify: Send + Sync + 'static {
    /// Returns the key to charge the request to, or `None` if the request has none. An empty key counts as `None`.
    fn identify(&self, request: &Parts) -> Option<String>;

    /// Returns whether the request has no key because its identity is present but unusable. An example is a repeated
    /// header, of which authentication may have accepted one value. Such a request is never charged to another key: no
    /// [fallback](Self::or_else) applies, and the layer rejects it regardless of its
    /// [`MissingKey`](crate::layer::MissingKey) setting.
    fn is_ambiguous(&self, _: &Parts) -> bool {
        false
    }

    /// Falls back to `other` for requests in which this identity finds no key. The fallback's keys start with `%or:`;
    /// see [`OrElse`].
    fn or_else<I: Identify>(self, other: I) -> OrElse<Self, I>
    where
        Self: Sized,
    {
        OrElse::new(self, other)
    }

    /// Wraps the key in braces, which makes it the part that selects the shard. Limits whose keys share this tag are
    /// checked in one command. In a tuple, tag only one element, and do not nest that tuple in another.
    fn tagged(self) -> Tagged<Self>
    where
        Self: Sized,
    {
        Tagged::new(self)
    }

    /// Converts the key to lowercase and trims its surrounding whitespace, so that the spellings of one account name
    /// share a limit. Apply it directly to an extractor, before combining that with others.
    fn normalized(self) -> Normalized<Self>
    where
        Self: Sized,
    {
        Normalized::new(self)
    }

    /// Describes, for the service's log, a misconfiguration that keeps this identity from finding a key, such as a
    /// missing extension.
    #[doc(hidden)]
    fn lacks(&self, _: &Parts) -> Option<Cow<'static, str>> {
        None
    }

    /// Returns the number of identities in this chain of fallbacks.
    #[doc(hidden)]
    fn alternatives(&self) -> usize {
        1
    }
}

impl<F> Identify for F
where
    F: Fn(&Parts) -> Option<String> + Send + Sync + 'static,
{
    fn identify(&self, request: &Parts) -> Option<String> {
        self(request)
    }
}

/// A single key for all requests, which limits the service as a whole.
///
/// ```
/// use quorate_client::identity::{Everyone, Identify};
/// # let (parts, ()) = http::Request::get("/").body(()).unwrap().into_parts();
/// assert_eq!(Everyone.identify(&parts).as_deref(), Some("everyone"));
/// ```
#[derive(Clone, Copy, Debug)]
pub struct Everyone;

impl Identify for Everyone {
    fn identify(&self, _: &Parts) -> Option<String> {
        Some("everyone".to_owned())
    }
}

/// An invalid identity configuration, such as a bad header name, network or secret. The message says how to fix it.
///
/// ```
/// use quorate_client::identity::ClientIp;
/// let error = ClientIp::trusted(["10.0.0.0/33"]).unwrap_err();
/// assert!(error.to_string().contains("10.0.0.0/33"));
/// ```
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct IdentityError(Cow<'static, str>);

impl IdentityError {
    fn new(text: impl Into<Cow<'static, str>>) -> Self {
        IdentityError(text.into())
    }
}
