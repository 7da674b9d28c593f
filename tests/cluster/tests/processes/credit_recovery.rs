//! `quorate credits recover` on real processes, after a real restore.

use std::path::Path;

use quorate_client::admin::{Admin, CreditChange};
use quorate_tests::harness::Cluster;
use quorate_tests::harness::health::healthy;
use quorate_tests::harness::operator::{FEW_SHARDS, apply, init_cluster};
use quorate_tests::harness::tool::ProgramOutput;
use serde_json::json;

use crate::backup::{quorate, restored};

const POLICY: &str = r#"policy = [
    { name = "wallet", algorithm = "fixed_window", limit = 0, window = "366d", record_usage = true, credits = true },
]"#;
const HINDI: &str = "राम \"and\" sons";
const FORGED: &str = r#"2099-01-01T00:00:00.000000Z  INFO quorate_node::services::keys::credit_log: acknowledged /v1/credits/add {"id":"x","key":"thief","policy":"wallet","units":9}"#;

async fn change(admin: &Admin, change: CreditChange) {
    assert!(admin.credits_change("wallet", change).await.expect("the change is valid").changed);
}

fn succeed(cluster: &Cluster, arguments: &[&str]) -> ProgramOutput {
    let output = quorate(cluster, arguments);
    assert_eq!(output.code, 0, "{output:?}");
    output
}

/// Writes the logs of all nodes to `path`, as a journal prints them.
fn collect(cluster: &Cluster, path: &Path) {
    let logs = String::from_iter((0..cluster.len()).map(|node| cluster.log(node)));
    let journal = String::from_iter(logs.lines().map(|line| format!("Mar 25 10:00:00 a quorated[812]: {line}\n")));
    std::fs::write(path, journal).expect("the file can be written");
}

async fn balances(admin: &Admin) -> Vec<i64> {
    let mut balances = Vec::new();
    for key in ["acme", HINDI, "debtor", "new-debtor", "left-in-gap", "left-since", "thief"] {
        balances.push(admin.credits_get("wallet", key).await.expect("the key is read").balance);
    }
    balances
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_sends_each_missing_change_once() {
    let directory = tempfile::tempdir().expect("a directory can be made");
    let path = |name| directory.path().join(name).to_str().expect("the path is UTF-8").to_owned();
    let [backup, other_backup, old_log, new_log] = ["backup", "other-backup", "old.log", "new.log"].map(path);
    let mut old = Cluster::start(1);
    let admin = init_cluster(old.endpoints(), Some(FEW_SHARDS)).await;
    apply(&admin, POLICY).await;
    change(&admin, CreditChange::add("acme", "before", 100)).await;
    change(&admin, CreditChange::add("acme", "charged-back", 50)).await;
    succeed(&old, &["adjust", "wallet", "debtor", "30"]);
    succeed(&old, &["snapshot", "save", &backup]);

    change(&admin, CreditChange::void("acme", "charged-back")).await;
    change(&admin, CreditChange::add(HINDI, "pack", 500)).await;
    change(&admin, CreditChange::partial_void(HINDI, "pack", 20)).await;
    for key in ["debtor", "left-in-gap", "left-since", FORGED] {
        change(&admin, CreditChange::add(key, "pack", 40)).await;
    }
    admin.erase_forced("left-in-gap").await.expect("the key is erased");
    succeed(&old, &["snapshot", "save", &other_backup]);
    assert!(old.stop(0));
    collect(&old, Path::new(&old_log));
    // Users' scripts send this body as it is.
    let request = r#"INFO quorate_node::services::keys::credit_log: acknowledged /v1/credits/add {"id":"pack","key":"debtor","policy":"wallet","units":40}"#;
    assert!(old.log(0).lines().any(|line| line.ends_with(request)), "{}", old.log(0));

    let new = restored(1, Path::new(&backup));
    let admin = Admin::new(new.endpoints()).expect("the endpoints are valid");
    healthy(&admin).await;
    admin.erase("left-since").await.expect("the key is erased");
    succeed(&new, &["adjust", "wallet", "new-debtor", "7"]);
    let recover = ["credits", "recover", "-o", "json", "--backup", &backup, &old_log];

    let refused = quorate(&new, &["credits", "recover", "--backup", &other_backup, &old_log]);
    assert!(refused.code == 7 && refused.stderr.contains("was restored from one of"), "{refused:?}");
    let planned = succeed(&new, &[&recover[..], &["--dry-run"]].concat()).json();
    assert_eq!(balances(&admin).await, [150, 0, -30, -7, 0, 0, 0]);
    let report = succeed(&new, &recover).json();
    assert_eq!(balances(&admin).await, [100, 480, 40, -7, 0, 0, 0]);
    assert_eq!((&report["sent"], &report["skipped"]["erased"]), (&planned["sent"], &json!(2)));
    assert_eq!(report["sent"].as_array().map(Vec::len), Some(6), "{report}");

    succeed(&new, &["adjust", "wallet", "debtor", "45"]);
    collect(&new, Path::new(&new_log));
    assert_eq!(succeed(&new, &[&recover[..], &[new_log.as_str()]].concat()).json()["sent"], json!([]));
    assert_eq!(balances(&admin).await, [100, 480, -5, -7, 0, 0, 0]);

    std::fs::write(&new_log, "-- No entries --\n").expect("the file can be written");
    assert!(succeed(&new, &["credits", "recover", &new_log]).stderr.contains("warning: found no add or void"));
}
