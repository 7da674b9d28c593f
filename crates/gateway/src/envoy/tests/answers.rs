//! The parts of a response, errors, JSON and metrics.

use std::time::Duration;

use axum::body::Body;
use http::StatusCode;
use http_body_util::BodyExt as _;
use serde_json::{Value, json};
use tower::ServiceExt as _;

use super::*;
use crate::envoy::proto::HeaderValue;

fn text(headers: &[HeaderValue]) -> String {
    headers.iter().map(|header| format!("{}: {}", header.key, header.value)).collect::<Vec<_>>().join(", ")
}

impl Service {
    async fn headers(&self, descriptors: &str) -> String {
        text(&self.response(descriptors).await.response_headers_to_add)
    }

    async fn http(&self, request: http::request::Builder, body: String) -> http::Response<String> {
        let routes = self.rls.json_routes().merge(self.rls.debug_routes());
        let (head, body) = routes.oneshot(request.body(Body::from(body)).unwrap()).await.unwrap().into_parts();
        http::Response::from_parts(head, String::from_utf8(body.collect().await.unwrap().to_bytes().into()).unwrap())
    }

    async fn post(&self, body: impl ToString) -> http::Response<String> {
        self.http(http::Request::post("/json"), body.to_string()).await
    }
}

#[tokio::test]
async fn own_limit_follows_its_unit_multiplier() {
    let service = Service::new("").await;
    let ask = async |unit: Unit, count, size: u32| {
        let mut asked = request(&format!("any=a,@{size}"));
        let limit = asked.descriptors[0].limit.as_mut().unwrap();
        (limit.unit, limit.unit_multiplier) = (unit as i32, Some(count));
        let status = service.call(asked).await.unwrap().statuses.remove(0);
        let (code, limit) = (status.code().as_str_name(), status.current_limit.unwrap());
        let (size, unit, reset) = (limit.requests_per_unit, limit.unit(), status.duration_until_reset.unwrap().seconds);
        format!("{code} {size} per {:?} {unit:?}, {reset}s", limit.unit_multiplier)
    };
    assert!(ask(Unit::Day, 7, 3).await.starts_with("OK 3 per None Week"));
    assert!(ask(Unit::Year, 2, 6).await.starts_with("OK 3 per None Year"));
    for _ in 0..2 {
        for _ in 0..5 {
            assert_eq!(ask(Unit::Minute, 10, 5).await, "OK 5 per Some(10) Minute, 600s");
        }
        service.cluster.advance(Duration::from_secs(599));
        assert_eq!(ask(Unit::Minute, 10, 5).await, "OVER_LIMIT 5 per Some(10) Minute, 1s");
        assert!(ask(Unit::Minute, 20, 5).await.starts_with("OK"), "another window has its own counter");
        service.cluster.advance(Duration::from_secs(1));
    }
}

#[tokio::test]
async fn status_says_what_shadow_mode_has_admitted() {
    let service =
        Service::new("  - {key: soft, shadow_mode: true, rate_limit: {unit: day, requests_per_unit: 1}}").await;
    for expected in [[(Code::Ok, false), (Code::Ok, false)], [(Code::Ok, true), (Code::OverLimit, false)]] {
        let statuses = service.response("soft=a one=a").await.statuses;
        assert_eq!(Vec::from_iter(statuses.iter().map(|status| (status.code(), status.shadow_over_limit))), expected);
    }
}

#[tokio::test]
async fn reset_is_the_end_of_the_window_in_whole_seconds() {
    let service = Service::new("").await;
    service.cluster.advance(Duration::from_millis(600_400));
    for descriptors in ["one=a,+0", "x2 one=a", "one=a", "one=a", "one=a,-1"] {
        let status = service.response(descriptors).await.statuses.remove(0);
        assert_eq!(
            status.duration_until_reset,
            Some(prost_types::Duration { seconds: 3000, nanos: 0 }),
            "{descriptors}"
        );
        assert_eq!(status.current_limit.map(|limit| (limit.requests_per_unit, limit.unit())), Some((1, Unit::Hour)));
    }
    assert_eq!(service.response("free=a").await.statuses[0].limit_remaining, u32::MAX);
}

#[tokio::test]
async fn calendar_months_and_the_key_prefix_choose_the_counter() {
    let service = Service::with("  - {key: m, rate_limit: {unit: month, requests_per_unit: 5}}", |settings| {
        (settings.use_calendar_month_rate_limit, settings.cache_key_prefix) = (true, Some("eu".into()));
    })
    .await;
    // The clock stands at 2027-01-15 08:00 UTC.
    let reset = service.response("m={a}").await.statuses[0].duration_until_reset.unwrap();
    assert_eq!(reset.seconds, (16 * 24 + 16) * 3600);
    assert_eq!(service.cluster.granted("envoy/calendar-month", "eu|d|m=%7Ba%7D"), 1);
}

