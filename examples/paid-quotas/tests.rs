//! Tests the billing service on a fake cluster, whose clock starts at `SIGN_UP`.

use quorate_client::testing::FakeCluster;

use super::*;

const SIGN_UP: u32 = 1_800_000_000;
const DAY: Duration = Duration::from_secs(86_400);

async fn start() -> (FakeCluster, Client, Billing) {
    let cluster = FakeCluster::from_toml(include_str!("policies.toml")).unwrap();
    let client = cluster.connect().await.unwrap();
    let billing = Billing { admin: cluster.admin(), provider: Provider::default() };
    (cluster, client, billing)
}

/// Stores acme's subscription at the provider, and delivers the event.
async fn notify(billing: &Billing, mut subscription: Value) -> Result<Value, StatusCode> {
    subscription["customer"] = "acme".into();
    subscription["anchor"] = SIGN_UP.into();
    provider::store(State(billing.provider.clone()), Json(serde_json::from_value(subscription).unwrap())).await;
    let response = on_event(State(billing.clone()), Json(Event { customer: "acme".into() })).await;
    response.map(|Json(body)| body).map_err(|Failure(status, _)| status)
}

#[tokio::test(start_paused = true)]
async fn period_is_invoiced_under_its_plan_after_a_downgrade() {
    let (cluster, client, billing) = start().await;
    let downgrade = json!({ "status": "active", "plan": "saas-pro", "next_plan": "saas-free", "changes_at": SIGN_UP + 31 * 86_400 });
    assert_eq!(notify(&billing, downgrade).await, Ok(json!({ "plan": "saas-pro", "next": "saas-free" })));
    assert!(client.check(MONTHLY, "acme").cost(700).await.unwrap().allowed);

    cluster.advance(32 * DAY);
    let Json(rows) = totals(State(billing)).await.map_err(|Failure(_, message)| message).unwrap();
    assert_eq!((rows.len(), &rows[0]["plan"], &rows[0]["used"]), (1, &json!("saas-pro"), &json!(700)));
    assert_eq!(cluster.remaining(MONTHLY, "acme"), Some(5));
}

#[tokio::test(start_paused = true)]
async fn failed_payment_gives_no_second_quota() {
    let (cluster, client, billing) = start().await;
    let steps = [
        ("active", 700, true),
        ("past_due", 200, true),
        ("unpaid", 1, false),
        ("active", 101, false),
        ("active", 100, true),
    ];
    for (status, cost, is_allowed) in steps {
        notify(&billing, json!({ "status": status, "plan": "saas-pro" })).await.unwrap();
        cluster.advance(DAY);
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert_eq!(client.check(MONTHLY, "acme").cost(cost).await.unwrap().allowed, is_allowed, "{status}, {cost}");
    }
}

#[tokio::test(start_paused = true)]
async fn event_fails_for_an_unknown_plan_and_in_an_outage() {
    let (cluster, _, billing) = start().await;
    assert_eq!(notify(&billing, json!({ "status": "active", "plan": "gold" })).await, Err(StatusCode::NOT_FOUND));
    cluster.set_unavailable(true);
    assert_eq!(notify(&billing, json!({ "status": "active", "plan": "saas-pro" })).await, Err(StatusCode::BAD_GATEWAY));
}
