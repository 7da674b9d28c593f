//! Tries every call and every frame operation in the protocol's descriptors with every kind of credentials. The
//! expected rights are stated here, independently of the node's table, and an addition to the protocol must be added to
//! both.

use prost::Message;
use quorate_client::Role;
use quorate_client::admin::NewToken;
use quorate_proto::v1::operation::Operation;
use quorate_proto::v1::{self, ErrorCode, place_answer};
use quorate_tests::harness::Cluster;
use quorate_tests::harness::operator::{apply, yearly};

use super::wire::{Caller, Frames, PERMISSION_DENIED, UNAUTHENTICATED, UNIMPLEMENTED};

/// `FileDescriptorSet`. Like the types below, it has only the fields that the test reads.
#[derive(Message)]
struct Files {
    #[prost(message, repeated, tag = "1")]
    files: Vec<File>,
}

#[derive(Message)]
struct File {
    #[prost(string, tag = "2")]
    package: String,
    #[prost(message, repeated, tag = "4")]
    messages: Vec<Parent>,
    #[prost(message, repeated, tag = "6")]
    services: Vec<Parent>,
}

/// A message with its fields, or a service with its methods.
#[derive(Message)]
struct Parent {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, repeated, tag = "2")]
    members: Vec<Member>,
}

#[derive(Message)]
struct Member {
    #[prost(string, tag = "1")]
    name: String,
}

const STANDARD_CALLS: [&str; 4] = [
    "/grpc.health.v1.Health/Check",
    "/grpc.health.v1.Health/Watch",
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
];
const ANY: &str = "client viewer operator admin node";
const ANY_AND_BILLING: &str = "client billing viewer operator admin node";
const READS_USAGE: &str = "billing viewer operator admin node";
const MANAGES_KEYS: &str = "billing operator admin node";
const CHECKS: &str = "client operator admin node";
const READS: &str = "viewer operator admin node";
const OPERATES: &str = "operator admin node";
const BACKS_UP: &str = "backup admin node";
const ADMINISTERS: &str = "admin node";
/// The IDs of the policies `shop-cart` and `billing`.
const SHOP: u32 = 1;
const BILLING: u32 = 2;

fn descriptors() -> Vec<File> {
    Files::decode(quorate_proto::DESCRIPTORS).expect("the descriptors are valid").files
}

fn calls() -> Vec<String> {
    let mut calls = STANDARD_CALLS.map(str::to_owned).to_vec();
    for File { package, services, .. } in descriptors() {
        for Parent { name, members } in services {
            calls.extend(members.iter().map(|method| format!("/{package}.{name}/{}", method.name)));
        }
    }
    calls
}

fn roles_for_call(path: &str) -> &'static str {
    let Some(call) = path.strip_prefix("/quorate.v1.") else { return ANY_AND_BILLING };
    match call.split_once('/').expect("a path has a service and a method") {
        ("Checks", "Frames" | "Check") | ("Topology", "Watch") => ANY,
        ("Limits", "Authenticate" | "Check") | ("Requests", "Check") | ("LimitsBatches", "Run") => ANY_AND_BILLING,
        (
            "Plans",
            "Assign" | "Unassign" | "Change" | "Revision" | "Sync" | "CreditsChange" | "CreditsChangeAll"
            | "CreditsRecovery",
        )
        | ("Keys", "Erase" | "OverrideSet" | "OverrideRemove") => MANAGES_KEYS,
        ("Plans", "List" | "Members" | "UsageList" | "UsageGet" | "CreditsGet" | "CreditsList" | "CreditsExport")
        | ("Keys", "OverrideList" | "Explain") => READS_USAGE,
        ("Checks", "ReportFalsePositive")
        | ("Keys", "Adjust" | "Renew" | "Release")
        | ("Requests", "Reserve" | "Adjust" | "Block" | "RefundCheck" | "GiveUp")
        | ("Requests", "RefundHandle" | "SettleHandle" | "RenewHandle" | "ReleaseHandle")
        | ("Limits", "Reserve" | "Refund" | "Settle" | "Adjust" | "Renew" | "Release") => CHECKS,
        ("Admin", "ClusterStatus" | "PolicyList" | "PolicyGet" | "PolicyLog")
        | ("PolicyHistory", "List" | "Get")
        | ("Monitoring", "Activity" | "Diagnostics" | "Memory")
        | ("Keys", "Top") => READS,
        ("Admin", "PolicyApply" | "PolicyRemove") | ("PolicyHistory", "Commit") | ("Keys", "Reset" | "Unblock") => {
            OPERATES
        }
        ("Admin", "SnapshotSave") | ("Backups", "Confirm") => BACKS_UP,
        ("Admin", "ClusterInit" | "NodeRemove" | "NodeDrain" | "ShardMove" | "LeaderTransfer")
        | ("Shards", "Split")
        | ("Keys", "AdvanceTime")
        | ("Versions" | "Security" | "Certificates", _) => ADMINISTERS,
        ("Peer", _) => "node",
        _ => panic!("state which roles may call {path}, here and in the node's table of rules"),
    }
}

