//! Requests that are refused before they reach the cluster.

use super::super::caps;
use super::*;

const VALID: &str = r#"{"policy": "api", "key": "alice"}"#;

#[tokio::test]
async fn malformed_body_is_refused_with_the_member_at_fault() {
    let (fake, api) = start();
    let with = |members: &str| format!(r#"{{"policy": "api", "key": "k", {members}}}"#);
    let limits = |count: usize| format!(r#"{{"limits": [{}]}}"#, vec![VALID; count].join(","));
    let change = |members: &str| format!(r#"{{"key": "k", {members}}}"#);
    for (path, body, expected) in [
        ("check", String::new(), "the body is empty"),
        ("check", "policy=api&key=alice".to_owned(), "not valid JSON"),
        ("check", "[".repeat(50_000), "not valid JSON"),
        ("check", r#"["api", "alice"]"#.to_owned(), "the body must be a JSON object"),
        ("check", r#"{"policy": "api"}"#.to_owned(), "`key` is missing"),
        ("check", r#"{"pol\u001bcy": "api"}"#.to_owned(), r"unknown member `pol\u{1b}cy`; the members are policy, key"),
        ("check", r#"{"policy": "a b", "key": "k"}"#.to_owned(), "`policy` must be a string of 1 to 128 letters"),
        (
            "check",
            json!({ "policy": "api", "key": "é".repeat(513) }).to_string(),
            "`key` must be a string of 1 to 1024",
        ),
        ("check", with(r#""cost": 5, "cost": 0"#), "`cost` appears twice"),
        ("check", with(r#""cost": null"#), "`cost` must be an integer from 0 to 1000000000000"),
        ("check", with(r#""cost": -1"#), "`cost` must be"),
        ("check", with(r#""cost": 1.5"#), "`cost` must be"),
        ("check", with(r#""cost": 1e30"#), "`cost` must be"),
        ("check", with(r#""limits": []"#), "`policy` cannot stand beside `limits`"),
        ("check", limits(0), "`limits` must be an array of 1 to 16"),
        ("check", limits(17), "`limits` must be an array of 1 to 16"),
        ("check", format!(r#"{{"limits": [{VALID}, {}]}}"#, with(r#""cost": "1""#)), "`limits[1].cost` must be"),
        ("peek", with(r#""refundable": true"#), "unknown member `refundable`"),
        ("reserve", with(r#""ttl_ms": 0"#), "`ttl_ms` must be an integer from 1 to 3600000"),
        ("adjust", with(r#""units": -1000000000001"#), "`units` must be"),
        ("settle", r#"{"handle": "h", "actual": [1, -1]}"#.to_owned(), "`actual[1]` must be"),
        ("refund", json!({ "handle": "h".repeat(caps::HANDLE_BYTES + 1) }).to_string(), "`handle` must be"),
        ("plans/assign", change(r#""plan": "p", "anchor": 1773570120000"#), "if it is in milliseconds"),
        ("plans/unassign", change(r#""as_of": "1773570120000""#), "invalid `as_of`: the number is too large"),
        ("plans/unassign", change(r#""at": 3600"#), "invalid `at`: the number is too small"),
        ("plans/unassign", change(r#""at": "2026-03-15T10:22:00""#), "expected period-end, Unix seconds, or"),
        ("plans/unassign", change(r#""at": null"#), "`at` must be a string or a number"),
        ("plans/unassign", change(r#""as_of": "NaN""#), "expected Unix seconds"),
        ("plans/unschedule", change(r#""at": "period-end""#), "unknown member `at`"),
        ("plans/sync", change(r#""anchor": 1773570120"#), "`plan` is missing; send null for none"),
        ("plans/sync", change(r#""plan": """#), "`plan` must be a string of 1 to 128"),
        ("plans/sync", change(r#""plan": "p", "next": {"at": "period-end"}"#), "`next.plan` is missing; send null"),
        ("plans/sync", change(r#""plan": "p", "next": {"plan": null}"#), "`next.at` is missing"),
        ("plans/sync", change(r#""plan": "p", "revision": null"#), "`revision` must be a string"),
        ("plans/sync", change(r#""plan": "p", "revision": "7""#), "invalid `revision`: expected a revision"),
        ("erase", with(r#""force": true"#), "unknown member `policy`"),
        ("erase", change(r#""dry_run": "true""#), "`dry_run` must be true or false"),
        ("credits/add", with(r#""units": 5"#), "`id` is missing"),
        ("credits/add", with(r#""id": "a", "units": 0"#), "`units` must be an integer from 1 to"),
        ("credits/add", with(r#""id": "a", "units": 5, "expires": "30d""#), "invalid `expires`: expected period-end"),
        ("credits/void", with(r#""id": "a", "units": 0"#), "`units` must be an integer from 1 to"),
        ("credits/void", with(r#""id": "a", "expires": 5"#), "unknown member `expires`"),
        ("check?cost=5", VALID.to_owned(), "no query parameters"),
    ] {
        let answer = post(&api, &format!("/v1/{path}"), &[], body).await;
        assert_eq!((answer.outcome(), &answer.body["may_have_charged"]), ((400, "malformed"), &json!(false)));
        assert!(answer.body["detail"].as_str().unwrap().contains(expected), "{expected}: {answer:?}");
        assert_eq!(answer.headers["content-type"], "application/problem+json");
    }
    assert_eq!(fake.verifications.load(SeqCst), 0);
}

#[tokio::test(start_paused = true)]
async fn body_is_bounded_with_and_without_a_length() {
    let (_, api) = start();
    let padded = |length: usize| VALID.to_owned() + &" ".repeat(length - VALID.len());
    assert_eq!(post(&api, "/v1/check", &[], padded(caps::BODY_BYTES)).await.status, 200);
    assert_eq!(post(&api, "/v1/check", &[], padded(caps::BODY_BYTES + 1)).await.outcome(), (413, "body_too_large"));
    let endless = Body::from_stream(futures::stream::repeat(Ok::<_, std::convert::Infallible>("    ")));
    assert_eq!(send(&api, Request::post("/v1/check").body(endless).unwrap()).await.status, 413);
}

#[tokio::test(start_paused = true)]
async fn headers_are_validated() {
    let (_, api) = start();
    let long = format!("Bearer good{}", "x".repeat(caps::TOKEN_BYTES));
    for (headers, expected) in [
        (&[("authorization", "bearer  good")][..], (200, "")),
        (&[("authorization", "Basic good")], (401, "unauthenticated")),
        (&[("authorization", "Bearer ")], (401, "unauthenticated")),
        (&[("authorization", &long)], (401, "unauthenticated")),
        (&[("authorization", "Bearer good"), ("authorization", "Bearer good-api")], (400, "malformed")),
        (&[("idempotency-key", "")], (400, "malformed")),
        (&[("origin", "null"), ("content-type", "text/plain")], (415, "unsupported_media_type")),
        (&[("origin", "null"), ("content-type", "application/JSON; charset=utf-8")], (200, "")),
    ] {
        assert_eq!(post(&api, "/v1/check", headers, VALID).await.outcome(), expected, "{headers:?}");
    }
}

#[tokio::test]
async fn wrong_route_or_method_gets_problem_details() {
    let (_, api) = start();
    assert_eq!(post(&api, "/v1/chek", &[], VALID).await.outcome(), (404, "not_found"));
    let answer = send(&api, Request::get("/v1/check").body(Body::empty()).unwrap()).await;
    assert_eq!((answer.outcome(), answer.headers["allow"].to_str().unwrap()), ((405, "method_not_allowed"), "POST"));
}

#[tokio::test]
async fn request_id_excludes_an_idempotency_key() {
    let body = json!({ "policy": "api", "key": "alice", "request_id": "r" });
    assert_eq!(post(&start().1, "/v1/check", &[("idempotency-key", "k")], body).await.outcome(), (400, "malformed"));
}