#[tokio::test]
async fn headers_describe_the_last_denial_or_the_least_remaining() {
    let service = Service::with("", |settings| {
        (settings.limit_response_headers_enabled, settings.limit_request_headers_enabled) = (true, true);
        settings.limit_remaining_header = "X-Left".into();
    })
    .await;
    let response = service.response("ten=a other=a one=a").await;
    assert_eq!(text(&response.response_headers_to_add), "RateLimit-Limit: 1, X-Left: 0, RateLimit-Reset: 3600");
    assert_eq!(
        text(&response.request_headers_to_add),
        "RateLimit-Limit: 1, RateLimit-Remaining: 0, RateLimit-Reset: 3600"
    );
    assert_eq!(service.headers("x10 one=a ten=a").await, "RateLimit-Limit: 10, X-Left: 0, RateLimit-Reset: 57600");
    assert_eq!(service.headers("free=a other=a").await, "");
}

#[tokio::test]
async fn retry_after_is_the_wait_until_the_request_is_admitted() {
    let service = Service::with("", |settings| settings.retry_after = Some(true)).await;
    assert_eq!(service.headers("one=a ten=a,+10").await, "");
    assert_eq!(service.headers("one=a").await, "Retry-After: 3600");
    assert_eq!(service.headers("ten=a one=a").await, "Retry-After: 57600");
    assert_eq!(service.headers("x2 one=a").await, "", "waiting cannot help");

    let service = Service::with("", |settings| (settings.retry_after, settings.quota_mode) = (Some(true), true)).await;
    assert_eq!(service.headers("one=a ten=a,+10").await, "");
    assert_eq!(service.headers("ten=a one=a").await, "Retry-After: 3600", "one quota is enough");
}

#[tokio::test]
async fn by_default_only_a_named_policy_adds_retry_after() {
    let service = Service::new("").await;
    service.expect(&[("one=a bucket=a,+2", "OK 0 0")]).await;
    assert_eq!(service.headers("one=a").await, "");
    let denial = service.response("bucket=a").await;
    assert_eq!(text(&denial.response_headers_to_add), "Retry-After: 60");
    assert_eq!(denial.statuses[0].duration_until_reset.unwrap().seconds, 60);
}

#[tokio::test]
async fn bad_requests_name_their_cause_and_charge_nothing() {
    let service = Service::new("").await;
    let mut no_unit = request("ten=a ten=b,@1");
    no_unit.descriptors[1].limit.as_mut().unwrap().unit = 0;
    for (request, message) in [
        (RateLimitRequest { domain: String::new(), ..request("ten=a") }, "rate limit domain must not be empty"),
        (request(""), "rate limit descriptor list must not be empty"),
        (request(&"ten=a ".repeat(1025)), "the request has 1025 descriptors; at most 1024 are allowed"),
        (request(&format!("ten=a {}", ["k=v"; 257].join(","))), "descriptors[1] has more than 256 entries"),
        (no_unit, "the limit of descriptors[1] has no known unit"),
    ] {
        let status = service.call(request).await.unwrap_err();
        assert_eq!((status.code(), status.message()), (tonic::Code::Unknown, message));
    }
    let elsewhere = service.call(RateLimitRequest { domain: "D".into(), ..request("ten=a,@0") }).await.unwrap();
    assert_eq!((elsewhere.overall_code(), &elsewhere.statuses[0].current_limit), (Code::Ok, &None));
    service.expect(&[("ten=a", "OK 9")]).await;
}

#[tokio::test]
async fn json_answers_in_protobuf_json_with_merged_metadata() {
    let rules =
        "  - {key: a, metadata: {r: {x: 1, y: [on]}}, rate_limit: {name: first, unit: hour, requests_per_unit: 2}}
  - {key: b, metadata: {r: {x: 2, z: '3'}}, rate_limit: {unit: hour, requests_per_unit: 4}}";
    let service = Service::with(rules, |settings| settings.response_dynamic_metadata = true).await;
    let descriptors =
        json!([{"entries": [{"key": "a", "value": "v"}]}, {"entries": [{"key": "b"}], "hitsAddend": "1"}]);
    let body = json!({"domain": "d", "hits_addend": 2, "descriptors": descriptors});
    let granted = service.post(&body).await;
    assert_eq!(
        (granted.status(), &granted.headers()["content-type"]),
        (StatusCode::OK, &"application/json".parse().unwrap())
    );
    let expected = json!({
        "overallCode": "OK",
        "statuses": [
            {"code": "OK", "currentLimit": {"name": "first", "requestsPerUnit": 2, "unit": "HOUR"},
                "durationUntilReset": "3600s"},
            {"code": "OK", "currentLimit": {"requestsPerUnit": 4, "unit": "HOUR"}, "limitRemaining": 3,
                "durationUntilReset": "3600s"},
        ],
        "dynamicMetadata": {
            "domain": "d",
            "hitsAddend": 2.0,
            "descriptors": [{"entries": ["a=v"]}, {"entries": ["b="], "hitsAddend": 1.0}],
            "metadata": {"r": {"x": 1.0, "y": [true], "z": "3"}},
        },
    });
    assert_eq!(granted.body().parse::<Value>().unwrap(), expected);

    let denied = service.post(&body).await;
    assert_eq!((denied.status().as_u16(), denied.headers()["retry-after"].to_str().unwrap()), (429, "3600"));
    assert_eq!(
        denied.body().parse::<Value>().unwrap()["dynamicMetadata"]["metadata"],
        json!({"r": {"x": 2.0, "z": "3"}})
    );
}