pub(super) fn frame_of(operation: Operation) -> v1::Frame {
    let operations = vec![v1::Operation { place: 0, operation: Some(operation) }];
    v1::Frame { shard: 1, operations, ..Default::default() }
}

pub(super) fn checks(policies: &[u32]) -> v1::Frame {
    let (key_lengths, keys) = (vec![1; policies.len()], "k".repeat(policies.len()).into());
    v1::Frame { shard: 1, policies: policies.to_vec(), key_lengths, keys, ..Default::default() }
}

/// Returns a frame of one command under `policy` for each kind of command, with its name and the roles that may send
/// it.
fn commands(policy: u32) -> Vec<(String, v1::Frame, &'static str)> {
    let key = || bytes::Bytes::from("k");
    let receipt = Some(v1::Receipt { shard: 1, term: 1, index: 1, place: 0, stamp_us: 1 });
    let charges = vec![v1::Charge { policy, key: key(), cost: 1, ..Default::default() }];
    let refund = v1::Refund { receipt, charges: charges.clone() };
    let limits = vec![v1::Limit { policy, key: key(), cost: 1, ..Default::default() }];
    let reserve = v1::Reserve { limits, ttl_us: 1_000_000, ..Default::default() };
    let settle = v1::Settle { receipt, charges, ttl_us: 1_000_000, actual: vec![1] };
    let adjust = |units| frame_of(Operation::Adjust(v1::Adjust { policy, key: key(), units, caller_window_us: None }));
    let block = |duration_us| frame_of(Operation::Block(v1::Block { policy, key: key(), duration_us }));
    let mut commands = vec![
        ("check".to_owned(), checks(&[policy]), CHECKS),
        ("peek".to_owned(), v1::Frame { flags: vec![1], ..checks(&[policy]) }, ANY),
        (
            "caller's limit".to_owned(),
            v1::Frame { flags: vec![2], caller_limits: vec![9], ..checks(&[policy]) },
            CHECKS,
        ),
        ("give back".to_owned(), adjust(-1), OPERATES),
        ("long block".to_owned(), block(3_600_000_001), OPERATES),
    ];
    let operation =
        descriptors().into_iter().flat_map(|file| file.messages).find(|message| message.name == "Operation");
    for Member { name } in operation.expect("the protocol has frame operations").members {
        let (frame, roles) = match &*name {
            "place" => continue,
            "refund" => (frame_of(Operation::Refund(refund.clone())), CHECKS),
            "rollback" => (frame_of(Operation::Rollback(refund.clone())), CHECKS),
            "renew" => (frame_of(Operation::Renew(refund.clone())), CHECKS),
            "reserve" => (frame_of(Operation::Reserve(reserve.clone())), CHECKS),
            "reserve_with_limits" => (frame_of(Operation::ReserveWithLimits(reserve.clone())), CHECKS),
            "reserve_with_options" => (frame_of(Operation::ReserveWithOptions(reserve.clone())), CHECKS),
            "block" => (block(3_600_000_000), CHECKS),
            "settle" => (frame_of(Operation::Settle(settle.clone())), CHECKS),
            "adjust" => (adjust(1), CHECKS),
            "reset" => (
                frame_of(Operation::Reset(v1::Reset {
                    policy,
                    key: key(),
                    report: false,
                    report_total: false,
                    force: false,
                })),
                OPERATES,
            ),
            "open_session" => (frame_of(Operation::OpenSession(v1::OpenSession {})), ANY),
            "close_session" => (frame_of(Operation::CloseSession(v1::CloseSession { session: u64::MAX })), ANY),
            _ => panic!("state which roles may send the operation {name}, here and in the node's table of rules"),
        };
        commands.push((name, frame, roles));
    }
    commands
}

/// Returns the code of the first command's error, if it has one.
pub(super) fn error_code(answer: &v1::FrameAnswer) -> Option<ErrorCode> {
    match &answer.others.first()?.answer {
        Some(place_answer::Answer::Error(error)) => Some(error.code()),
        _ => None,
    }
}

async fn is_forbidden(stream: &mut Frames, name: &str, frame: &v1::Frame) -> bool {
    let answer = stream.ask(frame).await;
    assert_eq!(answer.error, None, "the frame for {name} must be valid");
    error_code(&answer) == Some(ErrorCode::Forbidden)
}

