//! Overrides: other numbers for one key of one policy.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quorate_core::{Anchor, Override, Rate};
use quorate_proto::{convert, rpc, v1};

use super::plans::Page;
use crate::admin::Admin;
use crate::admin::call::Idempotency;
use crate::admin::policies::malformed;
use crate::caps;
use crate::error::{Error, ErrorKind};
use crate::time::to_micros;

/// An override to set. Numbers that it leaves out follow the policy.
///
/// ```no_run
/// # async fn f(admin: quorate_client::admin::Admin) -> Result<(), quorate_client::Error> {
/// use std::time::Duration;
/// use quorate_client::admin::NewOverride;
/// let today = NewOverride::new("api", "acme").limit(10_000).lasting(Duration::from_secs(24 * 3_600));
/// admin.override_set(today.reason("product launch")).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[must_use = "an override does nothing until it is set"]
pub struct NewOverride {
    /// The name of the policy.
    pub policy: String,
    /// The key, its numbers and the reason.
    pub value: Override,
    /// How long the override lasts, by the cluster's clock. If set, it replaces `value.until`.
    pub lifetime: Option<Duration>,
}

impl NewOverride {
    /// Creates an override that has no numbers yet, and lasts until it is removed.
    pub fn new(policy: impl Into<String>, key: impl Into<String>) -> Self {
        NewOverride::of(policy, Override::new(key))
    }

    /// Creates the request for a complete override, such as one from a policy file.
    pub fn of(policy: impl Into<String>, value: Override) -> Self {
        NewOverride { policy: policy.into(), value, lifetime: None }
    }

    /// Sets the `limit` of a window or a concurrency limit. With 0, the key is denied everything.
    pub fn limit(mut self, units: u64) -> Self {
        self.value.limit = Some(units);
        self
    }

    /// Sets the length of the window.
    pub fn window(mut self, window: Duration) -> Self {
        self.value.window = Some(to_micros(window));
        self
    }

    /// Sets the start of one window of a calendar policy.
    pub fn anchor(mut self, anchor: Anchor) -> Self {
        self.value.anchor = Some(anchor);
        self
    }

    /// Sets the `capacity` of a token bucket.
    pub fn capacity(mut self, units: u64) -> Self {
        self.value.capacity = Some(units);
        self
    }

    /// Sets the `refill` of a token bucket.
    pub fn refill(mut self, refill: Rate) -> Self {
        self.value.refill = Some(refill);
        self
    }

    /// Sets the `queue` of a leaky bucket.
    pub fn queue(mut self, units: u64) -> Self {
        self.value.queue = Some(units);
        self
    }

    /// Sets the `rate` of a leaky bucket.
    pub fn rate(mut self, rate: Rate) -> Self {
        self.value.rate = Some(rate);
        self
    }

    /// Treats the policy as disabled for the key. No number may be set as well.
    pub fn unlimited(mut self) -> Self {
        self.value.unlimited = true;
        self
    }

    /// Ends the override after `lifetime`.
    pub fn lasting(mut self, lifetime: Duration) -> Self {
        self.lifetime = Some(lifetime);
        self
    }

    /// Sets the text that operators see with the override.
    pub fn reason(mut self, reason: impl Into<String>) -> Self {
        self.value.reason = reason.into();
        self
    }

    fn to_wire(&self) -> v1::KeyOverride {
        let wire = convert::override_to_wire(&self.policy, &self.value);
        match self.lifetime {
            Some(lifetime) => v1::KeyOverride { until_us: None, lifetime_us: Some(to_micros(lifetime).0), ..wire },
            None => wire,
        }
    }
}

/// An override that is in force.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyOverride {
    /// The name of the policy.
    pub policy: String,
    /// The key, its numbers, the end and the reason.
    pub value: Override,
}

/// The result of setting one override.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct OverrideChange {
    /// The name of the policy.
    pub policy: String,
    /// The override as it was set.
    pub current: Override,
    /// The override that it replaced, if any.
    pub previous: Option<Override>,
    /// The tokens that were added because the key's capacity grew.
    pub given_back: u64,
}

impl Admin {
    /// Sets or replaces a key's override. If that raises a token bucket's capacity, the bucket also gets the
    /// difference, so that the key can use it at once. Clients may repeat a [cached
    /// denial](crate::ClientBuilder::remember_denials) for up to a second more.
    ///
    /// # Errors
    /// - [`ErrorKind::NotFound`] if the policy does not exist.
    /// - [`ErrorKind::Invalid`] if the numbers do not suit the policy's algorithm.
    pub async fn override_set(&self, new: NewOverride) -> Result<OverrideChange, Error> {
        self.set_overrides(&[new], false).await?.pop().ok_or_else(incomplete)
    }

