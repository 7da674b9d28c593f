//! Tokens, roles and the audit log on real processes.

mod relay;
mod revocation;
mod rules;
mod teams;
mod wire;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use quorate_client::admin::{Admin, AuditQuery};
use quorate_client::{Client, ErrorKind, Fallback};
use quorate_tests::harness::operator::{FEW_SHARDS, apply, init_through, yearly};
use quorate_tests::harness::tool::{ProgramOutput, end};
use quorate_tests::harness::{Cluster, command};
use quorate_tests::wait::until;

use self::wire::{Caller, FRAMES, UNAUTHENTICATED};
use crate::backup::restored;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs `quorate` with the admin's certificate, which `token` overrides.
fn quorate(cluster: &Cluster, token: Option<&str>, arguments: &str) -> ProgramOutput {
    let mut quorate = command("quorate");
    quorate.envs(cluster.pki().env("admin", "admin")).envs(token.map(|token| ("QUORATE_TOKEN", token)));
    end(quorate.args(["--endpoints", &cluster.endpoints().join(",")]).args(arguments.split(' ')))
}

fn succeeds(cluster: &Cluster, token: Option<&str>, arguments: &str) -> ProgramOutput {
    let output = quorate(cluster, token, arguments);
    assert_eq!(output.code, 0, "{arguments}: {output:?}");
    output
}

fn create_token(cluster: &Cluster, arguments: &str) -> String {
    let created = succeeds(cluster, None, &format!("token create {arguments}"));
    let token = created.stdout.strip_suffix('\n').expect("the token is one line");
    assert!(token.starts_with("qrt_") && !token.contains(char::is_whitespace) && !created.stderr.contains(token));
    token.to_owned()
}

/// Returns the audit log, oldest first, without the times and addresses.
async fn audit_log(admin: &Admin) -> Vec<String> {
    let entries = until("the audit log is read", || async { admin.audit(AuditQuery::default()).await.ok() }).await;
    let source = |principal: &str| if principal == "restore" { "" } else { "127.0.0.1" };
    assert!(entries.iter().all(|entry| entry.from == source(&entry.principal) && entry.at.0 > 0), "{entries:?}");
    let lines = entries.iter().rev().map(|one| [&one.principal, &one.action, &one.target, &one.key, &one.detail]);
    lines.map(|fields| fields.map(String::as_str).join("|")).collect()
}