#[tokio::test]
async fn json_refuses_bad_bodies() {
    let service = Service::new("").await;
    for (body, status, cause) in [
        ("", 400, "EOF"),
        (r#"{"domain": "d"}"#, 400, "descriptor list"),
        (r#"{"domain": "d", "col\u001bour": 1}"#, 400, r"col\u001bour"),
        (r#"{"domain": "d", "descriptors": [{}]} {}"#, 400, "trailing"),
        (&" ".repeat(caps::REQUEST_BYTES + 1), 413, "larger than 1048576 bytes"),
    ] {
        let response = service.post(body).await;
        assert!(response.status() == status && response.body().contains(cause), "{response:?}");
    }
}

#[tokio::test]
async fn statistics_have_the_names_of_the_reference() {
    let service = Service::new(
        "  - key: ip
    value_to_metric: true
    descriptors: [{key: path, value: /a*, shadow_mode: true, rate_limit: {unit: day, requests_per_unit: 0}}]
  - {key: who, detailed_metric: true, rate_limit: {unit: day, requests_per_unit: 1}}",
    )
    .await;
    for descriptors in ["x7 ten=a", "x2 ten=a", "x4 ten=a", "ten=a,-5", "ip=10.0.0.1,path=/ab", "who=ann", "own=x,@1"] {
        service.response(descriptors).await;
    }
    let mut metrics = String::new();
    service.rls.write_metrics(&mut metrics);
    for line in [
        r#"rate_limit_total_hits{domain="d",key1="ten"} 13"#,
        r#"rate_limit_within_limit{domain="d",key1="ten"} 9"#,
        r#"rate_limit_near_limit{domain="d",key1="ten"} 2"#,
        r#"rate_limit_over_limit{domain="d",key1="ten"} 3"#,
        r#"rate_limit_total_negative_hits{domain="d",key1="ten"} 5"#,
        r#"rate_limit_shadow_mode{domain="d",key1="ip_10_0_0_1",key2="path_/a*"} 1"#,
        r#"rate_limit_total_hits{domain="d",key1="who_ann"} 1"#,
        r#"rate_limit_total_hits{domain="d",key1="own_x"} 1"#,
        r#"total_requests{grpc_method="ShouldRateLimit"} 7"#,
        r#"response_time_seconds_bucket{grpc_method="ShouldRateLimit",le="+Inf"} 7"#,
        "config_load_success 1",
    ] {
        assert!(metrics.contains(&format!("\nratelimit_service_{line}\n")), "{line} is not in\n{metrics}");
    }
    let get = async |path| service.http(http::Request::get(path), String::new()).await.into_body();
    assert!(get("/stats").await.contains("\nratelimit.service.rate_limit.d.ten.over_limit: 3\n"));
    assert!(
        get("/rlconfig")
            .await
            .starts_with("d.one: unit=HOUR requests_per_unit=1, shadow_mode: false, quota_mode: false\n")
    );
}

#[tokio::test]
async fn json_charges_nothing_for_a_form_or_when_it_is_off() {
    let service = Service::new("").await;
    let body = json!({"domain": "d", "descriptors": [{"entries": [{"key": "one", "value": "a"}]}]}).to_string();
    let from_page = |media_type: &str| {
        http::Request::post("/json").header("origin", "https://other.example").header("content-type", media_type)
    };
    for media_type in ["text/plain", "application/x-www-form-urlencoded", "text/plain; application/json"] {
        assert_eq!(service.http(from_page(media_type), body.clone()).await.status(), 415, "{media_type}");
    }
    let request = http::Request::post("/json").body(Body::from(body.clone())).unwrap();
    assert_eq!(service.rls.json_routes_if(false).oneshot(request).await.unwrap().status(), 404);
    assert_eq!(service.http(from_page("Application/JSON; charset=utf-8"), body.clone()).await.status(), 200);
    assert_eq!(service.post(body).await.status(), 429);
}
