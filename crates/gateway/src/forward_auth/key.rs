//! A rule's key, assembled from the client crate's identities. They escape and bound the text of callers.

use std::sync::Arc;

use quorate_client::identity::{ApiKey, ClientIp, Everyone, FromExtension, Header, Identify, IdentityError, Parts};

use super::target::Target;

/// An identity of any type.
pub(super) struct Key(Box<dyn Identify>);

#[derive(Debug, thiserror::Error)]
pub(super) enum BadKey {
    #[error(
        "{0:?} is not a key; use address, header:NAME, api-key:NAME, bearer, host, path, method or everyone, or a list \
         of them"
    )]
    Unknown(String),
    #[error(transparent)]
    Header(#[from] IdentityError),
}

impl Key {
    /// Parses one part of a key. `address` finds the client's address.
    pub(super) fn parse(text: &str, address: &ClientIp) -> Result<Key, BadKey> {
        Ok(match text.split_once(':').map_or((text, None), |(kind, name)| (kind, Some(name.trim()))) {
            ("address", None) => Key::new(address.clone()),
            ("header", Some(name)) => Key::new(Header::new(name)?),
            ("api-key", Some(name)) => Key::new(ApiKey::header(name)?),
            ("bearer", None) => Key::new(ApiKey::bearer()),
            ("host", None) => Key::of_target(|target| Some(target.host.clone())),
            ("path", None) => Key::of_target(|target| target.path.normalized.first().cloned()),
            ("method", None) => Key::of_target(|target| Some(target.method.clone())),
            ("everyone", None) => Key::new(Everyone),
            _ => return Err(BadKey::Unknown(text.to_owned())),
        })
    }

    pub(super) fn new(identity: impl Identify) -> Key {
        Key(Box::new(identity))
    }

    fn of_target(part: fn(&Target) -> Option<String>) -> Key {
        Key::new(FromExtension::new(move |target: &Arc<Target>| part(target)))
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
