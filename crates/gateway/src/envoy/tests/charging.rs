//! The effect of requests on counters.

use std::time::Duration;

use futures::FutureExt as _;

use super::*;

const SHADOW: &str = "  - {key: soft, shadow_mode: true, rate_limit: {unit: day, requests_per_unit: 2}}\n";
const QUOTAS: &str = "  - {key: pool, value: a, quota_mode: true, rate_limit: {unit: hour, requests_per_unit: 1}}
  - {key: pool, value: b, quota_mode: true, rate_limit: {unit: day, requests_per_unit: 2}}\n";

#[tokio::test]
async fn usual_call_is_one_check_and_the_window_restarts() {
    let service = Service::new("").await;
    service.expect(&[("one=a", "OK 0")]).await;
    assert_eq!(service.cluster.asked("envoy/hour", "d|one=a"), 1);
    service.expect(&[("one=a", "OVER_LIMIT over"), ("one=b free=a other=a", "OK 0 - -")]).await;
    service.cluster.advance(Duration::from_secs(3600));
    service.expect(&[("one=a", "OK 0")]).await;
}

#[tokio::test]
async fn denied_request_charges_nothing() {
    let service = Service::new(&format!("{SHADOW}{QUOTAS}")).await;
    let many: String = (0..40).map(|value| format!("ten={value} ")).collect();
    service
        .expect(&[
            ("one=a", "OK 0"),
            ("ten=a one=a", "OVER_LIMIT 10 over"),
            ("x3 bucket=a", "OVER_LIMIT over"),
            ("ten=a soft=a pool=b bucket=a one=a", "OVER_LIMIT 10 2 2 2 over"),
            ("ten=a one=b,+2", "OVER_LIMIT 10 over"),
            ("ten=a soft=a pool=b bucket=a", "OK 9 1 1 1"),
            (&format!("{many} one=a"), &format!("OVER_LIMIT{} over", " 10".repeat(40))),
            (&many, &format!("OK{}", " 9".repeat(40))),
        ])
        .await;
}

#[tokio::test]
async fn canceled_call_still_refunds_its_denied_request() {
    let service = Service::new(SHADOW).await;
    service.expect(&[("one=a", "OK 0")]).await;
    assert!(futures::poll!(Box::pin(service.ask("soft=a one=a"))).is_pending());
    while service.cluster.corrected("envoy/day", "d|soft=a") == 0 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    service.expect(&[("soft=a", "OK 1")]).await;
}

#[tokio::test]
async fn calls_in_steps_are_bounded() {
    let service = Service::new("").await;
    let others = service.rls.0.steps.try_acquire_many(caps::DESCRIPTORS_IN_STEPS as u32 - 1).unwrap();
    assert!(service.call(request("ten=a,+1 ten=b")).await.unwrap_err().message().contains("overloaded"));
    service.expect(&[("ten=a,+1", "OK 9"), ("ten=a ten=b", "OK 8 9")]).await;
    drop(others);
    service.expect(&[("ten=a,+1 ten=b", "OK 7 8")]).await;
}

#[tokio::test]
async fn own_cost_counts_past_the_limit_and_cost_zero_is_then_denied() {
    let service = Service::new("").await;
    service
        .expect(&[
            ("ten=a,+0", "OK 10"),
            ("ten=a,+10", "OK 0"),
            ("x5 ten=a,+0", "OK 0"),
            ("ten=a,+4", "OVER_LIMIT over"),
            ("ten=a,+0", "OVER_LIMIT over"),
            ("ten=a,+0,@20", "OK 6"),
            ("ten=b,+18446744073709551615", "OVER_LIMIT over"),
            ("ten=b,+0", "OVER_LIMIT over"),
            ("ten=c,+3 ten=a,+0", "OVER_LIMIT 7 over"),
            ("ten=c", "OK 6"),
        ])
        .await;
}

#[tokio::test]
async fn negative_hits_give_back_down_to_zero() {
    let service = Service::new("").await;
    service
        .expect(&[
            ("ten=a,+15", "OVER_LIMIT over"),
            ("ten=a", "OVER_LIMIT over"),
            ("ten=a,-2", "OK 0"),
            ("ten=a,-5", "OK 2"),
            ("ten=a", "OK 1"),
            ("ten=a,-500", "OK 10"),
            ("ten=a", "OK 9"),
        ])
        .await;
}

#[tokio::test]
async fn repeated_descriptors_count_in_order() {
    let service = Service::new("").await;
    service
        .expect(&[
            ("ten=a ten=a ten=a,@5", "OK 9 8 2"),
            ("ten=b,+5 ten=b,-3 ten=b,+0", "OK 5 8 8"),
            ("ten=c,+11 ten=c,+1", "OVER_LIMIT over over"),
            ("one=a one=a", "OVER_LIMIT 1 over"),
            ("one=a", "OK 0"),
        ])
        .await;
}

