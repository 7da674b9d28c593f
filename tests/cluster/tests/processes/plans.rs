//! Plans and recorded usage on real processes: exported totals equal what callers were granted.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use futures::TryFutureExt as _;
use futures::future::join_all;
use quorate_client::admin::{Admin, UsageQuery};
use quorate_client::limits::Limits;
use quorate_client::{Anchor, Assignment, Client, PlanChange, limit};
use quorate_core::{Calendar, Period, Stamp};
use quorate_node::internals::clock::{Clock as _, SystemClock};
use quorate_proto::v1::{self, plans_client::PlansClient};
use quorate_tests::harness::Cluster;
use quorate_tests::harness::operator::{FEW_SHARDS, apply};
use quorate_tests::wait::{until, until_ok};
use serde_json::json;

use crate::backup::{quorate, restored};
use crate::keys::Nodes;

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
    apply(&admin, &PLANS.replace("record_usage = true", "record_usage = true\nfinal_after = '0s'")).await;
    // Four years later, which is in 8 s, a period starts.
    let anchor =
        Anchor::new(SystemClock.wall().0 / 1_000_000 + 8 - 1_461 * 86_400, true).expect("the time is in range");
    let calendar = Calendar::new(Period::Month { starts_on: 1 }, "UTC").expect("UTC exists").anchored(anchor);
    let assignment =
        |number| Assignment::new(format!("key-{number}"), ["pro", "max"][number % 2]).with_anchor(Some(anchor));
    admin
        .plan_change_all(&Vec::from_iter((0..KEYS).map(assignment).map(PlanChange::assign)))
        .await
        .expect("the keys are assigned");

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
    let members = cluster.admin().plan_subscriptions(Some("pro"), None).await.expect("the members are listed").items;
    assert_eq!((members.len(), members[0].assignment.as_ref().and_then(|it| it.anchor)), (KEYS / 2, Some(anchor)));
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
    assert_eq!((&*imported.stdout, &*imported.stderr), ("0 added, 0 changed, 1 unchanged\n", ""));
    assert!(ok(&["explain", "c2"]).stdout.contains("anchor 2026-03-15T00:00:00"));

    let contract = "[[override]]\npolicy = 'monthly'\nkey = 'new'\nlimit = 900\nplan = 'pro'";
    assert_eq!(with_file(&["policy", "apply"], contract).code, 0);
    for (change, limit) in [("--none", 5), ("pro", 900), ("--none", 5)] {
        ok(&["plan", "sync", "new", change]);
        assert_eq!(ok(&["peek", "monthly", "new", "-o", "json"]).json()["limits"][0]["limit"], limit, "{change}");
    }
    assert!(ok(&["explain", "new"]).stdout.contains("suspended, because the key's plan has changed"));
    let edited = with_file(&["policy", "apply"], &contract.replace("plan = 'pro'", "reason = 'renewed'"));
    assert!(edited.code == 1 && edited.stderr.contains("name the plan that it is for"), "{edited:?}");
    let throttled = quorate(&cluster, &["override", "set", "monthly", "c3", "--window", "2s"]);
    assert!(throttled.code == 1 && throttled.stderr.contains("give the override an end"), "{throttled:?}");
    ok(&["override", "set", "monthly", "early", "--limit", "900"]);
    let synced = ok(&["plan", "sync", "early", "pro", "--next-none", "--at", "4000000000"]).stderr;
    assert!(synced.contains("only its lower numbers") && !synced.contains("hides"), "{synced}");

    // The override covers the total too, but was set only to let the key go on.
    ok(&["plan", "sync", "=SUM(1)", "pro"]);
    ok(&["override", "set", "monthly", "=SUM(1)", "--limit", "950", "--until", "reset"]);
    assert_eq!(ok(&["usage", "get", "monthly", "=SUM(1)", "-o", "json"]).json()["usage"][0]["plan"], "max");
    ok(&["plan", "unassign", "c1"]);
    assert_eq!(quorate(&cluster, &["plan", "unassign", "c1"]).code, 6);
}

/// A cluster of one node with [`PLANS`].
struct Shop(Cluster);

impl Shop {
    async fn start() -> Shop {
        let cluster = Cluster::start(1);
        apply(&cluster.init(Some(FEW_SHARDS)).await, PLANS).await;
        Shop(cluster)
    }

    /// Runs the space-separated `command`, which must exit with `code`. Returns its standard output and error.
    fn run(&self, command: &str, code: i32) -> String {
        let output = quorate(&self.0, &Vec::from_iter(command.split_whitespace()));
        assert_eq!(output.code, code, "{output:?}");
        output.stdout + &output.stderr
    }

