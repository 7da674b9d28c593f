//! Checks and peeks through the batching client.

use quorate_client::layer::{Dialect, too_many_requests};
use quorate_core::CreditChange;

use super::*;

#[tokio::test(start_paused = true)]
async fn form_post_is_checked_and_gets_the_decision() {
    let (_, api) = start();
    let form = [("content-type", "application/x-www-form-urlencoded")];
    let answer =
        post(&api, "/v1/check", &form, "\u{feff}{\"policy\": \"api\", \"key\": \"alice\", \"cost\": 2.0}\r\n").await;
    let limit = json!({
        "policy": "api", "key": "alice", "allowed": true, "charged": true, "shadow": false,
        "limit": 3, "remaining": 1, "used": 2, "reset_after_ms": 3_600_000,
    });
    let decision = json!({
        "allowed": true, "limit": 3, "remaining": 1, "used": 2, "reset_after_ms": 3_600_000,
        "degraded": false, "decided_by": "cluster", "limits": [limit],
    });
    assert_eq!((answer.status, answer.body), (200, decision));
    assert_eq!(answer.headers["x-ratelimit-remaining"], "1");
}

#[tokio::test(start_paused = true)]
async fn denial_has_the_headers_and_problem_details_of_the_layer() {
    let (fake, api) = start();
    let body = json!({ "policy": "api", "key": "alice", "cost": 3 });
    assert_eq!(post(&api, "/v1/check", &[], &body).await.status, 200);
    let denied = post(&api, "/v1/check", &[], &body).await;
    let layer = too_many_requests(&fake.nodes.connect().await.unwrap().check("api", "alice").cost(3).await.unwrap());
    assert_eq!((denied.status, layer.headers()["retry-after"].to_str().unwrap()), (429, "3600"));
    for (name, value) in layer.headers() {
        assert_eq!(denied.headers[name], value);
    }
    for (name, value) in serde_json::from_slice::<Value>(layer.body()).unwrap().as_object().unwrap() {
        assert_eq!(&denied.body[name], value);
    }
    assert_eq!((&denied.body["allowed"], &denied.body["retry_after_ms"]), (&json!(false), &json!(3_600_000)));

    assert_eq!(denied.body["reason"], "limit");
    let peeked = post(&api, "/v1/peek", &[], &body).await;
    assert_eq!((peeked.status, &peeked.body["allowed"]), (200, &json!(false)));
    let never = post(&api, "/v1/check", &[], json!({ "policy": "api", "key": "bob", "cost": 6 })).await;
    assert_eq!((never.outcome(), never.headers.get("retry-after")), ((429, "cost_above_max"), None));
}