#[tokio::test]
async fn own_limit_replaces_the_rule_but_keeps_its_counter() {
    let service = Service::new(SHADOW).await;
    service
        .expect(&[
            ("ten=a", "OK 9"),
            ("ten=a,@100", "OK 98"),
            ("ten=a,@2", "OVER_LIMIT over"),
            ("other=a,@1", "OK 0"),
            ("free=a,@0", "OVER_LIMIT over"),
            ("soft=a,@0", "OVER_LIMIT over"),
        ])
        .await;
}

#[tokio::test]
async fn shadow_mode_counts_without_denying() {
    let service = Service::new(SHADOW).await;
    service.expect(&[("soft=a", "OK 1"), ("x3 soft=a ten=a", "OK 0 7"), ("soft=a,+0,@10", "OK 6")]).await;
    service.expect(&[("soft=a soft=a,@10", "OK 0 4")]).await;
    let service = Service::with("", |settings| settings.shadow_mode = true).await;
    service.expect(&[("one=a ten=a", "OK 0 9"), ("one=a ten=a", "OK over 8")]).await;
}

#[tokio::test]
async fn quotas_deny_only_if_all_are_over() {
    let service = Service::new(QUOTAS).await;
    service
        .expect(&[
            ("pool=a pool=b", "OK 0 1"),
            ("pool=a pool=b", "OK over 0"),
            ("pool=a pool=b ten=a other=a", "OVER_LIMIT over over 10 -"),
        ])
        .await;
    let service = Service::with("", |settings| settings.quota_mode = true).await;
    service
        .expect(&[
            ("x2 one=a ten=a", "OK over 8"),
            ("one=a other=a", "OK over -"),
            ("one=a free=a", "OVER_LIMIT over -"),
        ])
        .await;
}

#[tokio::test]
async fn replaced_rules_are_not_charged() {
    let service = Service::new(
        "  - {key: basic, rate_limit: {name: basic, unit: day, requests_per_unit: 1}}
  - {key: paid, rate_limit: {name: paid, replaces: [{name: basic}], unit: day, requests_per_unit: 5}}
  - {key: staff, rate_limit: {replaces: [{name: paid}], unlimited: true}}",
    )
    .await;
    let calls = [("basic=a paid=a", "OK - 4"), ("basic=a paid=a staff=a", "OK - - -"), ("basic=a", "OK 0")];
    service.expect(&calls).await;
}

