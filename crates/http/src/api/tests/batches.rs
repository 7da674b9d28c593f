//! Several calls in one request.

use super::super::caps;
use super::*;

fn check(policy: &str, cost: i64) -> Value {
    json!({ "check": { "policy": policy, "key": "alice", "cost": cost } })
}

async fn results(api: &Api, headers: &[(&str, &str)], calls: &[Value]) -> Vec<Value> {
    let answer = post(api, "/v1/batch", headers, json!({ "calls": calls })).await;
    assert_eq!(answer.status, 200, "{answer:?}");
    answer.body["results"].as_array().unwrap().clone()
}

fn statuses(results: &[Value]) -> Vec<u64> {
    results.iter().map(|result| result["status"].as_u64().unwrap()).collect()
}

#[tokio::test(start_paused = true)]
async fn each_call_gets_the_answer_of_its_own_route() {
    let calls = [check("api", 2), check("wallet", 1), check("api", -1), check("missing", 1), check("api", 6)];
    let batched = results(&start().1, &[], &calls).await;
    assert_eq!(statuses(&batched), [200, 429, 400, 404, 429]);
    for (index, (call, result)) in calls.iter().zip(&batched).enumerate() {
        let single = post(&start().1, "/v1/check", &[], &call["check"]).await;
        assert_eq!((&result["index"], &result["body"]), (&json!(index), &single.body));
        for name in ["content-type", "x-ratelimit-remaining", "retry-after"] {
            assert_eq!(result["headers"][name].as_str(), single.headers.get(name).map(|it| it.to_str().unwrap()));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn unknown_calls_fail_alone_and_a_malformed_batch_charges_nothing() {
    let (_, api) = start();
    for count in [0, 65] {
        let refused = post(&api, "/v1/batch", &[], json!({ "calls": vec![check("api", 1); count] })).await;
        assert_eq!(refused.body["detail"], "`calls` must be an array of 1 to 64 elements");
    }
    let keyed = post(&api, "/v1/batch", &[("idempotency-key", "k")], json!({ "calls": [check("api", 1)] })).await;
    assert_eq!(keyed.outcome(), (400, "malformed"));
    let calls =
        [json!({ "erase": { "key": "a" } }), json!({ "check": {}, "peek": {} }), json!(7), json!({}), check("api", 3)];
    assert_eq!(statuses(&results(&api, &[], &calls).await), [400, 400, 400, 400, 200]);
}

#[tokio::test(start_paused = true)]
async fn token_is_verified_once_and_its_rights_apply_to_each_call() {
    let (fake, api) = start();
    let calls = [check("api", 1), check("open", 1)];
    assert_eq!(statuses(&results(&api, &[("authorization", "Bearer bad")], &calls).await), [401, 401]);
    assert_eq!(fake.verifications.load(SeqCst), 1);
    // The fake nodes know no rights, but the gateway must not fail open for a policy outside them.
    for token in ["good", "good-api"] {
        assert_eq!(check_as(&api, token, "api").await.status, 200);
    }
    fake.go_down();
    assert_eq!(statuses(&results(&api, &[("authorization", "Bearer good")], &calls).await), [503, 200]);
    assert_eq!(statuses(&results(&api, &[("authorization", "Bearer good-api")], &calls).await), [503, 503]);
}

#[tokio::test(start_paused = true)]
async fn anonymous_caller_is_verified_once_and_only_for_a_well_formed_call() {
    let (fake, api) = start();
    fake.go_down();
    assert_eq!(statuses(&results(&api, &[], &[check("api", -1)]).await), [400]);
    assert_eq!(fake.verifications.load(SeqCst), 0);
    assert_eq!(statuses(&results(&api, &[], &[check("api", 1), check("open", 1)]).await), [503, 503]);
    assert_eq!(fake.verifications.load(SeqCst), 1);
}

#[tokio::test(start_paused = true)]
async fn overload_does_not_deny_an_earlier_attempt() {
    let (_, api) = start();
    let _all = api.0.batched_calls.try_acquire_many(caps::BATCHED_CALLS as u32 - 1).unwrap();
    let retry = json!({ "check": { "policy": "api", "key": "alice", "request_id": "r", "retry": true } });
    let refused = results(&api, &[], &[check("api", 1), retry]).await;
    assert_eq!(statuses(&refused), [503, 503]);
    assert_eq!([0, 1].map(|at| refused[at]["body"]["may_have_charged"].as_bool()), [Some(false), Some(true)]);
}

#[tokio::test(start_paused = true)]
async fn lines_do_not_wait_for_slower_calls() {
    let (fake, api) = start();
    let discovered = post(&api, "/v1/check", &[("quorate-batch", "?1")], &check("api", 1)["check"]).await;
    assert_eq!(discovered.headers["quorate-batch"], "64");
    fake.nodes.set_unavailable(true);
    let body = Body::from(json!({ "calls": [check("api", 1), check("api", -1)] }).to_string());
    let request = Request::post("/v1/batch").header("accept", "application/x-ndjson").body(body).unwrap();
    let response = api.router().oneshot(request).await.unwrap();
    assert_eq!(response.headers()["x-accel-buffering"], "no");
    let mut lines = response.into_body();
    for expected in [[1, 400], [0, 503]] {
        let line: Value = serde_json::from_slice(&lines.frame().await.unwrap().unwrap().into_data().unwrap()).unwrap();
        assert_eq!(["index", "status"].map(|name| line[name].as_u64().unwrap()), expected);
    }
    assert!(lines.frame().await.is_none());
    assert_eq!(api.0.batched_calls.available_permits(), caps::BATCHED_CALLS);
}
