//! A rule's key, assembled from the client crate's identities. They escape and bound the text of callers.
//! Only a header that the proxy sets may be a key without escaping.

use http::HeaderName;
use quorate_client::identity::{ApiKey, ClientIp, Everyone, FromExtension, Header, Identify, IdentityError, Parts};

/// The reading of a request under which a rule has matched. A key finds it among the request's extensions.
#[derive(Clone)]
pub(super) struct Matched {
    pub(super) host: String,
    pub(super) method: String,
    pub(super) path: String,
}

/// An identity of any type.
pub(super) struct Key(Box<dyn Identify>);

#[derive(Debug, thiserror::Error)]
pub(super) enum BadKey {
    #[error(
        "{0:?} is not a key; use address, header:NAME, api-key:NAME, bearer, host, path, method or everyone, a list \
         of them, or plain-header:NAME"
    )]
    Unknown(String),
    #[error(
        "callers could choose any key by sending {0:?}; make the proxy overwrite that header, and list it in trusted_headers"
    )]
    Untrusted(String),
    #[error("plain-header must be the rule's whole `key`; in a list or as a fallback, use header:NAME")]
    NotWhole,
    #[error(transparent)]
    Header(#[from] IdentityError),
}

impl Key {
    /// Parses one part of a key. `address` finds the client's address.
    pub(super) fn parse(text: &str, address: &ClientIp) -> Result<Key, BadKey> {
        Ok(match text.split_once(':').map_or((text, None), |(kind, name)| (kind, Some(name.trim()))) {
            ("address", None) => Key::new(address.clone()),
            ("header", Some(name)) => Key::new(Header::new(name)?),
            ("plain-header", Some(_)) => return Err(BadKey::NotWhole),
            ("api-key", Some(name)) => Key::new(ApiKey::header(name)?),
            ("bearer", None) => Key::new(ApiKey::bearer()),
            ("host", None) => Key::of_match(|matched| &matched.host),
            ("path", None) => Key::of_match(|matched| &matched.path),
            ("method", None) => Key::of_match(|matched| &matched.method),
            ("everyone", None) => Key::new(Everyone),
            _ => return Err(BadKey::Unknown(text.to_owned())),
        })
    }

    /// Like [`parse`](Self::parse), for a key to which nothing is added. It may be the plain value of a `trusted` header.
    pub(super) fn parse_whole(text: &str, address: &ClientIp, trusted: &[HeaderName]) -> Result<Key, BadKey> {
        let Some(name) = text.strip_prefix("plain-header:").map(str::trim) else { return Key::parse(text, address) };
        let escaped = Header::new(name)?;
        match trusted.iter().find(|header| **header == name) {
            Some(name) => Ok(Key::new(PlainHeader { name: name.clone(), escaped })),
            None => Err(BadKey::Untrusted(name.to_owned())),
        }
    }

    pub(super) fn new(identity: impl Identify) -> Key {
        Key(Box::new(identity))
    }

    fn of_match(part: fn(&Matched) -> &String) -> Key {
        Key::new(FromExtension::new(move |matched: &Matched| Some(part(matched).clone())))
    }

    /// Joins parts into one key, as a tuple of identities does. Returns `None` if there are none.
    pub(super) fn join(parts: Vec<Key>) -> Option<Key> {
        parts.into_iter().reduce(|left, right| Key::new((left, right)))
    }
}

impl Identify for Key {
    fn identify(&self, request: &Parts) -> Option<String> {
        self.0.identify(request)
    }

    fn is_ambiguous(&self, request: &Parts) -> bool {
        self.0.is_ambiguous(request)
    }
}

/// A header's value as it is. It is missing or ambiguous whenever the `escaped` one is.
struct PlainHeader {
    name: HeaderName,
    escaped: Header,
}

impl Identify for PlainHeader {
    fn identify(&self, request: &Parts) -> Option<String> {
        self.escaped.identify(request)?;
        String::from_utf8(request.headers.get(&self.name)?.as_bytes().trim_ascii().to_vec()).ok()
    }

    fn is_ambiguous(&self, request: &Parts) -> bool {
        self.escaped.is_ambiguous(request)
    }
}
