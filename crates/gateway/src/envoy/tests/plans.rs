//! Rules with `key_from`, which share a key's plan and total with other callers.

use quorate_client::Assignment;
use quorate_client::identity::bound_key;

use super::*;

const PLANS: &str = r#"
policy = [{ name = "monthly", algorithm = "fixed_window", limit = 2, calendar = "month", record_usage = true }]
plan = [{ name = "pro", limits.monthly = { limit = 1000 } }]
"#;

const PLAIN: &str = "
  - key: customer
    rate_limit: {policy: monthly, key_from: customer, past_use: false}
    descriptors: [{key: path, rate_limit: {policy: monthly, key_from: customer, past_use: false}}]
  - {key: watched, shadow_mode: true, rate_limit: {policy: monthly, key_from: watched, past_use: false}}
  - {key: whole, rate_limit: {policy: monthly, past_use: false}}
";

async fn start() -> Service {
    let service = Service::with(PLAIN, |settings| settings.cache_key_prefix = Some("p".into())).await;
    service.apply(PLANS).await;
    service
}

async fn total(service: &Service, key: &str) -> u64 {
    service.cluster.admin().usage_get("monthly", key).await.unwrap().iter().map(|window| window.used).sum()
}

#[tokio::test]
async fn plain_value_has_the_plan_and_total_of_its_key() {
    let service = start().await;
    for key in ["acme", "{auth0|7}=50%é", &"k".repeat(1024)] {
        service.cluster.admin().plan_assign(Assignment::new(key, "pro")).await.unwrap();
        assert_eq!(service.ask(&format!("customer={key}")).await, "OK 999");
        assert_eq!(service.ask(&format!("customer={key},path=/a")).await, "OK 998");
        assert_eq!(total(&service, key).await, 2);
    }
    assert_eq!(service.ask("whole=acme").await, "OK 1");
    assert_eq!(total(&service, "p|d|whole=acme").await, 1);
}

#[tokio::test]
async fn value_that_cannot_be_a_key_is_still_limited() {
    let (service, long) = (start().await, "k".repeat(1025));
    assert_eq!(service.ask(&format!("customer= customer={long}")).await, "OK 1 1");
    assert_eq!([total(&service, "p|d|customer=").await, total(&service, &bound_key(long)).await], [1, 1]);
}

#[tokio::test]
async fn request_that_meets_several_rules_is_billed_once() {
    let service = start().await;
    let calls = [
        ("customer=a customer=a,path=/ one=1", "OK 1 1 0"),
        ("watched=a customer=a one=1", "OVER_LIMIT 1 1 over"),
        ("watched=a customer=a", "OK 0 0"),
        ("watched=a customer=a", "OVER_LIMIT 0 over"),
        ("customer=a customer=a,path=/", "OVER_LIMIT over over"),
        ("customer=b,+1 customer=b,path=/,+1", "OK 1 0"),
    ];
    service.expect(&calls).await;
    assert_eq!([total(&service, "a").await, total(&service, "b").await], [2, 2]);
}
