//! The routes about credits, and the JSON of their results. [`BillingCall`] makes the calls.

use quorate_core::caps::UNITS;
use quorate_core::{CreditChange, CreditLot, KeyCredits};
use serde_json::{Value, json};

use super::billing::{BillingCall, call, name, page};
use super::call::{Route, policy_and_key};
use super::{caps, times};

pub(super) const ADD: Route = Route {
    path: "/v1/credits/add",
    members: &["policy", "key", "id", "units", "expires"],
    decode: |body| {
        let (policy, key) = policy_and_key(body)?;
        let id = body.required("id")?.text(caps::LOT_ID_BYTES)?;
        let mut change = CreditChange::add(key, id, body.required("units")?.integer(1..=UNITS)?);
        if let Some(expires) = body.optional("expires") {
            change.expiry = expires.time(times::expiry)?;
        }
        call(BillingCall::ChangeCredits { policy, change })
    },
};
pub(super) const VOID: Route = Route {
    path: "/v1/credits/void",
    members: &["policy", "key", "id"],
    decode: |body| {
        let (policy, key) = policy_and_key(body)?;
        let change = CreditChange::void(key, body.required("id")?.text(caps::LOT_ID_BYTES)?);
        call(BillingCall::ChangeCredits { policy, change })
    },
};
pub(super) const GET: Route = Route {
    path: "/v1/credits/get",
    members: &["policy", "key"],
    decode: |body| policy_and_key(body).and_then(|(policy, key)| call(BillingCall::GetCredits { policy, key })),
};
pub(super) const LIST: Route = Route {
    path: "/v1/credits/list",
    members: &["policy", "below", "page"],
    decode: |body| {
        let policy = name(body.required("policy")?)?;
        let below = body.optional("below").map(|below| below.integer(-caps::BALANCE..=caps::BALANCE)).transpose()?;
        call(BillingCall::ListCredits { policy, below, page: page(body)? })
    },
};

pub(super) fn balance(credits: &KeyCredits) -> Value {
    json!({ "key": credits.key, "balance": credits.balance })
}

pub(super) fn balance_and_lots(credits: &KeyCredits) -> Value {
    let mut body = balance(credits);
    body["lots"] = credits.lots.iter().map(lot).collect();
    body
}

fn lot(CreditLot { id, units, left, lost, expires, voided_at, .. }: &CreditLot) -> Value {
    let [expires, voided_at] = [*expires, *voided_at].map(|at| at.map(times::format));
    json!({ "id": id, "units": units, "left": left, "lost": lost, "expires": expires, "voided_at": voided_at })
}
