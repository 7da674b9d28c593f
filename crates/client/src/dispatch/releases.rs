//! The permits that this client is releasing in the background, by key.
//!
//! A caller that drops a permit and asks for another may overtake the release. If it is then denied, it waits for the
//! release and asks again, so that it is never denied by its own last permit. A grant waits for nothing.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures::future::join_all;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::Dispatcher;
use super::retry::RetryState;
use crate::error::Error;
use crate::local::fallback::FallbackOptions;
use crate::types::check_spec::CheckSpec;
use crate::types::decision::Decision;

/// The latest release of each key. A receiver's channel closes when its release ends.
type Latest = BTreeMap<Box<[u8]>, watch::Receiver<()>>;

#[derive(Clone, Debug, Default)]
pub(super) struct Releases(Arc<Mutex<Latest>>);

/// Counts as a release of its keys until it is dropped.
#[derive(Debug)]
pub(super) struct PendingRelease {
    releases: Releases,
    keys: Vec<Box<[u8]>>,
    ended: watch::Sender<()>,
}

impl Releases {
    fn lock(&self) -> MutexGuard<'_, Latest> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn start(&self, keys: Vec<Box<[u8]>>) -> PendingRelease {
        let ended = watch::Sender::new(());
        self.lock().extend(keys.iter().map(|key| (key.clone(), ended.subscribe())));
        PendingRelease { releases: self.clone(), keys, ended }
    }

    fn of(&self, spec: &CheckSpec<'_>) -> Vec<watch::Receiver<()>> {
        spec.limits.iter().filter_map(|limit| self.latest(limit.key.as_bytes())).collect()
    }

    /// Returns a receiver whose channel closes when the latest release of `key` ends.
    fn latest(&self, key: &[u8]) -> Option<watch::Receiver<()>> {
        self.lock().get(key).cloned()
    }
}

impl Drop for PendingRelease {
    fn drop(&mut self) {
        let (mut latest, own) = (self.releases.lock(), self.ended.subscribe());
        for key in &self.keys {
            if latest.get(key).is_some_and(|release| release.same_channel(&own)) {
                latest.remove(key);
            }
        }
    }
}

impl Dispatcher {
    /// Runs a validated check that takes a permit.
    pub(super) async fn decide_permit(
        self: &Arc<Self>,
        spec: &mut CheckSpec<'_>,
        retry: RetryState<'_>,
        deadline: Instant,
        options: FallbackOptions,
    ) -> Result<Decision, Error> {
        let mut releases = self.releases.of(spec);
        // A decision takes the keys out of its spec.
        let again = (!releases.is_empty()).then(|| spec.clone());
        let first = self.decide_on_shards(spec, retry, deadline, Some(deadline), options).await?;
        let Some(mut again) = again else { return Ok(first) };
        if first.allowed || first.limits.iter().any(|limit| limit.charged) {
            return Ok(first);
        }
        if timeout_at(deadline, join_all(releases.iter_mut().map(watch::Receiver::changed))).await.is_err() {
            return Ok(first);
        }
        let retry = RetryState::for_check(self, &again, deadline);
        // After a failure, the client gives back whatever the cluster may still grant, so the denial stands.
        Ok(self.decide_on_shards(&mut again, retry, deadline, Some(deadline), options).await.unwrap_or(first))
    }
}
