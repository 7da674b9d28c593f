//! Reservations over Envoy's protocol. The gateway keeps no state about them: Envoy carries their handles.
//!
//! ```text
//!  request:      a rule with `reserve` ─► reservation ─► dynamic metadata {reservation: token}
//!  stream done:  a descriptor {quorate_reservation: token}, with the count as its hits_addend ─► settlement
//!
//!  token = part *("," part)      part = the number of limits "." handle
//! ```

use std::time::Duration;

use futures::future::join_all;
use quorate_client::limits::Limits;
use quorate_client::{Amounts, CheckSpec, Client, Decision, Error};
use quorate_core::caps::{LIMITS_PER_CHECK, UNITS};

use super::caps;
use super::error::CallError;
use super::proto::RateLimitDescriptor;
use super::reports::Reports;

/// The field of the response's dynamic metadata that has the token.
pub(super) const METADATA_FIELD: &str = "reservation";
/// The key of the descriptor entry that brings the token back.
const ENTRY_KEY: &str = "quorate_reservation";

/// A granted reservation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Reserved {
    handle: String,
    /// The number of amounts that its settlement needs.
    limits: usize,
}

/// The reservations of an earlier request, and the units that it has used.
pub(super) struct Settlement {
    reserved: Vec<Reserved>,
    actual: u64,
}

/// Returns the text that Envoy carries for the reservations of one request.
pub(super) fn token(reserved: &[Reserved]) -> String {
    reserved.iter().map(|one| format!("{}.{}", one.limits, one.handle)).collect::<Vec<_>>().join(",")
}

impl Settlement {
    /// Returns the settlement that the descriptor at `position` asks for, if any. Without a count it corrects nothing.
    pub(super) fn of(descriptor: &RateLimitDescriptor, position: usize) -> Result<Option<Settlement>, CallError> {
        let Some(entry) = descriptor.entries.iter().find(|entry| entry.key == ENTRY_KEY) else { return Ok(None) };
        let parse = |part: &str| {
            let (limits, handle) = part.split_once('.')?;
            let limits = limits.parse().ok().filter(|limits| (1..=LIMITS_PER_CHECK).contains(limits))?;
            Some(Reserved { handle: handle.to_owned(), limits })
        };
        let reserved: Option<Vec<_>> = entry.value.split(',').take(caps::DESCRIPTORS + 1).map(parse).collect();
        let reserved = reserved.filter(|all| all.len() <= caps::DESCRIPTORS && !descriptor.is_negative_hits);
        let reserved = reserved.ok_or(CallError::BadSettlement(position))?;
        Ok(Some(match descriptor.hits_addend {
            Some(actual) => Settlement { reserved, actual: actual.min(UNITS) },
            None => Settlement { reserved: Vec::new(), actual: 0 },
        }))
    }

    /// Returns the number of calls that the settlement takes.
    pub(super) fn len(&self) -> usize {
        self.reserved.len()
    }

    pub(super) async fn run(&self, limits: &Limits, reports: &Reports) -> Result<(), Error> {
        join_all(self.reserved.iter().map(|one| reports.settle(limits, one, self.actual))).await.into_iter().collect()
    }
}

impl Reserved {
    /// Corrects the estimate to `actual`. It is safe to repeat.
    pub(super) async fn settle(&self, limits: &Limits, actual: u64) -> Result<(), Error> {
        correcting(limits).settle(&self.handle, Amounts::list(&vec![actual; self.limits])).await.map(drop)
    }

    pub(super) async fn refund(&self, limits: &Limits) -> Result<usize, Error> {
        correcting(limits).refund(&self.handle).await
    }
}

/// Returns `limits` with time to wait out an election. A correction that fails leaves the estimate charged.
fn correcting(limits: &Limits) -> Limits {
    limits.clone().deadline(caps::CORRECTION_TIMEOUT)
}

/// Reserves `spec`. In an outage the fallback of `client` decides it as a check, so that there is nothing to settle.
pub(super) async fn reserve(
    (client, limits): (&Client, &Limits),
    spec: CheckSpec<'_>,
    ttl: Duration,
) -> Result<(Decision, Option<Reserved>), Error> {
    // The gateway reaches the nodes directly, and a flood of denied requests must take no memory.
    let limits = limits.clone().keep_denials(false).request_ttl(caps::RESERVATION_REQUEST_TTL);
    match limits.reserve(spec.clone(), Some(ttl)).await {
        Ok(reserved) => {
            let limits = reserved.decision.limits.len();
            let handle = reserved.handle.filter(|_| limits > 0);
            Ok((reserved.decision, handle.map(|handle| Reserved { handle: handle.text, limits })))
        }
        Err(error) => client.fall_back(spec, error).map(|decision| (decision, None)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::envoy::proto::Entry;

    fn settlement(value: &str, hits_addend: Option<u64>) -> Result<Option<Settlement>, CallError> {
        let entries = vec![Entry { key: ENTRY_KEY.into(), value: value.into() }];
        Settlement::of(&RateLimitDescriptor { entries, hits_addend, ..Default::default() }, 3)
    }

    #[test]
    fn token_comes_back_as_the_same_reservations() {
        let reserved = [Reserved { handle: "a-_".into(), limits: 2 }, Reserved { handle: "b".into(), limits: 16 }];
        let parsed = settlement(&token(&reserved), Some(0)).unwrap().unwrap();
        assert_eq!((&parsed.reserved[..], parsed.actual), (&reserved[..], 0));
        assert_eq!(settlement(&token(&reserved), None).unwrap().unwrap().len(), 0);
        for bad in ["", "a", "0.a", "17.a", "1.a,", &["1.a"; caps::DESCRIPTORS + 1].join(",")] {
            assert!(matches!(settlement(bad, Some(5)), Err(CallError::BadSettlement(3))), "{bad}");
        }
    }
}
