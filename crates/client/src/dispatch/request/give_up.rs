//! Gives up the attempts whose grants the client will not pass on.
//!
//! A call with a request ID and an attempt number *holds* the grant that it receives. The cluster refunds the grant when its
//! last holder gives up, and never charges an attempt afterward. So the client needs neither the call's answer, nor to know
//! whether another process has served a repeat.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;

use super::life_cycle::{Action, Event};
use super::{Call, Request};
use crate::Error;
use crate::dispatch::Dispatcher;
use crate::types::charge::StoredCharge;

impl Request {
    /// Returns the call's hold on the grant of the caller's ID, if it has a number.
    pub(crate) fn hold(&self) -> Option<StoredCharge> {
        (self.attempt.is_some() && self.id.identity.is_supplied_id()).then(|| self.hold_on(self.call.clone()))
    }

    pub(super) fn hold_on(&self, call: Call) -> StoredCharge {
        if quorate_core::planted!(GiveUpNamesFirstId) && self.id.identity.is_supplied_id() {
            return call.into_hold(self.to_wire(&self.id.text, false));
        }
        call.into_hold(self.to_wire(&self.text, false))
    }

    /// Handles an `event` after which nothing is sent but a give-up.
    pub(super) fn conclude(&mut self, event: Event) {
        if let (Action::GiveUp, Some(dispatcher)) = (self.life.on(event), &self.unary.dispatcher) {
            dispatcher.give_up(Arc::new(self.hold_on(self.call.clone())));
        }
    }
}

impl Drop for Request {
    fn drop(&mut self) {
        self.conclude(Event::Drop);
    }
}

impl Dispatcher {
    /// Gives up `hold` in the background.
    fn give_up(self: &Arc<Self>, hold: Arc<StoredCharge>) {
        self.background_refunds.spawn(Arc::clone(self).refund_unused(hold).boxed());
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
