//! Blocks a key as an operator, and lifts its block.

use std::time::Duration;

use quorate_proto::{rpc, v1};

use crate::admin::Admin;
use crate::admin::call::Idempotency;
use crate::calls::block::block_length;
use crate::error::Error;

/// The result of [`Admin::unblock`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Unblocked {
    /// Whether the key had a block.
    pub was_blocked: bool,
}

impl Admin {
    /// Like [`Client::block`](crate::Client::block), but tells the cluster that an operator acts, so that the block is
    /// audited without credentials too.
    #[doc(hidden)]
    pub async fn block(&self, policy: &str, key: &str, duration: Duration) -> Result<Duration, Error> {
        let duration_us = block_length(duration)?.0.unsigned_abs();
        let request = v1::BlockRequest { policy: policy.to_owned(), key: key.to_owned(), duration_us };
        let answer = self.call(Idempotency::Idempotent, request, rpc::requests::BLOCK).await?;
        Ok(Duration::from_micros(answer.blocked_for_us))
    }

    /// Lifts a key's block. Unlike a [reset](crate::Client::reset), it keeps the key's usage. It needs the right to reset.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`](crate::ErrorKind::NotFound) if the policy does not exist.
    pub async fn unblock(&self, policy: &str, key: &str) -> Result<Unblocked, Error> {
        let request = v1::NamedKey { policy: policy.to_owned(), key: key.to_owned() };
        let answer = self.call(Idempotency::Idempotent, request, rpc::keys::UNBLOCK).await?;
        Ok(Unblocked { was_blocked: answer.was_blocked })
    }
}
