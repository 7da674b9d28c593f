//! The request extension by which inner layers tell an [`IfUnchecked`](super::IfUnchecked) layer what they have done.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use crate::identity::Parts;

/// The most that any inner layer has done about a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Seen {
    Never,
    Skipped,
    /// It was checked, but not under the outer layer's policy.
    WithoutPolicy,
    /// It was rejected, or checked under the outer layer's policy.
    Covered,
}

/// The note for one outer layer.
pub(super) struct Mark {
    /// The outer layer's policy, unless it chooses one for each request.
    policy: Option<Arc<str>>,
    seen: AtomicU8,
    /// The note for the next such layer further out.
    outer: Option<Arc<Mark>>,
}

impl Mark {
    pub(super) fn insert(request: &mut Parts, policy: Option<Arc<str>>) -> Arc<Mark> {
        let mark =
            Arc::new(Mark { policy, seen: AtomicU8::new(Seen::Never as u8), outer: request.extensions.remove() });
        request.extensions.insert(Arc::clone(&mark));
        mark
    }

    pub(super) fn seen(&self) -> Seen {
        [Seen::Never, Seen::Skipped, Seen::WithoutPolicy, Seen::Covered][usize::from(self.seen.load(Ordering::Relaxed))]
    }
}

/// Tells each outer layer what `seen` returns for its policy.
pub(super) fn mark(request: &Parts, seen: impl Fn(Option<&str>) -> Seen) {
    let mut next = request.extensions.get::<Arc<Mark>>();
    while let Some(mark) = next {
        mark.seen.fetch_max(seen(mark.policy.as_deref()) as u8, Ordering::Relaxed);
        next = mark.outer.as_ref();
    }
}