async fn assert_role_has_exactly_its_rights(caller: &Caller, role: &str) {
    let connection = caller.http2().await;
    let has_role = |roles: &str| roles.split(' ').any(|one| one == role);
    for path in calls() {
        let (code, text) = caller.call(&connection, &path, Some(b"")).await.err().unwrap_or_default();
        let is_refused = code == PERMISSION_DENIED && text.contains(&format!("has the role {role}"));
        assert_eq!(is_refused, !has_role(roles_for_call(&path)), "{role} calls {path}: {code} {text}");
        assert!(![UNAUTHENTICATED, UNIMPLEMENTED].contains(&code) && !text.contains("no role may"), "{path}: {text}");
    }
    let unknown = caller.call(&connection, "/quorate.v1.Admin/Unlisted", Some(b"")).await;
    assert_eq!(unknown.err().map(|(code, _)| code), Some(PERMISSION_DENIED));
    let refusal = caller.refusal_of_framed_link().await;
    assert_eq!(refusal.contains("needs a node certificate"), role != "node", "{role}: {refusal}");
    for is_framed in [false, true] {
        if !has_role(ANY) {
            assert!(caller.frames(is_framed).await.is_err_and(|text| text.contains(&format!("has the role {role}"))));
            continue;
        }
        let mut stream = caller.frames(is_framed).await.expect("the role may open a stream");
        for (name, frame, roles) in commands(SHOP) {
            assert_eq!(is_forbidden(&mut stream, &name, &frame).await, !has_role(roles), "{role} sends {name}");
        }
    }
    let caller_limits = vec![v1::CallerLimit { policy: "shop-cart".into(), key: "k".into(), ..Default::default() }];
    for (peek, roles) in [(false, CHECKS), (true, ANY)] {
        let once = v1::LimitsCheckRequest { limits: caller_limits.clone(), peek, ..Default::default() };
        let with_id = v1::CheckWithId { request: None, call: Some(once.clone()) }.encode_to_vec();
        for (path, request) in
            [("/quorate.v1.Limits/Check", once.encode_to_vec()), ("/quorate.v1.Requests/Check", with_id)]
        {
            let code = caller.call(&connection, path, Some(&request)).await.err().map(|(code, _)| code);
            assert_eq!(code, (!has_role(roles)).then_some(PERMISSION_DENIED), "{role} calls {path}, peek: {peek}");
        }
    }
}

async fn assert_everything_is_refused(caller: &Caller, cause: &str) {
    let connection = caller.http2().await;
    for path in calls() {
        let (code, text) = caller.call(&connection, &path, Some(b"")).await.err().unwrap_or_default();
        assert!(code == UNAUTHENTICATED && text.contains(cause), "{path}: {code} {text}");
    }
    assert!(caller.frames(true).await.is_err_and(|text| text.contains(cause)));
}

/// `caller` may use `shop-*`, and may give units back.
async fn assert_patterns_bind_every_operation(caller: &Caller) {
    let mut stream = caller.frames(true).await.expect("a client may open a stream");
    for ((name, inside, _), (_, outside, _)) in commands(SHOP).into_iter().zip(commands(BILLING)) {
        assert_eq!(
            is_forbidden(&mut stream, &name, &inside).await,
            ["reset", "long block"].contains(&&*name),
            "{name}"
        );
        assert_eq!(is_forbidden(&mut stream, &name, &outside).await, !name.ends_with("session"), "{name}");
    }
    let both = v1::Frame { limit_counts: vec![2], ..checks(&[SHOP, BILLING]) };
    assert!(is_forbidden(&mut stream, "a check of two limits", &both).await);
    let refused = stream.ask(&checks(&[SHOP, BILLING, SHOP])).await;
    let decided = stream.receive().await.expect("the other checks are decided");
    assert_eq!(
        (refused.others[0].place, error_code(&refused), decided.places),
        (1, Some(ErrorCode::Forbidden), vec![0, 2])
    );
    assert_eq!(error_code(&stream.ask(&checks(&[99])).await), Some(ErrorCode::UnknownPolicy));

    let (connection, policy, key) = (caller.http2().await, || "billing".to_owned(), || "k".to_owned());
    let caller_limits = vec![v1::CallerLimit { policy: policy(), key: key(), ..Default::default() }];
    let with_id = v1::CheckWithId {
        request: Some(v1::RequestId { id: "r".into(), ..Default::default() }),
        call: Some(v1::LimitsCheckRequest { limits: caller_limits.clone(), ..Default::default() }),
    };
    for (call, request) in [
        ("Requests/RefundCheck", with_id.encode_to_vec()),
        (
            "Requests/GiveUp",
            v1::GiveUpRequest { call: Some(v1::give_up_request::Call::Check(with_id)) }.encode_to_vec(),
        ),
        ("Limits/Check", v1::LimitsCheckRequest { limits: caller_limits, ..Default::default() }.encode_to_vec()),
        (
            "Checks/ReportFalsePositive",
            v1::FalsePositiveReport { policies: vec![policy()], ..Default::default() }.encode_to_vec(),
        ),
        (
            "Limits/Adjust",
            v1::LimitsAdjustRequest { policy: policy(), key: key(), units: 1, ..Default::default() }.encode_to_vec(),
        ),
        ("Requests/Block", v1::BlockRequest { policy: policy(), key: key(), duration_us: 1 }.encode_to_vec()),
    ] {
        let refused = caller.call(&connection, &format!("/quorate.v1.{call}"), Some(&request)).await;
        let (code, text) = refused.err().unwrap_or_default();
        assert!(code == PERMISSION_DENIED && text.contains("outside the policy patterns"), "{call}: {code} {text}");
    }
}

