//! The routes for billing and support. The fake's clock starts at 2027-01-15T08:00:00Z.

use std::time::Duration;

use super::*;
use crate::api::routes::ROUTES;

async fn call(api: &Api, route: &str, body: &Value) -> Answer {
    post(api, &format!("/v1/{route}"), &[], body).await
}

async fn ok(api: &Api, route: &str, body: &Value) -> Value {
    let answer = call(api, route, body).await;
    assert_eq!(answer.status, 200, "{route}: {answer:?}");
    answer.body
}

async fn charge(api: &Api, policy: &str, cost: u64) -> u16 {
    call(api, "check", &json!({ "policy": policy, "key": "acme", "cost": cost })).await.status
}

#[tokio::test(start_paused = true)]
async fn plan_applies_at_once_and_can_end_with_its_period() {
    let (_, api) = start();
    let key = json!({ "key": "acme" });
    assert_eq!([charge(&api, "monthly", 10).await, charge(&api, "monthly", 1).await], [200, 429]);
    let pro = json!({ "key": "acme", "plan": "pro" });
    assert_eq!(ok(&api, "plans/assign", &pro).await, json!({}));
    assert_eq!(charge(&api, "monthly", 1).await, 200, "the cached denial is dropped");
    let plan = json!({ "name": "pro", "keys": 1, "limits": { "monthly": { "limit": 100 } } });
    assert_eq!(ok(&api, "plans/list", &json!({})).await, json!({ "plans": [plan] }));

    let scheduled = json!({ "at": "2027-02-01T00:00:00Z", "end_period": false });
    let canceled = ok(&api, "plans/unassign", &json!({ "key": "acme", "at": "period-end" })).await;
    assert_eq!(canceled, json!({ "previous": pro, "scheduled": scheduled }));
    assert_eq!(ok(&api, "plans/members", &json!({ "plan": "pro" })).await["members"][0]["scheduled"], scheduled);
    assert_eq!(ok(&api, "plans/unschedule", &key).await, json!({ "previous": pro }));
    assert_eq!(ok(&api, "plans/members", &json!({})).await["members"], json!([pro]));
    assert_eq!(ok(&api, "plans/unassign", &key).await, json!({ "previous": pro }));
    assert_eq!(charge(&api, "monthly", 1).await, 429);
}

#[tokio::test(start_paused = true)]
async fn sync_needs_a_current_revision_and_its_dry_run_changes_nothing() {
    let (_, api) = start();
    let revision = ok(&api, "plans/revision", &json!({ "key": "acme" })).await["revision"].take();
    let mut sync = json!({ "key": "acme", "plan": "pro", "anchor": "2026-03-15", "revision": revision });
    let member = json!({ "key": "acme", "plan": "pro", "anchor": "2026-03-15T00:00:00" });
    for (dry_run, members) in [(true, json!([])), (false, json!([member]))] {
        sync["dry_run"] = dry_run.into();
        ok(&api, "plans/sync", &sync).await;
        assert_eq!(ok(&api, "plans/members", &json!({})).await["members"], members);
    }
    let stale = json!({ "key": "acme", "plan": null, "revision": revision });
    assert_eq!(call(&api, "plans/sync", &stale).await.outcome(), (409, "stale_revision"));
}

#[tokio::test(start_paused = true)]
async fn sync_may_send_an_anchor_with_a_plan_that_an_assignment_may_not() {
    let (fake, api) = start();
    fake.nodes.apply_toml(&format!("{POLICIES}[[plan]]\nname = \"flat\"\nlimits.api = {{ limit = 5 }}")).unwrap();
    let mut change = json!({ "key": "acme", "plan": "flat", "anchor": "2026-03-15" });
    let refused = call(&api, "plans/assign", &change).await;
    assert!(refused.body["detail"].as_str().unwrap().contains("no policy with a calendar"), "{refused:?}");
    change["revision"] = ok(&api, "plans/revision", &json!({ "key": "acme" })).await["revision"].take();
    ok(&api, "plans/sync", &change).await;
    assert_eq!(ok(&api, "plans/members", &json!({})).await["members"][0]["plan"], "flat");
}