    /// Like [`override_set`](Self::override_set), for any number of overrides. The results are in the same order.
    ///
    /// # Errors
    /// Same as [`override_set`](Self::override_set). If the error [may have charged](Error::may_have_charged), some of
    /// the overrides may be set, and the call is safe to repeat.
    pub async fn override_set_all(&self, new: &[NewOverride]) -> Result<Vec<OverrideChange>, Error> {
        self.set_overrides(new, false).await
    }

    /// Returns what [`override_set_all`](Self::override_set_all) would do, without changing anything.
    ///
    /// # Errors
    /// Same as [`override_set`](Self::override_set).
    pub async fn override_plan(&self, new: &[NewOverride]) -> Result<Vec<OverrideChange>, Error> {
        self.set_overrides(new, true).await
    }

    async fn set_overrides(&self, new: &[NewOverride], dry_run: bool) -> Result<Vec<OverrideChange>, Error> {
        let idempotency = if dry_run { Idempotency::ReadOnly } else { Idempotency::Idempotent };
        let mut changes = Vec::with_capacity(new.len());
        for chunk in new.chunks(caps::OVERRIDES_PER_CALL) {
            let overrides = chunk.iter().map(NewOverride::to_wire).collect();
            let request = v1::OverrideSetRequest::of(overrides, true, dry_run);
            let answer = self.call(idempotency, request, rpc::keys::OVERRIDE_SET).await;
            let is_partly_set = !dry_run && !changes.is_empty();
            let answer = answer.map_err(|error| if is_partly_set { error.charged(true) } else { error })?;
            if answer.changes.len() != chunk.len() {
                return Err(incomplete());
            }
            for change in answer.changes {
                let current = change.current.ok_or_else(incomplete)?;
                changes.push(OverrideChange {
                    current: from_wire(&current)?,
                    previous: change.previous.as_ref().map(from_wire).transpose()?,
                    given_back: change.given_back,
                    policy: current.policy,
                });
            }
        }
        Ok(changes)
    }

    /// Removes a key's override, and returns whether it had one. The key keeps its usage.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if the policy does not exist.
    pub async fn override_remove(&self, policy: &str, key: &str) -> Result<bool, Error> {
        let keys = vec![v1::NamedKey { policy: policy.to_owned(), key: key.to_owned() }];
        let answer =
            self.call(Idempotency::Idempotent, v1::OverrideRemoveRequest { keys }, rpc::keys::OVERRIDE_REMOVE).await;
        answer?.removed.pop().ok_or_else(incomplete)
    }

    /// Returns the overrides in force, of all policies or of one, sorted by policy and key.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if `policy` does not exist.
    pub async fn override_list(&self, policy: Option<&str>) -> Result<Vec<KeyOverride>, Error> {
        let mut page = self.override_page(policy, None).await?;
        let mut all = std::mem::take(&mut page.items);
        while let Some(token) = page.next {
            page = self.override_page(policy, Some(&token)).await?;
            if page.next == Some(token) {
                return Err(incomplete());
            }
            all.append(&mut page.items);
        }
        all.sort_unstable_by(|one, other| (&one.policy, &one.value.key).cmp(&(&other.policy, &other.value.key)));
        Ok(all)
    }

    /// Returns one page of the overrides in force. `page` is the previous page's [`next`](Page::next).
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if `policy` does not exist, and [`ErrorKind::Invalid`] for a damaged token.
    pub async fn override_page(&self, policy: Option<&str>, page: Option<&str>) -> Result<Page<KeyOverride>, Error> {
        let token = URL_SAFE_NO_PAD
            .decode(page.unwrap_or_default())
            .map_err(|_| Error::new(ErrorKind::Invalid, "the page token is damaged; start the listing again"))?;
        let policy = policy.unwrap_or_default().to_owned();
        let request = v1::OverrideListRequest { policy, page_token: token.into(), page_size: 0 };
        let page = self.call(Idempotency::ReadOnly, request, rpc::keys::OVERRIDE_LIST).await?;
        let mut items = Vec::new();
        for wire in page.overrides {
            items.push(KeyOverride { value: from_wire(&wire)?, policy: wire.policy });
        }
        Ok(Page::new(items, URL_SAFE_NO_PAD.encode(page.next_page_token)))
    }
}

pub(super) fn from_wire(wire: &v1::KeyOverride) -> Result<Override, Error> {
    convert::override_from_wire(wire).map_err(|problem| malformed(&problem))
}

fn incomplete() -> Error {
    Error::new(ErrorKind::Protocol, "the node's response about overrides is incomplete; check its version")
}
