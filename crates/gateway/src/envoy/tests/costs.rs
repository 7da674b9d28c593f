//! The meaning of each way to send a cost, under rules that declare reports, prices or nothing.

use std::time::Duration;

use super::*;

const POLICIES: &str = r#"policy = [
  { name = "window", algorithm = "fixed_window", limit = 10, window = "1m" },
  { name = "supplied", algorithm = "fixed_window", limit = 99, window = "1m", caller_limit = true },
  { name = "local", algorithm = "fixed_window", limit = 10, window = "1m", on_unavailable = "local", share = 1 },
  { name = "watched", algorithm = "fixed_window", limit = 10, window = "1m", mode = "shadow", record_usage = true, keep_usage = "6h" },
  { name = "blocks", algorithm = "fixed_window", limit = 10, window = "1m", block_for = "1h" },
  { name = "paced", algorithm = "leaky_bucket", queue = 5, rate = "1/m" },
  { name = "wallet", algorithm = "fixed_window", limit = 10, calendar = "month", record_usage = true, credits = true },
]"#;
const UNIT: &str = "unit: minute, requests_per_unit: 10";
const WINDOWS: [&str; 3] = [UNIT, "policy: window", "policy: wallet"];

/// Returns a service whose rule `k` has this `rate_limit`.
async fn service(rate_limit: &str, past_use: Option<bool>) -> Service {
    let rule = format!("  - {{key: k, rate_limit: {{{rate_limit}}}}}");
    let service = Service::with(&rule, |settings| settings.past_use = past_use).await;
    service.apply(POLICIES).await;
    service
}

/// Sends `call` for a key that has one unit left, and returns whether it was counted although another descriptor has denied it.
async fn counts_despite_a_denial(rate_limit: &str, past_use: Option<bool>, call: &str) -> bool {
    let service = service(rate_limit, past_use).await;
    service.expect(&[("one=a", "OK 0"), ("k=a,+9", "OK 1")]).await;
    assert!(service.ask(&format!("{call} one=a")).await.starts_with("OVER_LIMIT"));
    service.ask("k=a,+0").await != "OK 1"
}

#[tokio::test]
async fn each_cost_is_a_report_or_a_price_as_the_manual_says() {
    // The descriptor's own cost, the request's, and the default.
    for (rate_limit, declared, are_reports) in [
        (UNIT, None, [true, true, false]),
        (UNIT, Some(true), [true, true, true]),
        ("policy: window", Some(true), [true, true, false]),
        ("policy: wallet", Some(true), [true, true, false]),
        (UNIT, Some(false), [false; 3]),
        ("policy: window", Some(false), [false; 3]),
        ("policy: wallet", Some(false), [false; 3]),
    ] {
        let in_rule = declared.map_or(rate_limit.into(), |it| format!("{rate_limit}, past_use: {it}"));
        for (call, is_report) in ["k=a,+1", "x1 k=a", "k=a"].into_iter().zip(are_reports) {
            // A rule outweighs the setting.
            let by_rule = counts_despite_a_denial(&in_rule, declared.map(|it| !it), call).await;
            let by_setting = counts_despite_a_denial(rate_limit, declared, call).await;
            let stays_undeclared = rate_limit == UNIT && declared == Some(false);
            let is_report_by_setting = if stays_undeclared { call != "k=a" } else { is_report };
            assert_eq!((by_rule, by_setting), (is_report, is_report_by_setting), "{in_rule}: {call}");
        }
    }
}

#[tokio::test]
async fn limit_from_envoy_keeps_the_kind_that_its_rule_declares() {
    let service = service(&format!("{UNIT}, past_use: true"), None).await;
    service.expect(&[("x7 k=a,@5", "OVER_LIMIT over"), ("k=a,+0,@9", "OK 2")]).await;
}

#[tokio::test]
async fn reports_are_recorded_in_full_and_refusals_add_no_debt() {
    let service = service("policy: wallet, key_from: k, past_use: true", None).await;
    service.expect(&[("k=a,+0", "OK 10"), ("x7 k=a k=a", "OK 3 3"), ("x7 k=a k=a", "OVER_LIMIT over over")]).await;
    for _ in 0..100 {
        service.expect(&[("k=a,+0", "OVER_LIMIT over"), ("k=a", "OVER_LIMIT over")]).await;
    }
    assert_eq!(service.cluster.admin().usage_get("wallet", "a").await.unwrap()[0].used, 14);
}

#[tokio::test]
async fn free_route_stays_free_under_prices_while_the_key_has_units() {
    for rate_limit in WINDOWS {
        let service = service(&format!("{rate_limit}, leave: 4, past_use: false"), None).await;
        let calls = [("k=a,+6", "OK 4"), ("k=a,+1", "OVER_LIMIT over"), ("x9 k=a", "OVER_LIMIT over")];
        service.expect(&calls).await;
        service.expect(&[("k=a,+0", "OK 4")]).await;
    }
}

#[tokio::test]
async fn unchanged_rule_limits_if_one_gateway_is_asked_and_another_gets_the_reports() {
    // As in envoyproxy/ratelimit, a caller is admitted until its count is past the limit.
    for (report, admitted) in
        [("k=a,+3", 4), ("x3 k=a", 4), ("x5 k=a", 3), ("x11 k=a", 1), ("k=a", 11), ("k=a k=b,+0", 11)]
    {
        for setting in [None, Some(false)] {
            let asked = service(UNIT, setting).await;
            let (told, mut count) = (asked.twin().await, 0);
            for _ in 0..20 {
                if asked.ask("k=a,+0").await.starts_with("OK") {
                    count += 1;
                    told.ask(report).await;
                }
            }
            assert_eq!(count, admitted, "{report} with the setting {setting:?}");
        }
    }
}

