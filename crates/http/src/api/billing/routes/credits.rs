//! The routes under `/v1/credits/`.

use quorate_core::CreditChange;
use quorate_core::caps::{LOT_ID_BYTES, UNITS};

use super::{BillingCall, PAGE, call};
use crate::api::call::{Route, policy_and_key};
use crate::api::fields::{KEY, POLICY, POLICY_AND_KEY};
use crate::api::json::{Member, Members};
use crate::api::problem::Problem;
use crate::api::schema::{Field, IdempotencyKey, Operation, Schema, Success, optional, required};
use crate::api::{caps, times};

const LOT_ID: Field = required(
    "id",
    Schema::text(LOT_ID_BYTES)
        .named("LotId")
        .about("Names a lot within its policy and key, in at most 256 bytes of UTF-8."),
);
const LOT_UNITS: Field = required("units", Schema::integer(1, UNITS).about("The size of the lot."));
const VOID_UNITS: Field = optional(
    "units",
    Schema::integer(1, UNITS)
        .about("Take back only this many of the lot's units, in all: the largest number received counts."),
);
const LOTS: Field = optional("lots", Schema::BOOL.about("List each key's lots too."));
const EXPIRES: Field = optional(
    "expires",
    times::INSTANT_OR_PERIOD_END.about("An instant, or the end of the key's running window. Default: never."),
);
const BELOW: Field =
    optional("below", Schema::integer(-caps::BALANCE, caps::BALANCE.unsigned_abs()).about("List only lower balances."));

pub(in crate::api) const ADD_CREDITS: Route = Route {
    path: "/v1/credits/add",
    is_batched: false,
    operation: Operation {
        id: "addCredits",
        summary: "Add a lot of credits to a key",
        description: "The policy must have credits. A repeat of the ID changes nothing, and is refused if its units \
                      differ. Needs the role billing or operator.",
        example: r#"{"policy": "wallet", "key": "acme", "id": "order-17", "units": 1000}"#,
        idempotency_key: IdempotencyKey::Unused,
        success: Success::new("Credited", "The key knows the ID."),
    },
    body: Schema::object("AddCreditsRequest", &[POLICY, KEY, LOT_ID, LOT_UNITS, EXPIRES]),
    decode: |body| {
        let policy = body.text("policy")?;
        call(BillingCall::ChangeCredits { policy, change: lot(body)? })
    },
};

const NEW_LOT: Schema = Schema::object("NewLot", &[KEY, LOT_ID, LOT_UNITS, EXPIRES]);

pub(in crate::api) const IMPORT_CREDITS: Route = Route {
    path: "/v1/credits/import",
    is_batched: false,
    operation: Operation {
        id: "importCredits",
        summary: "Add many lots of credits",
        description: "Like /v1/credits/add for each lot, and safe to repeat. If a lot is refused, the others are added, \
                      and the error names it. Needs the role billing or operator.",
        example: r#"{"policy": "wallet", "lots": [{"key": "acme", "id": "gift-3", "units": 100}]}"#,
        idempotency_key: IdempotencyKey::Unused,
        success: Success::new("Imported", "Each key knows its ID."),
    },
    body: Schema::object(
        "ImportCreditsRequest",
        &[POLICY, required("lots", Schema::array(&NEW_LOT, caps::IMPORTED_LOTS).about("The lots to add."))],
    ),
    decode: |body| {
        let policy = body.text("policy")?;
        let lots = body.required("lots")?.array()?.map(|member| lot(&mut member.object()?));
        call(BillingCall::ImportCredits { policy, lots: lots.collect::<Result<_, _>>()? })
    },
};

fn lot(members: &mut Members) -> Result<CreditChange, Problem> {
    let (key, id) = (members.text("key")?, members.text("id")?);
    let mut change = CreditChange::add(key, id, members.required("units")?.integer()?);
    if let Some(expires) = members.optional("expires") {
        change.expiry = expires.time(times::expiry)?;
    }
    Ok(change)
}

pub(in crate::api) const VOID_CREDITS: Route = Route {
    path: "/v1/credits/void",
    is_batched: false,
    operation: Operation {
        id: "voidCredits",
        summary: "End a lot of credits, or take back a part of it",
        description: "It is safe to repeat. If the ID is unknown, the void applies to a later add of it. Needs the role \
                      billing or operator.",
        example: r#"{"policy": "wallet", "key": "acme", "id": "order-17"}"#,
        idempotency_key: IdempotencyKey::Unused,
        success: Success::new("Credited", "The key knows the void."),
    },
    body: Schema::object("VoidCreditsRequest", &[POLICY, KEY, LOT_ID, VOID_UNITS]),
    decode: |body| {
        let (policy, key) = policy_and_key(body)?;
        let mut change = CreditChange::void(key, body.text("id")?);
        change.void_units = body.optional("units").map(Member::integer).transpose()?;
        call(BillingCall::ChangeCredits { policy, change })
    },
};

pub(in crate::api) const GET_CREDITS: Route = Route {
    path: "/v1/credits/get",
    is_batched: false,
    operation: Operation {
        id: "getCredits",
        summary: "Read one key's balance and lots",
        description: "Needs the role billing, viewer or operator.",
        example: r#"{"policy": "wallet", "key": "acme"}"#,
        idempotency_key: IdempotencyKey::Unused,
        success: Success::new("KeyCredits", "The balance and the lots."),
    },
    body: POLICY_AND_KEY,
    decode: |body| policy_and_key(body).and_then(|(policy, key)| call(BillingCall::GetCredits { policy, key })),
};

pub(in crate::api) const LIST_CREDITS: Route = Route {
    path: "/v1/credits/list",
    is_batched: false,
    operation: Operation {
        id: "listCredits",
        summary: "List balances",
        description: "Lists the keys with a debt, or with a lot whose ID is still kept. Needs the role billing, viewer \
                      or operator.",
        example: r#"{"policy": "wallet", "below": 100}"#,
        idempotency_key: IdempotencyKey::Unused,
        success: Success::new("Balances", "One page."),
    },
    body: Schema::object("BalancesRequest", &[POLICY, BELOW, LOTS, PAGE]),
    decode: |body| {
        let policy = body.text("policy")?;
        let below = body.optional("below").map(Member::integer).transpose()?;
        call(BillingCall::ListCredits {
            policy,
            below,
            with_lots: body.flag("lots")?,
            page: body.optional_text("page")?,
        })
    },
};
