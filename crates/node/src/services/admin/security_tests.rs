//! Tests of tokens, the audit log and the policy history against the fake cluster.

use std::sync::Arc;

use futures::FutureExt as _;
use quorate_core::{NodeId, Stamp};
use quorate_proto::v1::admin_server::Admin as _;
use quorate_proto::v1::policy_commit_request::Change;
use quorate_proto::v1::policy_history_server::PolicyHistory;
use quorate_proto::v1::security_server::Security as _;
use quorate_proto::v1::versions_server::Versions as _;
use quorate_proto::v1::{self, TokenRole};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Request, Status};

use super::tests::{FakeCluster, LEADER, fake_cluster, window};
use super::{Admin, Security};
use crate::auth::{AuthMode, Gate};
use crate::caps;
use crate::control::{ControlAnswer, ControlCommand};
use crate::random::SystemRandom;

fn services() -> (Arc<FakeCluster>, Security<FakeCluster>) {
    let cluster = fake_cluster(Some(LEADER));
    (Arc::clone(&cluster), Security { admin: Admin::new(cluster), random: Arc::new(SystemRandom) })
}

fn apply(policies: Vec<v1::Policy>) -> v1::PolicyApplyRequest {
    v1::PolicyApplyRequest { policies, ..Default::default() }
}

fn new_token(ttl_us: u64) -> Request<v1::TokenCreateRequest> {
    Request::new(v1::TokenCreateRequest {
        name: "ci".into(),
        role: TokenRole::Viewer.into(),
        ttl_us,
        ..Default::default()
    })
}

async fn commit(admin: &Admin<FakeCluster>, change: Change, message: &str) -> Result<(), Status> {
    admin
        .commit(Request::new(v1::PolicyCommitRequest { change: Some(change), message: message.into() }))
        .await
        .map(drop)
}

async fn set_at(admin: &Admin<FakeCluster>, version: u64) -> Result<Vec<String>, Status> {
    let set = PolicyHistory::get(admin, Request::new(v1::PolicyVersionRequest { version })).await?.into_inner();
    Ok(set.policies.into_iter().map(|policy| policy.name).collect())
}

async fn history(admin: &Admin<FakeCluster>) -> Vec<v1::PolicyRevision> {
    admin.list(Request::new(v1::PolicyHistoryRequest {})).await.unwrap().into_inner().revisions
}

async fn audit(security: &Security<FakeCluster>, request: v1::AuditListRequest) -> Vec<String> {
    let entries = security.audit_list(Request::new(request)).await.unwrap().into_inner().entries;
    entries.iter().map(summary).collect()
}

fn summary(entry: &v1::AuditEntry) -> String {
    format!("{} {}: {}", entry.action, entry.target, entry.detail)
}

#[tokio::test(start_paused = true)]
async fn history_has_each_change_with_its_message_and_definitions() {
    let (_, security) = services();
    let admin = &security.admin;
    admin.policy_apply(Request::new(apply(vec![window("a", 1), window("b", 1)]))).await.unwrap();
    for _ in 0..2 {
        commit(admin, Change::Apply(apply(vec![window("a", 2), window("b", 1)])), "sale").await.unwrap();
    }
    let remove = |name: &str| {
        Change::Remove(v1::PolicyRemoveRequest {
            names: vec![name.into()],
            expected_version: 0,
            discard_credits: false,
        })
    };
    assert_eq!(commit(admin, remove("c"), "typo").await.unwrap_err().code(), Code::NotFound);
    let too_long = "x".repeat(caps::POLICY_MESSAGE_BYTES + 1);
    assert_eq!(commit(admin, remove("b"), &too_long).await.unwrap_err().code(), Code::InvalidArgument);
    commit(admin, remove("b"), "unused").await.unwrap();

    let revisions = history(admin).await;
    let summary: Vec<_> = revisions.iter().map(|one| (&*one.author, &*one.message, one.edits.len())).collect();
    assert_eq!(summary, [("anonymous", "unused", 1), ("anonymous", "sale", 1), ("anonymous", "", 2)]);
    let a = |limit| Some(v1::Policy { id: 1, ..window("a", limit) });
    assert_eq!(revisions[1].edits, [v1::PolicyEdit { name: "a".into(), before: a(1), after: a(2) }]);
    assert_eq!(set_at(admin, 2).await.unwrap(), ["a", "b"]);
    assert!(set_at(admin, 0).await.unwrap().is_empty());
    assert_eq!(set_at(admin, 4).await.unwrap_err().code(), Code::NotFound);
    assert_eq!(
        audit(&security, Default::default()).await,
        [
            "policy.remove b: version 3, 1 removed: unused",
            "policy.apply a: version 2, 1 changed: sale",
            "policy.apply a b: version 1, 2 added"
        ]
    );
}

