//! The OpenAPI document agrees with the routes and their bounds.

use std::collections::BTreeSet;

use quorate_core::caps as core;

use super::super::call::{LIMIT_MEMBERS, RESERVED_MEMBERS, ROUTES, Route};
use super::super::caps;
use super::*;

async fn document() -> Value {
    send(&start().1, Request::get("/openapi.json").body(Body::empty()).unwrap()).await.body
}

fn resolve<'a>(document: &'a Value, node: &'a Value) -> &'a Value {
    node["$ref"].as_str().map_or(node, |target| document.pointer(&target[1..]).expect(target))
}

fn names(object: &Value) -> BTreeSet<&str> {
    object.as_object().into_iter().flat_map(|object| object.keys().map(String::as_str)).collect()
}

#[tokio::test]
async fn document_has_exactly_the_routes_and_their_members() {
    let document = document().await;
    assert_eq!(names(&document["paths"]), ROUTES.iter().map(|route| route.path).chain(["/v1/batch"]).collect());
    let batched = &document["components"]["schemas"]["BatchCall"]["properties"];
    assert_eq!(names(batched), Route::batched().map(Route::name).collect());
    for route in ROUTES {
        assert_eq!(names(&document["paths"][route.path]), ["post"].into());
        let body = &document["paths"][route.path]["post"]["requestBody"]["content"]["application/json"];
        let schema = resolve(&document, &body["schema"]);
        let forms = schema["oneOf"].as_array().map_or(std::slice::from_ref(schema), Vec::as_slice);
        let members: BTreeSet<&str> = forms.iter().flat_map(|form| names(&form["properties"])).collect();
        assert_eq!(members, route.members.iter().copied().collect(), "{}", route.path);
        route.decode(body["example"].to_string().as_bytes()).expect(route.path);
    }
    for (schema, members) in [("Limit", LIMIT_MEMBERS), ("ReservedLimit", RESERVED_MEMBERS)] {
        assert_eq!(names(&document["components"]["schemas"][schema]["properties"]), members.iter().copied().collect());
    }
}

#[tokio::test]
async fn document_states_the_bounds_that_are_enforced() {
    let document = document().await;
    for (pointer, bound) in [
        ("/Policy/maxLength", core::POLICY_NAME_BYTES as u64),
        ("/Key/maxLength", core::KEY_BYTES as u64),
        ("/Cost/maximum", core::UNITS),
        ("/CallerLimit/maximum", core::UNITS),
        ("/CallerWindow/maximum", caps::WINDOW_MS),
        ("/Limits/maxItems", core::LIMITS_PER_CHECK as u64),
        ("/BatchRequest/properties/calls/maxItems", caps::BATCH_CALLS as u64),
        ("/Handle/maxLength", caps::HANDLE_BYTES as u64),
        ("/RequestId/maxLength", caps::IDEMPOTENCY_KEY_BYTES as u64),
        ("/RequestTtl/minimum", *caps::REQUEST_TTL_MS.start()),
        ("/RequestTtl/maximum", *caps::REQUEST_TTL_MS.end()),
        ("/LotId/maxLength", core::LOT_ID_BYTES as u64),
        ("/AddCreditsRequest/properties/units/maximum", core::UNITS),
        ("/BalancesRequest/properties/below/maximum", caps::BALANCE.unsigned_abs()),
        ("/MaxDelay/maximum", caps::DELAY_MS),
        ("/ReserveRequest/oneOf/0/properties/ttl_ms/maximum", caps::RESERVATION_MS),
    ] {
        assert_eq!(document["components"]["schemas"].pointer(pointer), Some(&json!(bound)), "{pointer}");
    }
    let too_large = document["components"]["responses"]["TooLarge"]["description"].as_str().unwrap();
    assert!(too_large.contains(&caps::BODY_BYTES.to_string()));
}