    #[track_caller]
    fn says(&self, command: &str, expected: &str) {
        let output = self.run(command, 0);
        assert!(output.contains(expected), "{output}");
    }

    /// Imports `text`, after a dry run that must report the same.
    fn import(&self, text: &str, code: i32) -> String {
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        fs::write(file.path(), text).expect("a file can be written");
        let [dry, real] =
            ["--dry-run", ""].map(|flag| self.run(&format!("plan import {} {flag}", file.path().display()), code));
        let dry = dry.replace("would lose", "has lost");
        assert!(dry.lines().filter(|line| !line.contains("this was a dry run")).eq(real.lines()), "{dry}{real}");
        real
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn command_line_follows_a_subscription() {
    let shop = Shop::start().await;
    let anchor = SystemClock.wall().0 / 1_000_000 - 86_400;
    shop.says(&format!("plan assign a pro --anchor {anchor} --as-of 1700000005"), "(before: no plan)");
    shop.says("plan assign a max --as-of 1700000000", "the change was ignored");
    shop.run("check monthly a --cost 90", 0);
    let convert = format!("plan assign a max --anchor {anchor} --end-period");
    shop.says(&convert, "\nended the running period");
    assert!(shop.run(&convert, 0).ends_with("(unchanged)\n"));
    shop.says("usage get monthly a -o jsonl", r#""used":90,"limit":1000000,"closing":true}"#);
    shop.says("usage ls monthly --ended -o json", r#"{"usage":[],"closing":1}"#);
    shop.says("usage ls monthly --ended -o csv", "windows left out as closing: 1");

    shop.says("plan unassign a --at period-end", "(unchanged)\nscheduled: no plan from 2");
    shop.says(&format!("plan assign a max --anchor {anchor}"), "kept the scheduled change: no plan from");
    shop.says("plan assign a pro --at 4000000000", "scheduled: plan pro, anchor 20");
    for command in ["plan members", "explain a"] {
        shop.says(command, "Z, from 2096-10-02T07:06:40Z");
    }
    shop.says("plan ls -o json", r#""scheduled_keys":1"#);
    shop.says("plan unschedule a", "dropped the scheduled change: plan pro");
    shop.run("check monthly a --cost 7", 0);
    assert!(shop.run("reset monthly a", 7).contains("`quorate adjust`"));
    shop.says("reset monthly a --yes -o json", r#""cleared":7"#);
    for (key, limit, later) in [("raised", 2_000_000, 1_000_000), ("banned", 0, 0)] {
        shop.run(&format!("plan sync {key} pro --anchor {anchor}"), 0);
        shop.run(&format!("override set monthly {key} --limit {limit} --until reset"), 0);
        shop.run(&format!("plan sync {key} pro --anchor {}", anchor + 86_400), 0);
        shop.says(&format!("usage get monthly {key} -o jsonl"), &format!(r#""used":0,"limit":{later}"#));
    }
    shop.says("plan assign b pro --anchor 2026-03-01T00:00:00+01:00[Europe/Copenhagen]", "zone Europe/Copenhagen");

    for (key, flag, expected) in [("c", "", "c: no plan (before: plan pro"), ("d", "--end-period", "ended the running")]
    {
        shop.run(&format!("plan assign {key} pro --anchor {anchor}"), 0);
        shop.run(&format!("check monthly {key} --cost 5"), 0);
        shop.says(&format!("plan unassign {key} --at period-end --as-of {} {flag}", anchor - 60), expected);
    }
    shop.says("usage get monthly c -o jsonl", r#""plan":"pro""#);
    shop.says("usage get monthly d -o jsonl", r#""used":5,"limit":1000000,"closing":true}"#);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn imports_match_their_dry_runs_and_exports() {
    let shop = Shop::start().await;
    let keys =
        ["a ", " ", "n\ts", "n\\ts", "=\\t", "=\t", "x\r\n\u{1b}", "1E+5", "'q", " \"q\"", "-", "key", "],", "true"];
    let rows = keys.map(|key| json!({ "key": key, "plan": "pro" }).to_string()).join("\n");
    assert_eq!(shop.import(&rows, 0), "14 added, 0 changed, 0 unchanged\n");
    let scheduled = "key,plan,scheduled_at,scheduled_plan,scheduled_anchor,scheduled_end_period\n\
        ends,pro,2090-01-01T00:00:00.000001Z\nstarts,,2090-01-01,max,2090-01-01,true\npassed,pro,2020-01-01,max,,true";
    assert_eq!(shop.import(scheduled, 0), "3 added, 0 changed, 0 unchanged\n");
    for row in [
        "ends,pro,,2090-01-01T00:00:00.000001Z,,,false",
        "starts,,,2090-01-01T00:00:00Z,max,2090-01-01T00:00:00,true",
        "passed,max,,,,,",
    ] {
        shop.says("plan members -o csv", row);
    }
    assert_eq!(shop.run("plan members max --no-scheduled -o csv", 0), "key,plan,anchor\npassed,max,\n");
    shop.run("check monthly passed", 0);
    assert_eq!(shop.import(scheduled, 0), "0 added, 0 changed, 3 unchanged\n");
    for format in ["csv", "jsonl", "json"] {
        let exported = shop.run(&format!("plan members -o {format}"), 0);
        assert_eq!(shop.import(&exported, 0), "0 added, 0 changed, 17 unchanged\n", "{exported}");
    }
    assert_eq!(shop.import("key,plan\nends,pro", 0), "0 added, 0 changed, 1 unchanged\n");
    assert!(shop.import("key,plan\nends,max", 0).contains("has lost its scheduled change: no plan from 2090"));

    let tagged =
        |keys: std::ops::Range<u32>| keys.fold("key,plan\n".to_owned(), |all, n| all + &format!("{{t}}{n},pro\n"));
    shop.import(&tagged(0..999), 0);
    assert!(shop.import(&tagged(998..1_001), 1).contains(":4: more than 1,000 assigned keys would share the tag {t}"));
    assert_eq!(shop.import(&tagged(998..1_000), 0), "1 added, 0 changed, 1 unchanged\n");
    assert!(shop.import(&tagged(998..1_002), 1).contains(":4: the key \"{t}1000\" is refused"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn import_with_an_ambiguous_anchor_column_changes_nothing() {
    let shop = Shop::start().await;
    shop.import("key,plan,anchor\na,pro,2026-03-15\nb,pro,2026-03-16\n", 0);
    shop.run("plan unassign a --at 4000000000", 0);
    let output = shop.import("key,plan,next_billing_anchor\na,pro,2026-04-01\nb,max,\nc,pro,2026-04-03\n", 1);
    assert!(output.contains("--no-anchor"), "{output}");
    for row in ["a,pro,2026-03-15T00:00:00,2096-", "b,pro,2026-03-16T00:00:00,,"] {
        shop.says("plan members -o csv", row);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plain_grpc_calls_assign_and_unassign_a_key() {
    let cluster = Cluster::start(1);
    apply(&cluster.init(Some(1)).await, PLANS).await;
    let mut plans = PlansClient::new(Nodes::new(&cluster.endpoints()).next_channel());
    let assignment = v1::Assignment { key: "acme".into(), plan: "pro".into(), ..Default::default() };
    let request = v1::PlanAssignRequest { assignments: vec![assignment.clone()], top_up: true };
    let assigned = plans.assign(request).await.expect("the key is assigned").into_inner();
    assert_eq!(assigned.changes, [v1::AssignmentChange { previous: None }]);
    let request = v1::PlanUnassignRequest { keys: vec!["acme".into()] };
    let unassigned = plans.unassign(request).await.expect("the key is unassigned").into_inner();
    assert_eq!(unassigned.changes, [v1::AssignmentChange { previous: Some(assignment) }]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn credits_are_imported_once_and_only_from_a_valid_file() {
    let cluster = Cluster::start(1);
    apply(&cluster.init(Some(FEW_SHARDS)).await, &PLANS.replace("limit = 5", "limit = 5\ncredits = true")).await;
    let (shop, file) = (Shop(cluster), tempfile::NamedTempFile::new().expect("a temporary file"));
    let import = |rows: &str, code| {
        fs::write(file.path(), format!("\u{feff}Key;ID;Units\r\n{rows}")).expect("a file can be written");
        shop.run(&format!("credits import monthly {}", file.path().display()), code)
    };
    let rows: String = (0..2_500).map(|number| format!("c{number};gift;3\r\n")).collect();
    assert!(import(&format!("{rows}late;gift;many"), 1).contains(":2502: "));
    assert_eq!(import(&rows, 0), "lots added: 2,500, with 7,500 units; already known: 0; refused: 0\n");
    let refused = import("c1;gift;3\nc2;gift;4\nc2;order;10", 1);
    assert!(refused.starts_with("lots added: 1, with 10 units; already known: 1; refused: 1\n"), "{refused}");
    assert!(refused.contains(":3: ") && refused.contains("other units"), "{refused}");
    shop.says("credits get monthly c2", "balance 13");
}