#[tokio::test(start_paused = true)]
async fn override_is_set_listed_and_removed() {
    let (_, api) = start();
    let new =
        json!({ "policy": "paced", "key": "acme", "rate": "5 per 10 seconds", "ttl_ms": 60_000, "reason": "trial" });
    let expiry = 1_800_000_060_000_u64;
    for replaced in [false, true] {
        assert_eq!(ok(&api, "overrides/set", &new).await, json!({ "replaced": replaced, "expires_at_ms": expiry }));
    }
    let row = json!({ "policy": "paced", "key": "acme", "rate": "5/10s", "expires_at_ms": expiry, "reason": "trial" });
    assert_eq!(ok(&api, "overrides/list", &json!({ "policy": "paced" })).await["overrides"], json!([row]));
    let key = json!({ "policy": "paced", "key": "acme" });
    assert_eq!(ok(&api, "explain", &key).await["policies"][0]["override"], row);
    for removed in [true, false] {
        assert_eq!(ok(&api, "overrides/remove", &key).await, json!({ "removed": removed }));
    }
}

#[tokio::test(start_paused = true)]
async fn usage_is_listed_while_it_runs_and_after_its_end() {
    let (fake, api) = start();
    assert_eq!(charge(&api, "monthly", 8).await, 200);
    let mut row = json!({
        "key": "acme", "start": "2027-01-01T00:00:00Z", "end": "2027-02-01T00:00:00Z", "used": 8, "limit": 10,
        "ended": false,
    });
    assert_eq!(ok(&api, "usage/get", &json!({ "policy": "monthly", "key": "acme" })).await, json!({ "usage": [row] }));
    for (percent, rows) in [(80, json!([row])), (81, json!([]))] {
        let query = json!({ "policy": "monthly", "over_percent": percent });
        assert_eq!(ok(&api, "usage/list", &query).await["usage"], rows);
    }
    fake.nodes.advance(Duration::from_hours(20 * 24));
    row["ended"] = true.into();
    assert_eq!(ok(&api, "usage/list", &json!({ "policy": "monthly", "ended": true })).await["usage"], json!([row]));
}

#[tokio::test(start_paused = true)]
async fn lot_is_added_once_and_a_void_takes_its_rest() {
    let (_, api) = start();
    assert_eq!(charge(&api, "wallet", 3).await, 429);
    let add = json!({ "policy": "wallet", "key": "acme", "id": "order", "units": 10, "expires": 1_800_086_400 });
    for (changed, units) in [(true, 10), (false, 0)] {
        assert_eq!(ok(&api, "credits/add", &add).await, json!({ "changed": changed, "units": units, "balance": 10 }));
    }
    assert_eq!(charge(&api, "wallet", 3).await, 200);
    let lot = json!({
        "id": "order", "added_at": "2027-01-15T08:00:00Z", "units": 10, "spent": 3, "left": 7, "lost": 0,
        "expires": "2027-01-16T08:00:00Z",
    });
    let credits = ok(&api, "credits/get", &json!({ "policy": "wallet", "key": "acme" })).await;
    assert_eq!(credits, json!({ "key": "acme", "balance": 7, "lots": [lot] }));
    for (below, rows) in [(8, json!([{ "key": "acme", "balance": 7 }])), (7, json!([]))] {
        assert_eq!(ok(&api, "credits/list", &json!({ "policy": "wallet", "below": below })).await["balances"], rows);
    }
    assert_eq!(ok(&api, "credits/list", &json!({ "policy": "wallet", "lots": true })).await["balances"][0], credits);
    let part = ok(&api, "credits/void", &json!({ "policy": "wallet", "key": "acme", "id": "order", "units": 2 })).await;
    assert_eq!(part, json!({ "changed": true, "units": 2, "balance": 5 }));
    let voided = ok(&api, "credits/void", &json!({ "policy": "wallet", "key": "acme", "id": "order" })).await;
    assert_eq!(voided, json!({ "changed": true, "units": 5, "balance": 0 }));
}