#[tokio::test(start_paused = true)]
async fn retried_change_happens_and_is_audited_once() {
    let (cluster, security) = services();
    *cluster.responses_to_lose.lock().unwrap() = 1;
    let created = security.token_create(new_token(3)).await.unwrap().into_inner().info.unwrap();
    assert_eq!((created.id, created.expires_us, cluster.state.lock().unwrap().tokens.iter().len()), (1, 80, 1));
    assert_eq!(security.token_create(new_token(0)).await.unwrap_err().code(), Code::Aborted);
    assert_eq!(security.token_create(new_token(u64::MAX)).await.unwrap_err().code(), Code::InvalidArgument);
    *cluster.responses_to_lose.lock().unwrap() = 1;
    security.admin.node_remove(Request::new(v1::NodeRemoveRequest { node: 3, heir: 0, undo: false })).await.unwrap();
    let all = audit(&security, Default::default()).await;
    assert_eq!(all, ["node.remove n3: ", "token.create ci: role viewer, expires 1970-01-01T00:00:00Z"]);
    assert_eq!(audit(&security, v1::AuditListRequest { limit: 1, ..Default::default() }).await, all[..1]);
    assert_eq!(audit(&security, v1::AuditListRequest { action: "token".into(), ..Default::default() }).await, all[1..]);
    assert!(audit(&security, v1::AuditListRequest { principal: "ann".into(), ..Default::default() }).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn upgrade_and_actions_on_nodes_are_audited_unless_they_certainly_failed() {
    let (cluster, security) = services();
    cluster.state.lock().unwrap().cluster_version = 7;
    let admin = &security.admin;
    for dry_run in [true, false, false] {
        admin.cluster_upgrade(Request::new(v1::ClusterUpgradeRequest { version: 8, dry_run })).await.unwrap();
    }
    let drain = async |node| admin.node_drain(Request::new(v1::NodeDrainRequest { node, force: true })).await;
    drain(9).await.unwrap_err();
    drain(2).await.unwrap();
    *cluster.responses_to_lose.lock().unwrap() = 1;
    drain(3).await.unwrap_err();
    for to in [9, 2] {
        admin.leader_transfer(Request::new(v1::LeaderTransferRequest { shard: 1, to })).await.unwrap_err();
    }
    let add = ControlCommand::AddNode { address: "node-4:7600".into(), zone: String::new() };
    for command in [add, ControlCommand::NodeArrived(NodeId(4))] {
        cluster.state.lock().unwrap().apply(command);
    }
    admin.shard_move(Request::new(v1::ShardMoveRequest { shard: 2, from: 3, to: 4 })).await.unwrap();
    assert_eq!(
        audit(&security, Default::default()).await,
        [
            "shard.move shard 2: from n3 to n4",
            "leader.transfer shard 1: to n2, outcome unknown",
            "node.drain n3: forced, outcome unknown",
            "node.drain n2: forced",
            "cluster.upgrade quorate: from version 7 to 8"
        ]
    );
}

#[tokio::test(start_paused = true)]
async fn action_during_an_election_is_audited_afterward() {
    for (outage, expected) in [(caps::AUDIT_RETRY_TIMEOUT / 2, 1), (caps::AUDIT_RETRY_TIMEOUT, 0)] {
        let (cluster, security) = services();
        cluster.leadership.send_modify(|leadership| leadership.leader = None);
        let started = Instant::now();
        security.admin.node_drain(Request::new(v1::NodeDrainRequest { node: 2, force: true })).await.unwrap();
        assert_eq!(started.elapsed(), caps::AUDIT_COMMIT_TIMEOUT, "the caller does not wait for the election");
        sleep(outage).await;
        // The first response after the election is lost too.
        *cluster.responses_to_lose.lock().unwrap() = 1;
        cluster.leadership.send_modify(|leadership| leadership.leader = Some(LEADER));
        sleep(caps::AUDIT_RETRY_TIMEOUT).await;
        assert_eq!(audit(&security, Default::default()).await, vec!["node.drain n2: forced"; expected]);
    }
}

#[tokio::test(start_paused = true)]
async fn lagging_node_catches_up_before_it_lists_policies() {
    let (cluster, security) = services();
    let admin = &security.admin;
    *cluster.others_last_audit_entry.lock().unwrap() = 1;
    let replication = async {
        sleep(caps::CATCH_UP_TIMEOUT / 2).await;
        commit(admin, Change::Apply(apply(vec![window("a", 1)])), "").await.unwrap();
    };
    let (list, one, log, ()) = tokio::join!(
        admin.policy_list(Request::new(Default::default())),
        admin.policy_get(Request::new(v1::PolicyGetRequest { name: "a".into() })),
        admin.policy_log(Request::new(Default::default())),
        replication
    );
    assert_eq!(list.unwrap().into_inner().policies.unwrap().version, 1);
    assert_eq!((one.unwrap().into_inner().version, log.unwrap().into_inner().records.len()), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn policies_are_listed_in_time_although_the_leader_is_silent() {
    let (cluster, security) = services();
    cluster.silent.lock().unwrap().push(LEADER);
    for (deadline, waited_ms) in [("160m", 70), ("1M", 1_000)] {
        let (mut request, started) = (Request::new(v1::PolicyListRequest::default()), Instant::now());
        request.metadata_mut().insert("grpc-timeout", deadline.parse().unwrap());
        security.admin.policy_list(request).await.unwrap();
        assert_eq!(started.elapsed().as_millis(), waited_ms);
    }
}

#[tokio::test(start_paused = true)]
async fn actions_are_audited_although_the_caller_disconnects() {
    let (cluster, security) = services();
    let (admin, gate) = (&security.admin, Gate::new(AuthMode::Off, || None, || Stamp(0)));
    fn admitted<Q>(gate: &Gate, message: Q) -> Request<Q> {
        let mut request = Request::new(message);
        request.extensions_mut().insert(gate.anonymous());
        request
    }
    // The caller disconnects while the entry is being committed.
    assert!(admin.node_drain(admitted(&gate, v1::NodeDrainRequest { node: 2, force: true })).now_or_never().is_none());
    tokio::task::yield_now().await;
    assert_eq!(audit(&security, Default::default()).await, ["node.drain n2: forced"]);

    // The caller disconnects while a node has not responded yet.
    cluster.silent.lock().unwrap().push(NodeId(3));
    assert!(admin.node_drain(admitted(&gate, v1::NodeDrainRequest { node: 3, force: false })).now_or_never().is_none());
    let transfer = admin.leader_transfer(admitted(&gate, v1::LeaderTransferRequest { shard: 1, to: 2 }));
    assert!(transfer.now_or_never().is_none());
    cluster.silent.lock().unwrap().clear();
    cluster.state.lock().unwrap().cluster_version = 7;
    let upgrade = admin.cluster_upgrade(admitted(&gate, v1::ClusterUpgradeRequest { version: 8, dry_run: false }));
    // Without a leader, the raise is retried.
    cluster.leadership.send_modify(|leadership| leadership.leader = None);
    assert!(timeout(caps::ADMIN_TIMEOUT / 2, upgrade).await.is_err());

    let queued = gate.take_audit_entries().await;
    assert_eq!(
        queued.iter().map(summary).collect::<Vec<_>>(),
        [
            "node.drain n3: outcome unknown",
            "leader.transfer shard 1: to n2, outcome unknown",
            "cluster.upgrade quorate: from version 7 to 8, outcome unknown"
        ]
    );
}

#[tokio::test(start_paused = true)]
async fn cluster_below_the_serving_version_logs_only_removals() {
    let (cluster, security) = services();
    cluster.state.lock().unwrap().cluster_version = 2;
    let admin = &security.admin;
    admin.node_remove(Request::new(v1::NodeRemoveRequest { node: 3, heir: 0, undo: false })).await.unwrap();
    for refusal in [
        security.token_create(new_token(0)).await.unwrap_err(),
        admin.policy_apply(Request::new(apply(vec![window("a", 1)]))).await.unwrap_err(),
    ] {
        assert!(refusal.code() == Code::Unavailable && refusal.message().contains("being upgraded"), "{refusal}");
    }
    let released = ["head", "node/", "shard/"];
    let parts = cluster.state.lock().unwrap().to_parts();
    assert!(parts.keys().all(|name| released.iter().any(|kind| name.starts_with(kind))), "{:?}", parts.keys());
}

#[tokio::test]
async fn command_is_refused_if_its_author_is_revoked_before_it_is_applied() {
    let (cluster, security) = services();
    let token_id = security.token_create(new_token(0)).await.unwrap().into_inner().info.unwrap().id;
    let fingerprint = bytes::Bytes::from_static(&[7; 32]);
    let by_token = v1::AuditEntry { token_id, ..Default::default() };
    let by_certificate = v1::AuditEntry { certificate: fingerprint.clone(), ..Default::default() };
    for (entry, revocation) in [
        (by_token, ControlCommand::RevokeTokens(v1::TokenRevokeRequest { name: "ci".into(), id: 0 })),
        (
            by_certificate,
            ControlCommand::RevokeCertificate(v1::RevokedCertificate { fingerprint, ..Default::default() }),
        ),
    ] {
        let command = super::audit::attach(&*cluster, ControlCommand::NodeArrived(LEADER), &entry);
        assert_eq!(command.required_version(), 5);
        let mut state = cluster.state.lock().unwrap();
        assert_eq!([state.apply(command.clone()), state.apply(revocation)], [ControlAnswer::Done, ControlAnswer::Done]);
        let before = state.clone();
        assert!(matches!(state.apply(command), ControlAnswer::Refused(_)));
        assert_eq!(*state, before);
        assert!(state.audit.iter().all(|entry| entry.token_id == 0 && entry.certificate.is_empty()));
    }
}
