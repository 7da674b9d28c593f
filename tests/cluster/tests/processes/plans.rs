//! Plans and recorded usage on real processes: exported totals equal what callers were granted.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use futures::TryFutureExt as _;
use futures::future::join_all;
use quorate_client::admin::{Admin, UsageQuery};
use quorate_client::limits::Limits;
use quorate_client::{Anchor, Assignment, Client, limit};
use quorate_core::{Calendar, Period, Stamp};
use quorate_node::clock::{Clock as _, SystemClock};
use quorate_tests::harness::Cluster;
use quorate_tests::harness::operator::{FEW_SHARDS, apply};
use quorate_tests::wait::{until, until_ok};
use serde_json::json;

use crate::backup::{quorate, restored};

const PLANS: &str = r#"
[[policy]]
name = "monthly"
algorithm = "fixed_window"
limit = 5
calendar = "month"
record_usage = true

[[plan]]
name = "pro"
limits.monthly = { limit = 1_000_000 }

[[plan]]
name = "max"
limits.monthly = { unlimited = true }
"#;
const KEYS: usize = 24;

/// Units by key and by the end of their window.
type Totals = BTreeMap<(String, Stamp), u64>;

/// Charges each key once, until that is answered, and adds the grants to `totals`.
async fn charge_all(limits: &Limits, round: u64, calendar: &Calendar, totals: &mut Totals) {
    let charges = (0..KEYS).map(async |number| {
        let (key, once) = (format!("key-{number}"), limits.clone().idempotency_key(format!("{round}-{number}")));
        let checked = until_ok("the check is answered", || {
            once.check(limit("monthly", key.as_str()).cost(round % 3 + 1)).map_err(|it| it.to_string())
        })
        .await;
        assert!(checked.decision.allowed, "{checked:?}");
        (key, calendar.next_reset(checked.decision.receipt.stamp))
    });
    for window in join_all(charges).await {
        *totals.entry(window).or_default() += round % 3 + 1;
    }
}

