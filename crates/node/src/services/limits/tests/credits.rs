//! Balances and reasons in answers, and the credits that corrections return.

use super::*;

const POLICY: &str = "[[policy]]
name = 'paid'
algorithm = 'fixed_window'
limit = 10
window = '1d'
record_usage = true
credits = true
";

fn start() -> (MemoryCluster, [String; 2]) {
    let cluster = MemoryCluster::new();
    cluster.apply_policies(POLICY);
    let keys = cluster.keys();
    cluster.add_credits("paid", &keys[0], 100);
    (cluster, keys)
}

fn details(response: &v1::LimitsCheckResponse) -> Vec<(u64, Option<i64>, &str)> {
    let limits = &response.decision.as_ref().unwrap().limits;
    limits.iter().map(|limit| (limit.remaining, limit.credits, limit.reason.as_str())).collect()
}

#[tokio::test(start_paused = true)]
async fn rollback_returns_credits_and_reports_no_outdated_balance() {
    let (cluster, [rich, poor]) = start();
    for (id, cost, credits) in [("spends credits", 30, None), ("spends none", 5, Some(100))] {
        let limits = [limit("paid", &rich, cost), limit("paid", &poor, 11)];
        let denied = cluster.check(&limits, id).await.unwrap();
        assert_eq!(details(&denied), [(110, credits, ""), (10, Some(0), "credits")]);
        assert_eq!(cluster.check(&limits, id).await.unwrap(), denied);
    }
}

#[tokio::test(start_paused = true)]
async fn handle_returns_credits_only_if_its_charge_could_take_them() {
    let (cluster, [key, _]) = start();
    let paid = cluster.check(&[limit("paid", &key, 30)], "").await.unwrap();
    assert_eq!(details(&paid), [(80, Some(80), "")]);
    cluster.apply_policies(&format!("{POLICY}mode = 'shadow'"));
    let free = cluster.check(&[limit("paid", &key, 5)], "").await.unwrap();
    cluster.apply_policies(POLICY);
    for (granted, remaining, balance) in [(free, 80, 80), (paid, 110, 100)] {
        let request = v1::HandleRequest { handle: granted.refund_handle.unwrap().text, ..Default::default() };
        cluster.service().refund(Request::new(request)).await.unwrap();
        let after = cluster.check(&[limit("paid", &key, 0)], "").await.unwrap();
        assert_eq!(details(&after), [(remaining, Some(balance), "")]);
    }
}
