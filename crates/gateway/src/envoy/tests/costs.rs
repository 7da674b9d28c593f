//! The meaning of each way to send a cost, under rules that declare reports, prices or nothing.

use std::time::Duration;

use super::*;

const POLICIES: &str = r#"policy = [
  { name = "window", algorithm = "fixed_window", limit = 10, window = "1m" },
  { name = "capped", algorithm = "fixed_window", limit = 10, window = "1m", max_cost = 5 },
  { name = "supplied", algorithm = "fixed_window", limit = 99, window = "1m", caller_limit = true },
  { name = "local", algorithm = "fixed_window", limit = 10, window = "1m", on_unavailable = "local", share = 1 },
  { name = "watched", algorithm = "fixed_window", limit = 10, window = "1m", mode = "shadow", record_usage = true },
  { name = "refills", algorithm = "token_bucket", capacity = 10, refill = "1/s" },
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
        (UNIT, None, [true, false, false]),
        ("policy: window", None, [true, false, false]),
        ("policy: wallet", None, [false, false, false]),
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
            assert_eq!((by_rule, by_setting), (is_report, is_report), "{in_rule}: {call}");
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
    assert_eq!(service.cluster.recorded_usage("wallet", "a").unwrap()[0].used, 14);
    assert_eq!(service.rls.0.dropped.len(), 0, "another gateway would answer the same");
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
async fn dropped_cost_denies_only_costs_of_zero_until_an_own_cost_fits() {
    for rate_limit in WINDOWS {
        let service = service(rate_limit, None).await;
        service
            .expect(&[
                ("x7 k=a", "OK 3"),
                ("x7 k=a", "OVER_LIMIT over"),
                ("k=a,+0", "OVER_LIMIT over"),
                ("k=b,+0", "OK 10"),
                // Envoy reports the refused request at the default cost.
                ("k=a", "OK 2"),
                ("k=a,+0", "OVER_LIMIT over"),
                ("k=a,+1", "OK 1"),
                ("k=a,+0", "OK 1"),
            ])
            .await;
    }
}

#[tokio::test]
async fn dropped_cost_is_forgotten_if_the_key_gets_more_units() {
    for rate_limit in WINDOWS {
        let service = service(rate_limit, None).await;
        let calls = [("x7 k=a", "OK 3"), ("x7 k=a", "OVER_LIMIT over"), ("x2 k=a", "OK 1")];
        service.expect(&calls).await;
        service.expect(&[("k=a,+0", "OVER_LIMIT over"), ("k=a,-1", "OK 2"), ("k=a,+0", "OK 2")]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn dropped_cost_is_forgotten_when_the_window_ends() {
    // The costs are above the limit or the maximum, so the key has no usage that would tell the end.
    for (rate_limit, report) in [(UNIT, "x11 k=a"), ("policy: window", "x11 k=a"), ("policy: capped", "x6 k=a")] {
        let service = service(rate_limit, None).await;
        service.expect(&[(report, "OVER_LIMIT over")]).await;
        for (seconds, answer) in [(59, "OVER_LIMIT over"), (1, "OK 10")] {
            service.cluster.advance(Duration::from_secs(seconds));
            tokio::time::advance(Duration::from_secs(seconds)).await;
            assert_eq!(service.ask("k=a,+0").await, answer, "{rate_limit}");
        }
    }
}

#[tokio::test]
async fn bucket_denies_costs_of_zero_until_the_dropped_cost_would_fit() {
    let service = service("policy: refills", None).await;
    service.expect(&[("x7 k=a", "OK 3"), ("x7 k=a", "OVER_LIMIT over")]).await;
    for (seconds, answer) in [(3, "OVER_LIMIT over"), (1, "OK 7")] {
        service.cluster.advance(Duration::from_secs(seconds));
        assert_eq!(service.ask("k=a,+0").await, answer);
    }
}

#[tokio::test]
async fn failures_at_the_default_cost_stop_a_caller() {
    for (rate_limit, admitted) in
        [(UNIT, 11), ("policy: window", 10), ("policy: supplied, requests_per_unit: 10, past_use: true", 10)]
    {
        let (service, mut count) = (service(rate_limit, None).await, 0);
        for _ in 0..20 {
            count += u32::from(service.ask("k=a,+0").await.starts_with("OK"));
            service.ask("k=a").await;
        }
        assert_eq!(count, admitted, "{rate_limit}");
    }
}

#[tokio::test]
async fn remembered_keys_are_bounded() {
    let service = service(UNIT, None).await;
    let client = service.cluster.connect().await.unwrap();
    let mut hit = service.rls.charge(&request("x11 k=a")).await.unwrap().hits.remove(0);
    for key in 1..=caps::DROPPED_COSTS {
        assert_eq!(service.rls.0.dropped.len(), key);
        hit.key = key.to_string();
        service.rls.0.dropped.review(&client, &mut hit);
    }
    assert_eq!(service.rls.0.dropped.len(), caps::DROPPED_COSTS / 2 + 1);
}

#[tokio::test(start_paused = true)]
async fn reports_stop_a_caller_under_a_local_share_until_the_outage_ends() {
    let service = service("policy: local, past_use: true", None).await;
    service.cluster.set_unavailable(true);
    service.expect(&[("x7 k=a", "OK 3"), ("x7 k=a", "OVER_LIMIT over"), ("k=a,+0", "OVER_LIMIT over")]).await;
    service.cluster.set_unavailable(false);
    tokio::time::sleep(Duration::from_secs(10)).await;
    service.expect(&[("k=a,+0", "OK 10")]).await;
}

#[tokio::test]
async fn policy_in_shadow_mode_records_each_report_once() {
    let service = service("policy: watched, key_from: k, past_use: true", None).await;
    service.expect(&[("x7 k=a", "OK 3"), ("x7 k=a", "OK 0"), ("k=a,+7", "OK 0")]).await;
    assert_eq!(service.cluster.recorded_usage("watched", "a").unwrap()[0].used, 21);
}

#[tokio::test]
async fn shadow_rule_changes_nothing_for_an_enforced_rule_on_its_key() {
    let rules = "  - {key: k, rate_limit: {policy: window, key_from: k}}
  - {key: s, shadow_mode: true, rate_limit: {policy: window, key_from: s, leave: 50%, past_use: true}}";
    for both in ["x7 s=a k=a", "x7 k=a s=a"] {
        let service = Service::new(rules).await;
        service.apply(POLICIES).await;
        service.expect(&[(both, "OK 3 3")]).await;
        assert!(service.ask(both).await.starts_with("OVER_LIMIT"));
        service.expect(&[("k=a,+0", "OVER_LIMIT over"), ("k=a", "OK 2")]).await;
    }
}
