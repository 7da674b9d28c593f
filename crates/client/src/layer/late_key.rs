//! Notices a limit that never applies, because authentication runs after the layer.
//!
//! A layer cannot see what inner middleware adds to a request. So it judges by the requests that carry credentials while
//! the limit has never found a key.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use http::header::{AUTHORIZATION, COOKIE};

use crate::caps;
use crate::identity::Parts;
use crate::telemetry::setup::{self, SetupLog};

/// The evidence about one limit whose key is optional.
#[derive(Debug, Default)]
pub(super) struct LateKey {
    has_found_key: AtomicBool,
    with_token: AtomicU32,
    with_cookie: AtomicU32,
    log: SetupLog,
}

impl LateKey {
    pub(super) fn record_key(&self) {
        // Writing only once keeps the cache line shared.
        if !self.has_found_key.load(Ordering::Relaxed) {
            self.has_found_key.store(true, Ordering::Relaxed);
        }
    }

    /// Records that `request` passes without a key for `policy`.
    pub(super) fn record_missing_key(&self, request: &Parts, policy: &str) {
        if self.has_found_key.load(Ordering::Relaxed) {
            return;
        }
        let headers = &request.headers;
        let (count, enough) = if headers.contains_key(AUTHORIZATION) || headers.contains_key("x-api-key") {
            (&self.with_token, caps::KEYLESS_TOKEN_REQUESTS)
        } else if headers.contains_key(COOKIE) {
            (&self.with_cookie, caps::KEYLESS_COOKIE_REQUESTS)
        } else {
            return;
        };
        let requests = count.fetch_add(1, Ordering::Relaxed).saturating_add(1);
        if requests >= enough && self.log.sample().is_some() {
            tracing::warn!(
                target: setup::TARGET,
                policy,
                requests,
                "requests carry credentials, but this limit has never found its key, which may appear only after the \
                 check; put the layer that authenticates outside this one, or use `only_if` for a limit of some routes"
            );
        }
    }
}