#[tokio::test]
async fn flood_at_the_default_cost_is_counted_once_and_then_denied_from_the_cache() {
    let service = service(UNIT, None).await;
    for _ in 0..100 {
        service.ask("k=a").await;
    }
    assert_eq!(service.cluster.asked("envoy/minute", "d|k=a"), 12);
    service.expect(&[("k=a,-2", "OK 1")]).await;
}

#[tokio::test]
async fn shadow_rule_counts_but_starts_no_block() {
    let rules = "  - {key: k, rate_limit: {policy: blocks, key_from: k, past_use: false}}
  - {key: price, shadow_mode: true, rate_limit: {policy: blocks, key_from: price, past_use: false}}
  - {key: used, shadow_mode: true, rate_limit: {policy: blocks, key_from: used, past_use: true}}
  - {key: held, shadow_mode: true, rate_limit: {policy: blocks, key_from: held, reserve: {cost: 4}}}";
    for is_global in [false, true] {
        let service = Service::with(rules, |settings| settings.shadow_mode = is_global).await;
        service.apply(POLICIES).await;
        service.expect(&[("price=a,+7", "OK 3"), ("price=a,+7", "OK 0"), ("held=a", "OK 0"), ("k=a,+0", "OK 3")]).await;
        futures::future::join_all((0..20).map(|_| service.ask("price=a"))).await;
        service.expect(&[("used=a,+7", "OK 0")]).await;
        if is_global {
            service.expect(&[("k=a", "OK over")]).await;
        }
        service.cluster.advance(Duration::from_secs(60));
        service.expect(&[("k=a", "OK 9")]).await;
    }
}

#[tokio::test]
async fn rule_that_its_policy_cannot_serve_still_limits_and_is_reported() {
    for (rate_limit, call, admitted) in [
        ("policy: paced, past_use: true", "x1 k=a", 1),
        ("policy: paced, past_use: false, leave: 2", "k=a", 1),
        ("policy: paced, reserve: {cost: 1}", "k=a", 1),
        ("policy: window, past_use: false, requests_per_unit: 3", "k=a", 10),
    ] {
        let (service, mut count) = (service(rate_limit, None).await, 0);
        for _ in 0..20 {
            count += u32::from(service.ask(call).await.starts_with("OK"));
        }
        let conflicts = service.rls.survey().unwrap().conflicts;
        assert_eq!((count, conflicts.len()), (admitted, 1), "{rate_limit}: {conflicts:?}");
    }
}

#[tokio::test]
async fn failures_at_the_default_cost_stop_a_caller() {
    for (rate_limit, admitted) in [
        (UNIT, 11),
        ("policy: window, past_use: true", 10),
        ("policy: supplied, requests_per_unit: 10, past_use: true", 10),
    ] {
        let (service, mut count) = (service(rate_limit, None).await, 0);
        for _ in 0..20 {
            count += u32::from(service.ask("k=a,+0").await.starts_with("OK"));
            service.ask("k=a").await;
        }
        assert_eq!(count, admitted, "{rate_limit}");
    }
}

#[tokio::test(start_paused = true)]
async fn reports_stop_a_caller_under_a_local_share() {
    for rate_limit in ["policy: local, past_use: true", UNIT] {
        let service = service(rate_limit, None).await;
        let local = "window = \"1m\"\non_unavailable = \"local\"\nshare = 1";
        service.apply(&crate::envoy::POLICIES.replace("window = \"1m\"", local)).await;
        service.cluster.set_unavailable(true);
        service.expect(&[("x7 k=a", "OK 3"), ("k=a,+0", "OK 3"), ("x7 k=a", "OVER_LIMIT over")]).await;
        service.expect(&[("k=a,+0", "OVER_LIMIT over")]).await;
    }
}

#[tokio::test]
async fn policy_in_shadow_mode_records_each_report_once() {
    let service = service("policy: watched, key_from: k, past_use: true", None).await;
    service.expect(&[("x7 k=a", "OK 3"), ("x7 k=a", "OK 0"), ("k=a,+7", "OK 0")]).await;
    assert_eq!(service.cluster.admin().usage_get("watched", "a").await.unwrap()[0].used, 21);
}

#[tokio::test]
async fn shadow_rule_changes_nothing_for_an_enforced_rule_on_its_key() {
    let rules = "  - {key: k, rate_limit: {policy: window, key_from: k, past_use: false}}
  - {key: s, shadow_mode: true, rate_limit: {policy: window, key_from: s, leave: 50%, past_use: true}}";
    for both in ["x7 s=a k=a", "x7 k=a s=a"] {
        let service = Service::new(rules).await;
        service.apply(POLICIES).await;
        service.expect(&[(both, "OK 3 3")]).await;
        assert!(service.ask(both).await.starts_with("OVER_LIMIT"));
        service.expect(&[("k=a,+0", "OK 3"), ("k=a", "OK 2")]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn parallel_shadow_prices_stay_within_a_limit_that_blocks() {
    let rules = "  - {key: k, shadow_mode: true, rate_limit: {policy: blocks, key_from: k, past_use: false}}";
    let service = Service::new(rules).await;
    service.apply(POLICIES).await;
    service.cluster.set_slow(Duration::from_millis(10));
    futures::future::join_all((0..20).map(|_| service.ask("k=a,+3"))).await;
    service.expect(&[("k=a,+0", "OK 1")]).await;
}
