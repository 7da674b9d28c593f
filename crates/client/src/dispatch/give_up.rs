//! Gives up the attempts whose grants the client will not pass on.
//!
//! A call with a request ID and an attempt number *holds* the grant that it receives. The cluster refunds the grant when its
//! last holder gives up, and never charges an attempt afterward. So the client needs neither the call's answer, nor to know
//! whether another process has served a repeat.
//!
//! Invariant: a call that fails without `may_have_charged` holds nothing.

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use futures::FutureExt as _;
use quorate_core::ShardVersion;
use quorate_proto::v1::{self, give_up_request::Call};

use super::Dispatcher;
use super::unary::micros;
use crate::Error;
use crate::types::charge::StoredCharge;
use crate::types::request::RequestId;

/// Returns the hold that the attempt of `id` has on the grant of `call`.
pub(crate) fn hold_on_check(id: &RequestId, call: v1::LimitsCheckRequest) -> StoredCharge {
    hold(Call::Check(v1::CheckWithId { request: Some(to_wire(id)), call: Some(call) }))
}

/// Like [`hold_on_check`], for a reservation.
pub(crate) fn hold_on_reservation(id: &RequestId, call: v1::ReserveRequest) -> StoredCharge {
    hold(Call::Reserve(v1::ReserveWithId { request: Some(to_wire(id)), call: Some(call) }))
}

fn hold(call: Call) -> StoredCharge {
    StoredCharge::Hold(v1::GiveUpRequest { call: Some(call) })
}

fn to_wire(id: &RequestId) -> v1::RequestId {
    v1::RequestId { id: id.text.to_string(), ttl_us: id.ttl.map(micros), retry: false, attempt: id.attempt }
}

impl Dispatcher {
    /// Returns whether the cluster's version has holders.
    pub(crate) fn has_holders(&self) -> bool {
        let routes = self.engine.routes.load();
        routes.as_ref().is_some_and(|routes| routes.topology.cluster_version >= ShardVersion::HOLDERS.get())
    }

    pub(super) fn attempt_number(&self) -> u64 {
        self.attempt_numbers.lock().unwrap_or_else(PoisonError::into_inner).seed()
    }

    /// Gives up `hold` in the background.
    pub(super) fn give_up(self: &Arc<Self>, hold: impl Into<Arc<StoredCharge>>) {
        self.background_refunds.spawn(Arc::clone(self).refund_unused(hold.into()).boxed());
    }

    /// Refunds `charge` for a caller. If it is a hold and the cluster is unavailable, goes on in the background, because a
    /// handler cannot wait out an outage.
    pub(crate) async fn refund_stored(
        self: &Arc<Self>,
        charge: &Arc<StoredCharge>,
        timeout: Option<Duration>,
    ) -> Result<usize, Error> {
        let result = self.unary(timeout).refund(charge).await;
        if matches!(**charge, StoredCharge::Hold(_)) && result.as_ref().is_err_and(|it| it.kind().is_unavailable()) {
            self.give_up(Arc::clone(charge));
        }
        result
    }
}