/// Checks in a loop until `stop` is set or a check fails. A check that falls back counts as failed.
async fn load(client: Client, decided: Arc<AtomicU64>, stop: Arc<AtomicBool>) -> Result<(), quorate_client::Error> {
    while !stop.load(SeqCst) {
        let key = format!("user-{}", decided.load(SeqCst) % 50);
        let decision = client.check("api", key.as_str()).on_unavailable(Fallback::FailOpen).await?;
        assert!(decision.allowed && !decision.degraded, "{decision:?}");
        decided.fetch_add(1, SeqCst);
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    Ok(())
}

/// Sends many bad tokens, and one that is longer than any request's headers may be.
async fn send_bad_tokens(caller: &Caller, valid: &str) {
    let connection = caller.http2().await;
    let with_token = |token: String| Caller { token: Some(token), ..caller.clone() };
    for number in 0..300 {
        let guess = with_token(format!("{}{number:08}", &valid[..valid.len() - 8]));
        assert_eq!(guess.call(&connection, FRAMES, None).await.err().map(|(code, _)| code), Some(UNAUTHENTICATED));
    }
    let oversized = with_token("x".repeat(60 << 10));
    assert!(oversized.call(&connection, FRAMES, None).await.is_err() && oversized.frames(true).await.is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revocation_ends_only_its_own_streams_and_the_audit_log_survives_a_restore() {
    let mut cluster = Cluster::planned(3).with_tls().started();
    let admin = cluster.init(Some(FEW_SHARDS)).await;
    apply(&admin, &yearly("api", 1_000_000)).await;
    let kept = create_token(&cluster, "kept --role client --policy a* --allow-give-back");
    let leaked = create_token(&cluster, "leaked --role client");
    let caller = |node: usize, token: &str| Caller {
        address: cluster.endpoints().remove(node),
        tls: cluster.pki().anonymous(),
        token: Some(token.to_owned()),
    };
    let mut streams = Vec::new();
    for node in 0..3 {
        streams.push(caller(node, &leaked).frames(false).await.expect("a new token works on every node"));
    }
    let watcher = caller(0, &leaked);
    let watch = watcher.call(&watcher.http2().await, "/quorate.v1.Topology/Watch", Some(b"")).await;
    let mut watch = watch.expect("a client may watch the topology");
    watch.receive().await.expect("the topology arrives");

    let (stop, mut loads) = (Arc::new(AtomicBool::new(false)), Vec::new());
    for token in [&kept, &leaked] {
        let builder = Client::builder().endpoints(cluster.endpoints()).tls(cluster.pki().anonymous()).token(token);
        let client = builder.deadline(TIMEOUT).connect_timeout(TIMEOUT).connect().await.expect("the token is valid");
        let decided = Arc::new(AtomicU64::new(0));
        loads.push((tokio::spawn(load(client, Arc::clone(&decided), Arc::clone(&stop))), Arc::clone(&decided)));
        until("the load runs", || async { (decided.load(SeqCst) > 50).then_some(()) }).await;
    }
    send_bad_tokens(&caller(0, &kept), &kept).await;
    // This stream answers no pings, so it must not be open for long.
    streams.push(caller(0, &leaked).frames(true).await.expect("the token is still valid"));
    assert_eq!(succeeds(&cluster, None, "token revoke leaked").stdout, "revoked token leaked, ID 2\n");
    for mut stream in streams {
        assert!(stream.receive().await.is_err_and(|text| text.contains("revoked")));
    }
    for node in 0..3 {
        assert!(caller(node, &leaked).frames(false).await.is_err_and(|text| text.contains("revoked")));
    }
    let ended = loop {
        if let Err((code, _)) = watch.receive().await {
            break code;
        }
    };
    assert_eq!(ended, UNAUTHENTICATED);
    let ((refused, _), (valid, decided)) = (loads.remove(1), loads.remove(0));
    let refusal = refused.await.expect("a refusal causes no fallback").expect_err("the token is revoked");
    assert!(refusal.kind() == ErrorKind::Forbidden && refusal.to_string().contains("revoked"), "{refusal}");
    let before = decided.load(SeqCst);
    until("the valid load continues", || async { (decided.load(SeqCst) > before + 50).then_some(()) }).await;
    stop.store(true, SeqCst);
    valid.await.expect("no check falls back").expect("no check with a valid token fails");

    let ann = create_token(&cluster, "ann --role operator");
    for (token, arguments) in [(&leaked, "check api a"), (&kept, "reset api a"), (&kept, "policy ls"), (&ann, "audit")]
    {
        assert_eq!(quorate(&cluster, Some(token), arguments).code, 4, "{arguments}");
    }
    for (token, arguments) in [(&kept, "adjust api user-1 -1"), (&ann, "reset api user-2")] {
        let entries = audit_log(&admin).await.len();
        succeeds(&cluster, Some(token), arguments);
        until("the action is audited", || async { (audit_log(&admin).await.len() > entries).then_some(()) }).await;
    }
    let directory = tempfile::tempdir().expect("a directory can be made");
    let file = directory.path().join("cluster.backup");
    succeeds(&cluster, None, &format!("snapshot save {}", file.display()));
    let expected = [
        "cert:admin|cluster.init|quorate||nodes: 3, shards: 3",
        "cert:admin|policy.apply|api||version 1, 1 added",
        "cert:admin|token.create|kept||role client, policies a*, may give units back",
        "cert:admin|token.create|leaked||role client",
        "cert:admin|token.revoke|leaked||",
        "cert:admin|token.create|ann||role operator",
        "token:kept|key.give_back|api||1 unit",
        "token:ann|key.reset|api|user-2|",
        "cert:admin|backup.save|||",
        "cert:admin|backup.stored|||",
    ];
    assert_eq!(audit_log(&admin).await, expected);
    let shown = succeeds(&cluster, None, "audit --principal ann --since 1h -o json").json();
    assert_eq!(
        (shown["entries"].as_array().map(Vec::len), shown["entries"][0]["key"].as_str()),
        (Some(1), Some("user-2"))
    );

    let logs: String = (0..3).map(|node| cluster.log(node)).collect();
    assert_eq!(logs.lines().filter(|line| line.contains("audit action=")).count(), expected.len(), "{logs}");
    assert!(logs.matches("refused a call").count() < 30, "{logs}");
    let backup = String::from_utf8_lossy(&std::fs::read(&file).expect("the backup exists")).into_owned();
    for secret in [&kept, &leaked, &ann].map(|token| &token[4..24]) {
        assert!(!logs.contains(secret) && !backup.contains(secret));
    }

    (0..3).for_each(|node| cluster.kill(node));
    let restored = restored(1, &file);
    let restored_admin = restored.admin();
    let has_both_marks = || async { Some(audit_log(&restored_admin).await).filter(|log| log.len() > expected.len()) };
    let log = until("the restore is audited", has_both_marks).await;
    let [saved @ .., point, restore] = &log[..] else { panic!("{log:?}") };
    assert_eq!(saved, &expected[..expected.len() - 1], "the backup precedes its own confirmation");
    assert!(point.starts_with("restore|restore.point|") && restore.starts_with("restore|cluster.restore|"), "{log:?}");
    let tokens = restored_admin.token_list().await.expect("the tokens are listed");
    assert_eq!(tokens.iter().map(|token| &*token.name).collect::<Vec<_>>(), ["kept", "ann"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn init_and_join_are_audited_once() {
    let mut cluster = Cluster::planned(2).with_tls().with_flags(&["--auto-split=false"]);
    let first = cluster.endpoints()[..1].to_vec();
    cluster.restart(0);
    let admin = Admin::new(first.clone()).expect("it is an address").tls(cluster.pki().tls("admin", "admin"));
    let admin = init_through(admin.deadline(TIMEOUT), first.clone(), Some(1)).await;
    let admin = init_through(admin, first.clone(), Some(1)).await;
    cluster.join(1, &first);
    let log =
        until("the join is audited", || async { Some(audit_log(&admin).await).filter(|log| log.len() > 1) }).await;
    assert_eq!(log[0], "cert:admin|cluster.init|quorate||nodes: 1, shards: 1");
    let join = format!("|node.join|n2||{}", cluster.endpoints()[1]);
    assert!(log.len() == 2 && log[1].starts_with("cert:") && log[1].ends_with(&join), "{log:?}");
}
