//! Identities read directly from a request's headers or extensions.

use std::borrow::Cow;
use std::fmt;
use std::marker::PhantomData;

use http::HeaderMap;
use http::header::{AUTHORIZATION, HeaderName};

use super::text::{digest, key_from_header, key_from_text};
use super::{Identify, IdentityError, Parts};

/// Parses a header name.
pub(super) fn header_name(name: &str) -> Result<HeaderName, IdentityError> {
    HeaderName::from_bytes(name.as_bytes())
        .map_err(|_| IdentityError::new(format!("{name:?} is not a valid header name; use letters, digits and dashes")))
}

/// Returns the value of a header that occurs exactly once and is UTF-8. A repeated header gives `None`, because it is
/// unclear which value counts.
pub(super) fn single_value<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Option<&'a str> {
    let mut values = headers.get_all(name).iter();
    let value = values.next()?;
    match values.next() {
        None => std::str::from_utf8(value.as_bytes()).ok(),
        Some(_) => None,
    }
}

/// Returns whether the header is present but [`single_value`] rejects it.
pub(super) fn is_ambiguous(headers: &HeaderMap, name: &HeaderName) -> bool {
    headers.contains_key(name) && single_value(headers, name).is_none()
}

/// The value of a header. The caller controls it, unless a proxy in front of the service overwrites it on every
/// request.
///
/// The header must occur exactly once, be UTF-8 and not be empty. A request that repeats it is
/// [ambiguous](Identify::is_ambiguous).
///
/// ```
/// use quorate_client::identity::{Header, Identify};
/// # fn main() -> Result<(), quorate_client::identity::IdentityError> {
/// let (request, ()) = http::Request::get("/").header("x-user", "alice").body(()).unwrap().into_parts();
/// assert_eq!(Header::new("x-user")?.identify(&request).as_deref(), Some("alice"));
/// assert_eq!(Header::new("x-tenant")?.identify(&request), None);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Header(HeaderName);

impl Header {
    /// Uses the header called `name`, which is case-insensitive.
    ///
    /// # Errors
    /// Fails if `name` is not a valid header name.
    pub fn new(name: &str) -> Result<Header, IdentityError> {
        header_name(name).map(Header)
    }
}

impl Identify for Header {
    fn identify(&self, request: &Parts) -> Option<String> {
        key_from_header(single_value(&request.headers, &self.0)?)
    }

    fn is_ambiguous(&self, request: &Parts) -> bool {
        is_ambiguous(&request.headers, &self.0)
    }
}

/// An API key. It is hashed unless [`raw`](Self::raw) is set, so that logs and lists of hot keys do not reveal it.
///
/// The key is not validated. Unless an earlier layer validates it, every made-up key gets a limit of its own.
///
/// ```
/// use quorate_client::identity::{ApiKey, Identify};
/// let (request, ()) = http::Request::get("/").header("authorization", "Bearer s3cret").body(()).unwrap().into_parts();
/// assert_eq!(ApiKey::bearer().identify(&request).map(|key| key.len()), Some(32));
/// assert_eq!(ApiKey::bearer().raw().identify(&request).as_deref(), Some("s3cret"));
/// ```
#[derive(Clone, Debug)]
pub struct ApiKey {
    header: HeaderName,
    bearer: bool,
    raw: bool,
}

impl ApiKey {
    /// Uses the whole value of a header such as `x-api-key`.
    ///
    /// # Errors
    /// Fails if `name` is not a valid header name.
    pub fn header(name: &str) -> Result<ApiKey, IdentityError> {
        Ok(ApiKey { header: header_name(name)?, bearer: false, raw: false })
    }

    /// Uses the bearer token in `Authorization`. Each token has its own limit, so use this only if callers cannot
    /// obtain new tokens at will.
    ///
    /// For renewable tokens (OAuth, JWT, sessions), use the authenticated subject instead: see [`FromExtension`].
    ///
    /// ```
    /// use quorate_client::identity::{ApiKey, Identify};
    /// let key = |token: &str| {
    ///     let request = http::Request::get("/").header("authorization", format!("Bearer {token}")).body(()).unwrap();
    ///     ApiKey::bearer().identify(&request.into_parts().0)
    /// };
    /// assert_ne!(key("alice's first token"), key("alice's second token"));
    /// ```
    pub fn bearer() -> ApiKey {
        ApiKey { header: AUTHORIZATION, bearer: true, raw: false }
    }

    /// Uses the API key itself instead of its hash. This makes it easier to look up with `quorate peek`, but exposes it
    /// wherever keys are shown.
    #[must_use]
    pub fn raw(mut self) -> ApiKey {
        self.raw = true;
        self
    }
}

impl Identify for ApiKey {
    fn identify(&self, request: &Parts) -> Option<String> {
        let mut value = single_value(&request.headers, &self.header)?.trim();
        if self.bearer {
            let (scheme, token) = value.split_once([' ', '\t'])?;
            value = scheme.eq_ignore_ascii_case("bearer").then_some(token.trim())?;
        }
        if self.raw { key_from_header(value) } else { (!value.is_empty()).then(|| digest(value.as_bytes())) }
    }

    fn is_ambiguous(&self, request: &Parts) -> bool {
        is_ambiguous(&request.headers, &self.header)
    }
}

/// An identity taken from a request extension that an earlier layer inserted, such as the authenticated user.
///
/// ```
/// use quorate_client::identity::{FromExtension, Identify};
///
/// #[derive(Clone)]
/// struct User { id: u64 }
///
/// let by_user = FromExtension::new(|user: &User| Some(user.id.to_string()));
/// let (request, ()) = http::Request::get("/").extension(User { id: 7 }).body(()).unwrap().into_parts();
/// assert_eq!(by_user.identify(&request).as_deref(), Some("7"));
/// ```
pub struct FromExtension<T, F> {
    key: F,
    of: PhantomData<fn(&T)>,
}

impl<T, F> FromExtension<T, F>
where
    T: Send + Sync + 'static,
    F: Fn(&T) -> Option<String> + Send + Sync + 'static,
{
    /// Derives the key by calling `key` on the extension of type `T`. A request without that extension has no key.
    pub fn new(key: F) -> Self {
        FromExtension { key, of: PhantomData }
    }
}

impl<T, F> Identify for FromExtension<T, F>
where
    T: Send + Sync + 'static,
    F: Fn(&T) -> Option<String> + Send + Sync + 'static,
{
    fn identify(&self, request: &Parts) -> Option<String> {
        key_from_text(&(self.key)(request.extensions.get::<T>()?)?)
    }

    fn lacks(&self, request: &Parts) -> Option<Cow<'static, str>> {
        let missing = || {
            let of = std::any::type_name::<T>();
            format!(
                "it has no extension of type {of}: put the layer that inserts it outside this one, and check that the types match"
            )
        };
        request.extensions.get::<T>().is_none().then(|| missing().into())
    }
}

impl<T, F: Clone> Clone for FromExtension<T, F> {
    fn clone(&self) -> Self {
        FromExtension { key: self.key.clone(), of: PhantomData }
    }
}

impl<T, F> fmt::Debug for FromExtension<T, F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FromExtension").field("of", &std::any::type_name::<T>()).finish_non_exhaustive()
    }
}