#[tokio::test]
async fn shared_threshold_has_one_counter_for_its_level() {
    let service = Service::new(
        "  - key: path
    value: /files/*
    share_threshold: true
    descriptors: [{key: user, rate_limit: {unit: day, requests_per_unit: 5}}]",
    )
    .await;
    let calls = [("path=/files/a,user=x", "OK 4"), ("path=/files/b,user=x", "OK 3"), ("path=/files/a,user=y", "OK 4")];
    service.expect(&calls).await;
}

#[tokio::test]
async fn named_policy_decides_by_its_own_algorithm_and_mode() {
    let service = Service::new("").await;
    service
        .expect(&[
            ("bucket=a,+3 ten=a", "OVER_LIMIT over -"),
            ("x2 bucket=a", "OK 0"),
            ("bucket=a", "OVER_LIMIT over"),
            ("bucket=a,+0", "OVER_LIMIT over"),
            ("bucket=b,+3", "OVER_LIMIT over"),
            ("bucket=b", "OK 1"),
        ])
        .await;
    service.cluster.advance(Duration::from_secs(60));
    service.expect(&[("bucket=a", "OK 0")]).await;
    service.cluster.apply_toml(&format!("{BUCKET}mode = \"shadow\"")).unwrap();
    service.expect(&[("bucket=a", "OK 0")]).await;
    service.cluster.apply_toml(&format!("{BUCKET}mode = \"disabled\"")).unwrap();
    service.expect(&[("bucket=a ten=a", "OK - 9")]).await;
}

#[tokio::test(start_paused = true)]
async fn failed_call_charges_nothing_and_a_denial_outweighs_a_failure() {
    let service =
        Service::new("  - {key: soft, shadow_mode: true, rate_limit: {policy: bucket, past_use: false}}").await;
    service.cluster.fail("bucket").unwrap();
    assert_eq!(service.call(request("ten=a soft=a")).await.unwrap_err().code(), tonic::Code::Unknown);
    service.expect(&[("ten=a one=a", "OK 9 0"), ("one=a soft=a", "OVER_LIMIT over -")]).await;
}

#[tokio::test(start_paused = true)]
async fn other_rules_count_and_deny_beside_a_missing_policy() {
    for (more, lost) in [
        ("past_use: false}", 0),
        ("past_use: true}", 2),
        ("reserve: {cost: 1}}", 0),
        ("past_use: false}, shadow_mode: true", 0),
        ("past_use: false}, quota_mode: true", 0),
        ("past_use: false, replaces: [{name: basic}]}", 0),
    ] {
        let rules = format!(
            "  - {{key: lost, rate_limit: {{policy: absent, {more}}}
  - {{key: basic, rate_limit: {{name: basic, unit: day, requests_per_unit: 1}}}}"
        );
        let service = Service::new(&rules).await;
        service.expect(&[("lost=a basic=a", "OK - 0"), ("basic=a lost=a", "OVER_LIMIT over -")]).await;
        service.rls.finish(Duration::ZERO).await;
        assert_eq!(service.rls.lost_reports(), lost, "{more}");
    }
}

#[tokio::test(start_paused = true)]
async fn missing_policy_fails_a_call_that_no_other_rule_can_deny() {
    let rules = "  - {key: lost, rate_limit: {policy: absent, past_use: false}}
  - {key: soft, shadow_mode: true, rate_limit: {unit: day, requests_per_unit: 1}}";
    let service = Service::new(rules).await;
    for descriptors in ["lost=a", "lost=a free=a soft=a"] {
        let status = service.call(request(descriptors)).await.unwrap_err();
        assert!(status.message().contains("\"absent\" does not exist"), "{status}");
    }
    let answer = service.rls.decide(&request("lost=a ten=a"), None).await.unwrap();
    assert_eq!(answer.unserved, Some(Reason::UnknownPolicy));
}

#[tokio::test(start_paused = true)]
async fn outage_follows_on_unavailable() {
    let service = Service::new("").await;
    service.cluster.apply_toml(&format!("{BUCKET}on_unavailable = \"fail_open\"")).unwrap();
    service.expect(&[("bucket=a", "OK 1")]).await;
    service.cluster.set_unavailable(true);
    assert_eq!(service.call(request("ten=a")).await.unwrap_err().code(), tonic::Code::Unknown);
    service.expect(&[("bucket=a", "OK -")]).await;
    for descriptors in ["ten=a", "bucket=a"] {
        let response = match service.rls.should_rate_limit(Request::new(request(descriptors))).await {
            Ok(response) => {
                let mut plain = http::Response::new(());
                *plain.extensions_mut() = response.into_parts().2;
                plain
            }
            Err(status) => status.into_http(),
        };
        assert_eq!(NotServed::of(&response).map(|mark| mark.reason), Some(Reason::Unavailable), "{descriptors}");
    }
}

#[tokio::test(start_paused = true)]
async fn denied_request_in_steps_does_not_drain_a_bucket() {
    let service =
        Service::new("  - {key: soft, shadow_mode: true, rate_limit: {policy: bucket, past_use: false}}\n").await;
    // The rollback of a charge from the instant of a policy change is a refund.
    service.cluster.advance(Duration::from_secs(1));
    service.expect(&[("soft=a one=a", "OK 1 0")]).await;
    service.cluster.set_slow(Duration::from_millis(10));
    let refill = async {
        while service.cluster.granted("bucket", "d|soft=a") < 2 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        assert_eq!(service.cluster.corrected("bucket", "d|soft=a"), 0);
        service.cluster.advance(Duration::from_secs(1));
    };
    let (answer, ()) = tokio::join!(
        service.ask("soft=a one=a"),
        tokio::time::timeout(Duration::from_secs(1), refill).map(Result::unwrap)
    );
    assert_eq!(answer, "OVER_LIMIT 1 over");
    service.cluster.advance(Duration::from_secs(59));
    assert_eq!(service.cluster.remaining("bucket", "d|soft=a"), Some(2));
}

#[tokio::test(start_paused = true)]
async fn fallback_answers_within_the_default_timeout_of_envoy() {
    let service = Service::new("  - {key: open, rate_limit: {policy: open, past_use: false}}").await;
    let open = BUCKET.replace("\"bucket\"", "\"open\"\non_unavailable = \"fail_open\"");
    service.apply(&open).await;
    service.expect(&[("open=a", "OK 1")]).await;
    service.cluster.hang();
    let (mut call, began) = (Request::new(request("open=a")), Instant::now());
    call.set_timeout(Duration::from_millis(20));
    let response = service.rls.should_rate_limit(call).await.unwrap();
    assert_eq!(response.get_ref().overall_code(), Code::Ok);
    assert!(began.elapsed() < Duration::from_millis(20), "{:?}", began.elapsed());
}
