//! [`Terms`]: the duties of a call that charges. They follow from its [`RequestId`], and from whether the caller wants
//! a late grant refunded.

use quorate_proto::v1;

use crate::types::request::{Identity, RequestId};

/// The stored answers, besides a superseded one, from which a call moves on to its ID's successor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Skips {
    /// A grant that has been refunded in full.
    pub(super) refunds: bool,
    pub(super) denials: bool,
}

/// The cases that a call can be in. Only a call with an attempt number holds its grant, and can give it up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Terms {
    /// The call has no name, so it is not sent again once it may have been executed.
    Unnamed,
    /// The call has an idempotency key. The cluster supersedes no key, so the client recognizes the answers to skip.
    Keyed(Skips),
    /// The call has a request ID and no number. Its charge stays for the repeat, which takes no memory.
    Pinned,
    /// Like `Pinned`, and a denial is stored while there is memory for it, because a proxy may deliver a copy later.
    Provisional,
    /// A gateway forwards the number of its caller, who gives up and moves on.
    Forwarded,
    /// A gateway numbers the call to give up a late grant. Its caller moves on.
    Delegated,
    /// The client numbers the call and moves on. It gives up all that the caller is not served on if `refunds_late`,
    /// and otherwise only the parts of a waiting call's last denial that are not rolled back.
    Held { skips: Skips, refunds_late: bool },
}

impl Terms {
    /// Returns the terms of a check or a reservation.
    pub(super) fn of(id: &RequestId, refunds_late: bool) -> Terms {
        let skips = Skips { refunds: id.charges_if_refunded, denials: id.skips_denials };
        match id.identity {
            Identity::Application | Identity::Middleware if !refunds_late && skips == Skips::default() => Terms::Pinned,
            Identity::Application | Identity::Middleware => Terms::Held { skips, refunds_late },
            Identity::Gateway(Some(_)) => Terms::Forwarded,
            Identity::Gateway(None) if refunds_late => Terms::Delegated,
            Identity::Gateway(None) => Terms::Pinned,
            Identity::Key => Terms::Keyed(skips),
            // No repeat could settle the reservation.
            Identity::ForHandle => Terms::Held { skips, refunds_late: true },
            Identity::ForResends { may_be_proxied: true } if !id.keeps_denial => Terms::Provisional,
            Identity::ForResends { .. } => Terms::Pinned,
            Identity::Unnamed => Terms::Unnamed,
        }
    }

    /// Returns the terms of an adjustment, which has no grant to hold.
    pub(super) fn of_adjustment(id: &RequestId) -> Terms {
        match Terms::of(id, false) {
            Terms::Held { .. } => Terms::Pinned,
            terms => terms,
        }
    }

    /// Returns the attempt of `id`, if this client numbers the call. Only then does it call `number`.
    pub(super) fn own_attempt(self, id: &RequestId, number: impl FnOnce() -> u64) -> Option<v1::Attempt> {
        matches!(self, Terms::Delegated | Terms::Held { .. }).then(|| v1::Attempt {
            number: number(),
            moves_on: self.moves_on_if_superseded(),
            after_refund: self.skips().refunds,
            after_denial: self.skips().denials,
            after_lapsed_denial: id.identity == Identity::Middleware,
        })
    }

    pub(super) fn has_request_id(self) -> bool {
        !matches!(self, Terms::Unnamed | Terms::Keyed(_))
    }

    pub(super) fn is_numbered(self) -> bool {
        matches!(self, Terms::Forwarded | Terms::Delegated | Terms::Held { .. })
    }

    pub(super) fn skips(self) -> Skips {
        match self {
            Terms::Keyed(skips) | Terms::Held { skips, .. } => skips,
            _ => Skips::default(),
        }
    }

    pub(super) fn moves_on_if_superseded(self) -> bool {
        matches!(self, Terms::Held { .. })
    }

    /// Returns whether the call gives up every charge that its caller is not served on.
    pub(super) fn gives_up_late_grants(self) -> bool {
        matches!(self, Terms::Delegated | Terms::Held { refunds_late: true, .. })
    }

    /// Returns whether a dropped call gives up the parts of its last denial that are not rolled back.
    pub(super) fn gives_up_rollback(self) -> bool {
        self.gives_up_late_grants() || matches!(self, Terms::Held { skips: Skips { denials: true, .. }, .. })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::types::request::ForwardedAttempt;

    #[test]
    fn each_caller_gets_its_terms() {
        let (id, key) = (|| RequestId::new("id"), || RequestId::idempotency_key("key"));
        let generated = |may_be_proxied| RequestId::without_text(Identity::ForResends { may_be_proxied });
        let held = |refunds, denials, refunds_late| Terms::Held { skips: Skips { refunds, denials }, refunds_late };
        for (id, refunds_late, terms) in [
            (id().retry(true), false, Terms::Pinned),
            (id(), true, held(false, false, true)),
            (id().charge_if_refunded(), false, held(true, false, false)),
            (id().waiting(Duration::ZERO), false, held(false, true, false)),
            (id().for_middleware(), true, held(true, false, true)),
            (id().on_behalf(None), false, Terms::Pinned),
            (id().on_behalf(None), true, Terms::Delegated),
            (id().on_behalf(Some(ForwardedAttempt::default())), true, Terms::Forwarded),
            (key().for_middleware(), true, Terms::Keyed(Skips { refunds: true, denials: false })),
            (RequestId::without_text(Identity::ForHandle), false, held(false, false, true)),
            (generated(true), false, Terms::Provisional),
            (generated(true).keep_denial(true), false, Terms::Pinned),
            (generated(false), false, Terms::Pinned),
            (RequestId::without_text(Identity::Unnamed), false, Terms::Unnamed),
        ] {
            assert_eq!(Terms::of(&id, refunds_late), terms, "{id:?}");
            let attempt = terms.own_attempt(&id, || 1).or(id.identity.forwarded_attempt());
            assert_eq!(attempt.is_some(), terms.is_numbered(), "{id:?}");
        }
        assert_eq!(Terms::of_adjustment(&id().charge_if_refunded()), Terms::Pinned);
    }
}
