//! Rules that name a policy with credits.

use quorate_core::CreditChange;

use super::*;

const WALLET: &str = r#"
policy = [{ name = "wallet", algorithm = "fixed_window", limit = 0, calendar = "month", record_usage = true, credits = true }]
"#;

const PAID: &str = "
  - {key: price, rate_limit: {policy: wallet, key_from: price, past_use: false}}
  - {key: used, rate_limit: {policy: wallet, key_from: used, past_use: true}}
  - {key: trial, shadow_mode: true, rate_limit: {policy: wallet, key_from: trial, past_use: false}}
";

#[tokio::test]
async fn only_past_use_is_charged_despite_a_denial() {
    let service = Service::new(PAID).await;
    service.apply(WALLET).await;
    service.cluster.admin().credits_change("wallet", CreditChange::add("a", "order", 10)).await.unwrap();
    for (descriptors, answer, balance) in [
        ("price=a,+11", "OVER_LIMIT over", 10),
        ("price=a,+4 one=1", "OK 6 0", 6),
        ("price=a,+4 one=1", "OVER_LIMIT 6 over", 6),
        ("used=a,+9", "OVER_LIMIT over", -3),
        ("used=a,+0", "OVER_LIMIT over", -3),
    ] {
        assert_eq!(service.ask(descriptors).await, answer);
        assert_eq!(service.cluster.admin().credits_get("wallet", "a").await.unwrap().balance, balance, "{descriptors}");
    }
    assert!(service.response("price=a").await.response_headers_to_add.is_empty(), "no wait ends the denial");
}

async fn assert_answers(steps: &[(&str, &str, i64)]) {
    let service = Service::new(PAID).await;
    service.apply(WALLET).await;
    service.cluster.admin().credits_change("wallet", CreditChange::add("a", "order", 10)).await.unwrap();
    for (descriptors, answer, balance) in steps {
        if *descriptors == "top up" {
            service.cluster.admin().credits_change("wallet", CreditChange::add("a", "more", 5)).await.unwrap();
        } else {
            assert_eq!(service.ask(descriptors).await, *answer, "{descriptors}");
        }
        assert_eq!(
            service.cluster.admin().credits_get("wallet", "a").await.unwrap().balance,
            *balance,
            "{descriptors}"
        );
    }
}

#[tokio::test]
async fn denied_price_leaves_the_balance_and_free_routes_alone() {
    assert_answers(&[
        ("price=a,+7", "OK 3", 3),
        ("price=a,+7", "OVER_LIMIT over", 3),
        ("price=a,+0", "OK 3", 3),
        ("top up", "", 8),
        ("price=a,+0", "OK 8", 8),
    ])
    .await;
}

#[tokio::test]
async fn shadow_rule_spends_no_credits() {
    assert_answers(&[("trial=a", "OK 10", 10), ("trial=a,+4", "OK 10", 10), ("trial=a price=a", "OK 10 9", 9)]).await;
}

#[tokio::test]
async fn shadow_rule_counts_within_the_allowance() {
    let rules = format!(
        "{PAID}  - {{key: late, shadow_mode: true, rate_limit: {{policy: wallet, key_from: late, past_use: true}}}}"
    );
    let service = Service::new(&rules).await;
    service.apply(&WALLET.replace("limit = 0", "limit = 20")).await;
    service.cluster.admin().credits_change("wallet", CreditChange::add("a", "order", 10)).await.unwrap();
    service
        .expect(&[
            ("trial=a,+4 one=1", "OK 26 0"),
            ("trial=a,+4 one=1", "OVER_LIMIT 26 over"),
            ("late=a,+2 one=1", "OVER_LIMIT 24 over"),
            ("trial=a late=a", "OK 23 24"),
            ("trial=a price=a", "OK 23 22"),
            ("trial=a,-3", "OK 22"),
        ])
        .await;
    futures::future::join_all((0..20).map(|_| service.ask("late=a,+3"))).await;
    let used = service.cluster.admin().usage_get("wallet", "a").await.unwrap()[0].used;
    assert_eq!((used, service.cluster.admin().credits_get("wallet", "a").await.unwrap().balance), (20, 10));
    let warnings = service.rls.survey().unwrap().warnings;
    assert!(warnings.len() == 1 && warnings[0].contains("d.yaml:10: policy \"wallet\" has credits"), "{warnings:?}");
}

#[tokio::test]
async fn gateway_that_does_not_know_the_policy_yet_spends_no_credits_by_mistake() {
    for descriptors in ["trial=a,+4", "price=a,+4 one=1,+2"] {
        let service = Service::new(PAID).await;
        service.cluster.apply_toml(WALLET).unwrap();
        service.cluster.admin().credits_change("wallet", CreditChange::add("a", "order", 10)).await.unwrap();
        assert!(service.rls.0.client.policy_defs().named("wallet").is_none());
        service.ask(descriptors).await;
        assert_eq!(service.cluster.admin().credits_get("wallet", "a").await.unwrap().balance, 10, "{descriptors}");
    }
}