#[tokio::test(start_paused = true)]
async fn members_of_a_429_keep_their_released_order() {
    let (_, api) = start();
    let check = |cost: u64| json!({ "policy": "api", "key": "alice", "cost": cost }).to_string();
    assert_eq!(post(&api, "/v1/check", &[], check(3)).await.status, 200);
    let above_max = "detail policies status title code may_have_charged";
    let denied = "detail policies retry_after_seconds status title \
                  allowed limit remaining used reset_after_ms retry_after_ms reason degraded decided_by limits";
    for (cost, expected) in [(6, above_max), (1, denied)] {
        let request = Request::post("/v1/check").body(Body::from(check(cost))).unwrap();
        let body = api.router().oneshot(request).await.unwrap().into_body().collect().await.unwrap().to_bytes();
        let text = std::str::from_utf8(&body).unwrap();
        let members: Value = serde_json::from_str(text).unwrap();
        let mut names: Vec<&str> = members.as_object().unwrap().keys().map(String::as_str).collect();
        names.sort_by_key(|name| text.find(&format!("\"{name}\":")));
        assert_eq!(names.join(" "), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn reset_clears_the_usage_and_the_cached_denial() {
    let (_, api) = start();
    let (key, all) = (json!({ "policy": "api", "key": "kim" }), json!({ "policy": "api", "key": "kim", "cost": 3 }));
    assert_eq!(post(&api, "/v1/reset", &[], &key).await.body, json!({ "had_state": false }));
    for status in [200, 429] {
        assert_eq!(post(&api, "/v1/check", &[], &all).await.status, status);
    }
    assert_eq!(post(&api, "/v1/reset", &[], &key).await.body, json!({ "had_state": true }));
    assert_eq!(post(&api, "/v1/check", &[], &all).await.status, 200);
    let unknown = post(&api, "/v1/reset", &[], json!({ "policy": "missing", "key": "kim" })).await;
    assert_eq!(unknown.outcome(), (404, "unknown_policy"));
}

#[tokio::test(start_paused = true)]
async fn several_limits_are_charged_together_or_not_at_all() {
    let (fake, api) = start();
    let body = json!({ "limits": [
        { "policy": "open", "key": "acme", "limit": 10 },
        { "policy": "api", "key": "alice", "cost": 2 },
    ] });
    assert_eq!(post(&api, "/v1/peek", &[], &body).await.body["limits"][1]["charged"], false);
    assert_eq!(post(&api, "/v1/check", &[], &body).await.body["limits"][0]["remaining"], 9);
    assert_eq!(post(&api, "/v1/check", &[], &body).await.body["policies"], json!(["api"]));
    assert_eq!((fake.nodes.remaining("open", "acme"), fake.nodes.remaining("api", "alice")), (Some(99), Some(1)));
}

#[tokio::test(start_paused = true)]
async fn leaky_bucket_reports_its_delay_up_to_the_maximum() {
    let (_, api) = start();
    let body = json!({ "policy": "paced", "key": "k", "max_delay_ms": 1_500 });
    assert_eq!(post(&api, "/v1/check", &[], &body).await.status, 200);
    assert_eq!(post(&api, "/v1/check", &[], &body).await.body["delay_ms"], 1_000);
    assert_eq!(post(&api, "/v1/check", &[], &body).await.status, 429);
}

#[tokio::test(start_paused = true)]
async fn key_stays_text_and_headers_follow_the_dialect() {
    let (_, api) = start_with(&Options { dialects: vec![Dialect::Draft8], ..Options::new(Vec::new()) });
    let key = "\"}\r\nSet-Cookie: a=b\0<é>";
    let answer = post(&api, "/v1/check", &[], json!({ "policy": "api", "key": key })).await;
    assert_eq!(answer.body["limits"][0]["key"], key);
    assert_eq!(answer.headers["ratelimit-policy"], "\"api\";q=3;w=3600");
}

#[tokio::test(start_paused = true)]
async fn outage_follows_the_policy() {
    let (fake, api) = start();
    assert_eq!(check_as(&api, "good", "missing").await.outcome(), (404, "unknown_policy"));
    fake.go_down();
    let open = check_as(&api, "good", "open").await;
    assert_eq!(open.body, json!({ "allowed": true, "degraded": true, "decided_by": "fail_open", "limits": [] }));
    let closed = check_as(&api, "good", "api").await;
    assert_eq!((closed.outcome(), &closed.body["may_have_charged"]), ((503, "unavailable"), &json!(false)));
    assert_eq!(closed.headers["retry-after"], "1");
}

#[tokio::test(start_paused = true)]
async fn outage_follows_the_policy_despite_an_idempotency_key() {
    let (fake, api) = start();
    let keyed = async |authorization: &str, policy: &str, refundable: bool| {
        let headers = [("authorization", authorization), ("idempotency-key", "abc")];
        post(&api, "/v1/check", &headers, json!({ "policy": policy, "key": "alice", "refundable": refundable })).await
    };
    for caller in ["Bearer good", "Bearer good-api"] {
        assert_eq!(keyed(caller, "api", false).await.status, 200);
    }
    // The callers' clients connect in the background.
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    fake.go_down();

    let open = keyed("Bearer good", "open", false).await;
    assert_eq!(open.body, json!({ "allowed": true, "degraded": true, "decided_by": "fail_open", "limits": [] }));
    for (caller, policy, refundable) in
        [("Bearer good", "api", false), ("Bearer good", "open", true), ("Bearer good-api", "open", false)]
    {
        assert_eq!(keyed(caller, policy, refundable).await.outcome(), (503, "unavailable"), "{caller} {policy}");
    }
    fake.nodes.set_unavailable(false);
    tokio::time::sleep(std::time::Duration::from_secs(20)).await;
    assert_eq!(fake.nodes.granted("open", "alice"), 0, "the check must not be sent again without its key");
}

#[tokio::test(start_paused = true)]
async fn unanswered_check_may_have_charged() {
    let (fake, api) = start();
    assert_eq!(check_as(&api, "good", "api").await.status, 200);
    fake.nodes.hang();
    let answer = check_as(&api, "good", "api").await;
    assert_eq!((answer.status, &answer.body["may_have_charged"]), (503, &json!(true)));
}

#[tokio::test(start_paused = true)]
async fn error_of_a_retry_never_denies_an_earlier_attempt() {
    let (fake, api) = start();
    fake.go_down();
    for (path, authorization) in
        [("/v1/check", "Bearer good"), ("/v1/check", "Basic x"), ("/v1/reserve", "Bearer good")]
    {
        for (retry, attempt_only, expected) in [(true, "false", true), (true, "true", false), (false, "false", false)] {
            let headers = [("authorization", authorization), ("quorate-attempt-only", attempt_only)];
            let body = json!({ "policy": "api", "key": "alice", "request_id": "r", "retry": retry });
            let answer = post(&api, path, &headers, body).await;
            assert_eq!(answer.body["may_have_charged"], expected, "{path}: {answer:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn refund_by_request_id_ends_the_grant_and_the_cached_denial() {
    let (_, api) = start();
    let call = async |path, body| post(&api, path, &[("authorization", "Bearer good")], body).await;
    let check = json!({ "policy": "api", "key": "alice", "cost": 3, "request_id": "r" });
    assert_eq!(call("/v1/check", check.clone()).await.status, 200);
    assert_eq!(check_as(&api, "good", "api").await.status, 429);
    assert_eq!(call("/v1/refund", json!({ "check": check })).await.body, json!({ "changed": 1 }));
    assert_eq!(check_as(&api, "good", "api").await.body["remaining"], 2);

    let repeat = call("/v1/check", check.clone()).await;
    assert_eq!(repeat.headers["idempotent-replayed"], "true");
    assert_eq!((&repeat.body["ended"], &repeat.body["limits"][0]["stays_charged"]), (&json!("refunded"), &json!(0)));
    for body in [json!({ "check": check, "handle": "h" }), json!({ "check": { "policy": "api", "key": "alice" } })] {
        assert_eq!(call("/v1/refund", body).await.status, 400);
    }
}

#[tokio::test(start_paused = true)]
async fn late_grant_is_refunded_on_request() {
    for (wanted, remaining) in [("true", 2), ("false", 1)] {
        let (fake, api) = start();
        assert_eq!(check_as(&api, "good", "api").await.status, 200);
        fake.nodes.hang();
        let headers = [("authorization", "Bearer good"), ("quorate-refund-if-late", wanted)];
        assert_eq!(post(&api, "/v1/check", &headers, json!({ "policy": "api", "key": "alice" })).await.status, 503);
        fake.nodes.release();
        tokio::time::sleep(std::time::Duration::from_secs(5)).await;
        assert_eq!(fake.nodes.remaining("api", "alice"), Some(remaining));
    }
}

#[tokio::test(start_paused = true)]
async fn grant_is_refunded_once_all_its_attempts_are_given_up() {
    for route in ["check", "reserve"] {
        let (fake, api) = start();
        assert_eq!(post(&api, "/v1/peek", &[], json!({ "policy": "api", "key": "alice" })).await.status, 200);
        let body = json!({ "policy": "api", "key": "alice", "request_id": "order" });
        let send = async |number| post(&api, &format!("/v1/{route}"), &[("quorate-attempt", number)], &body).await;
        let give_up = async |number| post(&api, "/v1/give-up", &[], json!({ "attempt": number, route: body })).await;
        assert_eq!(send("a1").await.status, 200);
        assert_eq!(send("B2").await.headers["quorate-attempt"], "00000000000000b2");
        for (number, changed, remaining) in [("a1", 0, 2), ("b2", 1, 3)] {
            assert_eq!(give_up(number).await.body, json!({ "changed": changed }));
            assert_eq!(fake.nodes.remaining("api", "alice"), Some(remaining));
        }
        assert_eq!(send("c3").await.outcome(), (409, "superseded"));
        assert_eq!(post(&api, &format!("/v1/{route}"), &[], &body).await.body["ended"], "refunded");
        for bad in ["", "+1", "xyz", "12345678901234567"] {
            assert_eq!([send(bad).await.outcome(), give_up(bad).await.outcome()], [(400, "malformed"); 2], "{bad}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn gateway_gives_up_only_the_attempts_that_it_has_numbered() {
    for (attempt, remaining) in [(None, 2), (Some(("quorate-attempt", "1")), 1)] {
        let (fake, api) = start();
        assert_eq!(check_as(&api, "good", "api").await.status, 200);
        fake.nodes.hang();
        let mut headers = vec![("authorization", "Bearer good"), ("quorate-refund-if-late", "true")];
        headers.extend(attempt);
        let body = json!({ "policy": "api", "key": "alice", "request_id": "order" });
        assert_eq!(post(&api, "/v1/check", &headers, body).await.status, 503);
        fake.nodes.release();
        tokio::time::sleep(std::time::Duration::from_secs(5)).await;
        assert_eq!(fake.nodes.remaining("api", "alice"), Some(remaining));
    }
}

#[tokio::test(start_paused = true)]
async fn reservation_is_denied_if_its_slot_is_later_than_the_header_allows() {
    let (_, api) = start();
    let body = json!({ "policy": "paced", "key": "alice", "fixed": true });
    for (max_delay, status) in [("0", 200), ("999", 429), ("1000", 200), ("soon", 400)] {
        assert_eq!(post(&api, "/v1/reserve", &[("quorate-max-delay-ms", max_delay)], &body).await.status, status);
    }
}

#[tokio::test(start_paused = true)]
async fn decision_has_the_balance_and_the_reason() {
    let (fake, api) = start();
    fake.nodes.admin().credits_change("wallet", CreditChange::add("acme", "order", 10)).await.unwrap();
    for (status, reason) in [(200, Value::Null), (429, json!("credits"))] {
        let answer = post(&api, "/v1/check", &[], json!({ "policy": "wallet", "key": "acme", "cost": 7 })).await;
        assert_eq!((answer.status, answer.headers.get("retry-after")), (status, None));
        for part in [&answer.body, &answer.body["limits"][0]] {
            assert_eq!((&part["credits"], &part["reason"]), (&json!(3), &reason));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn reservation_is_settled_in_each_form_and_usage_is_adjusted() {
    let (_, api) = start();
    for (actual, used) in [(json!(2), 2), (json!([3]), 5), (json!({ "open": 4 }), 9)] {
        let reserved = post(&api, "/v1/reserve", &[], json!({ "policy": "open", "key": "k", "cost": 20 })).await;
        let settlement = json!({ "handle": reserved.body["handle"], "actual": actual });
        assert_eq!(post(&api, "/v1/settle", &[], settlement).await.body["used"], used);
    }
    let adjusted = post(&api, "/v1/adjust", &[], json!({ "policy": "open", "key": "k", "units": -8 })).await;
    assert_eq!(adjusted.body["used"], 1);
}

#[tokio::test(start_paused = true)]
async fn permit_is_renewed_and_released() {
    let (_, api) = start();
    let taken = post(&api, "/v1/permits/take", &[], json!({ "policy": "exports", "key": "k" })).await;
    let renewed = post(&api, "/v1/permits/renew", &[], json!({ "handle": taken.body["handle"] })).await;
    let released = post(&api, "/v1/permits/release", &[], json!({ "handle": renewed.body["handle"] })).await;
    assert_eq!(released.body, json!({ "released": true }));
}

#[tokio::test(start_paused = true)]
async fn denial_has_the_problem_type_of_its_draft() {
    let (_, api) = start_with(&Options { dialects: vec![Dialect::Draft10], ..Options::new(Vec::new()) });
    assert_eq!(check_as(&api, "good", "wallet").await.body["violated-policies"], json!(["wallet"]));
}

#[tokio::test(start_paused = true)]
async fn decision_says_what_each_policy_does_in_an_outage_and_whether_it_is_billed() {
    let (fake, api) = start();
    let policy =
        |name, rest| format!("{{ name = '{name}', algorithm = 'fixed_window', limit = 1, window = '1d', {rest} }}");
    let all = [
        policy("a", "record_usage = true"),
        policy("b", "on_unavailable = 'fail_open'"),
        "{ name = 'c', algorithm = 'leaky_bucket', queue = 9, rate = '1/s', on_unavailable = 'local' }".to_owned(),
        policy("d", "mode = 'shadow'"),
        "{ name = 'e', algorithm = 'concurrency', limit = 1, ttl = '1m' }".to_owned(),
    ];
    fake.nodes.apply_toml(&format!("policy = [{}]", all.join(", "))).unwrap();
    let body = json!({ "limits": (["b", "a", "c", "d", "e"].map(|policy| json!({ "policy": policy, "key": "k" }))) });
    for status in [200, 429] {
        let answer = post(&api, "/v1/check", &[], &body).await;
        assert_eq!(answer.status, status);
        assert_eq!(
            answer.headers["quorate-policies"],
            "open;quota, closed;billed, local;paced, open;quota, closed;permit"
        );
    }
}