/// `caller` has the role billing, and may use `shop-*`.
async fn assert_patterns_bind_credits(caller: &Caller) {
    let connection = caller.http2().await;
    // Each of these requests starts with its policy.
    let request = v1::NamedKey { policy: "billing".into(), key: String::new() }.encode_to_vec();
    for call in ["CreditsChange", "CreditsGet", "CreditsList", "CreditsExport"] {
        let refused = caller.call(&connection, &format!("/quorate.v1.Plans/{call}"), Some(&request)).await;
        let (code, text) = refused.err().unwrap_or_default();
        assert!(code == PERMISSION_DENIED && text.contains("outside the policy patterns"), "{call}: {code} {text}");
    }
}

/// `owner` and `rotated` have tokens of one name.
async fn assert_sessions_belong_to_their_principal(owner: &Caller, rotated: &Caller, other: &Caller) {
    let open = async |caller: &Caller| caller.frames(true).await.expect("a client may open a stream");
    let opened = open(owner).await.ask(&frame_of(Operation::OpenSession(v1::OpenSession {}))).await;
    let Some(place_answer::Answer::Session(session)) = opened.others[0].answer else { panic!("{opened:?}") };
    let check = v1::Frame { session, sequence: 1, lowest_unanswered: 1, ..checks(&[SHOP]) };
    let first = open(owner).await.ask(&check).await;
    let mut other = open(other).await;
    assert_eq!(error_code(&other.ask(&check).await), Some(ErrorCode::UnknownSession));
    other.ask(&frame_of(Operation::CloseSession(v1::CloseSession { session }))).await;
    assert_eq!(first.remaining.len(), 1, "{first:?}");
    assert_eq!(open(rotated).await.ask(&check).await, first, "a retry must get the original answer");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_call_and_operation_is_allowed_to_exactly_its_roles() {
    let cluster = Cluster::planned(1).with_tls().started();
    let admin = cluster.init(Some(1)).await;
    apply(&admin, &(yearly("shop-cart", 1_000) + &yearly("billing", 1_000))).await;
    let (pki, address) = (cluster.pki(), cluster.endpoints().remove(0));
    let anonymous = Caller { address, tls: pki.anonymous(), token: None };
    let with_token = async |new: NewToken| Caller {
        token: Some(admin.token_create(new).await.expect("a token is created").token),
        ..anonymous.clone()
    };

    assert_everything_is_refused(&anonymous, "no credentials").await;
    let bad_token = Caller { tls: pki.tls("admin", "admin"), token: Some("guess".into()), ..anonymous.clone() };
    assert_everything_is_refused(&bad_token, "invalid token").await;
    for role in Role::ALL.map(Role::as_str) {
        assert_role_has_exactly_its_rights(&Caller { tls: pki.tls(role, role), ..anonymous.clone() }, role).await;
    }
    for &role in Role::TOKENS {
        let caller = with_token(NewToken::new(role.as_str(), role)).await;
        assert_role_has_exactly_its_rights(&caller, role.as_str()).await;
    }

    let mut payments = NewToken::new("payments", Role::Billing);
    payments.policies = vec!["shop-*".into()];
    assert_patterns_bind_credits(&with_token(payments).await).await;

    let mut shop = NewToken::new("shop", Role::Client);
    (shop.policies, shop.may_give_back, shop.rotate) = (vec!["shop-*".into()], true, true);
    let (owner, rotated) = (with_token(shop.clone()).await, with_token(shop).await);
    assert_patterns_bind_every_operation(&owner).await;
    let same_name = Caller { tls: pki.tls("shop", "client"), ..anonymous.clone() };
    assert_sessions_belong_to_their_principal(&owner, &rotated, &same_name).await;
}