#[tokio::test(start_paused = true)]
async fn import_adds_each_lot_once_and_names_a_refused_one() {
    let (_, api) = start();
    let lot = |key, units| json!({ "key": key, "id": "gift", "units": units });
    let import = json!({ "policy": "wallet", "lots": [lot("acme", 4), lot("acme", 4)] });
    let results =
        [(true, 4), (false, 0)].map(|(changed, units)| json!({ "changed": changed, "units": units, "balance": 4 }));
    assert_eq!(ok(&api, "credits/import", &import).await, json!({ "results": results }));
    let import = json!({ "policy": "wallet", "lots": [lot("acme", 5), lot("globex", 6)] });
    assert_eq!(call(&api, "credits/import", &import).await.outcome(), (409, "not_applicable"));
    assert_eq!(ok(&api, "credits/get", &json!({ "policy": "wallet", "key": "globex" })).await["balance"], 6);
}

#[tokio::test(start_paused = true)]
async fn recorded_usage_is_reset_only_with_force() {
    let (_, api) = start();
    assert_eq!(charge(&api, "monthly", 10).await, 200);
    let mut reset = json!({ "policy": "monthly", "key": "acme" });
    assert_eq!(call(&api, "reset", &reset).await.outcome(), (409, "needs_force"));
    reset["force"] = true.into();
    assert_eq!(ok(&api, "reset", &reset).await["cleared"], 10);
}

#[tokio::test(start_paused = true)]
async fn block_is_explained_and_lifted() {
    let (_, api) = start();
    let key = json!({ "policy": "api", "key": "acme" });
    assert_eq!(charge(&api, "api", 1).await, 200);
    ok(&api, "block", &json!({ "policy": "api", "key": "acme", "duration_ms": 60_000 })).await;
    assert_eq!(charge(&api, "api", 1).await, 429);
    let report = ok(&api, "explain", &key).await["policies"][0].take();
    assert_eq!([&report["reason"], &report["blocked_until"]], ["block", "2027-01-15T08:01:00Z"]);
    for was_blocked in [true, false] {
        assert_eq!(ok(&api, "unblock", &key).await, json!({ "was_blocked": was_blocked }));
    }
    assert_eq!(ok(&api, "check", &key).await["used"], 2);
}

#[tokio::test(start_paused = true)]
async fn recorded_usage_is_erased_only_with_force() {
    let (_, api) = start();
    assert_eq!(charge(&api, "monthly", 10).await, 200);
    assert_eq!(call(&api, "erase", &json!({ "key": "acme" })).await.outcome(), (409, "needs_force"));
    for (flag, status) in [("dry_run", 429), ("force", 200)] {
        let erasure = ok(&api, "erase", &json!({ "key": "acme", flag: true })).await;
        assert_eq!((&erasure["needs_force"], &erasure["policies"][0]["used"]), (&json!(true), &json!(10)));
        assert_eq!(charge(&api, "monthly", 1).await, status);
    }
}

#[tokio::test(start_paused = true)]
async fn each_route_reports_unknown_names_a_bad_token_and_an_outage() {
    let (fake, api) = start();
    for route in ROUTES.iter().filter(|route| !route.is_batched) {
        let (path, example) = (route.path, route.operation.example);
        for (member, code) in [("policy", "unknown_policy"), ("plan", "unknown_plan")] {
            let mut body: Value = example.parse().unwrap();
            let Some(name) = body.get_mut(member) else { continue };
            *name = "missing".into();
            assert_eq!(post(&api, path, &[], body).await.outcome(), (404, code), "{path}");
        }
        assert_eq!(post(&api, path, &[("authorization", "Bearer bad")], example).await.status, 401, "{path}");
        fake.nodes.set_unavailable(true);
        assert_eq!(post(&api, path, &[], example).await.outcome(), (503, "unavailable"), "{path}");
        fake.nodes.set_unavailable(false);
    }
}

#[tokio::test(start_paused = true)]
async fn false_positive_is_counted_unless_it_is_invalid() {
    let (fake, api) = start();
    let mut report = json!({ "policy": "api", "key": "k".repeat(1_024) });
    assert_eq!(ok(&api, "false-positive", &report).await, json!({ "counted": true }));
    for (bytes, outcome) in [(512, (200, "")), (513, (400, "malformed"))] {
        report["note"] = "n".repeat(bytes).into();
        assert_eq!(call(&api, "false-positive", &report).await.outcome(), outcome);
    }
    let unknown = call(&api, "false-positive", &json!({ "policy": "apj", "key": "acme" })).await;
    assert_eq!(unknown.outcome().1, "unknown_policy");
    assert_eq!(fake.nodes.false_positives("api"), 2);
}
