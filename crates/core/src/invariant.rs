//! The error of [`Shard::verify`](crate::Shard::verify).

use std::fmt::Debug;

/// A total that a shard keeps, and that differs from a recount. It always means a bug or corrupt memory.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the shard has {kept} as {subject}, but a recount gives {recounted}")]
#[non_exhaustive]
pub struct InvariantError {
    subject: &'static str,
    kept: String,
    recounted: String,
}

/// Fails unless the `kept` value of `subject` equals the `recounted` one.
pub(crate) fn ensure_equal<T: PartialEq + Debug>(
    subject: &'static str,
    kept: T,
    recounted: T,
) -> Result<(), InvariantError> {
    if kept == recounted {
        return Ok(());
    }
    Err(InvariantError { subject, kept: format!("{kept:?}"), recounted: format!("{recounted:?}") })
}