/// Returns the ended and the running windows.
async fn export(admin: &Admin) -> Totals {
    let (mut query, mut totals) = (UsageQuery::new("monthly"), Totals::new());
    for ended in [true, false] {
        query.ended = ended;
        let page =
            until_ok("the usage is listed", || admin.usage_list(&query, None).map_err(|it| it.to_string())).await;
        assert_eq!(page.next, None);
        for row in page.items {
            assert_eq!(totals.insert((row.key, row.end), row.used), None, "a key is listed once");
        }
    }
    totals
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exported_totals_equal_the_grants_across_kills_a_split_and_a_restore() {
    let mut cluster = Cluster::start(3);
    let admin = cluster.init(Some(FEW_SHARDS)).await;
    apply(&admin, PLANS).await;
    let anchor = Anchor::new(SystemClock.wall().0 / 1_000_000 + 8, true).expect("the time is in range");
    let calendar = Calendar::new(Period::Month { starts_on: 1 }, "UTC").expect("UTC exists").anchored(anchor);
    let assignment =
        |number| Assignment::new(format!("key-{number}"), ["pro", "max"][number % 2]).with_anchor(Some(anchor));
    admin.plan_assign_all(&Vec::from_iter((0..KEYS).map(assignment))).await.expect("the keys are assigned");

    let limits = Client::builder().endpoints(cluster.endpoints()).limits().expect("the endpoints are valid");
    let (mut granted, is_over) = (Totals::new(), std::cell::Cell::new(false));
    let load = async {
        for round in 0.. {
            charge_all(&limits, round, &calendar, &mut granted).await;
            if is_over.get() && granted.len() == 2 * KEYS {
                break;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let faults = async {
        for node in 0..3 {
            tokio::time::sleep(Duration::from_secs(2)).await;
            cluster.kill(node);
            let status = until("the cluster reports its status", || async { admin.status().await.ok() }).await;
            let (shard, child) = (status.shards[node].id, status.next_shard());
            cluster.restart(node);
            until_ok("the shard is split", || admin.shard_split(shard, child).map_err(|it| it.to_string())).await;
        }
        is_over.set(true);
    };
    tokio::join!(load, faults);
    assert_eq!(export(&admin).await, granted);

    let directory = tempfile::tempdir().expect("a temporary directory");
    let backup = directory.path().join("cluster.backup");
    let saved = quorate(&cluster, &["snapshot", "save", &backup.display().to_string()]);
    assert_eq!(saved.code, 0, "{saved:?}");
    drop(cluster);
    let cluster = restored(1, &backup);
    assert_eq!(export(&cluster.admin()).await, granted);
    let members = cluster.admin().plan_members(Some("pro"), None).await.expect("the members are listed").items;
    assert_eq!((members.len(), members[0].anchor), (KEYS / 2, Some(anchor)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn command_line_imports_lists_and_protects_plans() {
    let cluster = Cluster::start(1);
    cluster.init(Some(FEW_SHARDS)).await;
    let directory = tempfile::tempdir().expect("a temporary directory");
    let with_file = |arguments: &[&str], text: &str| {
        let file = directory.path().join("file").display().to_string();
        fs::write(&file, text).expect("a file can be written");
        quorate(&cluster, &[arguments, &["-f", &file]].concat())
    };
    let ok = |arguments: &[&str]| {
        let output = quorate(&cluster, arguments);
        assert_eq!(output.code, 0, "{output:?}");
        output
    };
    let applied = with_file(&["policy", "apply"], PLANS);
    assert!(applied.code == 0 && applied.stdout.contains("with the plans max, pro\n"), "{applied:?}");
    let rows: String = (0..2_500).map(|number| format!("c{number},pro\n")).collect();
    let refused = with_file(&["plan", "import"], &format!("key,plan\n{rows}a,gold\nb,\n"));
    assert!(
        refused.code == 1 && ["file:2502:", "file:2503:"].iter().all(|it| refused.stderr.contains(it)),
        "{refused:?}"
    );
    assert_eq!(ok(&["plan", "members", "-o", "json"]).json(), json!({ "members": [] }));
    let imported = with_file(&["plan", "import"], &format!("key,plan\n{rows}=SUM(1),max\n"));
    assert_eq!(imported.stdout, "2,501 added, 0 changed, 0 unchanged\n");
    let exported = ok(&["plan", "members", "-o", "csv"]).stdout;
    assert_eq!(with_file(&["plan", "import"], &exported).stdout, "0 added, 0 changed, 2,501 unchanged\n");

    ok(&["check", "monthly", "=SUM(1)", "--cost", "900"]);
    let csv = ok(&["usage", "ls", "monthly", "-o", "csv"]).stdout;
    assert!(
        csv.starts_with("key,plan,start,end,used,limit\n'=SUM(1),max,20") && csv.ends_with("-01T00:00:00Z,900,\n"),
        "{csv}"
    );

    // A file changes only the plans that it defines.
    let policy = PLANS.split("[[plan]]").next().expect("the policy comes first");
    assert_eq!(with_file(&["policy", "apply"], policy).code, 0);
    let edit = "[[plan]]\nname = 'pro'\nlimits.monthly = { limit = 7 }";
    let validated = with_file(&["policy", "validate"], edit);
    let warning = "line 1: plan pro names the policy \"monthly\", which is not in this file";
    assert!(validated.code == 0 && validated.stderr.contains(warning), "{validated:?}");
    for expected in ["plan pro (limit = 1000000) → (limit = 7)\n", "nothing to change"] {
        let output = with_file(&["policy", "apply"], edit);
        assert!(output.code == 0 && output.stdout.contains(expected), "{output:?}");
    }
    assert_eq!(
        ok(&["plan", "ls"]).stdout,
        "PLAN   KEYS  LIMITS\nmax       1  monthly: unlimited\npro   2,500  monthly: limit 7\n"
    );
    for refused in [
        with_file(&["policy", "apply", "--prune", "--yes"], policy),
        quorate(&cluster, &["policy", "rm", "monthly", "--yes"]),
    ] {
        assert!(refused.code == 1 && refused.stderr.contains("plan \"max\", which still has keys (1)"), "{refused:?}");
    }

    ok(&["override", "set", "monthly", "c1", "--anchor", "2026-03-15"]);
    let explained = ok(&["explain", "c1"]).stdout;
    assert!(
        explained.contains("limit 7 (plan), calendar month (policy), anchor 2026-03-15T00:00:00 (override)"),
        "{explained}"
    );
    let misspelled = ok(&["usage", "ls", "monthly", "--ended", "--plan", "por", "-o", "csv"]);
    assert!(misspelled.stderr.contains("no plan is named \"por\""), "{misspelled:?}");

    ok(&["plan", "assign", "c2", "pro", "--anchor", "2026-03-15"]);
    let imported = with_file(&["plan", "import"], "key,plan\nc2,pro\n");
    assert_eq!(imported.stderr, "quorate: warning: the key \"c2\" has lost its anchor 2026-03-15T00:00:00\n");
    ok(&["plan", "unassign", "c1"]);
    assert_eq!(quorate(&cluster, &["plan", "unassign", "c1"]).code, 6);
}
